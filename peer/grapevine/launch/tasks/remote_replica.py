"""Lets the launcher of `grapevine up` evaluate and save models with the task object of a peer, which has the state of the training."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Collection, Mapping
from concurrent import futures
from functools import cached_property
from typing import Any, Final

from torch import Tensor

from grapevine.checkpoints.snapshot import unpack_tree
from grapevine.launch.tasks.launcher import Child, Launcher
from grapevine.launch.tasks.replica_service import ReplicaService
from grapevine.launch.tasks.results import code_of_task
from grapevine.monitoring.report.model_file import NotSaved, PackedModel, restore_replica
from grapevine.system.event_loop import IsCancelled
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.training.evaluate import Cancelled

#: How often a waiting call checks whether it is cancelled, or its peer has become unreachable.
POLL_SECONDS: Final = 0.1


class RemoteReplica:
    """Has the methods of an `Evaluator`, and `pack`. They block, so call them on another thread than the event loop's. They raise Fatal.

    A call goes to the most trained peer, and to the next one if that fails. If all processes are gone, the launcher builds a replica
    from the last `back_up`, as `grapevine export` does from a checkpoint.

    Args:
        rank: Returns a key for the id of a peer. The peer with the greatest key is asked first.
        is_silent: Returns whether a peer that still trains has stopped answering.

    Attributes:
        cpu_seconds: The processor time that the peers have spent on the calls.
    """

    def __init__(
        self, launcher: Launcher, rank: Callable[[int], tuple[int, ...]], is_silent: Callable[[int], bool]
    ) -> None:
        self._launcher, self._rank, self._is_silent = launcher, rank, is_silent
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count()
        self._backup: Tensor | None = None
        self._sizes: dict[str, int | None] = {}
        self.cpu_seconds = 0.0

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
        self._backup = self._call({"method": "state"}, None, cancelled)[1]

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
                self.cpu_seconds += reply["seconds"]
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
        """Return the reply of the best peer that answers, or None if all processes have ended."""

        def best() -> Child | None:
            alive = [each for each in children if each.can_answer]
            return max(alive, key=lambda each: (answers(each), self._rank(each.peer), -each.peer), default=None)

        def answers(child: Child) -> bool:
            return child.ended or not self._is_silent(child.peer)

        while (child := best()) is not None:
            assert child.channel is not None
            child.channel.send("request", request | {"number": (number := next(self._numbers))}, vector)
            try:
                while child.can_answer and (answers(child) or not answers(best() or child)):
                    if await self._launcher.until(lambda: child.reply.get("number") == number, POLL_SECONDS):
                        reply, child.reply = child.reply, {}
                        return reply
            finally:
                child.channel.send("cancel", number)
        return None

    @cached_property
    def _own_service(self) -> ReplicaService:
        assert self._backup is not None
        config, saved = self._launcher.config, unpack_tree(self._backup.numpy().tobytes())
        with code_of_task("its model was restored"):
            return ReplicaService(config, restore_replica(config, saved["integers"], saved["state"]))
