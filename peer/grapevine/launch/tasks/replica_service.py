"""Evaluates and saves models for the launcher of `grapevine up`, in the process of a peer. remote_replica.py is the other side."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NoReturn

import torch
from torch import Tensor

from grapevine.checkpoints.snapshot import pack_tree
from grapevine.launch.tasks.channel import Channel
from grapevine.launch.tasks.results import code_of_task, make_evaluator
from grapevine.monitoring.report.model_file import pack_model
from grapevine.options.config import Config
from grapevine.system.event_loop import Background, IsCancelled, first_of
from grapevine.system.exit_codes import Fatal
from grapevine.training.replica import Replica
from grapevine.training.task import TaskError

HEARTBEAT_SECONDS: Final = 0.5


class ReplicaService:
    """Answers the launcher's requests, one at a time. A request has a `method` of `Evaluator`, or "pack" or "state"."""

    def __init__(self, config: Config, replica: Replica) -> None:
        self._config, self._replica = config, replica
        self._evaluator = make_evaluator(config, replica)
        self._background, self._number = Background(), -1
        self._running: asyncio.Task[None] | None = None

    def call(self, request: Mapping[str, Any], cancelled: IsCancelled) -> tuple[Any, Tensor | None]:
        """Return the result of a request as a value for JSON, and bytes. Raises Fatal and Cancelled."""
        method, replica = request["method"], self._replica
        vectors = [request["data"].view(torch.float32)] if request.get("data") is not None else []
        if method == "pack":
            packed = pack_model(self._config, replica, vectors[0], request["facts"])
            return packed[1:], packed.data
        if method == "state":
            with suppress(TaskError):
                return None, pack_tree({"integers": replica.model.integers, "state": replica.state_dict()})
            return None, None
        with code_of_task():
            member = getattr(self._evaluator, method)
            return member if method == "sizes" else member(*vectors, cancelled), None

    def start(self, request: Mapping[str, Any], channel: Channel) -> None:
        """Answer a request in the background."""
        self.cancel(self._number)
        self._number = request["number"]
        self._running = asyncio.create_task(self._answer(request, channel), name="request of the launcher")

    def cancel(self, number: int) -> None:
        """Cancel a request if it still runs. The next one gets a new thread, because the task's code may hang."""
        if number == self._number and self._running is not None and self._running.cancel():
            self._background, self._running = Background(), None

    def current_work(self) -> int | None:
        return self._background.current_work()

    async def _answer(self, request: Mapping[str, Any], channel: Channel) -> None:
        reply: dict[str, Any] = {"number": request["number"]}
        try:
            (reply["result"], data), reply["seconds"] = await first_of(
                self._background.run(partial(self._timed, request)), _send_heartbeats(channel)
            )
        except Fatal as fatal:
            reply["fatal"], data = (int(fatal.code), fatal.message), None
        channel.send("reply", reply, data)

    def _timed(self, request: Mapping[str, Any], cancelled: IsCancelled) -> tuple[tuple[Any, Tensor | None], float]:
        began, held = time.thread_time(), self._evaluator.held_seconds
        with code_of_task():
            return self.call(request, cancelled), max(time.thread_time() - began, self._evaluator.held_seconds - held)


async def _send_heartbeats(channel: Channel) -> NoReturn:
    while True:
        await asyncio.sleep(HEARTBEAT_SECONDS)
        channel.send("alive_at", time.monotonic())
