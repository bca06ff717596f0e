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
"""
