"""Keeps training loops in step under gossip, and ends them together. Each peer decides from the progress that the others publish."""
