"""Tests that repeating the command of a standalone peer is safe. The peers run in virtual time."""

import asyncio
import io
import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from grapevine.checkpoints.checkpoints import files_of
from grapevine.checkpoints.old_folders import KEPT_FOLDERS, set_aside
from grapevine.checkpoints.snapshot import read
from grapevine.cli import join
from grapevine.daemon.base_peer import BoundPorts
from grapevine.launch.slots import start
from grapevine.launch.slots.restarts import Restarts
from grapevine.launch.slots.start import InvitationAnswer, Slot, take_slot
from grapevine.launch.slots.tickets import Ticket, TicketFile
from grapevine.options.config import Config, validated
from grapevine.security.keyring import new_keyring
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.version import __version__
from grapevine.tasks.peer import TaskPeer
from grapevine.transport.client import PeerUnreachable
from grapevine.wire.gossip_pb2 import Invitation, StatusReply
from tests.daemon.rig import config
from tests.transport.memory import MemoryNetwork
from tests.virtual.trainer import run_peers

FIRST, SECOND = "127.0.0.1:7000", "127.0.0.1:7001"


def options(folder: Path, **values: Any) -> Config:
    usual = {"peers": 2, "chunks": 1, "chunk_seconds": 0.5, "max_rounds": 1000, "start_timeout": 5.0}
    return config(**{**usual, "checkpoint": folder, "checkpoint_every": 0.02, **values})


def train(command: Config, ids: Iterable[int] = (0, 1), rounds: int = 4) -> list[TaskPeer]:
    """Start these peers as `grapevine peer` does, and stop them after some rounds."""

    async def run() -> list[TaskPeer]:
        network, peers = MemoryNetwork(), []
        for i in ids:
            restarts = Restarts(command, i)
            assert not restarts.has_ended()
            peers.append(TaskPeer(restarts.config(), i, network.transport_of))
            peers[-1].on_start.append(restarts.note_start)

        async def addresses(bound: BoundPorts) -> Mapping[int, str]:
            return {i: network.address(i) for i in range(command.peers)}

        async with asyncio.timeout(60), asyncio.TaskGroup() as running:
            for peer in peers:
                running.create_task(peer.run(addresses))
            while any(peer.totals.rounds < rounds for peer in peers):
                await asyncio.sleep(0.1)
            for peer in peers:
                assert len(peer.control.coordination.connected()) == len(peers) - 1
                peer.request_stop("a restart")
        return peers

    return run_peers(lambda loop: run())


def first_round(peers: Iterable[TaskPeer]) -> int:
    return min(peer.totals.first_round for peer in peers)


def contents(folder: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in folder.glob("*.safetensors")}


@pytest.mark.slow
@pytest.mark.parametrize("new", [{"resume": "never"}, {"run": "second"}], ids=str)
def test_a_new_start_happens_once_and_keeps_the_old_files(
    new: dict[str, str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    train(options(tmp_path))
    old, model, aside = contents(tmp_path / "peer-0"), tmp_path / "trained", tmp_path / "peer-0-old-1"
    model.write_text("old weights")
    command = options(tmp_path, save=model, **new)
    assert first_round(train(command)) == 0
    model.unlink()
    assert first_round(train(command)) >= 4
    assert contents(aside) == old
    assert (aside / "model" / "trained").read_text() == "old weights"
    assert f"moved to {aside}, with a copy of the model file" in caplog.text


@pytest.mark.slow
def test_resume_never_starts_again_only_if_the_options_of_the_run_change(tmp_path: Path) -> None:
    train(options(tmp_path, resume="never"))
    assert first_round(train(options(tmp_path, resume="never", start_timeout=9))) >= 4
    assert first_round(train(options(tmp_path, resume="never", lr=0.0123))) == 0


@pytest.mark.slow
def test_a_rollback_happens_once_even_if_its_file_is_pruned(tmp_path: Path) -> None:
    train(options(tmp_path))
    file = files_of(tmp_path, 0)[0]
    round, command = read(file).round, options(tmp_path, resume=str(file))
    assert first_round(train(command, rounds=6)) == round
    assert not file.exists()
    assert first_round(train(command)) >= round + 6


@pytest.mark.slow
def test_a_start_from_a_longer_run_is_repeated_until_it_has_a_checkpoint(tmp_path: Path) -> None:
    train(options(longer := tmp_path / "longer"), rounds=10)
    train(options(tmp_path))
    old, command = contents(tmp_path / "peer-0"), options(tmp_path, resume=str(longer))
    round = first_round(train(command))
    assert contents(tmp_path / "peer-0-old-1") == old
    for file in (*files_of(tmp_path, 0), *files_of(tmp_path, 1)):
        file.unlink()
    assert first_round(train(command)) == round >= 10


@pytest.mark.slow
def test_the_end_counts_for_a_peer_that_was_down_but_not_for_the_next_training(tmp_path: Path) -> None:
    train(command := options(tmp_path, peers=3, resume="never"), range(3))
    Restarts(command, 2).note_end()
    assert Restarts(command, 0).has_ended()
    train(other := options(tmp_path, peers=3, resume="never", lr=0.0123))
    assert not Restarts(other, 0).has_ended()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "peers", "gone"),
    [("dpsgd", 3, 0), ("dpsgd", 3, 3), ("dpsgd", 2, 0), ("dpsgd", 2, 1), ("ring-all-reduce", 3, 2)],
)
def test_a_grown_run_continues_without_one_of_its_peers(algorithm: str, peers: int, gone: int, tmp_path: Path) -> None:
    command, ids = options(tmp_path, algorithm=algorithm, peers=peers), range(peers + 2)
    train(command, ids)
    assert first_round(train(command, [i for i in ids if i != gone])) >= 4


@pytest.mark.parametrize("code", [ExitCode.NONFINITE, ExitCode.TASK])
def test_a_restart_does_not_turn_a_failed_run_into_a_success(code: ExitCode, tmp_path: Path) -> None:
    (tmp_path / "peer-0").mkdir()
    Restarts(options(tmp_path), 0).note_end(Fatal(code, "it failed"))
    with pytest.raises(Fatal, match="already ended with an error: it failed") as failed:
        Restarts(options(tmp_path), 0).has_ended()
    assert failed.value.code is code
    assert not Restarts(options(tmp_path, run="second"), 0).has_ended()


def test_old_folders_are_bounded_but_keep_other_runs_and_the_longest_training(tmp_path: Path) -> None:
    (own := tmp_path / "peer-0").mkdir()
    source = tmp_path / "peer-0-old-5" / "1.safetensors"
    for run, clock in [(None, 1), ("a", 1), ("b", 2), ("b", 9), *[("b", 1)] * 8]:
        (file := own / f"{clock}.safetensors").touch()
        set_aside([file], run, None, [source])
    kept = {int(path.name.rpartition("-")[2]) for path in tmp_path.glob("peer-0-old-*")}
    assert kept == {1, 2, 4, 5, *range(13 - KEPT_FOLDERS, 13)}


@pytest.mark.slow
@pytest.mark.parametrize("resume", ["auto", "never"])
def test_a_joining_host_follows_a_new_start(resume: str, tmp_path: Path) -> None:
    peer = train(options(tmp_path, resume=resume))[0]
    answer = InvitationAnswer(new_keyring(), StatusReply(), peer.invitation())
    assert take_slot(FIRST, answer, set(), {"listen": "127.0.0.1:0"}).config.resume == resume


class Cluster:
    """Replaces the network and the peer of `grapevine join`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.addresses, self.live, self.name = [FIRST, SECOND], {FIRST, SECOND}, "a"
        self.slots: list[Slot] = []
        monkeypatch.setattr(start, "request_invitation", self._invite)
        monkeypatch.setattr("grapevine.cli.standalone.run_peer", self._run_peer)

    def join(self, **own: object) -> int:
        join.join(FIRST, validated({"start_timeout": 0.01, **own}), Console(file=io.StringIO()))
        return self.slots[-1].number

    async def _invite(self, address: str, keyrings: object, client: int) -> InvitationAnswer:
        if address not in self.live:
            raise PeerUnreachable("no peer answers")
        given, new = json.dumps({"peers": 2, "run": self.name}), [len(self.addresses)]
        invitation = Invitation(release=__version__, options=given, addresses=self.addresses, new_slots=new)
        return InvitationAnswer(new_keyring(), StatusReply(run=self.name), invitation)

    async def _run_peer(self, slot: Slot, reporter: object, on_listening: Callable[..., None]) -> None:
        self.slots.append(slot)
        on_listening(book := slot.address_book(f"127.0.0.1:{8000 + len(self.slots)}"))
        self.addresses = [book.get(i, "") for i in range(max(book) + 1)]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Cluster:
    monkeypatch.chdir(tmp_path)
    return Cluster(monkeypatch)


def test_a_joined_host_gets_its_id_back_unless_another_one_has_it(cluster: Cluster) -> None:
    assert [cluster.join(), cluster.join()] == [2, 2]
    cluster.addresses[2] = "127.0.0.1:9000"
    assert cluster.join() == 3


def test_a_joined_host_keeps_its_id_when_all_restart_without_its_first_contact(cluster: Cluster) -> None:
    assert [cluster.join(checkpoint="one"), cluster.join(checkpoint="two")] == [2, 3]
    cluster.addresses, cluster.live = [FIRST, SECOND], {SECOND}
    assert cluster.join(checkpoint="two") == 3
    cluster.addresses, cluster.name = [FIRST, SECOND], "another run"
    with pytest.raises(PeerUnreachable):
        cluster.join(checkpoint="two")
    cluster.live.add(FIRST)
    assert cluster.join(checkpoint="two") == 2


def test_a_joined_host_needs_no_peer_to_learn_that_its_run_has_ended(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / f"peer-{cluster.join(checkpoint=tmp_path)}").mkdir()
    cluster.live.clear()
    with pytest.raises(PeerUnreachable):
        cluster.join(checkpoint=tmp_path)
    Restarts(cluster.slots[0].config, 2).note_end()
    cluster.join(checkpoint=tmp_path)
    assert len(cluster.slots) == 1


def test_equal_commands_on_one_host_have_their_own_tickets(tmp_path: Path) -> None:
    tickets = [Ticket(slot=slot, addresses={}, limits={}) for slot in (2, 3)]
    for expected in ([None, None], tickets):
        with closing(TicketFile({}, tmp_path)) as one, closing(TicketFile({}, tmp_path)) as other:
            assert [one.ticket, other.ticket] == expected
            one.store(tickets[0])
            other.store(tickets[1])
