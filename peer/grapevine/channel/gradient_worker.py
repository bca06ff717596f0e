"""The messages between a daemon and the forked process that computes the gradients of a task (training/gradient_process.py)."""

from __future__ import annotations

from typing import NamedTuple


class Compute(NamedTuple):
    """Compute the gradient of the samples with these indices. seed, position: as in `LocalGradientWorker.compute`. is_loaded: whether the
    daemon has written new parameters to the shared vector."""

    indices: list[int]
    seed: int = 0
    position: int = 0
    is_loaded: bool = False


class Computed(NamedTuple):
    """The gradient is in the shared vector now. error: the error of the task, or "". The other fields: as in `Chunk`."""

    loss_sum: float
    is_finite: bool
    error: str = ""
