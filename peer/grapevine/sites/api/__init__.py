"""`grapevine.Gossip`: one process or one torch.distributed group is a site, and trains as one peer. Start reading at gossip.py.

Only rank 0 has a daemon, and runs the core (sites/core) through leader.py. Meanwhile the other ranks serve its requests for
tensors (ranks.py, group_transfers.py). So they need no logic of their own, and can't take another branch.

**Design decisions.**

- The daemon sees the unsharded model. Pairing rank r with rank r of another site would need equal layouts.
- The ranks communicate through a gloo group and host memory. So a wait for other sites leaves no collective of NCCL pending, and no
  device holds more than its shard.
- A slow or restarted site jumps to the step of the run, and its scheduler follows. Nothing is replayed.
- Each site reads all data, from a start of its own (shares.py). So the sites need no agreement about it, and may come and go.
"""
