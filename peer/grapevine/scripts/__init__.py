"""Everything that serves only unchanged scripts: `grapevine run` and `grapevine.join`. Only the commands and the public API import it.

`Cluster` in cluster.py selects an engine: the default engine (forward/), loader sharding (loader/) or gossip (gossip/). Each engine has
hooks in the process of the script, and a part in the daemon, the separate process that communicates with the other peers. For gossip,
that part is sites/daemon/. The other engines build on its sessions, and on the connection in sites/core/.

A script imports only its own engine, with one exception. Loader sharding agrees on the order of directory listings through the default
engine's leader (forward/hooks/value_agreement.py). This happens if a run with `--join` has no `--checkpoint`, or if a run without
`--join` has one.

The daemon never calls the script's code. If either process fails, the other one reports it.
"""
