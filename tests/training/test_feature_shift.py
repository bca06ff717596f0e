"""Tests when a private site stops because of BatchNorm. Real layers see made-up batches, and the test averages their statistics."""

from typing import Any

import pytest
import torch
from torch import nn

from grapevine.tasks.norm_watch import NormWatch
from grapevine.training.chunks.chunk import Chunk
from grapevine.training.feature_shift import LayerCheck
from grapevine.training.model.flat import Layout

WIDTH = 16
SIGNS = torch.tensor([1.0, -1.0]).repeat(WIDTH // 2)


def stopped_in(
    offsets: tuple[float, ...],
    *,
    batch: int = 32,
    momentum: float | None = 0.1,
    local_steps: int = 1,
    trains: bool = True,
) -> int:
    """Return the round in which the first site stops, or 0. The inputs of all sites are far from 0, and drift."""
    generator = torch.Generator().manual_seed(0)
    layers: list[Any] = [nn.BatchNorm1d(WIDTH, momentum=momentum).train(trains) for _ in offsets]
    check = LayerCheck(layers[:1])
    for round in range(1, 210 if local_steps == 1 else 85):
        for layer, offset in zip(layers * local_steps, offsets * local_steps, strict=True):
            layer(torch.randn(batch, WIDTH, generator=generator) + offset * SIGNS + 5 + round / 50)
        check.before_average()
        for name in ("running_mean", "running_var"):
            mean = torch.stack([each.get_buffer(name) for each in layers]).mean(0)
            for each in layers:
                each.get_buffer(name).copy_(mean)
        if problem := check.after_average():
            assert "GroupNorm" in problem
            return round
    return 0


@pytest.mark.slow
def test_a_shifted_site_stops_early() -> None:
    assert stopped_in((0.0, 1.0)) == 101
    assert stopped_in((0.0, 1.0), local_steps=8) == 41
    assert stopped_in((0.0, 1.0), momentum=None) == 101


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{}, {"batch": 2}, {"momentum": 0.01}, {"momentum": None}, {"local_steps": 8}], ids=str
)
def test_iid_sites_go_on(options: dict[str, Any]) -> None:
    assert not stopped_in((0.0, 0.0), **options)


@pytest.mark.slow
def test_a_mild_shift_a_single_site_and_evaluation_mode_go_on() -> None:
    assert not stopped_in((0.0, 0.2))
    assert not stopped_in((1.0,))
    assert not stopped_in((0.0, 1.0), trains=False)


@pytest.mark.parametrize(
    ("shift", "size", "has_company", "stops"),
    [(0.2, 1000, True, True), (0.15, 1000, True, False), (0.2, 25, True, False), (0.2, 1000, False, False)],
)
def test_a_task_measures_the_shift_in_its_chunks(shift: float, size: int, has_company: bool, stops: bool) -> None:
    module = nn.Sequential(nn.BatchNorm1d(1, affine=False))
    layout = Layout(("weight", "0.running_mean", "0.running_var"), ((1,),) * 3, ("torch.float32",) * 3, 1, 2)
    watch, problems = NormWatch(module, layout, size, 0), []
    watch.set_company(has_company)
    for _ in range(100):
        for samples in (3, 5):  # the variance is 4, and the momentum 0.1
            watch.add_chunk(Chunk(torch.tensor([7.0, -samples * 0.1 * 2 * shift, 0.0]), samples, 0.0, True))
        problems.append(watch.end_round(torch.tensor([7.0, 0.0, 4.0])))
    assert not any(problems[:-1])
    assert bool(watch.confirm()) == (size == 1000 and has_company), "a smaller shift suffices to follow another site"
    assert ("0.20 standard deviations" in problems[-1]) == bool(problems[-1]) == stops
