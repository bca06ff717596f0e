"""Trains with several kinds of moving averages. The checkpoints in format-3 and format-4 come from this script.

Those of format 4 have its hash, so it must not change."""

# ruff: noqa: T201

import copy
import os
import sys
import time
from typing import Any

import numpy
import torch
from torch.utils.data import DataLoader

import grapevine


class Visits:
    """State that no replay reproduces."""

    def __init__(self) -> None:
        self.processes = numpy.array([os.getpid()])

    def state_dict(self) -> dict[str, Any]:
        return {"processes": self.processes}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.processes = numpy.union1d(self.processes, state["processes"])


def main() -> None:
    torch.manual_seed(0)
    model, x, visits = torch.nn.Linear(2, 1), torch.rand(30, 2).repeat_interleave(4, 0), Visits()
    optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.5)
    module, weights, early = copy.deepcopy(model), copy.deepcopy(model.state_dict()), torch.zeros(())
    if hasattr(grapevine, "register_state"):
        grapevine.register_state("visits", visits)
    for step, batch in enumerate(DataLoader(x, 4)):  # type: ignore[arg-type]
        if step == int(os.environ.get("EXIT_AT", -1)):
            sys.exit()
        optimizer.zero_grad()
        (model(batch) - 5).square().mean().backward()
        optimizer.step()
        module.bias.data.lerp_(model.bias.data, 0.05)
        if step < 8:
            weights["bias"].lerp_(model.bias.data, 0.05)
            early = model.bias.detach().sum()
        time.sleep(float(os.environ.get("PAUSE", 0)))
    print("processes", len(visits.processes))
    print("RESULT", [each.item() for each in (model.bias, module.bias, weights["bias"], early)])


if __name__ == "__main__":
    main()
