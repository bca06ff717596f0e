"""Gossip for unchanged scripts (`--algorithm`). hooks/ drives sites/core/, so read sites/__init__.py first.

- Each peer computes whole batches in its own order (scripts/runtime/loader/batches.py). With `--split loader`, it computes a shard,
  which follows from the throughputs in all membership records (sites/protocol/pacing.py).
- While the script evaluates or saves, hooks/pauses.py swaps in the mean of all models.
- hooks/loop_end.py detects the end of the training loop. A straggler then skips up to that step, and trains on if its loop is longer.
- With `ring-all-reduce` without local steps, hooks/common_steps.py hands each gradient to the daemon.

**A site with private data** exchanges its gradient after all clipping and noise
(scripts/runtime/step_gradients/site_hooks.py). All sites use the step count of the largest one (hooks/step_count.py), and stay in step
(sites/protocol/lockstep.py, sites/protocol/rates.py).

**Design decisions.**

- A script skips steps instead of restoring its position. So its loaders, schedulers and counters are correct, although Grapevine does not
  know them.
- A straggler does not jump to the step of the run, because its sums would lack those batches. Its daemon scales its updates instead.
- Training ends at the first line from which no step is reachable. A hook on `state_dict` or `eval` can't tell the last evaluation from
  the others, and would miss a direct read of a weight.
- A peer's parameter vector has a fixed size. So a script that begins to train other parameters gets a new peer (hooks/phases.py).
- Between two of its batches, a small site repeats the updates instead of copying weights (hooks/site_rules.py). That needs no additional
  messages, works with `--compress`, and gives each site the optimizer state. Only the update rule runs, so schedulers and privacy
  accountants see only the script's own steps.
"""
