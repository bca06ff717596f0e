"""Profiling for the default engine: whether each forward pass can be sharded, what it costs, and the resulting speedup.

- The measured step time decides whether anything is sharded (step_timer.py). An estimate only rules out sharding that can't be faster
  even at best. If full batches were only timed during the warm-up, a few early steps are replicated to measure them.
- The script tracks the time budget (budget.py), so a new leader inherits nothing. The steps in which idle peers catch up count against
  it.
- If nothing is worth sharding, every pass is replicated, so any host can finish alone. Only the additional peers of `--local` go idle,
  and leave their cores to the first one. The log marks the passes that it bypasses (bypass.py), so a replay draws the same random
  numbers.
"""
