"""Starts scripts, as torchrun does for DDP: on this host (local/), through ssh (ssh/), and in Slurm (slurm.py)."""
