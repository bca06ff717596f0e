"""Bounds the Python overhead of a sharded step by its function calls, which do not depend on the load of the machine."""

import re
from pathlib import Path

import pytest

from tests.scripts.machines import Start

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT = str(Path(__file__).parents[1] / "programs" / "counted_calls.py")
#: By the number of blocks. With 50, the model has as many modules and parameter tensors as BERT-base, and its gradients are streamed.
#: The limits leave about 4% for other versions of Python and torch.
MAX_EXTRA_CALLS = {2: 2800, 50: 3150}
#: Each exchange is a request if a busy machine prevents a lease.
MAX_CALLS_PER_REQUEST = 800


def cheapest_step(output: str, depth: int, kind: str) -> tuple[int, int]:
    """Return how many requests and calls suffice for the cheapest steps. Any single step can include a check or a report."""
    steps = re.findall(rf"depth {depth} {kind}: (\d+) requests, (\d+) calls", output)
    assert len(steps) > 3, output
    return sorted(int(requests) for requests, _ in steps)[3], min(int(calls) for _, calls in steps)


def test_a_steady_step_adds_few_function_calls(machine: Start) -> None:
    words = SCRIPT, *map(str, MAX_EXTRA_CALLS)
    plain = machine(*words)
    cluster = machine("run", "--metrics-port", "-1", "--local", "2", *words).finish()
    alone = plain.finish()
    for depth, limit in MAX_EXTRA_CALLS.items():
        num_requests, num_calls = cheapest_step(cluster, depth, "sharded")
        extra = num_calls - cheapest_step(alone, depth, "full")[1]
        assert extra <= limit + MAX_CALLS_PER_REQUEST * num_requests, cluster
