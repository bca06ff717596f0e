"""Shared calls in the process of the script: `nn.DataParallel` across machines, without a master.

Every machine runs every line with whole batches. Only a call of the model is divided: each machine computes a shard of its rows, and all
get all results (all-gather). The gradients of the shards are all-reduced when the script first reads one.

hooks.py sees the calls, and exchanges.py is the interface to the protocol (protocols/shared_calls).
"""
