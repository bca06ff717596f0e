"""`--split loader`: data parallelism with the contract of DDP. The script gets this machine's shard of each batch (batches.py), and the
gradients are all-reduced before their first use (gradients.py). `SplitLoop` in shared_loop.py connects both with the daemon."""
