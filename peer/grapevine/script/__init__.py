"""Connects the training loop of a user to a cluster. The process of the user runs shared_loop.py, for `grapevine.join` and for
`grapevine run`. Another process, the daemon, communicates with the other machines (loop_daemon.py)."""
