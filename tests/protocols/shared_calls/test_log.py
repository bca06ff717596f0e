"""The bound of the log, the order in which it forgets, and how a replica completes it."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from grapevine.protocols.shared_calls.log import ENTRY_BYTES, NUM_NEWEST, Log
from grapevine.protocols.shared_calls.messages import Entry, Position, Status, join, split
from grapevine.protocols.shared_calls.replica import BATCH_BYTES, Replica


def results(position: Position, size: int = 10_000) -> Entry:
    return Entry(position, "call", data=join([join([b"description", b"loss", bytes(size)])]))


def total(position: Position, size: int = 10_000) -> Entry:
    return Entry(position, "sum", is_sum=True, data=bytes(size))


@given(st.lists(st.tuples(st.integers(1, 200), st.integers(0, 2), st.integers(0, 9000))))
def test_a_log_keeps_its_bound_and_its_order(entries: list[tuple[int, int, int]]) -> None:
    log = Log(30_000)
    for call, event, size in entries:
        log.add((total if event == 1 else results)((call, event), size))
        kept = list(log.after(()))
        assert log.num_bytes == sum(ENTRY_BYTES + len(each.data) for each in kept) <= 30_000
        assert [each.position for each in kept] == sorted({each.position for each in kept})
        assert all(each.position > log.forgotten for each in kept)


def test_a_full_log_forgets_sums_then_training_results_then_evaluations_then_entries() -> None:
    log, entries = Log(100_000), [results((1, 2)), results((2, 0)), total((2, 1))]
    losses: list[Position] = []
    for entry in [*entries, *(Entry((call, 0), "tiny") for call in range(3, 120))]:
        log.add(entry)
        losses += [
            each.position
            for each in entries
            if each.position <= entry.position and log.get(each.position) != each and each.position not in losses
        ]
        if len(losses) == 3 and not log.forgotten:
            assert split(split(next(log.after(())).data)[0]) == [b"description", b"loss"]
    assert losses == [(2, 1), (2, 0), (1, 2)]
    assert log.forgotten >= (2, 1)


def test_a_full_log_keeps_the_newest_entries_complete() -> None:
    log, entries = Log(20_000), [total((call, 1), 15_000) for call in range(1, 50)]
    for count, entry in enumerate(entries, 1):
        log.add(entry)
        assert all(log.get(each.position) == each for each in entries[:count][-NUM_NEWEST:])


def test_the_first_entry_at_a_position_stays() -> None:
    log = Log()
    log.add(results((1, 0)))
    log.add(total((1, 0)))
    assert list(log.after(())) == [results((1, 0))]


def filled(count: int, log: Log | None = None) -> Replica:
    replica = Replica(log)
    for call in range(1, count + 1):
        replica.log.add(results((call, 0), BATCH_BYTES // 4))
    replica.pass_by((count, 1))
    return replica


def test_a_replica_fetches_a_log_in_batches() -> None:
    source, replica, count = filled(20), Replica(), 0
    while (request := replica.fetch({7: Status(frontier=source.frontier)}, (1, 0))) is not None:
        replica.extend(7, source.serve(request[1].after))
        count += 1
    assert 4 <= count <= 6
    assert list(replica.log.after(())) == list(source.log.after(()))
    assert not replica.is_lost


def test_a_replica_notices_that_its_source_has_forgotten_entries() -> None:
    source, replica = filled(20, Log(BATCH_BYTES // 2)), Replica()
    assert replica.fetch({7: Status(frontier=source.frontier)}, (1, 0))
    replica.extend(7, source.serve(()))
    assert replica.is_lost


def test_a_script_gets_only_one_batch_in_advance() -> None:
    replica = filled(20)
    entries, frontier = replica.read((1, 0), ())
    assert (len(entries), frontier) == (4, (4, 0))
    assert replica.read((1, 0), frontier) == ([], frontier)
    assert replica.read((2, 0), frontier) == ([replica.log.get((5, 0))], (5, 0))
