"""Runs a forward pass. Start with dispatch.py, which decides whether to shard it, replicate it, or read its outputs from the log."""
