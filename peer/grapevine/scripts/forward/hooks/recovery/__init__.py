"""Fault tolerance: brings a late, restarted or drifting peer to the training state of the others. Start with fast_forward.py."""
