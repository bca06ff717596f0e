"""Tests that `Crawl` and `grapevine top` find all peers of a cluster if they have the address of one peer. The tests use real gRPC
connections.

Some peers send wrong answers, answer late or do not answer. This must not disturb the requests to the others."""

import asyncio
import io
import os
import signal
import socket
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress

import pytest
from rich.console import Console

from grapevine.cli.top import show_top
from grapevine.monitoring.terminal.crawl import Crawl
from grapevine.transport.base import Listener
from grapevine.transport.client import PeerClient, PeerUnreachable
from grapevine.transport.grpc import GrpcTransport
from grapevine.wire.gossip_pb2 import Neighbor, State, StatusReply
from tests.transport.rig import KEYRING, Recorder, StubService, identity

TIMEOUT = 5.0
UNUSED_ADDRESS = "127.0.0.1:1"


class Cluster:
    """A cluster of simple peers, which only answer status requests. The peers form a ring, and each answer lists the two neighbours of the
    peer."""

    def __init__(self, num_peers: int) -> None:
        self.num_peers = num_peers
        self.addresses: dict[int, str] = {}
        self.services: dict[int, StubService] = {}
        self._transports: dict[int, GrpcTransport] = {}

    async def start(self, peer: int, listen: str = "127.0.0.1:0", **values: object) -> None:
        reply = StatusReply(peer=peer, num_peers=self.num_peers, run="run", state=State.STATE_TRAINING, seconds=1.0)
        reply.algorithm, reply.topology, reply.task, reply.round = "dpsgd", "ring", "digits", 10 + peer
        for name, value in values.items():
            setattr(reply, name, value)
        self.services[peer] = StubService(reply)
        transport = GrpcTransport(
            identity(peer, self.num_peers), listen, service=self.services[peer], credentials=KEYRING.credentials(peer)
        )
        listener: Listener = Recorder()
        self.addresses[peer] = await transport.start(listener)
        self._transports[peer] = transport

    def set_neighbors(self) -> None:
        """Write the current addresses of the neighbours into the answers of all peers. Call this after peers were started."""
        for peer, service in self.services.items():
            neighbors = sorted({(peer - 1) % self.num_peers, (peer + 1) % self.num_peers} - {peer})
            del service.reply.neighbors[:]
            service.reply.neighbors.extend(
                Neighbor(peer=j, address=self.addresses.get(j, UNUSED_ADDRESS), state="alive") for j in neighbors
            )

    async def stop(self, *peers: int) -> None:
        for peer in peers or list(self._transports):
            await self._transports.pop(peer).stop()


@asynccontextmanager
async def cluster(num_peers: int, started: Iterable[int] | None = None) -> AsyncIterator[Cluster]:
    peers = Cluster(num_peers)
    try:
        for peer in started if started is not None else range(num_peers):
            await peers.start(peer)
        peers.set_neighbors()
        yield peers
    finally:
        await peers.stop()


@asynccontextmanager
async def crawl(address: str, timeout: float = TIMEOUT) -> AsyncIterator[Crawl]:
    found = Crawl(address, [KEYRING], timeout)
    try:
        yield found
    finally:
        await found.close()


def answering(found: Crawl) -> list[int]:
    """Return the ids of the peers that answered their last status request."""
    return [status.peer for status in found.answering]


async def test_all_peers_are_found_from_the_address_of_any_peer() -> None:
    async with cluster(7) as peers:
        for start in (0, 3):
            async with crawl(peers.addresses[start]) as found:
                await found.refresh()
                assert answering(found) == list(range(7))
                assert [row.status.round for row in found.rows.values() if row.status] == [
                    10 + peer for peer in found.rows
                ]


async def test_killed_restarted_and_new_peers_are_detected() -> None:
    async with cluster(5, started=[0, 1, 2, 4]) as peers, crawl(peers.addresses[0]) as found:
        await found.refresh()
        assert answering(found) == [0, 1, 2, 4]
        assert (found.rows[3].status, found.rows[3].problem) == (None, "no answer")
        address = peers.addresses[0]
        await peers.stop(0)  # the only peer whose address the crawl knew at first
        await found.refresh()
        assert answering(found) == [1, 2, 4]
        assert found.rows[0].status is not None
        await peers.start(0, address, pid=9)
        await peers.start(3)
        peers.set_neighbors()  # the answers of the neighbours now have the address of peer 3, which did not run before
        async with asyncio.timeout(20):
            while answering(found) != [0, 1, 2, 3, 4]:
                await found.refresh()
        assert found.rows[0].status is not None
        assert found.rows[0].status.pid == 9


async def test_a_peer_that_left_is_not_reported_as_unreachable() -> None:
    async with cluster(3) as peers, crawl(peers.addresses[0]) as found:
        await peers.stop(2)
        for service in (peers.services[0], peers.services[1]):
            next(n for n in service.reply.neighbors if n.peer == 2).state = "left"
        await found.refresh()
        assert found.rows[2].problem == "left"


async def test_a_different_peer_at_a_known_address_is_detected() -> None:
    async with cluster(3) as peers, crawl(peers.addresses[0]) as found:
        await found.refresh()
        for wrong in ({"run": "another"}, {"peer": 0}, {"num_peers": 4}):
            right = {name: getattr(peers.services[1].reply, name) for name in wrong}
            for name, value in wrong.items():
                setattr(peers.services[1].reply, name, value)
            await found.refresh()
            assert answering(found) == [0, 2]
            assert found.rows[1].problem == "another peer answers there"
            for name, value in right.items():
                setattr(peers.services[1].reply, name, value)
        await found.refresh()
        assert answering(found) == [0, 1, 2]


async def test_invalid_and_excessive_neighbors_in_a_reply_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.monitoring.terminal.crawl.MAX_PEERS", 20)
    async with cluster(1000, started=[0]) as peers, crawl(peers.addresses[0], 0.5) as found:
        reply = peers.services[0].reply
        del reply.neighbors[:]
        strange = ["", "no address", "a:b:c", "\x1b[31m:1", "x" * 10_000, "[::1]:0", UNUSED_ADDRESS]
        reply.neighbors.extend(Neighbor(peer=1 + i, address=address) for i, address in enumerate(strange))
        reply.neighbors.extend(Neighbor(peer=peer, address=UNUSED_ADDRESS) for peer in (0, 1000, 2**32 - 1))
        reply.neighbors.extend(Neighbor(peer=100 + i, address=UNUSED_ADDRESS) for i in range(100))
        async with asyncio.timeout(20):
            await found.refresh()
        assert answering(found) == [0]
        assert len(found.rows) == 20
        assert max(found.rows) < 1000


async def test_a_refresh_has_a_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The requests to 199 of 200 peers never end, so only the limit of the whole refresh can end it."""
    async with cluster(200, started=[0]) as peers, crawl(peers.addresses[0], 1.0) as found:
        reply = peers.services[0].reply
        del reply.neighbors[:]
        await found.refresh()
        reply.neighbors.extend(Neighbor(peer=i, address=UNUSED_ADDRESS) for i in range(1, 200))
        replies = [reply]

        async def status(client: PeerClient, timeout: float) -> StatusReply:
            return replies.pop() if replies else await asyncio.Future[StatusReply]()

        monkeypatch.setattr(PeerClient, "status", status)
        monkeypatch.setattr("grapevine.monitoring.terminal.crawl.MAX_TIMEOUTS", 1)
        await found.refresh()
        assert len(found.rows) == 200
        assert answering(found) == [0]


async def test_no_answer_from_the_first_peer_is_an_error() -> None:
    async with crawl(UNUSED_ADDRESS, 1.0) as found:
        with pytest.raises(PeerUnreachable, match=f"no peer answers at {UNUSED_ADDRESS}"):
            await found.refresh()


# grapevine top


class Screen:
    """Records what a command prints. terminal: whether the command prints to a terminal, and not to a pipe."""

    def __init__(self, *, terminal: bool = True) -> None:
        self._file = io.StringIO()
        self.console = Console(file=self._file, force_terminal=terminal, width=100, height=20, color_system=None)

    def text(self) -> str:
        return self._file.getvalue()

    async def until(self, condition: Callable[[str], bool]) -> None:
        async with asyncio.timeout(20):
            while not condition(self.text()):
                await asyncio.sleep(0.02)


def top(address: str, console: Console, *, once: bool = False, timeout: float = TIMEOUT) -> asyncio.Task[None]:
    return asyncio.create_task(show_top(address, [KEYRING], console, once=once, every=0.05, timeout=timeout))


@pytest.mark.parametrize("terminal", [True, False])
async def test_top_once_prints_one_table(terminal: bool) -> None:
    screen = Screen(terminal=terminal)
    async with cluster(3) as peers:
        peers.services[0].reply.run = peers.services[1].reply.run = peers.services[2].reply.run = "a\x1b[31mb"
        await top(peers.addresses[1], screen.console, once=True)
    lines = screen.text().splitlines()
    assert lines[0] == "run 'a?[31mb': 3 peers, dpsgd on a ring, task digits"
    assert "round 10 to 12" in lines[1]
    assert "3 of 3 peers answer" in lines[1]
    assert [text.split()[0] for text in lines[4:7]] == ["0", "1", "2"]
    assert "\x1b" not in screen.text()
    assert lines[-1].endswith("since the start")


async def test_top_shows_steps_and_bars_if_the_peers_share_each_batch() -> None:
    screen = Screen(terminal=False)
    async with cluster(3) as peers:
        for service in peers.services.values():
            service.reply.algorithm = "shared-batch"
        await top(peers.addresses[0], screen.console, once=True)
    lines = screen.text().splitlines()
    assert lines[0] == "run 'run': 3 peers share each batch, task digits"
    assert lines[3].split()[:2] == ["peer", "step"]
    assert [line.split()[0] for line in lines[4:7] if "%" in line] == ["0", "1", "2"]


@pytest.mark.parametrize("terminal", [True, False])
async def test_top_runs_until_it_is_interrupted(terminal: bool) -> None:
    screen = Screen(terminal=terminal)
    async with cluster(3) as peers:
        watching = top(peers.addresses[0], screen.console)
        await screen.until(lambda text: "3 of 3 peers answer" in text)
        await peers.stop(0)
        await screen.until(lambda text: "2 of 3 peers answer" in text)
        os.kill(os.getpid(), signal.SIGINT)
        async with asyncio.timeout(10):
            await watching
    last = screen.text().splitlines()
    if terminal:
        assert last[-4].split()[:2] == ["0", "10"], "the last table stays on the screen"
        assert "no answer" in last[-4]
    else:
        assert all("peers answer" in text for text in last)


async def test_top_ends_when_no_peer_answers_any_more(monkeypatch: pytest.MonkeyPatch) -> None:
    """The command must end with a message, but without an error. It can't know whether the run has ended or the network is broken."""
    monkeypatch.setattr("grapevine.cli.top.SILENT_SECONDS", 0.1)
    screen = Screen()
    async with cluster(2) as peers:
        peers.services[1].reply.state = State.STATE_FINISHED
        watching = top(peers.addresses[0], screen.console)
        await screen.until(lambda text: "2 of 2 peers answer" in text)
        await peers.stop()
        async with asyncio.timeout(20):
            await watching
    last = screen.text().splitlines()[-1]
    assert last == "no peer has answered for 0.1 s: the run has ended, or the network is broken"


async def test_an_interrupt_ends_top_before_the_first_answer() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        watching = top(f"127.0.0.1:{silent.getsockname()[1]}", Screen().console, timeout=30.0)
        silent.settimeout(20)
        connection, _ = await asyncio.to_thread(silent.accept)  # from now on, `top` waits for the answer
        with suppress(OSError), connection:
            os.kill(os.getpid(), signal.SIGINT)
            async with asyncio.timeout(10):
                await watching
