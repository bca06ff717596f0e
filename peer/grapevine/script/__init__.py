"""The side of a script: what runs in the user's process, for `grapevine run` and `grapevine.join`. `Cluster` in cluster.py shares the calls
of the model (calls/), or splits the loader (split/). Another process, the daemon, communicates with other machines (launch/loop_daemon.py).
"""
