"""The default engine, inside the script's process: like `nn.DataParallel` across peers, but without a master.

Every peer runs the entire script with full batches. Only the model's forward and backward passes are sharded: each peer computes
some of the samples, and the outputs are all-gathered. The gradients are all-reduced when the script first reads one. A forward pass
that is not sharded is replicated: every peer computes the full batch.

Outputs are recorded in a replicated log. A peer that joins late or falls behind fast-forwards: it runs the script with the logged
outputs instead of computing them, and then loads the current weights.

The script reaches other peers through its daemon, a separate process that the peers of `--local` share. One peer, the leader, plans
the shards. In identifiers, `rows` are samples, and `is_up_to_date` means that this peer's weights are current, so it is not
fast-forwarding.

Start with hooks.py, which intercepts forward passes. communicator.py is the interface to the protocol (scripts/forward/protocol).

A forward pass takes these steps:

1. hooks.py intercepts the outermost `Module.__call__`, and gives it a position (positions.py): the number of training passes so far, and
   of other events since.
2. checks/ tests whether it is shardable, and otherwise whether its submodules are. profile/ stores the result for its call signature.
3. calls/dispatch.py reads the outputs from the log, shards the pass by the leader's plan, or replicates it and logs its outputs.
4. The leader gathers the shards, and compares their fingerprints. The result is the next entry of every peer's log.
5. The pass is one node in the script's autograd graph (calls/sharded_call.py). Its backward pass covers only this peer's shard.
6. reduction/ all-reduces the gradients.

recovery/ brings a late, restarted or drifting peer up to date, and loading/ avoids loading a batch twice.

`torch.autograd.grad` replicates the forward pass, and all later ones with that call signature. This is slow, but correct for gradient
penalties.
"""
