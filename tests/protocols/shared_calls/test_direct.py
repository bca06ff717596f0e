"""The scripts of one host exchange without their daemon. Wherever one of them stops, all use and log the same entries."""

from __future__ import annotations

import asyncio
import os
import random
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import pairwise
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from greenlet import greenlet  # type: ignore[import-untyped]

from grapevine.channel.board import REPORT_BYTES, SharedBoard
from grapevine.daemon.shared_calls.driver import CallDriver
from grapevine.protocols.shared_calls.direct import WINDOW
from grapevine.protocols.shared_calls.encoding import encode
from grapevine.protocols.shared_calls.fingerprints import Fingerprint
from grapevine.protocols.shared_calls.local_messages import BoardAddress, DaemonReply, ScriptRequest
from grapevine.protocols.shared_calls.messages import FetchEntries, LogEntry, ShardReport, join
from grapevine.protocols.shared_calls.windows import DirectWindows
from grapevine.script.shared_calls.communicator import Communicator
from grapevine.script.shared_calls.direct_link import DirectLink
from grapevine.script.shared_calls.link import DaemonLink
from tests.protocols.shared_calls.schedule import LARGE, Fault, Schedule, prepare, simulate
from tests.protocols.shared_calls.script import Job

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="a board needs Linux")

SIZES = {0: 4, 2: 4, 5: 4}
JOB = Job(steps=30, validate_every=9)
JOBS = {"small": JOB, "large": replace(JOB, size=LARGE), "streamed": replace(JOB, size=LARGE, streams=True)}


def before_each_operation(monkeypatch: pytest.MonkeyPatch, hook: Callable[[], object]) -> None:
    def hooked(method: Any) -> Any:
        return lambda *arguments: (hook(), method(*arguments))[1]

    for name in ("vector_offset", "write", "read", "take_permits", "send", "receive"):
        monkeypatch.setattr(SharedBoard, name, hooked(getattr(SharedBoard, name)))


@pytest.fixture
def interleaved(monkeypatch: pytest.MonkeyPatch) -> None:
    """Return to the main greenlet before each operation on a board."""
    before_each_operation(monkeypatch, lambda: (parent := greenlet.getcurrent().parent) and parent.switch())
    monkeypatch.setattr(SharedBoard, "wait", lambda *_: True)


class Host:
    """Three scripts with an open window. `used` has the steps that each has finished, and `logged` those in the daemon's log."""

    def __init__(self, num_steps: int, dtype: torch.dtype = torch.float32, **change: Any) -> None:
        self.windows = DirectWindows(SharedBoard.create)
        self.logged: list[int] = []
        self.used: dict[int, list[int]] = {slot: [] for slot in SIZES}
        lease = Mock(leader=0, met_at=(1, 0), terms=Mock(node_leaders=SIZES))
        members = [Mock(slot=slot, needs_request=False, leader=Mock(lease=lease)) for slot in SIZES]
        members[0].record_direct = lambda _, reports, now: self.logged.append(reports[0].position[0])
        for member in members:
            self.windows.add(member, 0.0)
        self.windows.update(members[0], 0.0)
        self.scripts = {
            slot: greenlet(partial(self._train, slot, num_steps, dtype, change if slot == 5 else {})) for slot in SIZES
        }

    def _train(self, slot: int, num_steps: int, dtype: torch.dtype, change: dict[str, Any]) -> None:
        assert self.windows.address is not None
        link = DirectLink(self.windows.address, slot)
        for step in range(num_steps):
            report = ShardReport((step, 0), "sum", Fingerprint(), 1, SIZES, (slot,), LARGE)._replace(**change)
            own = step + 1.0 if slot else 256.0  # in bfloat16, 256 + 1 + 1 would be 256
            vector = torch.tensor([own], dtype=dtype)
            with suppress(KeyboardInterrupt):
                if link.exchange(report, vector, Mock) is None:
                    assert vector.item() == own
                    return
                assert vector.item() == 258 + 2 * step
                self.used[slot].append(step)

    def run(self, rounds: int) -> None:
        for _ in range(rounds):
            for script in self.scripts.values():
                script.switch()


@pytest.mark.usefixtures("interleaved")
@pytest.mark.parametrize("fault", ["pause", "kill", "exception"])
def test_all_agree_wherever_a_script_stops_and_the_window_closes(fault: str) -> None:
    lengths = set()
    for seed in range(60):
        chance, host = random.Random(seed), Host(4)
        victim = chance.choice([*SIZES])
        host.run(1)
        for script in chance.choices([*host.scripts.values()], k=2 * seed):
            script.switch()
        stopped = host.scripts.pop(victim)
        if fault == "exception" and stopped:
            stopped.throw(KeyboardInterrupt)
            host.scripts[victim] = stopped
        host.run(chance.choice((0, 2, 20)))
        host.windows.collect(0.0)
        assert all({*used} <= {*host.logged} for used in host.used.values())
        host.scripts[-1] = greenlet(partial(host.windows.close, 0.0))
        host.run(30)
        assert not any(host.scripts.values()), "nobody waits for the stopped script"
        if fault == "pause":
            host.scripts[victim] = stopped
            host.run(30)
        else:
            stopped.throw()
            assert {*host.used.pop(victim)} <= {*host.logged}
        assert all(used == host.logged for used in host.used.values()), seed
        lengths.add(len(host.logged))
    assert lengths >= {0, 1, 2, 3}


@pytest.mark.usefixtures("interleaved")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_full_window_keeps_all_reports_for_the_daemon(dtype: torch.dtype) -> None:
    host = Host(WINDOW + 1, dtype)
    host.run(20 * WINDOW)
    host.windows.collect(0.0)
    assert [host.logged, *host.used.values()] == [[*range(WINDOW)]] * 4


@pytest.mark.usefixtures("interleaved")
@pytest.mark.parametrize(
    "change",
    [
        {"fingerprint": Fingerprint(weights=(1.0,))},
        {"is_finite": False},
        {"shard_sizes": {0: 3, 2: 4, 5: 5}},
        {"position": (7, 0)},
        {"seconds": -1.0},
        {"data": join([bytes(REPORT_BYTES)])},
    ],
    ids=lambda change: next(iter(change)),
)
def test_a_report_that_differs_is_invalid_or_too_large_commits_nothing(change: dict[str, Any]) -> None:
    host = Host(1, **change)
    host.run(20)
    assert any(host.scripts.values()) == ("data" in change), "all see a mismatch without the daemon"
    host.windows.close(0.0)
    host.run(20)
    assert [host.logged, *host.used.values()] == [[]] * 4


@pytest.mark.usefixtures("interleaved")
@pytest.mark.parametrize("event", ["ask", "receive", "leave"])
def test_the_daemon_completes_the_log_before_anyone_can_read_it(event: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A request can save a checkpoint, and another host can fetch the log."""
    host, member, seen = Host(3), Mock(slot=0), list[int]()
    host.run(60)
    getattr(member, event).side_effect = lambda *_: seen.extend(host.logged)
    monkeypatch.setattr(host.windows, "add", Mock())
    monkeypatch.setattr(CallDriver, "_flush", Mock())

    async def handle() -> None:
        driver = CallDriver(member, Mock(), {}, host.windows, {}, Mock(), Mock())
        assert not host.logged
        if event == "ask":
            driver._on_request(ScriptRequest((3, 0)))
        elif event == "receive":
            driver.receive(7, encode(FetchEntries(())))
        driver.close()

    asyncio.run(handle())
    assert seen == [0, 1, 2]


def test_a_closed_board_is_not_mistaken_for_one_with_the_same_descriptors() -> None:
    old, new = SharedBoard.create(2, 1), SharedBoard.create(2, 1)
    assert old is not None
    assert new is not None
    os.dup2(new._permits, old._permits)
    with pytest.raises(FileNotFoundError):
        SharedBoard(old.address)


# entire runs


@pytest.fixture
def direct_entries(monkeypatch: pytest.MonkeyPatch) -> list[LogEntry]:
    """The entries that scripts have got from direct exchanges."""
    entries, add_direct = list[LogEntry](), DaemonLink.add_direct

    def add(link: DaemonLink, entry: LogEntry, *, has_vector: bool) -> None:
        entries.append(entry)
        add_direct(link, entry, has_vector=has_vector)

    monkeypatch.setattr(DaemonLink, "add_direct", add)
    return entries


@pytest.mark.parametrize("name", JOBS)
def test_most_exchanges_are_direct_and_reach_each_log(name: str, direct_entries: list[LogEntry]) -> None:
    simulation = simulate(Schedule(JOBS[name], (1.0,) * 3, num_copies=2))
    for is_all_reduce in (False, True):
        assert len({each.position for each in direct_entries if each.is_all_reduce == is_all_reduce}) > JOB.steps / 2
    for process in simulation.processes:
        assert all(process.member.log.get(each.position) == each for each in direct_entries)


def test_scripts_that_cannot_open_the_board_use_the_daemon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DirectLink, "__init__", refused := Mock(side_effect=PermissionError))
    simulation = simulate(Schedule(JOB, (1.0,) * 2, num_copies=1))
    assert refused.call_count == 2
    assert len(simulation.processes[0].script.shared_at) > JOB.steps / 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(5), *(pytest.param(n, marks=pytest.mark.nightly) for n in range(5, 60))])
def test_results_that_depend_on_the_shards_are_equal_after_a_fault_within_an_exchange(
    seed: int, direct_entries: list[LogEntry], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A late host shows what the log contains."""
    chance = random.Random(seed)
    job = replace(chance.choice([*JOBS.values()]), steps=45, is_noisy=True)
    simulation = prepare(Schedule(job, (1.0,) * 3, (Fault(2.8, "join", 4),), num_copies=2, seed=seed))
    countdown = chance.randrange(30, 200)

    def inject() -> None:
        nonlocal countdown
        if (process := simulation.current()) is None or (process.slot == 0 and seed % 5 == 0):
            return
        countdown -= 1
        if countdown:
            return
        match seed % 5:
            case 0:
                simulation.at(simulation.now, partial(process.end, "killed"))
                process._sleep(1.0)
            case 1:
                process._sleep(chance.choice((0.12, 0.4, 1.0)))
            case 2:
                process.script.refused = [process.communicator.position[0] + 1]
            case 3:
                simulation.at(simulation.now, partial(simulation.start, 5))
            case 4:
                simulation.at(simulation.now, process.member.request_state)

    before_each_operation(monkeypatch, inject)
    simulation.run(200)
    assert countdown <= 0
    first, *others = (each for each in simulation.processes if each.outcome not in ("killed", "needless"))
    assert all(first.member.log.get(each.position) == each for each in direct_entries)
    for each in others:
        assert (each.outcome, each.script.figures) == ("right", first.script.figures)
        assert each.script.optimizer.weights.equal(first.script.optimizer.weights)


def test_a_new_plan_interrupts_direct_exchanges_only_briefly(direct_entries: list[LogEntry]) -> None:
    simulate(
        Schedule(replace(JOB, steps=40, validate_every=99), (1.0,) * 3, (Fault(1.0, "slow", 2, 0.8),), num_copies=2)
    )
    assert len({each.shard_sizes[2] for each in direct_entries}) > 1
    steps = sorted({each.position[0] for each in direct_entries})
    assert max(after - before for before, after in pairwise(steps)) <= 3


# one script


def connect(host: Host) -> tuple[Communicator, Connection]:
    """Return a script that has a lease and the board, and the daemon's end of its connection."""
    connection, daemon = Pipe()
    communicator = Communicator(connection, 0)
    daemon.send_bytes(encode(DaemonReply(has_lease=True, board=host.windows.address, number=1)))
    communicator.ask("", (1, 0))
    daemon.recv_bytes()
    return communicator, daemon


def test_outputs_that_are_too_large_for_the_board_do_not_renew_the_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DaemonLink, "is_renewal_due", lambda *_: False)
    communicator, daemon = connect(Host(0))
    daemon.send_bytes(encode(DaemonReply(number=2)))
    monkeypatch.setattr(DaemonLink, "_send", send := Mock())
    report = ShardReport((2, 0), "call", Fingerprint(), 1, SIZES)
    communicator.gather(report, lambda *_: (bytes(REPORT_BYTES), True), Fingerprint)
    assert [type(each.args[0]) for each in send.call_args_list] == [ShardReport]


def descriptors_of(address: BoardAddress) -> list[int]:
    """Return this process's descriptors for the memory and the pipes of a board."""
    identities, found = {each.split()[1] for each in address.files}, []
    for file in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            status = file.stat()
            if f"{status.st_dev}:{status.st_ino}" in identities:
                found.append(int(file.name))
    return found


def test_a_script_that_leaves_the_cluster_frees_the_board() -> None:
    communicator, daemon = connect(host := Host(0))
    assert (address := host.windows.address) is not None
    host.windows.remove(Mock(slot=0), 0.0)
    assert {*map(os.get_inheritable, descriptors_of(address))} == {False}
    daemon.send_bytes(encode(DaemonReply(number=2)))
    communicator.leave("has other data")
    assert not descriptors_of(address)


def test_a_script_stops_waiting_when_its_daemon_ends() -> None:
    communicator, daemon = connect(host := Host(0))
    daemon.close()
    report = ShardReport((2, 0), "sum", Fingerprint(), 1, SIZES, (0,), LARGE)
    communicator._submit(report, torch.ones(LARGE), "gradients")
    assert not communicator.link.is_open
    assert host.windows._board is not None
    assert host.windows._board.read(0)[0], "it has tried the direct exchange"
