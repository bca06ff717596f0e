"""The log with its store: bounded memory, what it keeps, a failing disk, and how a replica completes it."""

import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from grapevine.scripts.forward.daemon.log_store import LogStore, is_in_memory
from grapevine.scripts.forward.protocol.encoding import Message, decode, encode
from grapevine.scripts.forward.protocol.log import NUM_NEWEST, ReplicatedLog
from grapevine.scripts.forward.protocol.messages import LogEntry, PeerStatus, Position, join
from grapevine.scripts.forward.protocol.records import BATCH_BYTES, READS, key_of, position_of
from grapevine.scripts.forward.protocol.replica import LogReplica

BRIEF = join([join([b"description", b"loss"])])


def results(position: Position, size: int = 10_000) -> LogEntry:
    return LogEntry(position, "call", seconds=0.5, gap=1.0, data=join([join([b"description", b"loss", bytes(size)])]))


def total(position: Position, size: int = 10_000) -> LogEntry:
    return LogEntry(position, "sum", is_all_reduce=True, data=bytes(size))


def calls(first: int, last: int, size: int = 10_000) -> list[LogEntry]:
    return [results((call, 0), size) for call in range(first, last + 1)]


def fill(log: ReplicatedLog, entries: Iterable[LogEntry]) -> ReplicatedLog:
    for entry in entries:
        log.add(entry)
        log.trim(entry.position)
    return log


def content(log: ReplicatedLog) -> list[Message]:
    return [decode(each.encoded) for each in log.after(())]


@pytest.mark.slow
@given(st.lists(st.lists(st.sampled_from([-1, 0, 1, 255, 256, 1 << 52]), max_size=3).map(tuple)))
def test_keys_sort_like_positions(positions: list[Position]) -> None:
    assert [*map(position_of, sorted(map(key_of, positions)))] == sorted(positions)


def test_a_long_log_is_complete_with_little_memory_and_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    log = fill(ReplicatedLog(LogStore(), tail_bytes=50_000), entries := calls(1, 300))
    assert content(log) == entries
    assert log.num_bytes <= 50_000
    assert (log.get((7, 0)), log.get((7, 1))) == (entries[6], None)
    assert log.backlog((7, 0)) == (4.0, False, True)
    assert not [*tmp_path.iterdir()]


def test_the_store_avoids_a_folder_in_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", "/dev/shm")
    assert is_in_memory("/dev/shm")
    assert LogStore()._folder != "/dev/shm"


def test_only_old_large_values_expire() -> None:
    labels = LogEntry((1, 1), "batches", data=join([join([b"", bytes(16_000)])]))
    kept = [results((1, 0))._replace(name=READS), labels, results((1, 2))]
    found = content(fill(ReplicatedLog(LogStore(100_000), tail_bytes=0), [*kept, *calls(2, 100)]))
    assert found[:4] == [*kept, results((2, 0))._replace(data=BRIEF)]
    assert found[-10:] == calls(91, 100)


def test_entries_after_a_hole_wait_in_memory() -> None:
    log = ReplicatedLog(LogStore(), tail_bytes=0)
    for entry in calls(10, 20):
        log.add(entry)
        log.trim(())
    assert content(fill(log, calls(1, 30))) == calls(1, 30)


def test_the_logs_of_a_daemon_store_and_fetch_each_entry_once() -> None:
    store = LogStore()
    first, second, late = (ReplicatedLog(store, tail_bytes=size) for size in (50_000, 100_000, 100_000))
    for entry in calls(1, 50):
        fill(second, [entry._replace(gap=9.0)])
        fill(first, [entry])
    assert content(first) == calls(1, 50)
    assert content(second)[:30] == calls(1, 30)
    assert LogReplica(late).fetch({0: PeerStatus(frontier=(50, 0))}, (1, 0)) == (0, ((46, 0),))
    assert content(late) == calls(1, 46)


def test_a_disk_that_is_full_for_a_while_loses_nothing(capfd: pytest.CaptureFixture[str]) -> None:
    log = fill(ReplicatedLog(store := LogStore(), tail_bytes=50_000), calls(1, 20))
    store._database.execute("PRAGMA max_page_count = 1")  # SQLite now reports a full disk
    assert fill(log, calls(21, 60)).num_bytes > 300_000
    store._database.execute("PRAGMA max_page_count = 100000")
    assert content(fill(log, calls(61, 120))) == calls(1, 120)
    assert log.num_bytes <= 50_000
    assert capfd.readouterr().err.count("can't keep the log") == 1


def test_the_store_leaves_space_for_the_script_and_never_has_a_hole(monkeypatch: pytest.MonkeyPatch) -> None:
    log = ReplicatedLog(store := LogStore(), max_bytes=50_000)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=1 << 30))
        assert fill(log, calls(1, 200)).forgotten
    assert fill(log, calls(201, 300)).num_bytes <= 50_000
    assert not store.end


def test_an_unreadable_store_is_reported_as_a_lost_log() -> None:
    replica = filled(20, ReplicatedLog(store := LogStore(), tail_bytes=0))
    store._database.close()
    assert replica.serve(()).is_lost


def test_a_full_log_drops_sums_then_training_results_then_evaluations_then_entries() -> None:
    entries = [results((1, 2), 20_000), results((2, 0), 20_000), total((2, 1), 20_000)]
    log, losses = fill(ReplicatedLog(max_bytes=100_000), entries), list[Position]()
    for call in range(3, 250):
        fill(log, [LogEntry((call, 0), "tiny")])
        losses += [each.position for each in entries if log.get(each.position) != each and each.position not in losses]
    assert losses == [(2, 1), (2, 0), (1, 2)]
    assert log.forgotten >= (2, 1)


def test_a_full_log_keeps_the_newest_entries_complete() -> None:
    log, entries = ReplicatedLog(max_bytes=20_000), [total((call, 1), 15_000) for call in range(1, 50)]
    for count, entry in enumerate(entries, 1):
        fill(log, [entry])
        assert all(log.get(each.position) == each for each in entries[:count][-NUM_NEWEST:])


def test_the_first_entry_at_a_position_stays() -> None:
    log = fill(ReplicatedLog(LogStore(), tail_bytes=0), [*calls(1, 9), total((1, 0)), total((9, 0))])
    assert content(log) == calls(1, 9)


def filled(count: int, log: ReplicatedLog | None = None) -> LogReplica:
    replica = LogReplica(
        fill(log or ReplicatedLog(LogStore(), tail_bytes=BATCH_BYTES), calls(1, count, BATCH_BYTES // 4))
    )
    replica.advance_to((count, 1))
    return replica


def test_a_replica_fetches_a_log_in_batches() -> None:
    source, replica, count = filled(20), LogReplica(), 0
    while (request := replica.fetch({7: PeerStatus(frontier=source.frontier)}, (1, 0))) is not None:
        replica.extend(7, source.serve(request[1].after))
        count += 1
    assert 4 <= count <= 6
    assert content(replica.log) == content(source.log)
    assert not replica.is_lost


def test_a_replica_notices_that_its_source_has_forgotten_entries() -> None:
    source, replica = filled(20, ReplicatedLog(max_bytes=BATCH_BYTES // 2)), LogReplica()
    assert replica.fetch({7: PeerStatus(frontier=source.frontier)}, (1, 0))
    replica.extend(7, source.serve(()))
    assert (replica.is_lost, replica.frontier) == (True, ())


def test_a_script_gets_only_one_batch_in_advance() -> None:
    replica = filled(20)
    entries, frontier = replica.read((1, 0), ())
    assert (len(entries), frontier) == (4, (4, 0))
    assert replica.read((1, 0), frontier) == ([], frontier)
    assert replica.read((2, 0), frontier) == ([encode(results((5, 0), BATCH_BYTES // 4))], (5, 0))
