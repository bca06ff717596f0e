"""Starts processes, as torchrun does for DDP: a peer in its slot (start.py, process.py), the local cluster of `grapevine up` (up.py), and
the processes and the daemon of `grapevine run` (copies.py, loop_daemon.py)."""
