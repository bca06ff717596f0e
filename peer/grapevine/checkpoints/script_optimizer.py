"""The optimizer state of a script with gossip, as a part of its snapshots."""

from __future__ import annotations

import time
from typing import Any

import torch
from torch import Tensor


class ScriptOptimizer:
    """What snapshots contain of a script besides its model. The daemon passes it on without reading it.

    names: as in `channel.Model`. state: the packed state of the optimizers after `steps` steps, or None. began_at: when the run
    has begun. reached: `steps` and `num_stepped` of the last `Moved` in a closed round.
    format: 2; or 1 for a run in which large sites do not accumulate, so that its position counts all steps of each script."""

    def __init__(self, names: str) -> None:
        self.names = names
        self.state: Tensor | None = None
        self.steps, self.began_at, self.reached = 0, time.time(), (0, 0)
        self.format = 2

    def state_dict(self) -> dict[str, Any]:
        run = {"began at": self.began_at, "reached": [*self.reached], "format": self.format}
        return {"names": self.names, "state": self.state, "steps": self.steps, **run}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        state, steps = saved.get("state"), saved.get("steps")
        if not (type(steps) is int and (state is None or (isinstance(state, Tensor) and state.dtype is torch.uint8))):
            raise ValueError("the state of the optimizer is invalid")
        match (
            saved.get("began at", 0.0),
            saved.get("reached", (0, 0)),
            saved.get("format", 1),
        ):  # older checkpoints lack them
            case float(began_at), [int(position), int(num_stepped)], (1 | 2) as number:
                self.format = number
                self.state, self.steps, self.began_at, self.reached = state, steps, began_at, (position, num_stepped)
            case _:
                raise ValueError("the state of the script is invalid")

    def step(self, gradient: Tensor, samples_clock: int, scale: float = 1.0) -> None:
        raise RuntimeError("this algorithm makes the steps itself, so it can't train a script")

    def learning_rate(self, samples_clock: int) -> float:
        raise RuntimeError("this algorithm needs the learning rate, so it can't train a script")
