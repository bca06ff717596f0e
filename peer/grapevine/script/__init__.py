"""The side of a script: what runs in the user's process, for `grapevine run` and `grapevine.join`. `Cluster` in cluster.py selects one of
the engines: shared_calls/, shared_batches/ or gossip/. Another process, the daemon, communicates with other machines."""
