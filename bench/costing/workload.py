"""Describes what a timed program trains, and lets it record its progress. Both travel in the environment."""

import json
import os
import time
from functools import cache
from typing import NamedTuple, Self


class Workload(NamedTuple):
    """A training problem. `model` and `optimizer` are keys in models.py, and `data` is one in samples.py.

    Attributes:
        steps: The length of a loop.
        checkpoint_seconds: The interval at which the plain loop saves its state, or 0.
    """

    parameters: int = 10_000
    model: str = "layers"
    optimizer: str = "adamw"
    data: str = "tensors"
    batch_size: int = 32
    steps: int = 1
    checkpoint_seconds: float = 0.0

    @classmethod
    def of_process(cls) -> Self:
        return cls(*json.loads(os.environ["COST_WORKLOAD"]))


@cache
def _marks_file() -> int:
    return os.open(os.environ["COST_MARKS"], os.O_WRONLY | os.O_APPEND)


def mark(name: str, samples: int = 0) -> None:
    """Record an event of this process. It reads the clocks with a function that `grapevine run` does not patch."""
    wall, cpu = map(time.clock_gettime, (time.CLOCK_MONOTONIC, time.CLOCK_PROCESS_CPUTIME_ID))
    os.write(_marks_file(), f"{json.dumps([name, os.getpid(), wall, cpu, samples])}\n".encode())
