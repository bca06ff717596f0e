"""Everything that serves only the training scripts of users, for `grapevine run` and `grapevine.join`.

`Cluster` in cluster.py selects an engine: the default engine (forward/), loader sharding (loader/) or gossip (gossip/). Each engine has
hooks in the process of the script, and a part in the daemon, the separate process that communicates with the other peers.

A script imports only its own engine, with one exception. Loader sharding agrees on the order of directory listings through the default
engine's leader (forward/hooks/value_agreement.py). This happens if a run with `--join` has no `--checkpoint`, or if a run without
`--join` has one.

The daemon never calls the script's code. If either process fails, the other one reports it.
"""
