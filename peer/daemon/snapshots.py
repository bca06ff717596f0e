"""Takes snapshots of a running peer, and restores the state of a peer from a snapshot. A snapshot is the complete training state.

An algorithm may change its vectors at any time within a round, so a snapshot is taken between two rounds. Only the state of ring algorithms
changes at the end of a round, so their snapshots can be taken at any time.

A restarted peer continues with its own complete snapshot. A joining peer uses the snapshot of a neighbour, but not all parts of it:

- State of the optimizer and of the algorithm: used, because it fits better than zeros, and some of it must be equal on all peers. -
Position in the data: not used. The peer begins at the position that it would have after the same number of full rounds. - State of the
links (`Algorithm.edges`): not used, because it belongs to the links of the other peer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, Protocol, cast

from torch import Tensor

from grapevine.config import Config
from grapevine.daemon.checkpointing import Checkpointing
from grapevine.daemon.peer_parts import Parts
from grapevine.daemon.round_runner import RoundRunner
from grapevine.gossip.algorithm import is_finite
from grapevine.state.snapshot import BadSnapshot, Snapshot, unpack
from grapevine.transport.client import PeerClient


class StatefulOptimizer(Protocol):
    """An optimizer whose state can be saved and restored."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state. The tensors in it are not copied."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue with a saved state of an optimizer. Raises ValueError if it is invalid."""


#: The options that a snapshot contains. A peer compares them with its own when it loads the snapshot.
SETTINGS: Final = ("run", "task", "algorithm", "optimizer", "peers", "seed")


class Snapshots:
    """Takes and loads snapshots of the complete training state of one peer. All methods run on the event loop of the peer."""

    def __init__(
        self, config: Config, peer: int, parts: Parts, runner: RoundRunner, seconds: Callable[[], float]
    ) -> None:
        """seconds: returns how long this process has trained."""
        self._config = config
        self._peer = peer
        self._parts = parts
        self._runner = runner
        self._seconds = seconds
        self.seconds_before = 0.0  # duration of the training before this process started
        self._requests: list[asyncio.Future[Tensor]] = []
        self._has_ended = False
        optimizer = parts.trainer.local_optimizer or parts.algorithm.state.optimizer
        self._optimizer = cast(StatefulOptimizer, optimizer)

    @property
    def max_bytes(self) -> int:
        """The maximum size of a snapshot that this peer accepts. With Adam, a normal one is 3 times as large as the model."""
        return 16 * self._runner.master.params.nbytes + (64 << 20)

    async def fetch(self, donor: PeerClient) -> Snapshot:
        """Copy the snapshot of another peer, and close the connection to it. Raises PeerUnreachable, or BadSnapshot if it is invalid."""
        try:
            packed = await donor.complete_snapshot(self.max_bytes, timeout=self._config.round_timeout)
        finally:
            await donor.close()
        return await asyncio.to_thread(unpack, packed)

    async def take_over(self, snapshot: Snapshot, round: int) -> None:
        """Continue in that round with the snapshot of another peer, also during the training. Copy only the state that is equal on all
        members of a ring. Raises BadSnapshot if the snapshot does not fit. The state of this peer is then unchanged."""

        has_optimizer = self._parts.trainer.local_optimizer is None
        await self._runner.off_loop(lambda: self._load(snapshot, {}, has_optimizer=has_optimizer))
        await self._runner.resume(round, (snapshot.samples_clock, snapshot.model))

    async def next(self) -> Tensor:
        """Wait for the end of the current round, and return a snapshot of the state after it, as bytes [n]. Others may get the same tensor,
        so don't change it. Raises BadSnapshot if that is impossible."""
        if self._has_ended:
            raise BadSnapshot("training has ended")
        request: asyncio.Future[Tensor] = asyncio.get_running_loop().create_future()
        self._requests.append(request)
        return await request

    async def between_rounds(self, checkpoints: Checkpointing, *, is_last: bool) -> None:
        """Give waiting callers of `next` their snapshot, and write a checkpoint if it is time for one. is_last: whether the training ends
        now."""
        requests, self._requests = [request for request in self._requests if not request.done()], []
        round, round_seconds = self._runner.master.rounds, self._runner.totals.typical_round_seconds
        if is_last:
            await checkpoints.finish()
        if requests:
            try:
                packed = await self.take()
            except BadSnapshot as error:
                self._refuse(requests, str(error))
            for request in requests:
                if not request.done():
                    request.set_result(packed)
        if checkpoints.is_due(round, round_seconds, self.seconds_before + self._seconds(), is_last=is_last):
            try:
                packed = await self.take(with_edges=True)
            except BadSnapshot as error:
                checkpoints.failed(round, f": it {error}")
            else:
                checkpoints.write(packed, round, self._parts.algorithm.state.samples_clock)

    def end(self) -> None:
        """Let all waiting and later calls of `next` fail, because the training has ended."""
        self._has_ended = True
        self._refuse(self._requests, "training has ended")

    async def take(self, *, with_edges: bool = False) -> Tensor:
        """Return a snapshot of the present state, as bytes [n]. Call this between two rounds. with_edges: whether to include the state of
        the links, which only a later process of the same peer can use. Raises BadSnapshot, for instance if the model contains infinite
        values."""

        def pack() -> Tensor:
            with self._runner.master.lock:
                live = self._live(with_edges=with_edges)
                if not is_finite(live.model):
                    raise BadSnapshot("holds a model with NaN or infinite values")
                return live.pack()

        return await self._runner.with_algorithm(pack)

    async def restore(self, snapshot: Snapshot) -> None:
        """Load a snapshot of this peer or of another one, before the training starts. The state of another algorithm or optimizer is not
        loaded. Raises BadSnapshot if the snapshot does not fit. The state of this peer is then unchanged."""
        old = snapshot.settings
        same_task = old.get("task") == self._config.task
        same_algorithm = old.get("algorithm") == self._config.algorithm
        same_data = (snapshot.peer, old.get("peers"), old.get("seed")) == (
            self._peer,
            self._config.peers,
            self._config.seed,
        )

        integers = self._parts.integers if same_algorithm else None
        same_optimizer = same_task and old.get("optimizer") == self._config.optimizer
        load = partial(self._load, snapshot, integers, has_optimizer=same_optimizer)
        if self._parts.algorithm.broadcast is None:
            await self._runner.off_loop(load)
        else:
            load()  # on the event loop, as no message may be handled until `resume` has ended
        if same_algorithm and same_data:
            self._restore_edges(snapshot)
        if same_task and same_data:
            self._parts.trainer.seek(snapshot.position)
        elif not self._parts.algorithm.has_rounds:  # the position of a peer with average speed
            self._parts.trainer.seek(snapshot.samples_clock // self._config.peers)
        self.seconds_before = snapshot.seconds
        await self._runner.resume(snapshot.round, (snapshot.samples_clock, snapshot.model))

    def copy_model(self, snapshot: Snapshot) -> None:
        """Continue with the model of another peer, between two rounds. Only for algorithms with a broadcast, whose state changes on the
        event loop. Raises BadSnapshot if the snapshot does not fit. The state of this peer is then unchanged."""
        with self._runner.master.lock:
            self._check(snapshot)
            for change in self._changes(snapshot, {}):
                change()
            self._parts.algorithm.continue_with(snapshot.model)

    def _restore_edges(self, snapshot: Snapshot) -> None:
        if snapshot.edges:
            try:
                self._parts.algorithm.restore_edges(snapshot.edges)
            except Exception as error:  # a damaged file can cause any exception
                raise BadSnapshot(f"can't be used: the state of its edges is invalid ({error})") from None

    def _live(self, *, with_edges: bool = False) -> Snapshot:
        """Return the present state of this peer. The tensors in it are not copied, so they change when the training continues."""
        algorithm = self._parts.algorithm
        return Snapshot(
            settings={name: getattr(self._config, name) for name in SETTINGS},
            fingerprint=self._parts.fingerprint,
            peer=self._peer,
            round=self._runner.master.rounds,
            samples_clock=algorithm.state.samples_clock,
            seconds=self.seconds_before + self._seconds(),
            position=self._parts.trainer.position,
            model=algorithm.model_to_share(),
            integers=self._parts.integers,
            optimizer=self._optimizer.state_dict(),
            algorithm={name: getattr(algorithm, name) for name in algorithm.saved_attributes},
            edges=algorithm.edges() if with_edges else {},
        )

    def _load(self, snapshot: Snapshot, integers: Mapping[str, Tensor] | None, *, has_optimizer: bool) -> None:
        """Copy the state from a snapshot into this peer. Raises BadSnapshot if it does not fit. The state of this peer is then unchanged.

        integers: the buffers of the model that must be copied too; None: copy no state of the algorithm. has_optimizer: whether to copy the
        state of the optimizer."""
        with self._runner.master.lock:
            self._check(snapshot)
            changes = [] if integers is None else self._changes(snapshot, integers)
            if has_optimizer:
                try:
                    self._optimizer.load_state_dict(dict(snapshot.optimizer))
                except ValueError as error:
                    raise BadSnapshot(f"can't be used: {error}") from None
            for change in changes:
                change()

    def _check(self, snapshot: Snapshot) -> None:
        if snapshot.fingerprint != self._parts.fingerprint or not _alike(snapshot.model, self._runner.master.params):
            raise BadSnapshot("holds another model")
        if not is_finite(snapshot.model):
            raise BadSnapshot("holds a model with NaN or infinite values")

    def _changes(self, snapshot: Snapshot, integers: Mapping[str, Tensor]) -> list[Callable[[], object]]:
        """Return functions that copy the state of the algorithm from a snapshot into this peer. They can't fail, because all values are
        checked before. So a snapshot is loaded completely or not at all. Raises BadSnapshot. integers: the buffers of the model that must
        be copied too."""
        algorithm = self._parts.algorithm
        changes: list[Callable[[], object]] = []

        def change(name: str, live: object, value: object) -> None:
            if isinstance(live, Tensor) and _alike(value, live):
                assert isinstance(value, Tensor)
                changes.append(lambda: live.copy_(value))
            elif not isinstance(live, Tensor) and type(value) is type(live):
                changes.append(lambda: setattr(algorithm, name, value))
            else:
                raise BadSnapshot(f"can't be used: {name} is invalid")

        for name in algorithm.saved_attributes:
            change(name, getattr(algorithm, name), snapshot.algorithm.get(name))
        for name, live in integers.items():
            change(name, live, snapshot.integers.get(name))
        return changes

    @staticmethod
    def _refuse(requests: list[asyncio.Future[Tensor]], why: str) -> None:
        while requests:
            request = requests.pop()
            if not request.done():
                request.set_exception(BadSnapshot(why))


def _alike(value: object, live: Tensor) -> bool:
    return isinstance(value, Tensor) and value.shape == live.shape and value.dtype == live.dtype and not value.is_meta
