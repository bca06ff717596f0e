"""The shardability check, which tests whether sharding a forward pass preserves its outputs and gradients.

Start with shardability.py. In this package, a "run" is one execution of the module in the sandbox (sandbox.py).
"""
