"""The default engine, which shards only the model's forward and backward passes.

It is frozen: it gets fixes, and an unsupported case is replicated or refused, without a new analysis of the user's code.

protocol/ has the leader and the replicated log, hooks/ the side of the script, and daemon/ the driver. The docstrings of the first two
describe the design.

This engine does not reuse the leader of loader sharding (grapevine/shared_batch). That protocol identifies a state by the steps that
produced it, and lets a peer skip steps. Here a script must see every output in order, including those of evaluations and replicated
passes. The two engines share the code for the all-reduce, shard sizes, link measurements and optimizer state.
"""
