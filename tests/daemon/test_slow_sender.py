"""Tests a neighbour that sends its vector one byte at a time. Real peers must cancel the exchange at its deadline and continue."""

import asyncio
import gc
import weakref
from typing import Any

import numpy as np
import pytest
from torch import Tensor

from grapevine.members.deadlines import PRESETS, DeadlineBounds
from grapevine.members.records import Member, State
from grapevine.tasks.peer import TaskPeer
from grapevine.transport.base import ExchangeKey, LossReason, Transport
from grapevine.transport.exchange import byte_view
from grapevine.transport.records import to_wire
from grapevine.wire import gossip_pb2 as wire
from tests.daemon.rig import Rig, config
from tests.daemon.tasks import Wide
from tests.daemon.test_metrics import scrape
from tests.transport.raw_client import RawClient

#: Seconds between two bytes. The complete vector would take 19 minutes.
PACE_SECONDS = 0.02
#: The number of rounds that the other peers must finish in the meantime.
ROUNDS = 5


class Long(Wide):
    outputs = 2000


VECTOR = np.zeros(7 * Long.outputs, "<f4").tobytes()


class SlowSender(RawClient):
    """A client that acts as peer 0, but sends its vector in frames of one byte.

    latest_closed: the latest round that the connected peer has closed.
    received: the votes and aborts of the connected peer, each with the round. A vote confirms an exchange, and an abort ends it."""

    def __init__(self, address: str, peer: TaskPeer) -> None:
        super().__init__(address, peer.parts.identity)
        self.latest_closed = -1
        self.received: list[tuple[str | None, int]] = []
        self._process = peer.parts.identity.process
        self._sent = 0
        self._is_fast = False
        self._tasks: list[asyncio.Task[None]] = []

    async def begin(self) -> None:
        """Connect to a peer, report that peer 0 is ready to train, and begin to send the vector slowly. Read everything that the peer
        sends."""
        await self.connect()
        record = Member(0, version=1, process=self._process, state=State.READY)
        await self.send_control(wire.ControlMessage(members=to_wire([record])))
        self._tasks = [asyncio.create_task(self._read_control()), asyncio.create_task(self._read_vectors())]
        self.sending = asyncio.create_task(self._send_slowly())

    async def _send_slowly(self) -> None:
        while not self._is_fast:
            at, self._sent = self._sent, self._sent + 1
            await self.send_frame(self.frame_of(0, VECTOR, at, at + 1))
            await asyncio.sleep(PACE_SECONDS)

    async def send_fast(self) -> None:
        """Stop sending slowly. Send complete vectors of later rounds, until the connected peer confirms one of them."""
        self._is_fast = True
        await self.sending  # a cancelled write would end the gRPC call
        while not any(kind == "vote" for kind, _ in self.received):
            round = self.latest_closed + 2
            await self.send_frame(self.frame_of(round, VECTOR, 0, len(VECTOR)))
            await self.send_control(wire.ControlMessage(vote=wire.Vote(round=round)))
            while ("vote", round) not in self.received and ("abort", round) not in self.received:
                await asyncio.sleep(0.005)

    async def _read_control(self) -> None:
        while True:
            message = await self.receive_control()
            kind = message.WhichOneof("body")
            if kind == "closed":
                self.latest_closed = max(self.latest_closed, message.closed.round)
            elif kind in ("vote", "abort"):
                self.received.append((kind, getattr(message, kind).round))

    async def _read_vectors(self) -> None:
        while True:
            await self.frames.read()

    async def close(self) -> None:
        for task in (*self._tasks, self.sending):
            task.cancel()
        await asyncio.wait((*self._tasks, self.sending))
        await super().close()


class Exchanges:
    """Records how the exchanges between a peer and peer 0 end.

    lost: for each exchange, the reason why it was dropped, or None if it succeeded."""

    def __init__(self, transport: Transport, monkeypatch: pytest.MonkeyPatch) -> None:
        self.lost: list[LossReason | None] = []
        self._views: list[weakref.ref[Any]] | None = None
        open_exchange = transport.exchange

        def exchange(peer: int, key: ExchangeKey, *vectors: Any, **options: Any) -> Any:
            with monkeypatch.context() as patch:
                if peer == 0 and self._views is None:
                    self._views = []
                    patch.setattr("grapevine.transport.exchange.byte_view", self._view)
                handle = open_exchange(peer, key, *vectors, **options)
            if peer == 0:
                handle.outcome.add_done_callback(lambda outcome: self.lost.append(outcome.result().lost))
            return handle

        monkeypatch.setattr(transport, "exchange", exchange)

    @property
    def held_buffers(self) -> list[Any]:
        """Those vectors of the first exchange to which the transport still refers, so that their memory is not free."""
        assert self._views is not None
        assert len(self._views) == 2  # the sent and the expected vector
        return [view() for view in self._views if view() is not None]

    def _view(self, tensor: Tensor) -> memoryview:
        created = byte_view(tensor)
        assert self._views is not None
        self._views.append(weakref.ref(created.obj))
        return created


async def until(peers: list[TaskPeer], rounds: int) -> None:
    while any(peer.runner.totals.rounds < rounds for peer in peers):
        await asyncio.sleep(0.01)


def build_rig() -> Rig:
    """Return a cluster in which only peers 1 and 2 run. `SlowSender` acts as peer 0, so it needs the options of peer 0 for its
    handshake."""
    settings = config(
        max_staleness=0,
        peers=3,
        topology="complete",
        task="tests.daemon.test_slow_sender:Long",
        max_rounds=None,
        chunk_seconds=0.002,
    )
    created = Rig(settings, "grpc").build()
    created._addresses[0] = ""  # the others need not connect to it
    return created


@pytest.mark.slow
async def test_exchanges_with_a_slow_sender_are_dropped_until_it_is_fast_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PRESETS, "local", DeadlineBounds(least=0.5, most=0.5))
    rig = build_rig()
    slow_peer = rig.peers.pop(0)
    all_exchanges = [Exchanges(created, monkeypatch) for created in rig.transports]
    running = asyncio.create_task(rig.run())
    async with asyncio.timeout(40):
        while len(rig._addresses) < 3:
            await asyncio.sleep(0.01)
        senders = [SlowSender(rig._addresses[i], slow_peer) for i in (1, 2)]
        await asyncio.gather(*(sender.begin() for sender in senders))

        await until(rig.peers, ROUNDS)
        assert not any(sender.sending.done() for sender in senders)
        gc.collect()
        for peer, exchanges, sender in zip(rig.peers, all_exchanges, senders, strict=True):
            assert exchanges.lost[0] is LossReason.DEADLINE
            assert not exchanges.held_buffers, (
                "a cancelled exchange must not keep its buffers while the vector still arrives"
            )
            assert ("abort", 0) in sender.received
            assert scrape(peer.metrics)["grapevine_neighbor_missed_payloads_total"]["0", "deadline"] >= 1

        await asyncio.gather(*(sender.send_fast() for sender in senders))
        for peer, exchanges in zip(rig.peers, all_exchanges, strict=True):
            while None not in exchanges.lost:
                await asyncio.sleep(0.01)
            dropped = scrape(peer.metrics)["grapevine_dropped_messages_total"]
            assert dropped["late",] + dropped["stale",] >= 1
            assert peer.runner.totals.lost_by_neighbor[0] >= 1
        for peer in rig.peers:
            peer.request_stop("the test is over")
        for sender in senders:
            await sender.close()
        await running
