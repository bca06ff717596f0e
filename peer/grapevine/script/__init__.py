"""The code that runs in the user's process, for `grapevine run` and `grapevine.join`.

`Cluster` in cluster.py selects an engine: the default engine (shared_calls/), loader sharding (shared_batches/) or gossip (gossip/). A
separate process, the daemon, communicates with the other peers.
"""
