"""The protocol of shared calls: synchronous data parallelism over a replicated log, with uneven shards and backup workers.

Every machine runs the whole script. Each call of the model, and each all-reduce of gradients, has a position in the script and an entry in
the log (log.py). A leader collects the shards of the next entry, and has the shards of a straggler computed again (exchange.py). It also
plans which calls are worth sharing (planning.py). A machine that is behind reads the entries from the log (member.py).

Any machine can compute any entry by itself. So no step needs a quorum: a lost leader, a partition or a missing entry only costs time.
Fingerprints find the machines whose weights or data have become different (fingerprints.py).

This package uses no clock, socket or thread. It gets messages and the time as arguments, and returns messages.
"""
