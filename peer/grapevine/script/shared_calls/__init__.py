"""The default engine, inside the script's process: like `nn.DataParallel` across peers, but without a master.

Every peer runs the entire script with full batches. Only the model's forward and backward passes are sharded: each peer computes
some of the samples, and the outputs are all-gathered. The gradients are all-reduced when the script first reads one. A forward pass
that is not sharded is replicated: every peer computes the full batch.

Outputs are recorded in a replicated log. A peer that joins late or falls behind fast-forwards: it runs the script with the logged
outputs instead of computing them, and then loads the current weights.

Start with hooks.py, which intercepts forward passes. communicator.py is the interface to the protocol (protocols/shared_calls).
"""
