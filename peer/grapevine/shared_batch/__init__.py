"""Synchronous data parallelism with uneven shards and an elected leader, for tasks and for `--split loader`.

Each peer computes a shard of every batch, in proportion to its speed (balancing/shards.py). The leader closes each step (leader.py). It
averages small gradients itself. Large ones use an all-reduce between all peers. Every peer runs `Steps` (steps.py), which reports to the
leader, and participates in an election if the leader is lost (election.py).

The rule for stragglers depends on the training (`Stragglers` in rules.py). For a task with common data, the other peers compute the
straggler's samples (leading/backups.py). For a script, and for a task whose peers have different data, a step waits for every peer that
sends heartbeats.

The protocol uses no clock, socket or thread: it gets messages and the time as arguments, and returns messages.

The leader also sizes the shards, and keeps peers idle if one alone is faster (leading/resting.py, leading/shard_trial.py). Each model state
has an id, so a peer with a different state copies the right one. A single peer decides, because consensus would need several messages per
step.

This engine has its own failure detector (heartbeats.py), besides the membership records of the daemon. Its drivers are
daemon/step_driver.py for a task, and scripts/loader/daemon for a script.
"""
