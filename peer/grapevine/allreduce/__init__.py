"""The all-reduce of gradients: inside a host (host_sum.py), between hosts (vector_sum.py), with 8 or 16 bits (rounding.py), and with
low rank (low_rank.py)."""
