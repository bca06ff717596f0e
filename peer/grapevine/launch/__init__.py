"""The start of a peer for all commands (start.py, process.py, results.py), `grapevine up` (up.py), and the views of a running cluster."""
