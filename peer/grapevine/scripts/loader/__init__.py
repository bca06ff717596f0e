"""Loader sharding for scripts (`--split loader`). Its protocol is in shared_batch/, because tasks use it too.

In each step, scripts/runtime/loader/batches.py loads this peer's shard, and hooks/ passes the gradient to daemon/. With `--compress`, the
daemon runs two all-reduces of PowerSGD factors. Between them, it asks the script for the second factors
(scripts/runtime/step_gradients/factors.py).

A script that is behind skips steps on placeholder batches, and loads a state when it reaches the step at which that was saved
(hooks/catch_up.py). A checkpoint is such a state. The leader resumes from the newest checkpoint of any peer.
"""
