"""Tests how often a peer evaluates, and the thread on which it does."""

import asyncio
import threading
from collections.abc import Callable

import pytest

from grapevine.balancing.evaluation_pace import SHARE, Pace
from grapevine.tasks.validation import evaluation
from grapevine.tasks.validation.evaluation import EvaluationThread


@pytest.mark.parametrize("duration", [0.001, 0.09, 0.5, 7.0, 400.0])
def test_validations_take_at_most_their_share_from_the_start(duration: float) -> None:
    pace, now, spent, num_finished = Pace(), 0.0, 0.0, 0
    while num_finished < 20:
        seconds = min(duration, pace.limit or duration)
        now, spent = now + pace.pause + seconds, spent + seconds
        assert spent <= SHARE * now * (1 + 1e-9)
        if seconds < duration:
            pace.interrupted(seconds)
        else:
            pace.finished(seconds, now)
            num_finished += 1
    assert now <= max(26 * duration / SHARE, 45)


def test_one_slow_validation_causes_no_long_pause() -> None:
    pace = Pace()
    pace.finished(0.01, 10.0)
    pace.finished(300.0, 10.0)
    assert pace.pause == 2.0
    pace.finished(300.0, 10.0)
    assert pace.pause == pytest.approx(19 * 300)


async def test_an_evaluation_begins_after_the_cancelled_one_has_ended() -> None:
    thread, has_begun, order = EvaluationThread(), threading.Event(), []

    def first(cancelled: Callable[[], bool]) -> None:
        has_begun.set()
        while not cancelled():
            threading.Event().wait(0.01)
        order.append("first")

    running = asyncio.create_task(thread.run(first))
    await asyncio.to_thread(has_begun.wait)
    assert thread.current_work() is not None
    running.cancel()
    await thread.run(lambda _: order.append("second"))
    assert order == ["first", "second"]
    assert thread.current_work() is None


async def test_a_stop_abandons_an_evaluation_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluation, "STOP_SECONDS", 0.01)
    thread, has_begun, has_ended = EvaluationThread(), threading.Event(), threading.Event()

    def hang(_: object) -> None:
        try:
            has_begun.set()
            while True:
                threading.Event().wait(0.01)
        finally:
            has_ended.set()

    running = asyncio.create_task(thread.run(hang))
    await asyncio.to_thread(has_begun.wait)
    running.cancel()
    await thread.stop()
    assert await asyncio.to_thread(has_ended.wait, 30)
