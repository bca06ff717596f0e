"""Shared calls in the daemon: driver.py runs the protocol, and sums.py the large all-reduces."""
