"""The peak memory of a task, and the control traffic of a large run."""

import gc
import json
import logging
import os
import signal
import sys
from functools import partial
from typing import Final

from support.peak_memory import PeakMemory
from support.results_page import ROOT

from costing.recording import Recording
from costing.row import Amount, Cost, Row
from costing.step_rows import open_run
from costing.workload import Workload

#: The passes of the joining peer before both are stopped.
PASSES: Final = 60
#: The control traffic of a peer among 128, in bytes per second. The goal is at most 1.2 times as much.
TRAFFIC_BUDGET: Final = 800.0


def _peak_and_estimate(options: str, parameters: int) -> tuple[int, int]:
    """Return the larger peak of two peers through a join, checkpoints and a stop, and the estimate that the first one has printed."""
    logged = "--log-format json"
    with Recording(Workload(parameters)) as recording:
        options += f" {logged} --checkpoint kept --checkpoint-every 1 --eval-samples 64"
        joined = recording.start(f"{open_run(recording, options)} {logged} --checkpoint kept-too")
        peaks = [PeakMemory(pid) for pid in recording.pids]
        recording.wait(
            lambda: len(recording.marks(pid=joined)) >= PASSES and any(recording.folder.glob("kept-too/*/*"))
        )
        for pid in recording.pids:
            os.kill(pid, signal.SIGTERM)
        recording.wait()
    plan = next(json.loads(line) for line in recording.output.splitlines() if '"memory-plan"' in line)
    return max(each.stop().peak for each in peaks), plan["host_bytes"] + plan["join_bytes"]


def _memory(options: str, parameters: int) -> Cost:
    """The estimate omits the libraries and the data, so subtract the peak with a tiny model."""
    (peak, estimate), (fixed, _) = (_peak_and_estimate(options, each) for each in (parameters, 1000))
    return Amount(peak - fixed), Amount(estimate)


def _traffic(peers: int) -> Cost:
    """Measure it as churn.py does, in virtual time, before any peer is replaced."""
    sys.path.append(str(ROOT))
    from tests.virtual.churn import replace_a_fifth

    logging.disable(logging.CRITICAL)
    gc.freeze()
    return Amount(replace_a_fifth(max(peers, 6), 1.0).traffic_before), Amount(TRAFFIC_BUDGET)


_row = partial(Row, baseline="its estimate", size=10_000_000, unit="B", is_main=True)
ROWS: Final = [
    _row("memory", "peak memory of a task on the CPU", measure=partial(_memory, "")),
    _row("memory-dpsgd", "the same with `dpsgd`", measure=partial(_memory, "--algorithm dpsgd")),
    Row("traffic", "control traffic of a peer", "a budget", _traffic, 12.8, "peers", "B/s", is_main=True),
]
