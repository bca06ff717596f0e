"""Decides when a round stops waiting for gradients. The policies of `--closing` are in policies.py."""
