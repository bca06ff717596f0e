"""Saves and restores the training state of a peer: as an object, as bytes, and as checkpoint files."""
