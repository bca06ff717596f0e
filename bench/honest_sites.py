"""Measure how close honest sites come to a quarantine, by replaying the steps of the gradient ring in one process.

    python bench/honest_sites.py        # three seeds; about four minutes

It prints the largest gradient of each run as a fraction of the warning level, and fails if a site gets a verdict. It replays the
workloads of bench/sites.py, examples/private_sites.py and workloads/unequal_sites.py. They need Opacus and the
Debian package dataset-fashion-mnist.
"""

import argparse
import runpy
import sys
from contextlib import suppress
from itertools import chain, repeat
from types import SimpleNamespace
from unittest.mock import patch

import torch
from support.runs import ROOT
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import DataLoader

from grapevine.gossip.robustness.gradient_screen import GradientScreen, Sizes, measure

#: The command of a site, and the number of sites.
WORKLOADS = {
    "examples/sites.py --seed {}": 4,
    "examples/sites.py --batch 4 --steps 500 --seed {}": 4,
    "examples/private_sites.py": 3,
    **{
        f"bench/workloads/unequal_sites.py --ratios {ratios} --data {data} --seed {{}}": len(ratios.split())
        for ratios in ("1 25", "1 4 10", "1 2 5 25")
        for data in ("iid", "disjoint")
    },
}


def set_up(words: list[str]) -> SimpleNamespace:
    """Run a script up to its training loop, and return its variables."""
    site = SimpleNamespace(schedule=None)

    def stop(_: object) -> None:
        vars(site).update(sys._getframe(1).f_locals)
        raise InterruptedError

    with patch.object(DataLoader, "__iter__", stop), patch.object(sys, "argv", words), suppress(InterruptedError):
        runpy.run_path(str(ROOT / words[0]), run_name="__main__")
    site.batches, site.num_steps = chain.from_iterable(repeat(site.loader)), 0
    return site


def replay(sites: list[SimpleNamespace]) -> float:
    """Train, and return the largest ratio of a gradient's norm to the warning level. The first site is the largest."""
    first, screen, largest = sites[0], GradientScreen(), 0.0
    for step in range(first.given.epochs * len(first.loader)):
        weights, sizes = (
            parameters_to_vector(first.model.parameters()).detach(),
            dict.fromkeys(range(len(sites)), Sizes()),
        )
        total, divisor = torch.zeros_like(weights), 0.0
        for number, site in enumerate(sites):
            stride = len(first.loader) / len(site.loader)
            if step < 2 or step >= int(site.num_steps * stride):
                vector_to_parameters(weights, site.model.parameters())
                site.optimizer.zero_grad()
                x, y = next(site.batches)
                torch.autograd.backward(torch.nn.functional.cross_entropy(site.model(x), y))
                if hasattr(site.optimizer, "pre_step"):  # Opacus clips, and adds its noise
                    site.optimizer.pre_step()
                gradient = parameters_to_vector(each.grad for each in site.model.parameters())
                site.num_steps, site.samples, sizes[number] = site.num_steps + 1, len(x), measure(gradient, len(x))
                total += len(x) * gradient
            divisor += site.samples / stride
        screen.observe(step, sizes)
        largest = max(largest, max(each.norm for each in sizes.values()) / screen.detectors[0].warning_level)
        for verdict in screen.detectors[0].verdicts.values():
            raise SystemExit(f"site {verdict.peer} got a verdict in step {step}: {verdict.cause}")
        vector_to_parameters(total / divisor, [each.grad for each in first.model.parameters()])
        getattr(first.optimizer, "original_optimizer", first.optimizer).step()
        if first.schedule:
            first.schedule.step()
    return largest


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    given = parser.parse_args()
    torch.set_num_threads(1)
    for command, count in WORKLOADS.items():
        ratios = []
        for seed in range(given.seeds):
            torch.manual_seed(seed)
            ratios.append(replay([set_up(f"{command.format(seed)} --site {site}".split()) for site in range(count)]))
        print(command.removesuffix(" --seed {}"), *(f"{each:.2f}" for each in ratios), sep=" | ", flush=True)


if __name__ == "__main__":
    main()
