"""Checkpoints and state transfer: the model and optimizer state of a peer as an object, as bytes, and as files."""
