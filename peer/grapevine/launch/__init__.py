"""Starts a peer in its slot (slots/), and the local peers of a task (tasks/)."""
