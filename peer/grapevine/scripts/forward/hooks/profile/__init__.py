"""Profiling for the default engine: whether each forward pass can be sharded, what it costs, and the resulting speedup."""
