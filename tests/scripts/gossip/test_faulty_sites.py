"""Tests federated scripts of which one is misconfigured."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim import SGD, AdamW, lr_scheduler

from grapevine.scripts.gossip.hooks.first_statistics import FirstStatistics
from grapevine.sites.core.base_settings import SettingsHistory
from tests.scripts.gossip.test_sites import lines, run
from tests.scripts.machines import Start

NIGHTLY = pytest.mark.nightly


def sgd(**settings: Any) -> SGD:
    return SGD([torch.zeros(1, requires_grad=True)], 0.1, **settings)


@pytest.mark.parametrize(
    "schedule",
    [
        lambda optimizer, length: lr_scheduler.OneCycleLR(optimizer, 1.0, length),
        lambda optimizer, length: lr_scheduler.LambdaLR(optimizer, lambda step: step / length),
        lr_scheduler.CosineAnnealingLR,
    ],
)
def test_the_base_settings_depend_on_neither_the_step_nor_the_length(schedule: Callable[[SGD, int], Any]) -> None:
    bases = set()
    for length in (10, 250):
        scheduler = schedule(optimizer := sgd(momentum=0.9), length)
        history = SettingsHistory(optimizer, 0)
        for _ in range(9):
            history.update(optimizer)
            bases.add(history.base)
            optimizer.step()
            scheduler.step()
    assert len(bases) == 1


@pytest.mark.parametrize("kind", [SGD, AdamW])
def test_a_site_that_resumes_within_a_cycle_of_the_momentum_has_the_same_base_settings(kind: Any) -> None:
    optimizer = kind([torch.zeros(1, requires_grad=True)], 0.1)
    scheduler, bases = lr_scheduler.OneCycleLR(optimizer, 1.0, 10), set()
    for _ in range(9):
        bases.add(SettingsHistory(optimizer, 0).base)
        optimizer.step()
        scheduler.step()
    assert len(bases) == 1


def test_the_checksum_covers_the_other_settings() -> None:
    zero, same, other = (SettingsHistory(sgd(weight_decay=each), 0).base for each in (0, 0.0, 0.1))
    assert zero == same != other


def test_only_a_lasting_override_is_reported() -> None:
    history, own = SettingsHistory(sgd(), 0), '[{{"lr": {}, "momentum": 0.9}}]'
    found = [history.overridden(own.format(step // 2), '[{"lr": 0.5, "momentum": 0}]', 2) for step in range(20)]
    assert (found[0], found[-1]) == (set(), {"momentum"})


@pytest.mark.parametrize(("scale", "variance"), [(1, 2.9), (255, 3.0)])
def test_only_a_plausible_first_batch_stays_in_the_statistics(scale: float, variance: float) -> None:
    model, first = torch.nn.Sequential(torch.nn.BatchNorm1d(1), torch.nn.LazyBatchNorm1d()), FirstStatistics()
    running = model.get_buffer("0.running_var").fill_(3.0)
    with first.active():
        model(scale * torch.tensor([[-1.0], [1.0]]))
    first.undo_large_changes()
    assert running.item() == pytest.approx(variance)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("options", "arguments"),
    [
        ("", "pixels=5 rate=1 sgd=1 larger=1"),
        pytest.param("--compress", "pixels=1 optimizers=2", marks=NIGHTLY),
        pytest.param("", "rate=5", marks=NIGHTLY),
        pytest.param("", "nan=5", marks=NIGHTLY),
        pytest.param("", "nan=5 scaler=1 larger=1", marks=NIGHTLY),
        pytest.param("--algorithm dpsgd --closing barrier", "pixels=5", marks=NIGHTLY),
        pytest.param("--algorithm dpsgd --closing barrier", "nan=5", marks=NIGHTLY),
        pytest.param("--algorithm dpsgd --closing barrier", "rate=5", marks=NIGHTLY),
    ],
)
def test_the_healthy_sites_learn(options: str, arguments: str, machine: Start, tmp_path: Path) -> None:
    """The first model has an error of 1."""
    output = run(machine, tmp_path, options, arguments, 3)[0]
    assert float(lines("error", output)[0]) < 0.4, output
    assert {*lines("rate", output)} == {"0.01"}
    terminal = (tmp_path / "machine-0.log").read_text()
    assert {*re.findall(r"peer (\d)(?: on \S+)? is (?:quarantined|outvoted)", terminal)} == {"2"}, terminal
    if not arguments.startswith("rate"):
        assert re.search(r"withheld [\d.]+% of the updates of peer 2", terminal), terminal
