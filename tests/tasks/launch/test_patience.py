"""Tests how the launcher of `up` treats slow, silent and dying peers. They are objects in this process, behind real channels."""

import asyncio
import math
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from rich.console import Console

from grapevine.monitoring.terminal.live import ProgressView
from grapevine.options.config import validated
from grapevine.tasks.conclusion import Result
from grapevine.tasks.launch import launcher as launching
from grapevine.tasks.launch import up
from grapevine.tasks.launch.channel import Channel
from grapevine.tasks.launch.child import Rank
from grapevine.tasks.launch.launcher import Child, Launcher
from grapevine.tasks.results import Results
from grapevine.wire.gossip_pb2 import StatusReply

HEALTHY = Rank(False, 0, is_finite=True, is_server=False, is_trusted=True, is_current=True, rounds=3)


class FakePeer:
    """Answers requests from `replies`, and dies at the first one that is missing there.

    Attributes:
        is_free: Clear it to delay the stop, as a long step does.
        is_hung: The content of its heartbeats, or None to suspend the peer.
    """

    def __init__(self, *, is_hung: bool | None = False, **replies: Any) -> None:
        self.replies, self.is_hung, self.is_free = replies, is_hung, asyncio.Event()
        self.is_free.set()

    async def run(self, end: socket.socket) -> None:
        channel = await Channel.open(end)
        beating = asyncio.create_task(self._beat(channel))
        try:
            async for kind, content in channel.messages():
                if kind == "exit" or (kind == "request" and content[1] not in self.replies):
                    return
                if kind == "stop":
                    await self.is_free.wait()
                    channel.send("rank", HEALTHY)
                elif kind == "request":
                    channel.send("reply", (content[0], self.replies[content[1]]))
        finally:
            beating.cancel()
            await channel.close(flushes=False)

    async def _beat(self, channel: Channel) -> None:
        while True:
            if self.is_hung is not None:
                channel.send("is_hung", self.is_hung)
            await asyncio.sleep(0)


@pytest.fixture(autouse=True)
def short_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, seconds in (("TICK", 0.005), ("SILENT", 0.05), ("STOP", 0.1)):
        monkeypatch.setattr(launching, f"{name}_SECONDS", seconds)
    monkeypatch.setattr(up, "STATUS_SECONDS", 0.01)
    monkeypatch.setattr(up, "PeerClient", lambda *_: AsyncMock(status=AsyncMock(return_value=StatusReply())))


@asynccontextmanager
async def run_of(*peers: FakePeer, **options: object) -> AsyncIterator[up.LocalRun]:
    config = validated({"algorithm": "dpsgd", "save": "none", **options})
    view = ProgressView(Console(quiet=True), config)
    run, running = up.LocalRun(Results(config, view), view), []
    run.launcher = launcher = Launcher(config)
    for number, peer in enumerate(peers):
        ours, theirs = socket.socketpair()
        running.append(task := asyncio.create_task(peer.run(theirs)))
        process = Mock(is_alive=lambda task=task: not task.done(), kill=task.cancel, exitcode=-9)
        model = {"stop_seconds": 1.0, "elements": 8, "has_one_model": True}
        launcher.add(Child(number, process, ours, ready_at=1.0, model=model))
    await launcher.until(lambda: all(child.channel for child in launcher.children))
    try:
        async with asyncio.timeout(60):
            yield run
    finally:
        launcher.kill()
        await asyncio.wait([*running, *(child.watching for child in launcher.children if child.watching)])


@pytest.mark.slow
@pytest.mark.parametrize("is_hung", [False, True, None])
async def test_a_long_stop_is_awaited_unless_its_peer_hangs_or_is_silent(is_hung: bool | None) -> None:
    peer = FakePeer(is_hung=is_hung)
    peer.is_free.clear()
    async with run_of(peer) as run:
        stopping = asyncio.create_task(run.launcher.end_training("enough", seconds=0.05))
        await asyncio.wait([stopping], timeout=0.3 if is_hung is False else None)
        peer.is_free.set()
        await stopping
        assert bool(run.launcher.lost()) == (is_hung is not False)


@pytest.mark.slow
async def test_a_run_outlasts_the_silence_of_all_its_peers_until_the_round_timeout() -> None:
    peers = FakePeer(is_hung=None, sample=None), FakePeer(is_hung=None, sample=None)
    async with run_of(*peers) as run:
        training, launcher = asyncio.create_task(run._train()), run.launcher
        await launcher.until(lambda: launcher.children[0].silence > 4 * launching.SILENT_SECONDS)
        assert not training.done()
        peers[0].is_hung, launcher.children[0].rank = False, HEALTHY
        assert await training == up.LIMIT
    async with run_of(peers[1], round_timeout=0.1) as run:
        assert "no peer has answered" in await run._train()


async def test_a_slow_start_of_live_peers_is_no_error() -> None:
    async with run_of(FakePeer(), start_timeout=0.01, round_timeout=0.01) as run:
        run.launcher.children[0].ready_at = None
        waiting = asyncio.create_task(run.launcher.wait_until_ready())
        await asyncio.wait([waiting], timeout=0.3)
        run.launcher.children[0].ready_at = 2.0
        assert await waiting == 2.0


async def test_the_distances_are_those_from_the_weighted_mean_scaled_to_the_whole_model() -> None:
    async with run_of(FakePeer(sample=(3.0, [0.0, 0.0])), FakePeer(sample=(1.0, [4.0, 4.0])), FakePeer()) as run:
        distances = await run._distances(run.launcher.children)
    assert distances == pytest.approx({0: math.sqrt(8), 1: 3 * math.sqrt(8)})


async def test_the_next_healthy_peer_concludes_the_run_if_the_first_one_dies() -> None:
    def concluding(loss: float) -> FakePeer:
        reply = dict.fromkeys(("fatal", "is_state_dict", "why_no_model", "seconds_to_target"))
        reply["result"] = asdict(Result(train_loss=loss))
        return FakePeer(save=reply, evaluate=reply)

    ranks = HEALTHY._replace(is_trusted=False, rounds=9), HEALTHY._replace(rounds=4), HEALTHY
    async with run_of(concluding(0.0), FakePeer(), concluding(2.0)) as run:
        for child, rank in zip(run.launcher.children, ranks, strict=True):
            child.rank = rank
        await run._conclude(None)
    assert run.result == Result(train_loss=2.0)
