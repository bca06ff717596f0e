"""Cluster membership and failure detection, for gossip and for shared batches. No clock, socket, thread or log: time is an argument."""
