"""Starts the peers of a task on this host (up.py, fit.py), and writes the results of `up`, `peer` and `join` (tasks/results.py)."""
