"""Bounds the Python overhead of a sharded step by its function calls, which do not depend on the load of the machine."""

import re
import sys
from pathlib import Path

import pytest

from tests.script.machines import Start

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT = str(Path(__file__).parents[1] / "scripts" / "counted_calls.py")
#: By the number of blocks. With 50, the model has as many modules and parameter tensors as BERT-base, and its gradients are streamed.
#: The limits leave about 4% for other versions of Python and torch.
MAX_EXTRA_CALLS = {2: 2800, 50: 2950}
#: Only Linux has direct exchanges. Elsewhere they pass through the daemon, and each is a request if a busy machine prevents a lease.
MAX_EXTRA_CALLS_WITH_DAEMON = {2: 2800, 50: 3150}
MAX_CALLS_PER_REQUEST = 800
DIRECT_STEPS = 8 if sys.platform == "linux" else 0


def cheapest_step(output: str, depth: int, kind: str) -> tuple[int, int]:
    """Return how many requests and calls suffice for the cheapest steps. Any single step can include a check or a report."""
    steps = re.findall(rf"depth {depth} {kind}: \d+ direct, (\d+) requests, (\d+) calls", output)
    assert len(steps) > 3, output
    return sorted(int(requests) for requests, _ in steps)[3], min(int(calls) for _, calls in steps)


def test_a_steady_step_adds_few_function_calls(machine: Start) -> None:
    words = SCRIPT, *map(str, MAX_EXTRA_CALLS)
    plain = machine(*words)
    cluster = machine("run", "--metrics-port", "-1", "--local", "2", *words, DIRECT_STEPS=str(DIRECT_STEPS)).finish()
    alone = plain.finish()
    for depth, limit in MAX_EXTRA_CALLS.items():
        num_requests, num_calls = cheapest_step(cluster, depth, "sharded")
        extra = num_calls - cheapest_step(alone, depth, "full")[1]
        with_daemon = MAX_EXTRA_CALLS_WITH_DAEMON[depth] + MAX_CALLS_PER_REQUEST * num_requests
        assert cluster.count(f"depth {depth} sharded: 2 direct") >= DIRECT_STEPS, cluster
        assert extra <= (limit if DIRECT_STEPS else with_daemon), cluster
