"""Gradient all-reduce between hosts (vector_sum.py).

Gradients can be quantized to int8 or bfloat16 (rounding.py), or compressed with PowerSGD (low_rank.py).
"""
