"""Tests the event log on the web page of a peer: which events it shows, how it counts repeated events, and its size limit."""

from typing import Any

from grapevine.members.records import Member, State
from grapevine.monitoring.report.event_log import MAX_EVENTS, REPEAT_SECONDS, STALLED_FACTOR, EventLog
from tests.gossip.records import record


def texts(log: EventLog) -> list[str]:
    return [event.text for event in log.events]


def test_a_repeated_event_is_counted_and_moves_to_the_end() -> None:
    log = EventLog()
    log.add("refused", None, "no", 0.0)
    log.add("lost", 1, "no answer", 1.0)
    log.add("refused", None, "no", 2.0)
    assert [(e.id, e.number, e.text, e.times, e.at) for e in log.events] == [
        (2, 2, "no answer", 1, 1.0),
        (1, 3, "no", 2, 2.0),
    ]
    log.add("refused", None, "no", 3.0 + REPEAT_SECONDS)
    assert [e.times for e in log.events] == [1, 2, 1]


def test_the_log_has_a_size_limit() -> None:
    log = EventLog()
    for number in range(3 * MAX_EVENTS):
        log.add("edge", number, f"event {number}", float(number))
    assert len(log.events) == MAX_EVENTS
    assert texts(log)[-1] == f"event {3 * MAX_EVENTS - 1}"


def test_a_slow_peer_is_an_event_and_its_recovery_another() -> None:
    def finishes(share: float) -> Member:
        return record(2, round=5, finished_fraction=share, closed_rounds={"word": 5})

    log = EventLog()
    log.check_record(finishes(1.0), 0.0)
    log.check_record(finishes(0.25), 1.0)
    assert texts(log) == []
    log.check_record(finishes(0.25), 2.0)
    assert texts(log) == ["peer 2 is a straggler: batch completed 25 %"]
    # If a peer finishes 60 % of its batch, it is neither a new straggler nor fast again, so this causes no event.
    for at, share in ((3.0, 0.6), (4.0, 1.0), (5.0, 1.0)):
        log.check_record(finishes(share), at)
    assert texts(log)[1:] == ["peer 2 keeps up again"]


def test_a_restarted_peer_is_no_straggler_before_its_first_round() -> None:
    log = EventLog()
    for at in range(5):
        log.check_record(record(2, round=241), float(at))
    assert texts(log) == []


def test_a_peer_without_exchanges_is_an_event_and_its_next_exchange_another() -> None:
    log = EventLog()
    for alone in ([2], [2], [2], list[int]()):
        log.check_connections({}, {}, alone, {}, 0.0)
    assert texts(log) == ["peer 2 exchanges with no peer", "peer 2 exchanges with its neighbours again"]


def test_one_slow_round_causes_no_event() -> None:
    log = EventLog()
    for share in (0.2, 0.9, 0.2, 0.9):
        log.check_record(record(1, round=1, finished_fraction=share, closed_rounds={"word": 1}), 0.0)
    assert texts(log) == []


def test_a_peer_that_stops_finishing_rounds_causes_one_event_and_its_recovery_another() -> None:
    log = EventLog()

    def receive(round: int, seconds: float, **values: Any) -> list[str]:
        log.check_record(record(1, round=round, seconds=seconds, finished_fraction=1.0, **values), seconds)
        return texts(log)

    assert receive(10, 5.0) == []
    assert receive(12, 15.0) == [], "a round takes 5 s"
    assert receive(12, 14.9 + STALLED_FACTOR * 5.0) == [], "a long round causes no event"
    assert receive(12, 99.0, waits_for=(2,)) == [], "the cause is peer 2"
    assert receive(12, 15.0 + STALLED_FACTOR * 5.0) == ["peer 1 has finished no round for 20 s"]
    assert len(receive(12, 100.0)) == 1
    assert receive(13, 101.0)[1:] == ["peer 1 finishes rounds again"]
    assert len(receive(13, 500.0, state=State.FINISHED)) == 2, "a finished peer needs no more rounds"


def test_a_resting_peer_is_neither_stalled_nor_a_straggler() -> None:
    log = EventLog(shares_batches=True)
    for seconds in (5.0, 100.0, 200.0):
        resting = record(1, round=10, seconds=seconds, finished_fraction=0.0, closed_rounds={"quota": 10})
        log.check_record(resting, seconds, rests=True)
    assert texts(log) == []


def test_with_a_barrier_an_event_names_the_peer_for_which_others_wait() -> None:
    log, slow = EventLog(), record(3, round=1, finished_fraction=1.0)
    open_round = [record(i, waits_for=(3,), waits_seconds=2.0) for i in range(3)]
    recent_rounds = [record(i, round=1, waited_for={3: 0.8}) for i in range(3)]
    log.check_waiting([*open_round, slow], 1.0)
    assert texts(log) == [], "one check is not enough"
    for members in (open_round, recent_rounds, recent_rounds):
        log.check_waiting([*members, slow], 2.0)
    assert texts(log) == ["3 peers wait for peer 3"]
    log.check_waiting([record(i, round=9, waited_for={3: 0.1}) for i in range(4)], 9.0)
    assert texts(log)[1:] == ["no peer waits for peer 3 any more"]


def test_peers_that_wait_for_each_other_cause_no_event() -> None:
    log = EventLog()
    for at in range(3):
        log.check_waiting([record(0, waited_for={1: 0.7}), record(1, waited_for={0: 0.7})], float(at))
    assert texts(log) == []


def test_a_lost_peer_causes_one_event_and_its_return_another() -> None:
    """Peer 3 is paused. The others soon notice that it does not finish its batch, and then that they have no connection to it."""
    log = EventLog()
    waiting = [record(i, waits_for=(3,), waits_seconds=2.0) for i in range(3)]
    for at in (0.0, 1.0):
        log.check_waiting(waiting, at)
        log.check_connections({}, {}, {}, {}, at)
    (first,) = log.events
    assert first.text == "3 peers wait for peer 3"
    for at in (2.0, 3.0, 4.0):
        log.check_waiting(waiting, at)
        log.check_connections({3}, {}, {3}, {(0, 3), (2, 3)}, at)
    (lost,) = log.events
    assert (lost.id, lost.text) == (first.id, "peer 3 is lost"), "open pages replace the first event"
    for at in (22.0, 23.0):
        log.check_waiting([], at)
        log.check_connections({}, {}, {}, {}, at)
    assert texts(log)[1:] == ["peer 3 is back after 20 s"]


def test_a_lost_peer_that_leaves_is_not_back() -> None:
    log = EventLog()
    for lost, left in (({1}, {}), ({1}, {}), ({}, {1})):
        log.check_connections(lost, left, {}, {}, 0.0)
    assert texts(log) == ["peer 1 is lost"]


def test_a_broken_connection_between_running_peers_is_one_event() -> None:
    log = EventLog()
    for broken in ([(1, 2)], [(1, 2)], [(1, 2)], list[tuple[int, int]]()):
        log.check_connections({}, {}, {}, broken, 0.0)
    assert texts(log) == ["peers 1 and 2 lost their connection", "peers 1 and 2 are connected again"]


def test_a_peer_that_waits_for_another_one_is_not_slow() -> None:
    def member(slot: int, rate: float, waits_for: tuple[int, ...]) -> Member:
        return record(slot, round=5, samples=100, samples_per_second=rate, waits_for=waits_for)

    log, members = EventLog(), [member(0, 90, (3,)), member(1, 10, (3,)), member(2, 10, (3,)), member(3, 90, ())]
    for at in range(3):
        log.check_waiting(members, at)
        log.check_speeds(members)
    assert log.slow_peers() == {3: "awaited"}
