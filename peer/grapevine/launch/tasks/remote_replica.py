"""Lets the launcher of `grapevine up` evaluate and save models with the task object of a peer, which has the state of the training."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Collection, Mapping
from concurrent import futures
from functools import cached_property
from typing import Any, Final

from torch import Tensor

from grapevine.checkpoints.snapshot import unpack_tree
from grapevine.launch.tasks.launcher import STOP_SECONDS, Child, Launcher
from grapevine.launch.tasks.replica_service import ReplicaService
from grapevine.launch.tasks.results import code_of_task
from grapevine.monitoring.report.model_file import NotSaved, PackedModel, restore_replica
from grapevine.system.event_loop import IsCancelled
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.training.evaluate import Cancelled

#: How often a waiting call checks whether it is cancelled, or its peer has become unreachable.
POLL_SECONDS: Final = 0.1
#: After this time without a heartbeat, the next peer is asked. A request gets another second for this many bytes.
SILENT_SECONDS: Final = 3.0
SLOW_BYTES: Final = 50e6


class RemoteReplica:
    """Has the methods of an `Evaluator`, and `pack`. They block, so call them on another thread than the event loop's. They raise Fatal.

    A call goes to the most trained peer, and to the next one if that fails. If all processes are gone, the launcher builds a replica
    from the last `back_up`, as `grapevine export` does from a checkpoint.

    Args:
        rank: Returns a key for the id of a peer. The peer with the greatest key is asked first.

    Attributes:
        busy_seconds: The processor time or the training time that the calls have cost the peers.
    """

    def __init__(self, launcher: Launcher, rank: Callable[[int], tuple[int, ...]]) -> None:
        self._launcher, self._rank = launcher, rank
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count()
        self._backup: Tensor | None = None
        self._sizes: dict[str, int | None] = {}
        self.busy_seconds = 0.0

    @property
    def sizes(self) -> Mapping[str, int | None]:
        """`Evaluator.sizes`, or nothing before the first `accuracy`."""
        return self._sizes

    def loss(self, vector: Tensor, cancelled: IsCancelled) -> float:
        return float(self._call({"method": "loss"}, vector, cancelled)[0])

    def untrained_loss(self, cancelled: IsCancelled) -> float:
        return float(self._call({"method": "untrained_loss"}, None, cancelled)[0])

    def accuracy(self, vector: Tensor, cancelled: IsCancelled) -> float | None:
        accuracy: float | None = self._call({"method": "accuracy"}, vector, cancelled)[0]
        self._sizes = self._sizes or self._call({"method": "sizes"}, None, cancelled)[0]
        return accuracy

    def metrics(self, vector: Tensor, cancelled: IsCancelled) -> Mapping[str, float]:
        return dict(self._call({"method": "metrics"}, vector, cancelled)[0])

    def back_up(self, cancelled: IsCancelled) -> None:
        """Copy the state that the vector lacks, for the case that all peers are killed."""
        if (state := self._call({"method": "state"}, None, cancelled)[1]) is not None:
            self._backup = state

    def pack(self, vector: Tensor, facts: Mapping[str, object], peers: Collection[int] | None = None) -> PackedModel:
        """Return `pack_model` of one of these peers, by default of any. Without peers, this does not need the event loop."""
        fields, data = self._call({"method": "pack", "facts": facts}, vector, bool, peers)
        assert data is not None
        return PackedModel(data, *fields)

    def _call(
        self,
        request: dict[str, Any],
        vector: Tensor | None,
        cancelled: IsCancelled,
        peers: Collection[int] | None = None,
    ) -> tuple[Any, Tensor | None]:
        if children := [each for each in self._launcher.children if peers is None or each.peer in peers]:
            asking = asyncio.run_coroutine_threadsafe(self._ask(children, request, vector), self._loop)
            while not futures.wait([asking], POLL_SECONDS).done:
                if cancelled():
                    asking.cancel()
                    raise Cancelled
            if (reply := asking.result()) is not None:
                if "fatal" in reply:
                    raise Fatal(ExitCode(reply["fatal"][0]), reply["fatal"][1])
                self.busy_seconds += reply["seconds"]
                return reply["result"], reply.get("data")
        if self._backup is None:
            lost = "all peers have ended before they sent the state of the task"
            raise (
                NotSaved(f"the model is not saved, because {lost}")
                if request["method"] == "pack"
                else Fatal(ExitCode.LOST, lost)
            )
        return self._own_service.call(request | {"data": vector}, cancelled)

    async def _ask(
        self, children: list[Child], request: dict[str, Any], vector: Tensor | None
    ) -> dict[str, Any] | None:
        """Return the reply of the best peer that answers, or None if none does."""
        while children := [each for each in children if each.can_answer]:
            children.remove(child := max(children, key=lambda each: (self._rank(each.peer), -each.peer)))
            # The last peer, and the state for the saved file, are worth a longer wait.
            patience = SILENT_SECONDS if children and request["method"] != "pack" else STOP_SECONDS
            if (reply := await self._ask_peer(child, request, vector, patience)) is not None:
                return reply
        return None

    async def _ask_peer(
        self, child: Child, request: dict[str, Any], vector: Tensor | None, patience: float
    ) -> dict[str, Any] | None:
        assert child.channel is not None
        child.channel.send("request", request | {"number": (number := next(self._numbers))}, vector)
        child.alive_at = time.monotonic() + (0 if vector is None else vector.nbytes / SLOW_BYTES)
        try:
            while child.can_answer and time.monotonic() < child.alive_at + patience:
                if await self._launcher.until(lambda: child.reply.get("number") == number, POLL_SECONDS):
                    reply, child.reply = child.reply, {}
                    return reply
            return None
        finally:
            child.channel.send("cancel", number)

    @cached_property
    def _own_service(self) -> ReplicaService:
        assert self._backup is not None
        config, saved = self._launcher.config, unpack_tree(self._backup.numpy().tobytes())
        with code_of_task("its model was restored"):
            return ReplicaService(config, restore_replica(config, saved["integers"], saved["state"]))
