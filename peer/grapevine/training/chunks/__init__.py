"""Computes the gradient of a batch in chunks, so that a round can close with a part of it. Start reading at trainer.py."""
