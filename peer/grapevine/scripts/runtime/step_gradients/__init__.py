"""Replaces the gradient of each optimizer step by the mean over the peers, for loader sharding and gossip.

Start reading at hooks.py.
"""
