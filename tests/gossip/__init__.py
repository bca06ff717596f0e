"""Tests of the algorithms and of the protocol between peers."""

CLOSINGS = ("barrier", "first", "quorum", "deadline")
