"""The shardability check, which tests whether sharding a forward pass preserves its outputs and gradients.

Start with shardability.py. In this package, a "run" is one execution of the module in the sandbox (sandbox.py).

A model's first check costs as much computation as 2 training steps at batch size 2 or 3, and less than 1 at size 32. Measuring the
rounding error, as with bfloat16, adds to that. If the model fails, a submodule that holds 90 % of its parameters is checked in the second
step.

Each shard is also watched for side effects (watch.py), with a number of function calls that does not grow with the model. The module tree
is cached behind a guard (../tensors/inventory.py), and attributes and buffers are compared in bulk (reachable.py,
../tensors/flat_buffers.py).

An attribute of the user's module that the pass only overwrites with tensors is an output, not a side effect (output_attributes.py). A
scalar output that did not vary with the samples must be equal in all shards. Otherwise the step is replicated, and the check is repeated.
"""
