"""`--split loader`: data parallelism with the contract of DDP. The script gets this peer's shard of each batch (scripts/runtime/loader),
and the gradients are all-reduced before their first use (scripts/runtime/step_gradients). shared_loop.py connects both with the daemon."""
