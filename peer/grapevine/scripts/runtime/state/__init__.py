"""Reads and restores the training state of a script: weights, buffers, optimizers and schedulers."""
