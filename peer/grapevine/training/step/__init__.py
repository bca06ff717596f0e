"""The optimizer step of a task. Start reading at optimizer.py.

weight_copies.py and its helpers also serve the loops of sites/ and scripts/."""
