"""Set environment variables for all tests and for the processes that they start. This must happen before anything imports torch.

Each process computes with one thread, as real peers do. Otherwise several processes with many threads each would compete for the
processors, and some tests would need eight times as much processor time.

**A test must pass on a busy computer,** so it does not expect an event within a number of steps. Its script calls `open_end.reach` in
each step. The test causes a fault while it holds the script there (`Machine.held`), waits for steps or events (`Machine.wait_for_step`,
`Machine.wait_for_event`), and then ends the training with the fixture `open_end`. A task with a fixed length waits for its fault in the
same way (`HeldDigits` in tasks/launch/tasks.py).

- Tests fork their processes from a server that has imported torch (forks.py). A few start new interpreters, as users do. In forked
  processes, load does not make the planner stop sharding a forward pass of 30 ms or more (scripts/steady_planner.py).
- CI has one test with real processes for each engine and kind of fault, and variants are `nightly`. Combinations of faults belong in
  virtual time (virtual/). `make explore EXPLORE=--scripts` and `EXPLORE=--gossip-scripts` explore those of scripts.
- CI runs few seeds and graphs of a costly test, but all those that are known to have found a fault. The others are `nightly`
  (nightly.py). If the seed selects an engine or a kind of fault, keep a seed for each.
- `.ci/run` runs the slow tests with the marker `virtual` beside the real processes, with a low priority. They must not depend
  on the real clock. `in_virtual_time` sets the marker. So do the folders shared_batch/, sim/ and virtual/ and an import of `run_peers`,
  except for coroutines.
- A test that lacks a program fails in CI; add the program to .ci/install.
- Hypothesis draws the same examples in each run, except with `.ci/run --all` or `TEST_RANDOM=1`. `TEST_ROUNDS=16` runs each layer of
  scripts/forward/test_properties.py in all gradient modes.
- devices/fake.py simulates a GPU, with streams, pinned memory, asynchronous time and its rounding.
- `make grafana-packages` enables the tests of what the dashboards display. No test covers the drawing, the heatmaps or a click on a link.
"""

import os

os.environ["OMP_NUM_THREADS"] = "1"
# By default, a run saves its model in the current folder. This variable prevents that. Tests of --save set the option themselves.
os.environ["GRAPEVINE_SAVE"] = "none"
