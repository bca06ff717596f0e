"""Runs tasks: the local cluster of `grapevine up`, and the results of `up`, `peer` and `join`."""
