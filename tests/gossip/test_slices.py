"""Tests how the two ends of an edge choose their slices, on links whose durations are a closed form."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from grapevine.gossip.exchange.slices import PayloadCosts, SlicedEdge, are_equal
from grapevine.wire.slice_header import SliceHeader, Span

D = 100_000
COSTS = PayloadCosts(D, 4 * D, int8_bytes=0.25, int8_work=4.0)
#: Returns the seconds for this fraction of the whole model's cost. A step takes one second.
Seconds = Callable[[float], float]


def free(size: float) -> float:
    return 0.0


class Ends:
    """Both ends of an edge."""

    def __init__(self, *, allows_int8: bool = False, lead: float = 0.0) -> None:
        self._leads = lead, 0.0  # how much earlier each end opens its exchanges
        self.edges = [SlicedEdge(COSTS), SlicedEdge(COSTS)]
        self._allows_int8 = allows_int8

    def headers(self) -> list[SliceHeader]:
        headers = [edge.header(1.0, allows_int8=self._allows_int8, overlaps_whole=False) for edge in self.edges]
        return [each._replace(num_bytes=(each.stop - each.start) * (1 if each.is_int8 else 4)) for each in headers]

    def exchange(
        self, link: Seconds, cpus: tuple[Seconds, Seconds] = (free, free), *, is_refused: bool = False, ends: int = 2
    ) -> Span | None:
        """Complete an exchange at the first `ends` ends. Return the elements that were mixed, if any."""
        first, second = self.headers()
        seconds, size = link(max(first.num_bytes, second.num_bytes) / (4 * D)), (first.stop - first.start) / D
        is_mixed = are_equal(first, second) and size > 0
        for edge, pair, cpu in zip(self.edges[:ends], ((first, second), (second, first)), cpus, strict=False):
            assert edge.is_valid(pair[1])
            edge.observe(
                *pair,
                seconds + self._leads[edge is self.edges[1]],
                cpu(size * (4 if first.is_int8 else 1)) if is_mixed else None,
            )
            edge.advance(*pair, "outlier" if is_refused else "")
        return Span(first.start, first.stop, D) if is_mixed else None

    def run(self, link: Seconds, count: int, cpus: tuple[Seconds, Seconds] = (free, free)) -> list[Span]:
        return [span for _ in range(count) if (span := self.exchange(link, cpus))]


def mean_size(spans: list[Span]) -> float:
    return sum(span.size for span in spans) / len(spans) / D


def test_a_short_exchange_has_the_whole_model() -> None:
    assert Ends().run(lambda size: 0.25 * size, 20) == [Span.whole(D)] * 20


def test_slices_fill_a_step_and_cover_the_model_in_order() -> None:
    first, *spans = Ends().run(lambda size: 50 * size, 200)
    assert first.is_whole
    assert [span.start for span in spans] == [0, *(span.stop % D for span in spans[:-1])]
    assert all(0.75 < 50 * span.size / D <= 0.801 for span in spans)


@pytest.mark.parametrize(("lead", "seconds", "size"), [(5.0, 0.1, 1.0), (0.9, 20, 0.04)])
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
    assert max(span.size for span in spans) < 0.08 * D
    assert mean_size(spans) > 0.012


def test_a_slice_is_at_most_half_of_the_model() -> None:
    assert {span.size for span in Ends().run(lambda size: 0.5 * size, 20)[2:]} == {D // 2}


@pytest.mark.parametrize(
    ("link", "cpu", "size", "is_int8"),
    [(50, 0, 4 * 0.8 / 50, True), (1, 0, 0.5, False), (0, 1, 0.1, False), (50, 4, 0.8 / 50, False)],
)
def test_int8_is_used_only_if_it_makes_the_slices_larger(link: float, cpu: float, size: float, is_int8: bool) -> None:
    ends = Ends(allows_int8=True)
    spans = ends.run(lambda size: link * size, 80, (free, lambda size: cpu * size))
    assert mean_size(spans[10:]) == pytest.approx(size, rel=0.1)
    assert [edge.is_int8 for edge in ends.edges] == [is_int8] * 2


@pytest.mark.parametrize("latency", [1.5, 5, 20])
def test_a_fixed_cost_does_not_shrink_the_slices_to_nothing(latency: float) -> None:
    """Otherwise the peers of a distant or overloaded host would hardly mix."""

    def link(size: float) -> float:
        return latency + 10 * size

    spans = Ends().run(link, 200)[20:]
    rate = sum(span.size / D for span in spans) / sum(link(span.size / D) for span in spans)
    assert rate > 0.25 / link(1)


def test_a_fixed_cost_of_the_cpu_does_not_either() -> None:
    assert mean_size(Ends().run(free, 100, (lambda size: 0.5, free))[20:]) > 0.3


@pytest.mark.parametrize(
    ("before", "after", "size"),
    [(0.01, 20, 0.04), (20, 0.01, 1), (20, 200, 0.004), (0.5, 50, 0.016), (2, 6, 0.133), (200, 20, 0.04)],
)
def test_the_slices_follow_the_link(before: float, after: float, size: float) -> None:
    ends = Ends()
    ends.run(lambda size: before * size, 30)
    assert mean_size(ends.run(lambda size: after * size, 60)[-10:]) == pytest.approx(size, rel=0.1)


def test_a_restarted_peer_still_finds_the_limit_of_its_cpu() -> None:
    ends, cpus = Ends(), (free, lambda size: 10 * size)
    ends.run(lambda size: 4 * size, 10, cpus)
    ends.edges[1] = SlicedEdge(COSTS)
    assert mean_size(ends.run(lambda size: 4 * size, 40, cpus)[-10:]) == pytest.approx(0.01, rel=0.1)


def test_whole_models_follow_a_refused_slice() -> None:
    ends = Ends()
    ends.run(lambda size: 50 * size, 10)
    spans = [ends.exchange(lambda size: 50 * size, is_refused=refused) for refused in (True, True, False, False)]
    assert [span is not None and span.is_whole for span in spans] == [False, True, True, False]


@pytest.mark.parametrize("seed", range(10))
def test_the_ends_agree_again_after_one_exchange(seed: int) -> None:
    """One end restarts, or an exchange counts only at the other one."""
    rng, ends = random.Random(seed), Ends(allows_int8=True)

    def link(size: float) -> float:
        return rng.expovariate(5) + rng.uniform(5, 30) * size

    for _ in range(50):
        ends.run(link, rng.randrange(5))
        if rng.random() < 0.5:
            ends.edges[rng.randrange(2)] = SlicedEdge(COSTS)
        else:
            ends.exchange(link, ends=1)
        ends.exchange(link)
        first, second = ends.edges
        assert (first.span, first.is_int8) == (second.span, second.is_int8)
        assert 0 <= first.span.start < first.span.stop <= D


@pytest.mark.parametrize(
    "change", [{"stop": D + 1}, {"start": D}, {"start": 9, "stop": 8}, {"cpu_size": 0}, {"max_bytes": 8}]
)
def test_a_header_that_does_not_fit_the_model_is_invalid(change: dict[str, int]) -> None:
    header = Ends().headers()[0]
    assert SlicedEdge(COSTS).is_valid(header)
    assert not SlicedEdge(COSTS).is_valid(SliceHeader(**header._asdict() | change))
