"""A launcher whose peers are objects in this process. They answer over real channels, with the real services."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import Mock

from torch import Tensor

from grapevine.options.config import validated
from grapevine.tasks.launch.channel import Channel
from grapevine.tasks.launch.launcher import Child, Launcher
from grapevine.tasks.launch.model_service import METHODS, ModelService
from grapevine.tasks.launch.replica_service import ReplicaService


class ServedPeer:
    """A peer with a model [d].

    Attributes:
        is_free: Clear it to keep the model from the launcher, as an optimizer step does.
        is_hung: The content of its heartbeats, or None to suspend the peer.
        dies_at: Returns whether the peer dies when it gets this request.
    """

    def __init__(
        self, model: Tensor, round: int = 3, service: ReplicaService | None = None, weight: float = 1.0
    ) -> None:
        self.model, self.round, self._service, self.weight = model, round, service, weight
        self.is_free = asyncio.Event()
        self.is_free.set()
        self.is_hung: bool | None = False
        self.dies_at: Callable[[dict[str, Any]], bool] = lambda request: False
        self.requests: list[dict[str, Any]] = []

    async def snapshot(self) -> tuple[int, Tensor]:
        await self.is_free.wait()
        return self.round, self.model.clone()

    async def run(self, end: socket.socket) -> None:
        channel = await Channel.open(end)
        self.models = ModelService(Mock(snapshot=self.snapshot, final_model=lambda: (self.model, {})), channel)
        self.models._peer.runner.master.rounds = self.round
        self.models._peer.parts.algorithm.state.weight_in_mean = self.weight
        beating = asyncio.create_task(self._beat(channel))
        try:
            async for kind, content in channel.messages():
                if kind == "exit" or (kind == "request" and self.dies_at(content)):
                    return
                if kind == "drop":
                    self.models.drop()
                elif kind == "stop":
                    await self.is_free.wait()
                    channel.send("summary", {})
                    channel.send("progress", [0, 0])
                elif kind == "request" and self.is_hung is not None:
                    self.requests.append(content)
                    if content["method"] in METHODS:
                        self.models.start(content)
                    elif self._service is not None:
                        self._service.start(content, channel)
        finally:
            beating.cancel()
            self.models.drop()
            await channel.close(flushes=False)
            if self._service is not None:
                await self._service.close()

    async def _beat(self, channel: Channel) -> None:
        while True:
            if self.is_hung is not None:
                channel.send("is_hung", self.is_hung)
            await asyncio.sleep(0)


@asynccontextmanager
async def launcher_of(*peers: ServedPeer, **options: object) -> AsyncIterator[Launcher]:
    launcher = Launcher(validated({"algorithm": "dpsgd", "save": "none", **options}))
    running = []
    for number, peer in enumerate(peers):
        ours, theirs = socket.socketpair()
        running.append(task := asyncio.create_task(peer.run(theirs)))
        process = Mock(is_alive=lambda task=task: not task.done(), kill=task.cancel, exitcode=-9)
        launcher.add(Child(number, process, ours, ready_at=1.0, model={"stop_seconds": 1.0}))
    await launcher.until(lambda: all(child.channel for child in launcher.children))
    try:
        async with asyncio.timeout(60):
            yield launcher
    finally:
        launcher.kill()
        await asyncio.wait([*running, *(child.watching for child in launcher.children if child.watching)])
