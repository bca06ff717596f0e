"""Tests how the two ends of an edge choose their slices, on links whose durations are a closed form."""

import math
import random
from collections.abc import Callable
from typing import Any

import pytest

from grapevine.gossip.exchange.slices import FIRST_BYTES, GROWTH, PayloadCosts, SlicedEdge, are_equal
from grapevine.wire.slice_header import SliceHeader, Span

D = 25_000_000
COSTS = PayloadCosts(D, 4 * D, quantized_bytes=0.25, quantized_work=4.0)
#: Returns the seconds for this fraction of the whole model's cost. A step takes one second.
Seconds = Callable[[float], float]


class Ends:
    """Both ends of an edge.

    Args:
        lead: How much earlier the first end opens its exchanges.
        cpu: Which fraction of the model the second end can mix in a round.
    """

    def __init__(
        self, *, allows_quantized: bool = False, lead: float = 0.0, round_trip: float = 0.0, cpu: float = math.inf
    ) -> None:
        self.edges = [new_edge(), new_edge()]
        self._leads, self._cpus = (lead, 0.0), (math.inf, cpu * D)
        self._allows_quantized, self._round_trip = allows_quantized, round_trip

    def headers(self) -> list[SliceHeader]:
        ends = zip(self.edges, self._cpus, strict=True)
        headers = [edge.header(1.0, cpu, allows_quantized=self._allows_quantized) for edge, cpu in ends]
        return [each._replace(num_bytes=(each.stop - each.start) * (1 if each.is_quantized else 4)) for each in headers]

    def exchange(self, link: Seconds, *, is_refused: bool = False, ends: int = 2) -> Span | None:
        """Complete an exchange at the first `ends` ends. Return the elements that were mixed, if any."""
        first, second = self.headers()
        seconds = self._round_trip + link(max(first.num_bytes, second.num_bytes) / (4 * D))
        for edge, pair, lead in zip(self.edges[:ends], ((first, second), (second, first)), self._leads, strict=False):
            assert edge.is_valid(pair[1])
            edge.link.round_trip = self._round_trip
            if first.num_bytes == second.num_bytes:
                edge.link.observe(first.num_bytes, seconds + lead)
            edge.advance(*pair, "outlier" if is_refused else "")
        return Span(first.start, first.stop, D) if are_equal(first, second) and first.num_bytes else None

    def run(self, link: Seconds, count: int) -> list[Span]:
        return [span for _ in range(count) if (span := self.exchange(link))]


def new_edge() -> SlicedEdge:
    return SlicedEdge(COSTS, (0, 1))


def mean_size(spans: list[Span]) -> float:
    return sum(span.size for span in spans) / len(spans) / D


def test_a_fast_link_grows_to_the_whole_model_without_waiting_for_a_round() -> None:
    ends, pauses = Ends(allows_quantized=True), 0
    for _ in range(12):
        ends.exchange(lambda size: 0.001 + 0.05 * size)
        pauses += not (ends.edges[0].is_growing or ends.edges[0].is_fast)
        assert not ends.edges[0].is_quantized
    assert pauses <= 1
    assert ends.run(lambda size: 0.05 * size, 20) == [Span.whole(D)] * 20
    assert all(edge.is_fast for edge in ends.edges)


@pytest.mark.parametrize("transfer", [5, 50, 500])
def test_slices_fill_a_step_and_cover_the_model_in_order(transfer: float) -> None:
    spans = Ends().run(lambda size: transfer * size, 200)
    assert 4 * spans[0].size <= FIRST_BYTES
    assert [span.start for span in spans[1:]] == [span.stop % D for span in spans[:-1]]
    assert max(transfer * span.size / D for span in spans) < 1
    assert transfer * mean_size(spans[10:]) > 0.8


@pytest.mark.parametrize(("lead", "seconds", "size"), [(5.0, 0.05, 1.0), (0.9, 20, 0.046)])
def test_the_wait_for_the_other_end_does_not_count(lead: float, seconds: float, size: float) -> None:
    spans = Ends(lead=lead).run(lambda size: seconds * size, 60)
    assert len(spans) >= 57
    assert mean_size(spans[-30:]) == pytest.approx(size, rel=0.1)


def test_a_rate_limiter_does_not_make_the_slices_jump() -> None:
    """The limiter saves the unused bandwidth of each step, so that slices of the right size pass at once."""
    tokens = 0.0

    def link(size: float) -> float:
        nonlocal tokens
        seconds = max(size - tokens, 0.0) / 0.02
        tokens = min(max(tokens - size, 0.0) + max(1 - seconds, 0.0) * 0.02, 0.05)
        return seconds + 0.001

    spans = Ends().run(link, 200)[1:]
    assert max(span.size for span in spans) <= GROWTH * 0.08 * D
    assert mean_size(spans[30:]) < 0.05
    assert mean_size(spans) > 0.012


def test_a_slice_is_at_most_half_of_the_model() -> None:
    assert {span.size for span in Ends().run(lambda size: 0.5 * size, 30)[12:]} == {D // 2}


@pytest.mark.parametrize(
    ("link", "cpu", "size", "is_quantized"),
    [(50, 4, 4 * 0.92 / 50, True), (1, 4, 0.5, False), (0, 0.1, 0.1, False), (50, 0.025, 0.92 / 50, False)],
)
def test_quantization_is_used_only_if_it_makes_the_slices_larger(
    link: float, cpu: float, size: float, is_quantized: bool
) -> None:
    ends = Ends(allows_quantized=True, cpu=cpu)
    spans = ends.run(lambda size: link * size, 80)
    assert [edge.cause for edge in ends.edges] == (["neighbor", "cpu"] if cpu < 1 else ["link", "link"])
    assert not any(edge.is_growing for edge in ends.edges)
    assert mean_size(spans[10:]) == pytest.approx(size, rel=0.1)
    assert [edge.is_quantized for edge in ends.edges] == [is_quantized] * 2


@pytest.mark.parametrize("round_trip", [0.3, 1.5, 5, 20])
def test_a_long_round_trip_keeps_the_link_busy(round_trip: float) -> None:
    sending = 500 * mean_size(Ends(round_trip=round_trip).run(lambda size: 500 * size, 60)[20:])
    assert sending / (sending + round_trip) > 0.6


def test_an_edge_with_a_long_round_trip_is_never_fast() -> None:
    ends = Ends(round_trip=0.1)
    assert mean_size(ends.run(lambda size: 0.0, 30)[15:]) == 0.5
    assert not any(edge.is_fast for edge in ends.edges)


def test_the_delays_of_a_busy_host_do_not_shrink_the_slices() -> None:
    rng = random.Random(0)
    assert mean_size(Ends().run(lambda size: rng.expovariate(1), 200)[50:]) > 0.4


def test_a_delay_that_the_pings_miss_does_not_shrink_the_slices_to_nothing() -> None:
    assert 4 * D * mean_size(Ends().run(lambda size: 2 + 800 * size, 100)[50:]) > 0.9 * FIRST_BYTES


def test_slices_end_before_the_staleness_bound() -> None:
    ends = Ends(round_trip=1.5)
    ends.edges = [SlicedEdge(COSTS, (0, 1), max_staleness=3) for _ in range(2)]
    assert 2.5 < 1.5 + 50 * mean_size(ends.run(lambda size: 50 * size, 40)[20:]) < 3


def test_a_quantized_edge_becomes_fast_with_its_link() -> None:
    ends = Ends(allows_quantized=True)
    ends.run(lambda size: 50 * size, 30)
    assert ends.edges[0].is_quantized
    assert ends.run(lambda size: 0.01 * size, 12)[-1].is_whole


@pytest.mark.parametrize(
    ("before", "after", "size"),
    [(0.01, 20, 0.046), (20, 0.01, 1), (20, 200, 0.0046), (0.5, 50, 0.018), (2, 6, 0.15), (200, 20, 0.046)],
)
def test_the_slices_follow_the_link(before: float, after: float, size: float) -> None:
    ends = Ends()
    ends.run(lambda size: before * size, 30)
    assert mean_size(ends.run(lambda size: after * size, 60)[-10:]) == pytest.approx(size, rel=0.1)


def test_a_restarted_peer_still_finds_the_limit_of_its_cpu() -> None:
    ends = Ends(cpu=0.01)
    ends.run(lambda size: 4 * size, 10)
    ends.edges[1] = new_edge()
    assert mean_size(ends.run(lambda size: 4 * size, 40)[-10:]) == pytest.approx(0.01, rel=0.1)


def test_whole_models_follow_a_refused_slice() -> None:
    ends = Ends()
    ends.run(lambda size: 50 * size, 10)
    spans = [ends.exchange(lambda size: 50 * size, is_refused=refused) for refused in (True, True, False, False)]
    assert [span is not None and span.is_whole for span in spans] == [False, True, True, False]


@pytest.mark.parametrize("seed", range(10))
def test_the_ends_agree_again_after_one_exchange(seed: int) -> None:
    """One end restarts, or an exchange counts only at the other one."""
    rng, ends = random.Random(seed), Ends(allows_quantized=True)

    def link(size: float) -> float:
        return rng.expovariate(5) + rng.uniform(5, 30) * size

    for _ in range(50):
        ends.run(link, rng.randrange(5))
        if rng.random() < 0.5:
            ends.edges[rng.randrange(2)] = new_edge()
        else:
            ends.exchange(link, ends=1)
        ends.exchange(link)
        first, second = ends.edges
        assert (first.span, first.is_quantized) == (second.span, second.is_quantized)
        assert 0 <= first.span.start < first.span.stop <= D


@pytest.mark.parametrize(
    "change",
    [{"stop": D + 1}, {"start": D}, {"start": 9, "stop": 8}, {"cpu_size": 0}, {"link_size": 0}, {"max_bytes": 8}],
)
def test_a_header_that_does_not_fit_the_model_is_invalid(change: dict[str, Any]) -> None:
    header = Ends().headers()[0]
    assert new_edge().is_valid(header)
    assert not new_edge().is_valid(header._replace(**change))
