"""Avoids loading a batch that another process has loaded already.

A peer that fast-forwards builds placeholder batches from the log (skipping.py), and the processes of `--local` get their batches from
the first one (host_batches.py). Both also get the changes that loading has made to the random generators (dataset_state.py). So each
process can return to its own DataLoader at any batch (feed.py)."""
