"""Avoids loading a batch that another process has loaded already.

A peer that fast-forwards builds placeholder batches from the log (skipping.py), and the processes of `--local` get their batches from
the first one (host_batches.py). Both also get the changes that loading has made to the random generators (dataset_state.py). So each
process can return to its own DataLoader at any batch (feed.py).

If skipping fails, the script restarts. Neither a dataset's hidden state nor a copy of a placeholder can be repaired afterwards, and the
lost fast-forward was cheap.

Loaders with `in_order=False`, with iterators of their own, or in another thread always load their data.
"""
