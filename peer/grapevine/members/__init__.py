"""Cluster membership and failure detection, for gossip and for loader sharding. No clock, socket, thread or log: time is an argument."""
