"""Finds the slot of a peer in a run (start.py), and starts the peer there (process.py)."""
