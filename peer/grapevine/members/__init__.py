"""Cluster membership, and the failure detection of gossip. No clock, socket, thread or log: time is an argument.

Start reading at records.py. All engines publish records. Loader sharding and the default engine also have their own failure detectors
(shared_batch/heartbeats.py, scripts/forward/protocol/peers.py).

In a large cluster, heartbeats reach only the neighbours (dissemination.py), so the round and statistics of another peer can be
arbitrarily old. Scripts and `shared-batch` need them from all peers. They always flood heartbeats, at an interval that grows with the
cluster.

A new process can replace a lost peer. Two running processes can't have the same id: the second one ends with an error.
"""
