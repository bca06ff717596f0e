"""Tests the detection of unstable mixing, and what an edge does about it."""

from itertools import groupby

import pytest
import torch

from grapevine.gossip.exchange.instability import ALARM_ROUNDS, Instability
from grapevine.gossip.exchange.slices import STABLE_SLICES
from tests.gossip.test_slices import D, new_edge


def alarms(rate: float, rounds: int, *, has_large_slices: bool = True) -> list[bool]:
    """Return the alarm in each round of noisy SGD on a bowl, which is stable up to the rate 2."""
    x, generator = torch.zeros(1000), torch.Generator().manual_seed(0)
    watch, found = Instability(x, [0, 10, 1000]), []
    for _ in range(rounds):
        watch.begin_round(has_large_slices=has_large_slices)
        found.append(watch.has_alarm)
        x.mul_(1 - rate).add_(torch.randn(1000, generator=generator))
    return found


@pytest.mark.parametrize("rate", [0.01, 1.0, 1.3])
def test_noise_raises_no_alarm(rate: float) -> None:
    assert not any(alarms(rate, 300))


def test_an_oscillation_raises_ever_longer_alarms_before_it_diverges() -> None:
    durations = [(is_on, len([*rounds])) for is_on, rounds in groupby(alarms(1.9, 300))]
    assert durations[0][1] < 20
    assert [length for is_on, length in durations if is_on][:2] == [ALARM_ROUNDS, 2 * ALARM_ROUNDS]
    assert not any(alarms(1.9, 50, has_large_slices=False))


@pytest.mark.parametrize(("transfer", "size"), [(0.5, D), (1.5, D // STABLE_SLICES)])
def test_an_alarm_of_one_end_makes_an_edge_wait_or_send_small_slices(transfer: float, size: int) -> None:
    ends = new_edge(), new_edge()
    for count in range(30):
        if count == 20:
            assert all(edge.has_large_slice for edge in ends)
        headers = [
            edge.header(1.0, D, allows_quantized=False, is_unstable=count >= 20 and edge is ends[0]) for edge in ends
        ]
        for edge, pair in zip(ends, (headers, headers[::-1]), strict=True):
            edge.link.observe(4 * edge.span.size, transfer * edge.span.size / D)
            edge.advance(pair[0], pair[1])
    assert ends[0].span == ends[1].span
    assert ends[0].span.size == pytest.approx(size, rel=0.2)
    assert ends[0].is_fast == (size == D)
