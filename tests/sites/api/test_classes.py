"""Sites with different classes keep the pace of the slowest one, and all others do not."""

import math
import time
from collections.abc import Callable
from contextlib import closing
from itertools import count
from typing import Any, Final
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from grapevine import Gossip
from grapevine.launch.addresses import free_address, is_used
from grapevine.members.loop_progress import LoopProgress
from grapevine.sites.api.class_counts import MAX_STEPS, ClassCounts
from grapevine.sites.api.observations import FirstBatches
from grapevine.sites.core.daemon_connection import DaemonConnection
from grapevine.sites.protocol.classes import have_different_classes
from tests.nightly import nightly_except
from tests.sites.api.groups import StartGroup, X, Y, network

STEPS, FAST_SECONDS, SLOW_SECONDS = 120, 0.02, 0.16
WARNING: Final = "warning: the sites have different classes"


def _sketch(draw: Callable[[], object]) -> LoopProgress:
    counts = ClassCounts(nn.Identity())
    for _ in range(MAX_STEPS):
        counts.add(draw(), source=0)
        if classes := counts.end_step():
            return LoopProgress(classes=classes)
    return LoopProgress()


def _sampled(frequencies: Tensor, size: int, repeats: int = 1) -> LoopProgress:
    return _sketch(lambda: (None, torch.multinomial(frequencies, size, replacement=True).repeat(repeats)))


@pytest.mark.parametrize(
    ("frequencies", "size", "repeats"),
    [
        (torch.ones(2), 1, 1),
        (torch.ones(2), 16, 1),
        (torch.tensor([0.95, 0.05]), 8, 1),
        (torch.ones(10), 4, 1),
        (torch.ones(100), 64, 1),
        (1 / torch.arange(1, 1001), 32, 1),
        (torch.ones(200), 16, 4),  # as in metric learning
    ],
)
def test_many_sites_with_equal_frequencies_do_not_differ(frequencies: Tensor, size: int, repeats: int) -> None:
    torch.manual_seed(0)
    sites = [_sampled(frequencies, size, repeats) for _ in range(40)]
    assert all(each.classes and each.is_valid for each in sites)
    assert not have_different_classes(sites)


@pytest.mark.parametrize("num_classes", [2, 3, 10, 100, 1000])
@pytest.mark.parametrize("leak", [0.0, 0.05])
def test_sites_with_a_half_of_the_classes_differ(num_classes: int, leak: float) -> None:
    torch.manual_seed(0)
    for _ in range(5):
        is_first = torch.randperm(num_classes) < num_classes // 2
        assert have_different_classes(_sampled(mask + leak, 64) for mask in (is_first, ~is_first))


@pytest.mark.parametrize(
    "batch",
    [
        torch.zeros(64, dtype=torch.long),
        (None, torch.zeros(64)),
        (None, torch.zeros(64, 5, dtype=torch.long)),
        (None, torch.tensor(3)),
        (None, ["cat"] * 64),
        {"labels": None},
        {"labels": torch.arange(64)},
        {"labels": torch.full((64,), -100)},
        {"length": torch.zeros(64, dtype=torch.long)},
        "text",
    ],
    ids=lambda batch: type(batch).__name__,
)
def test_a_batch_without_class_labels_gives_no_sketch(batch: object) -> None:
    assert _sketch(lambda: batch) == LoopProgress()


@pytest.mark.parametrize("num_classes", [3, 10, 100])
def test_a_site_that_lacks_most_classes_differs(num_classes: int) -> None:
    torch.manual_seed(0)
    few = (torch.arange(num_classes) < 0.3 * num_classes) + 0.0
    assert have_different_classes(_sampled(each, 256) for each in (few, torch.ones(num_classes)))


def test_labels_after_a_mask_count() -> None:
    labels = torch.arange(64) % 3
    assert _sketch(lambda: (None, torch.ones(64, 5, dtype=torch.long), labels)) == _sketch(lambda: {"y": labels})
    assert _sketch(lambda: {"y": labels}).classes


def test_a_model_inside_vmap_is_not_watched() -> None:
    class Model(nn.Module):
        def forward(self, x: Tensor, labels: Tensor) -> Tensor:
            return (x * labels).sum()

    model, x, labels = Model(), torch.ones(256, 1), torch.ones(256, 1, dtype=torch.long)
    with closing(ClassCounts(model)) as counts, closing(FirstBatches(model)) as batches:
        for _ in range(4):
            gradients = torch.vmap(torch.func.grad(lambda x, labels: model(x, labels=labels)))(x, labels)
            assert torch.equal(gradients, x)
            assert (counts.end_step(), batches.end_step()) == ((), 0)


def test_the_numbers_of_samples_give_no_sketch() -> None:
    numbers = count()
    assert _sketch(lambda: (None, torch.randperm(8) + 8 * next(numbers))) == LoopProgress()


def test_the_labels_in_the_call_of_a_model_count_once_and_its_hook_is_removed() -> None:
    class Model(nn.Module):
        def forward(self, labels: Tensor) -> None: ...

    model, labels = Model(), torch.arange(16) % 2
    counts, sketches = ClassCounts(model), []
    for _ in range(8):
        model(labels=labels)
        counts.add({"labels": labels}, source=0)
        with torch.no_grad():
            model(labels=labels + 5)
        sketches.append(counts.end_step())

    assert sketches == [()] * 7 + [_sketch(lambda: (None, labels)).classes]
    assert not model._forward_pre_hooks


def test_a_signal_ends_the_wait_for_a_slow_site() -> None:
    daemon, signals = DaemonConnection(Mock()), iter([0, 15])
    daemon.on_wait = keep_alive = Mock()
    daemon.pause(math.inf, unless=lambda: next(signals))
    keep_alive.assert_called_once()
    assert daemon.waited > 0


def _site(number: int, address: str, kind: str, is_skewed: bool, options: dict[str, Any]) -> float:
    """Return the fraction of the run's chunks that this site has computed in the last third of the run."""
    model, rows = network(), torch.arange(len(X))
    rows = rows[(Y if is_skewed else rows // 6) % 2 == number]
    model.idle = nn.Parameter(torch.zeros(2_200_000 if kind == "large" else 1))
    model = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True) if kind == "ddp" else model
    loader, num_chunks = DataLoader(TensorDataset(X[rows], Y[rows]), 64, shuffle=True), 0
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    with Gossip(model, optimizer, address, peers=2, metrics_port=-1, **options) as gossip:
        batches = gossip.batches(loader)
        for step in gossip.steps(STEPS):
            optimizer.zero_grad()
            for _ in gossip.chunks(2):
                x, y = next(batches)
                torch.autograd.backward(nn.functional.cross_entropy(model(x), y) / 2)
                time.sleep((SLOW_SECONDS if number else FAST_SECONDS) / 2)
                num_chunks += step >= 2 * STEPS // 3
            optimizer.step()
    return num_chunks / (2 * STEPS // 3)


def _run(group: StartGroup, kind: str, *, is_skewed: bool, **options: Any) -> tuple[float, str]:
    """Return the chunks of the slow site over those of the fast one, and the output of the fast one."""
    options |= {"algorithm": "ring-all-reduce"} if kind == "ring" else {}
    fast = group(2 * (kind == "ddp"), _site, 0, address := free_address(), kind, is_skewed, options)
    fast.wait_until(lambda: is_used(address))
    slow = group(0, _site, 1, address, "plain" if kind == "ddp" else kind, is_skewed, options)
    return slow.results()[0] / fast.results()[0], fast.output


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("kind", nightly_except(["plain", "large", "ddp", "ring"], "large"))
def test_a_slow_site_with_classes_of_its_own_contributes_as_much_as_a_fast_one(kind: str, group: StartGroup) -> None:
    ratio, output = _run(group, kind, is_skewed=True)
    assert ratio > 0.7
    assert output.count(WARNING) == 1
    assert "limited because the sites have different classes" in output


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("is_skewed", nightly_except([False, True], False))
def test_no_site_waits_if_the_classes_are_equal_or_not_compared(is_skewed: bool, group: StartGroup) -> None:
    ratio, output = _run(group, "plain", is_skewed=is_skewed, compare_classes=not is_skewed)
    assert ratio < 0.6
    assert WARNING not in output
