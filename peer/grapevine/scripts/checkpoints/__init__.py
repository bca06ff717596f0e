"""The checkpoint files of scripts."""
