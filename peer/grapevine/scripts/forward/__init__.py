"""The default engine, which shards only the model's forward and backward passes.

It is frozen: it gets fixes, and an unsupported case is replicated or refused, without a new analysis of the user's code.
"""
