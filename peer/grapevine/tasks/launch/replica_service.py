"""Evaluates and saves models for the launcher of `grapevine up`, in the process of a peer. remote_replica.py is the other side."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.checkpoints.snapshot import pack_tree
from grapevine.monitoring.report.model_file import PackedModel, pack_model
from grapevine.options.config import Config
from grapevine.system.event_loop import Background, IsCancelled
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.tasks.launch.channel import Channel
from grapevine.tasks.launch.results import code_of_task, make_evaluator
from grapevine.tasks.validation.validator import Validator
from grapevine.training.model.replica import Replica
from grapevine.training.task import TaskError

#: How long the exit waits for the task's code that produces a file.
CLOSE_SECONDS: Final = 2.0


class ReplicaService:
    """Answers the launcher's requests, one at a time. A request has a `method` of `Evaluator`, or "state", "validate", "pack" or
    "next_piece".

    "pack" begins a model file, and "next_piece" continues it. Both return a piece, or at the end the other fields of `PackedModel`.

    Args:
        own_model: Returns the model [d] of the peer, for requests with `is_own` after the training.
        validator: That of the peer, for "validate".
    """

    def __init__(
        self,
        config: Config,
        replica: Replica,
        own_model: Callable[[], Tensor] | None = None,
        validator: Validator | None = None,
    ) -> None:
        self._config, self._replica, self._own_model, self._validator = config, replica, own_model, validator
        self._packed: PackedModel | None = None
        self._evaluator = make_evaluator(config, replica)
        self._background, self._number = Background(), -1
        self._running: asyncio.Task[None] | None = None

    def call(self, request: Mapping[str, Any], cancelled: IsCancelled) -> tuple[Any, Tensor | None]:
        """Return the result of a request as a value for JSON, and bytes. Raises Fatal and Cancelled."""
        method, replica = request["method"], self._replica
        vectors = [request["data"].view(torch.float32)] if request.get("data") is not None else []
        if request.get("is_own") and self._own_model is not None:
            vectors = [self._own_model()]
        if method != "next_piece":
            self._close_file()
        if method == "pack":
            self._packed = pack_model(self._config, replica, vectors[0], request["facts"])
        if (packed := self._packed) is not None:
            if (piece := next(packed.pieces, None)) is not None:
                return None, torch.frombuffer(bytearray(piece), dtype=torch.uint8)
            self._close_file()
            return (packed.is_state_dict, packed.error), None
        if method == "state":
            with suppress(TaskError):
                return None, pack_tree({"integers": replica.integers, "state": replica.state_dict()})
            return None, None
        if method == "validate" and self._validator is not None:
            try:
                self._validator.validate_final(vectors[0], request["rounds"], request["samples"], cancelled)
            except TaskError as error:
                raise Fatal(ExitCode.TASK, str(error)) from None
            return self._validator.best_model.described(), None
        with code_of_task():
            member = getattr(self._evaluator, method)
            return member if method == "sizes" else member(*vectors, cancelled), None

    async def close(self) -> None:
        """Close an unfinished file, on the thread that has begun it."""
        if self._packed is not None:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._background.run(lambda _: self._close_file()), CLOSE_SECONDS)

    def _close_file(self) -> None:
        packed, self._packed = self._packed, None
        if packed is not None:
            packed.pieces.close()

    def start(self, request: Mapping[str, Any], channel: Channel) -> None:
        """Answer a request in the background."""
        self.cancel(self._number)
        self._number = request["number"]
        self._running = asyncio.create_task(self._answer(request, channel), name="request of the launcher")

    def cancel(self, number: int) -> None:
        """Cancel a request if it still runs. The next one gets a new thread, because the task's code may hang."""
        if number == self._number and self._running is not None and self._running.cancel():
            self._running = None
            if self._packed is None:  # the thread of an open file has the module
                self._background = Background()

    def current_work(self) -> int | None:
        return self._background.current_work()

    async def _answer(self, request: Mapping[str, Any], channel: Channel) -> None:
        reply: dict[str, Any] = {"number": request["number"]}
        try:
            (reply["result"], data), reply["seconds"] = await self._background.run(partial(self._timed, request))
        except Fatal as fatal:
            reply["fatal"], data = (int(fatal.code), fatal.message), None
        channel.send("reply", reply, data)

    def _timed(self, request: Mapping[str, Any], cancelled: IsCancelled) -> tuple[tuple[Any, Tensor | None], float]:
        began, held = time.thread_time(), self._evaluator.held_seconds
        with code_of_task():
            return self.call(request, cancelled), max(time.thread_time() - began, self._evaluator.held_seconds - held)
