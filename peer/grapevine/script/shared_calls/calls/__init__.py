"""Runs a forward pass. Start with work.py, which decides whether to shard it, replicate it, or read its outputs from the log."""
