"""The optimizer state of a script with gossip, as a part of its snapshots."""

import time
from typing import Any

import torch
from torch import Tensor


class ScriptOptimizer:
    """Holds a script's optimizer state and step counts for snapshots. The packed state is opaque to the daemon.

    Args:
        names: JSON with the offset, shape and dtype of each weight.

    Attributes:
        state: The packed state of the optimizers after `steps` steps, or None.
        began_at: When the run began (`time.time`).
        reached: `steps` and `num_stepped` of the last `StepsReport` in a closed round.
        format: How steps are counted. Format 1 counts all steps of each script, and is never migrated. Format 2 counts those of the
            smallest site, and is migrated to format 3, which counts those of the largest site.
        former_steps: The step count at the migration from format 2.
        num_resets: How often `reset` was called.
    """

    def __init__(self, names: str) -> None:
        self.names = names
        self.state: Tensor | None = None
        self.steps, self.began_at, self.reached = 0, time.time(), (0, 0)
        self.format, self.former_steps = 3, 0
        self.num_resets = 0

    def reset(self) -> None:
        """Make the script discard the momentum and the moments of its optimizers after its next report."""
        self.num_resets += 1

    def state_dict(self) -> dict[str, Any]:
        run = {"began at": self.began_at, "reached": [*self.reached], "format": self.format}
        return {"names": self.names, "state": self.state, "steps": self.steps, "former steps": self.former_steps, **run}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        state, steps = saved.get("state"), saved.get("steps")
        if not (type(steps) is int and (state is None or (isinstance(state, Tensor) and state.dtype is torch.uint8))):
            raise ValueError("the state of the optimizer is invalid")
        match (
            saved.get("began at", 0.0),
            saved.get("reached", (0, 0)),
            saved.get("format", 1),
            saved.get("former steps", 0),
        ):  # older checkpoints lack them
            case float(began_at), [int(position), int(num_stepped)], (1 | 2 | 3) as number, int(former):
                self.format, self.former_steps = number, former
                self.state, self.steps, self.began_at, self.reached = state, steps, began_at, (position, num_stepped)
            case _:
                raise ValueError("the state of the script is invalid")

    def migrate(self, position: int) -> None:
        """Turn format 2 into format 3.

        Args:
            position: The steps that the saved run has made.
        """
        if self.format == 2:
            self.format, self.former_steps = 3, position

    def step(self, gradient: Tensor, samples_clock: int, scale: float = 1.0, weight: float = 1.0) -> None:
        raise RuntimeError("this algorithm performs the optimizer steps itself, so it can't train a script")

    def learning_rate(self, samples_clock: int) -> float:
        raise RuntimeError("this algorithm needs the learning rate, so it can't train a script")
