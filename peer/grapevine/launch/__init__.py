"""Starts processes, as torchrun does for DDP: on this host (local/, tasks/), through ssh (ssh/), and in Slurm (slurm.py)."""
