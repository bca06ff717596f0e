"""The messages between a daemon and the forked process that computes the gradients of a task (training/gradient_process.py)."""

from __future__ import annotations

from typing import NamedTuple


class ComputeGradient(NamedTuple):
    """From the daemon: compute the gradient of a micro-batch.

    Attributes:
        indices: The samples' indices in the data set.
        seed: The seed of the peer's `SampleStream`.
        position: The micro-batch's position in that stream.
        is_loaded: Whether the daemon wrote new parameters to the shared vector.
    """

    indices: list[int]
    seed: int = 0
    position: int = 0
    is_loaded: bool = False


class GradientComputed(NamedTuple):
    """From the worker: the gradient is in the shared vector.

    Attributes:
        loss_sum: The sum of the samples' losses.
        is_finite: Whether all gradients and losses are finite.
        error: The task's error message, or "".
    """

    loss_sum: float
    is_finite: bool
    error: str = ""
