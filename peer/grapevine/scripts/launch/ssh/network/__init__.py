"""Connects the hosts to each other: directly where that works, and otherwise through ssh and the launcher's host."""
