"""Everything that serves only the training scripts of users, for `grapevine run` and `grapevine.join`.

`Cluster` in cluster.py selects an engine: the default engine (forward/), loader sharding (loader/) or gossip (gossip/). Each engine has
hooks in the process of the script, and a part in the daemon, the separate process that communicates with the other peers.
"""
