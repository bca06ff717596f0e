"""Gives a late, restarted or drifting machine the state of the others. Begin to read at fast_forward.py."""
