"""Tests the event queue of the simulator. It calls functions in the order of their times, and with equal times in the order of
scheduling."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from grapevine.sim.event_queue import EventQueue


@pytest.mark.slow
@given(st.lists(st.sampled_from([0.0, 1.0, 1.5, 2.0, math.inf])), st.data())
def test_events_are_ordered_by_time_and_then_by_scheduling(times: list[float], data: st.DataObject) -> None:
    event_queue = EventQueue()
    made: list[tuple[float, int]] = []
    happened: list[tuple[float, int]] = []

    def plan(when: float) -> None:
        made.append((when, len(made)))
        event_queue.call_at(when, happen, *made[-1])

    def happen(when: float, number: int) -> None:
        assert event_queue.now == when
        happened.append((when, number))
        if len(made) < 50 and data.draw(st.booleans()):
            plan(when + data.draw(st.sampled_from([0.0, 0.5, 3.0])))

    for when in times:
        plan(when)
    event_queue.run()
    finite = [event for event in made if event[0] < math.inf]
    assert happened == sorted(finite)
    assert event_queue.num_events == len(finite)
    assert len(event_queue) == 0


def test_a_stopped_queue_continues_with_the_next_event() -> None:
    event_queue = EventQueue()
    happened: list[int] = []

    def happen(number: int) -> None:
        happened.append(number)
        event_queue.stopped = number in (1, 3)

    for number, when in enumerate((1.0, 1.0, 1.0, 2.0, 2.0)):
        event_queue.call_at(when, happen, number)
    event_queue.run()
    assert happened == [0, 1]
    assert (len(event_queue), event_queue.num_events, event_queue.now) == (3, 5, 1.0)
    event_queue.stopped = False
    event_queue.run()
    assert happened == [0, 1, 2, 3]
    assert (len(event_queue), event_queue.now) == (1, 2.0)
