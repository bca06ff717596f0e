"""Sites choose their numbers of chunks in virtual time. Their records arrive once a second, after a latency."""

import heapq
import random
from collections.abc import Callable, Iterator
from statistics import fmean
from typing import Final

import pytest

from grapevine.members.loop_progress import SKETCH_WORDS, LoopProgress
from grapevine.sites.channel.gossip import Pacemaker
from grapevine.sites.protocol.chunk_pace import MAX_AWAITED, ChunkPace, Pacemakers
from grapevine.sites.protocol.site_standing import highest_step

N: Final = 8
SECONDS: Final = 40.0


class _Site:
    """`chunk` and `rest` return the seconds of a chunk, and those of a step outside its chunks, given the time."""

    def __init__(self, chunk: Callable[[float], float], rest: Callable[[float], float] = lambda now: 0.01) -> None:
        self._chunk, self._rest = chunk, rest
        self.step = 0
        self.counts: list[tuple[float, int]] = []
        self._records = [(0.0, LoopProgress())]

    def _record(self, now: float) -> LoopProgress:
        return next(record for at, record in reversed(self._records) if at <= max(now // 1, 0))

    def run(self, sites: list[_Site], latency: float, noise: Callable[[], float]) -> Iterator[float]:
        pace, pacemakers, now = ChunkPace(), Pacemakers(), 0.0
        while now < SECONDS:
            planned, count, seconds = pace.num_chunks(N), 0, 0.0
            while count < planned and not (count and pace.is_overdue(planned, N, seconds)):
                count, seconds = count + 1, seconds + self._chunk(now) * noise()
            pace.add_loop(seconds, count / N)
            pace.end_step(seconds := seconds + self._rest(now), count / N)
            self.counts.append((now, count))
            yield (now := now + seconds)
            others = {j: each._record(now - latency) for j, each in enumerate(sites) if each is not self}
            self.step = max(self.step + 1, highest_step(LoopProgress(), others.values()))
            self._records.append((now, own := LoopProgress(steps=self.step, step_seconds=pace.step_seconds)))
            pace.begin_step(self.step, pacemakers.find(own, others, now, 1.0), now)

    def between(self, start: float, stop: float = SECONDS) -> list[int]:
        return [count for at, count in self.counts if start <= at < stop]


def _run(*sites: _Site, latency: float = 0.06, jitter: float = 0.1) -> None:
    generator = random.Random(0)
    runs = [each.run([*sites], latency, lambda: generator.lognormvariate(0, jitter)) for each in sites]
    queue = [(0.0, number) for number in range(len(sites))]
    while queue:
        _, number = heapq.heappop(queue)
        if (at := next(runs[number], None)) is not None:
            heapq.heappush(queue, (at, number))


def _steady(slowdown: float) -> _Site:
    return _Site(lambda now: 0.03 * slowdown, lambda now: 0.01 * slowdown)


@pytest.mark.parametrize("latency", [0.0, 0.06, 0.5])
@pytest.mark.parametrize("slowdown", [1.6, 2, 3, 4])
def test_a_slow_site_keeps_the_pace_and_takes_no_steps_from_the_fast_one(slowdown: float, latency: float) -> None:
    _run(fast := _steady(1), slow := _steady(slowdown), _steady(slowdown), latency=latency)
    assert {*fast.between(0)} == {N}
    assert len(fast.counts) >= 0.98 * fast.step
    assert len(slow.between(8)) == pytest.approx(len(fast.between(8)), rel=0.13)


def test_a_site_whose_chunk_just_fits_into_a_step_runs_one() -> None:
    _run(fast := _steady(1), slow := _Site(lambda now: 0.235), jitter=0.0)
    assert len(fast.counts) >= 0.98 * fast.step
    assert len(slow.between(8)) >= 0.9 * len(fast.between(8))


@pytest.mark.parametrize("num_sites", [1, 6])
def test_equal_sites_run_all_chunks_despite_noise(num_sites: int) -> None:
    _run(*(sites := [_steady(1 + number / 50) for number in range(num_sites)]), jitter=0.3)
    assert fmean(count for each in sites for count in each.between(0)) > 0.995 * N


def test_a_slow_site_runs_all_chunks_while_the_fast_one_pauses() -> None:
    _run(_Site(lambda now: 0.03, lambda now: 15.0 if 10 < now < 11 else 0.01), slow := _steady(4))
    assert {*slow.between(15, 25)} == {N}
    assert fmean(slow.between(30)) < 3


def test_the_own_pauses_of_a_site_cost_it_no_chunks() -> None:
    _run(_steady(1), pausing := _Site(lambda now: 0.03, lambda now: 3.0 if now % 5 < 0.3 else 0.01))
    assert {*pausing.between(0)} == {N}


def test_a_sudden_straggler_ends_its_first_slow_step_early_and_recovers() -> None:
    _run(_steady(1), site := _Site(lambda now: 0.3 if 10 < now < 20 else 0.03))
    assert site.between(10.001)[0] <= 3
    assert {*site.between(22)} == {N}


def test_a_site_that_misses_steps_anyway_fills_their_time() -> None:
    _run(_steady(1), site := _Site(lambda now: 0.03, lambda now: 0.6))
    assert fmean(site.between(5)) >= 4


@pytest.mark.parametrize("seconds", [5e-324, 2.0**53])
def test_an_absurd_record_gives_a_valid_count(seconds: float) -> None:
    pace = ChunkPace()
    for _ in range(3):
        pace.add_loop(1.0, 1.0)
        pace.end_step(1.0, 1.0)
    found = Pacemakers().find(LoopProgress(), {1: LoopProgress(steps=2**53, step_seconds=seconds)}, 0.0, 1.0)
    assert isinstance(found, Pacemaker)
    pace.begin_step(3, found, 0.0)
    assert 1 <= pace.num_chunks(N) <= N


def _with_classes(seconds: float, word: int) -> LoopProgress:
    return LoopProgress(step_seconds=seconds, classes=(word,) * SKETCH_WORDS)


def test_with_different_classes_all_sites_await_the_slowest_one_and_run_all_chunks() -> None:
    """That includes a site with the classes of the slowest one. Otherwise it would outweigh the sites that wait."""
    others = {1: _with_classes(0.1, 0xFFFF), 2: _with_classes(4.0, 0)}
    found = Pacemakers().find(_with_classes(1.0, 0), others, 0.0, 1.0)
    assert found == Pacemaker(4.0, 0, 0.0, is_awaited=True)
    assert Pacemakers().find(_with_classes(1.0, 0), others | {1: _with_classes(0.1, 1)}, 0.0, 1.0) == (0.1, 0, 0, False)

    pace = ChunkPace()
    for _ in range(3):
        pace.add_loop(40.0, 1.0)
        pace.end_step(40.0, 1.0)
    pace.begin_step(3, found, 0.0)
    assert pace.num_chunks(N) == N


def test_the_sites_stop_waiting_when_the_one_with_other_classes_leaves_its_loop() -> None:
    others = {1: _with_classes(0.1, 0xFFFF)._replace(num_left=1), 2: _with_classes(4.0, 0)}
    assert Pacemakers().find(_with_classes(1.0, 0), others, 0.0, 1.0) == Pacemaker(4.0, 0, 0.0, is_awaited=False)


def test_the_wait_for_different_classes_has_a_bound_and_ends_if_that_site_stalls() -> None:
    pacemakers, own = Pacemakers(), _with_classes(0.1, 0)
    assert pacemakers.find(own, {1: _with_classes(2.0**53, 0xFFFF)}, 0.0, 1.0) == (MAX_AWAITED, 0, 0.0, True)
    assert pacemakers.find(own, {1: _with_classes(1.0, 0xFFFF)}, 60.0, 1.0) is None
