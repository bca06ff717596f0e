"""Measure the processor time that a sum of gradients takes in the process of a script, while all other processes are idle.

The other machines are replaced by an object that returns the gradient as it is. The last line of the output has the results as JSON, as in
loop.py.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time

import torch
from torch import Tensor, nn

from grapevine.script.split.gradients import Gradients
from grapevine.sharing.contribution import Contribution, Sum

NUM_LAYERS = 25


class Nobody:
    """A cluster without other machines."""

    def allocate(self, num_elements: int) -> Tensor:
        return torch.zeros(num_elements)

    def add_up(self, _: Tensor, own: Contribution) -> Sum:
        return Sum(own.weight, own.present, own.is_finite, own.settings)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, default=25_000_000, help="number of parameters")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--seed", type=int, default=0)
    given = parser.parse_args()
    gradients = Gradients(Nobody(), lambda: 1.0)
    costs = []
    began = time.monotonic()
    with gradients.active():
        parameters = [nn.Parameter(torch.zeros(given.size // NUM_LAYERS)) for _ in range(NUM_LAYERS)]
        optimizer = torch.optim.SGD(parameters, lr=0.0)
        for _ in range(given.steps):
            optimizer.zero_grad()
            torch.stack([parameter.sum() for parameter in parameters]).sum().backward()  # type: ignore[no-untyped-call]
            before = time.process_time()
            gradients._before_step(optimizer, (optimizer,), {})
            gradients._after_step(optimizer, (optimizer,), {})
            costs.append(time.process_time() - before)
    results = {
        "seconds": time.monotonic() - began,
        "steps": given.steps,
        "processor": statistics.median(costs),
        "loss": 0,
    }
    print(json.dumps(results))


if __name__ == "__main__":
    main()
