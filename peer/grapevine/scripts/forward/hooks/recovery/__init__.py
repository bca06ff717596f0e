"""Fault tolerance: brings a late, restarted or drifting peer to the training state of the others. Start with fast_forward.py.

A peer that is behind reads the log. While the log has the all-reduced gradients, its weights stay current. Otherwise it fast-forwards.
The log also has the values that the script reads from tensors (reads.py), and the state includes the inventory
(scripts/runtime/recovery). So stale tensors never affect control flow, and Grapevine need not track which are stale.

A checkpoint is such a state plus the log up to it. A resuming peer loads this log, and fast-forwards like a late peer. Peers without a
checkpoint follow it, so resuming needs no agreement on which checkpoint is the newest.

A fast-forward skips the arithmetic of optimizers, gradient clipping and `GradScaler` (skipped_updates.py). It still runs the script's own
arithmetic, forward passes with side effects, and optimizers with step hooks.

Numerical drift is repaired when it is detected (../drift.py). All-reducing the gradients of replicated passes would cost a collective in
each step, and heterogeneous devices would still drift. The repair is a weight broadcast after a step (weight_broadcast.py); if that
fails, the peer fast-forwards.
"""
