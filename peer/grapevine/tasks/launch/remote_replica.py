"""Lets the launcher of `grapevine up` evaluate and save models with the task object of a peer, which has the state of the training."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Coroutine, Generator, Mapping
from concurrent import futures
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, TypeVar, cast

from torch import Tensor

from grapevine.assembly.parts import has_sites, parameter_server_of
from grapevine.checkpoints.snapshot import unpack_tree
from grapevine.monitoring.report.model_file import NotSaved, PackedModel, SourceLost, pack_model, restore_replica
from grapevine.monitoring.report.observation import RemoteModel
from grapevine.system.event_loop import IsCancelled
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.tasks.launch.launcher import STOP_SECONDS, Child, Launcher
from grapevine.tasks.launch.replica_service import ReplicaService
from grapevine.tasks.launch.results import code_of_task, save_hangs, save_seconds
from grapevine.training.evaluate import Cancelled
from grapevine.training.loading import device_of_task
from grapevine.training.model.replica import Replica

T = TypeVar("T")

#: How often a waiting call checks whether it is cancelled.
POLL_SECONDS: Final = 0.1
#: After this time without a heartbeat, the next peer is asked. It doubles each time that no peer has answered.
SILENT_SECONDS: Final = 3.0
ALL_ENDED: Final = "all peers have ended before they sent the state of the task"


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
        self._is_cut_off = False
        self._lost: set[int] = set()  # the peers that were lost while they sent a file
        self._backup: Tensor | None = None
        self._sizes: dict[str, int | None] = {}
        self.busy_seconds = 0.0

    @property
    def sizes(self) -> Mapping[str, int | None]:
        """`Evaluator.sizes`, or nothing before the first `test`."""
        return self._sizes

    def loss(self, vector: Tensor | RemoteModel, cancelled: IsCancelled) -> float:
        return float(self._call({"method": "loss"}, vector, cancelled)[0])

    def untrained_loss(self, cancelled: IsCancelled) -> float:
        return float(self._call({"method": "untrained_loss"}, None, cancelled)[0])

    def untrained_loss_now(self, cancelled: IsCancelled) -> float:
        return float(self._call({"method": "untrained_loss_now"}, None, cancelled)[0])

    def test(self, vector: Tensor | RemoteModel, cancelled: IsCancelled) -> tuple[float, float | None]:
        loss, accuracy = self._call({"method": "test"}, vector, cancelled)[0]
        self._sizes = self._sizes or self._call({"method": "sizes"}, None, cancelled)[0]
        return loss, accuracy

    def validate(self, vector: Tensor, facts: Mapping[str, int], cancelled: IsCancelled) -> dict[str, Any] | None:
        """Save the final model [d] as the best one if it is. Return `BestModel.described`, or None if no peer answers."""
        children = self._launcher.children
        if has_sites(self._launcher.config):  # only the site that has judged the run can compare it
            judges = {each.best["peer"] for each in children if each.best} or {
                parameter_server_of(self._launcher.config) or 0
            }
            children = [each for each in children if each.peer in judges]
        found = self._wait(lambda: self._ask(children, {"method": "validate", **facts}, vector), cancelled)
        return None if found is None else cast("dict[str, Any] | None", self._checked(found[1])[0])

    def metrics(self, vector: Tensor, cancelled: IsCancelled) -> Mapping[str, float]:
        return dict(self._call({"method": "metrics"}, vector, cancelled)[0])

    def back_up(self, cancelled: IsCancelled) -> None:
        """Copy the state that the vector lacks, for the case that all peers are killed."""
        if (state := self._call({"method": "state"}, None, cancelled)[1]) is not None:
            self._backup = state

    def cut_off(self) -> None:
        """Use neither the peers nor the event loop any more, also in the calls that are running."""
        self._is_cut_off = True

    def pack(self, vector: Tensor, facts: Mapping[str, object], peers: Collection[int] | None = None) -> PackedModel:
        """Return `pack_model` of one of these peers, by default of any. Its pieces raise NotSaved and SourceLost."""

        def pieces() -> Generator[memoryview]:
            children = [each for each in self._launcher.children if peers is None or each.peer in peers]
            children = [each for each in children if each.peer not in self._lost]
            until = time.monotonic() + (seconds := save_seconds(vector.nbytes))
            request = {"method": "pack", "facts": facts}
            try:
                found = self._wait(
                    lambda: self._ask(children, request, vector, STOP_SECONDS), lambda: time.monotonic() > until
                )
            except Cancelled:
                raise save_hangs(seconds) from None
            if found is None:
                if self._backup is None:
                    raise NotSaved(f"the model is not saved, because {ALL_ENDED}")
                own = pack_model(self._launcher.config, self._own_replica, vector, facts)
                yield from own.pieces
                packed.is_state_dict, packed.error = own.is_state_dict, own.error
                return
            child, reply = found
            while (piece := self._checked(reply)[1]) is not None:
                yield piece.numpy().data
                if (found := self._wait(lambda: self._ask([child], {"method": "next_piece"}, None))) is None:
                    self._lost.add(child.peer)
                    raise SourceLost
                reply = found[1]
            packed.is_state_dict, packed.error = reply["result"]

        packed = PackedModel(pieces())
        return packed

    def _call(
        self, request: dict[str, Any], vector: Tensor | RemoteModel | None, cancelled: IsCancelled
    ) -> tuple[Any, Tensor | None]:
        children = self._launcher.children
        if isinstance(vector, RemoteModel):
            owners = [child for child in children if child.peer == vector.peer]
            if (found := self._wait(lambda: self._ask(owners, request | {"is_own": True}, None), cancelled)) is None:
                raise Cancelled
            return self._checked(found[1])
        if (found := self._wait(lambda: self._ask(children, request, vector), cancelled)) is not None:
            return self._checked(found[1])
        if self._backup is None:
            raise Fatal(ExitCode.LOST, ALL_ENDED)
        return self._own_service.call(request | {"data": vector}, cancelled)

    def _checked(self, reply: Mapping[str, Any]) -> tuple[Any, Tensor | None]:
        if "fatal" in reply:
            raise Fatal(ExitCode(reply["fatal"][0]), reply["fatal"][1])
        self.busy_seconds += reply["seconds"]
        return reply["result"], reply.get("data")

    def _wait(self, work: Callable[[], Coroutine[Any, Any, T]], cancelled: IsCancelled = bool) -> T | None:
        """Run a coroutine on the event loop, and return its result, or None after `cut_off`. Raises Cancelled."""
        if self._is_cut_off:
            return None
        running = asyncio.run_coroutine_threadsafe(work(), self._loop)
        while not futures.wait([running], POLL_SECONDS).done:
            if cancelled():
                running.cancel()
                raise Cancelled
            if self._is_cut_off:
                return None
        return running.result()

    async def _ask(
        self, children: list[Child], request: dict[str, Any], vector: Tensor | None, patience: float = SILENT_SECONDS
    ) -> tuple[Child, dict[str, Any]] | None:
        """Return the best peer that answers, and its reply. Return None if all have ended, or have been silent for long."""
        launcher = self._launcher

        def left() -> list[Child]:
            return [each for each in children if each.can_answer and each.silence <= launcher.patience]

        def gives_up(child: Child) -> bool:
            return child.silence > launcher.patience or (child.silence > patience and len(left()) > 1)

        while left():
            for child in sorted(left(), key=lambda each: (self._rank(each.peer), -each.peer), reverse=True):
                if (reply := await launcher.ask(child, request, partial(gives_up, child), vector)) is not None:
                    return child, reply
            await launcher.until(lambda: not left() or not all(map(gives_up, left())))
            patience *= 2  # the request itself may block the event loop of a peer
        return None

    @cached_property
    def _own_replica(self) -> Replica:
        assert self._backup is not None
        saved = unpack_tree(self._backup.numpy().tobytes())
        restore = partial(restore_replica, config := self._launcher.config, saved["integers"], saved["state"])
        if config.device != "cpu":
            with suppress(Exception):  # a broken device may have ended the peers, and the CPU can still save the model
                return restore(device=device_of_task(config.task, config.device))
        with code_of_task("its model was restored"):
            return restore()

    @cached_property
    def _own_service(self) -> ReplicaService:
        return ReplicaService(self._launcher.config, self._own_replica)
