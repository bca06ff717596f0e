"""Takes snapshots of a running peer, and loads its own ones or those of other peers. A snapshot is the complete training state.

Most algorithms change their vectors at any time within a round, so their snapshots are taken between two rounds.

A restarted peer continues with its own complete snapshot. A joining peer uses the snapshot of a neighbour, but not all parts of it:

- State of the optimizer and of the algorithm: used, because it fits better than zeros, and some of it must be equal on all peers.
  If each peer has its own optimizer, large moments are only approximated (checkpoints/compact_moments.py).
- Position in the data: not used. A task's peer continues after the earlier processes with its id (tasks/data_claims.py).
- State of the links (`Algorithm.edges`): not used, because it belongs to the links of the other peer.

Beside its live state, a peer holds at most one copy. Peers that join at about the same time share it, and a later one waits until it is
sent. A checkpoint uses only the memory that this copy leaves (checkpoints/spool.py). A received snapshot is unpacked while it arrives."""

import asyncio
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, Final, cast

import torch
from torch import Tensor

from grapevine.assembly.parts import has_replicas, has_sites, plug_in_options
from grapevine.checkpoints.compact_moments import compact, expand
from grapevine.checkpoints.snapshot import BadSnapshot, Snapshot, SnapshotReader
from grapevine.daemon.checkpointing import Checkpointing
from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.copying import copying_from
from grapevine.daemon.parts import Parts
from grapevine.daemon.round_runner import RoundRunner
from grapevine.daemon.run_clock import RunClock
from grapevine.daemon.sent_copies import SentCopies
from grapevine.gossip.actions import CatchUp
from grapevine.gossip.core.algorithm import is_finite
from grapevine.members.digest import MAX_COUNT
from grapevine.members.records import State
from grapevine.options.config import Config
from grapevine.options.problem import PROBLEM
from grapevine.options.task_names import is_same_task
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.system.torch_internals import tree_leaves
from grapevine.transport.client import PeerUnreachable

log = logging.getLogger("grapevine.peer")


#: The options that a snapshot contains. A peer compares some of them with its own, and a resumed run keeps its default graph.
SETTINGS: Final = ("run", "task", "algorithm", "topology", "optimizer", "peers", "seed")
#: The room for the trainer's own state, whose size does not depend on the trained model. A site sends only its model.
VARIABLE_BYTES: Final = 16 << 30
#: A joining peer gets the exact moments of a smaller model, because they take only seconds on a slow link.
COMPACT_BYTES: Final = 1 << 20
#: If replicas may differ, a joining peer also gets a copy that was taken for another peer at most this many seconds ago.
SHARED_SECONDS: Final = 30.0
#: The interval at which a request checks whether the copy for another peer is sent.
SENT_SECONDS: Final = 0.2
_FLOATS: Final = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


class Snapshots(ABC):
    """The snapshots of one peer. Methods that load one raise BadSnapshot if it does not fit, and leave the state unchanged.

    A subclass saves and loads the state that only the trainer knows.

    Args:
        checkpoints: The checkpoints of this peer, whose memory counts against that of a copy for another peer.
        seconds: Returns how long this process has trained.
        fetch_optimizer: Gets the optimizer's state from another process, given whether it is for a local checkpoint. It returns a function
            that replaces `state_dict`.

    Attributes:
        clock: The training time of the run, which snapshots save and restore.
        max_bytes: The maximum size of a snapshot that this peer accepts. With Adam, a normal one is 3 times as large as the model.
    """

    #: The attribute of a snapshot that has a site's private state.
    private_part: ClassVar[str]
    #: The prefixes of the names of the tensors that are copies already, so that they never change.
    _copies: ClassVar[tuple[str, ...]]
    #: Whether all peers count the same position in the data.
    _has_common_position: ClassVar[bool] = False

    def __init__(
        self,
        config: Config,
        parts: Parts,
        control: ControlLinks,
        runner: RoundRunner,
        checkpoints: Checkpointing,
        seconds: Callable[[], float],
        fetch_optimizer: Callable[[bool], Awaitable[Callable[[], dict[str, Any]]]] | None = None,
    ) -> None:
        self.clock = RunClock(control.coordination, seconds, parts.algorithm.state.length)
        self.max_bytes = 16 * runner.master.params.nbytes + parts.model_bytes + (64 << 20)
        if config.partition != "own":
            self.max_bytes += VARIABLE_BYTES
        self._sent, self._taking = SentCopies(), asyncio.Lock()
        self._config, self._checkpoints, self._fetch_optimizer = config, checkpoints, fetch_optimizer
        self._task_options = plug_in_options(config, "task")
        self._problem = parts.problem and parts.problem.to_json()
        self._peer = control.peer
        self._parts = parts
        self._control = control
        self._runner = runner
        self._requests: list[asyncio.Future[Tensor | None]] = []
        self._has_ended = False
        self._optimizer: Any = parts.trainer.local_optimizer or parts.algorithm.state.optimizer

    @property
    def states_may_differ(self) -> bool:
        """Whether this peer may begin with a state that is only close to those of the others, because gossip evens that out."""
        algorithm = self._parts.algorithm
        is_exact = algorithm.sums_gradients or self._config.closing == "barrier"
        return has_replicas(self._config) and not (is_exact or self._runner.interpreter.views or algorithm.broadcast)

    @property
    def typical_bytes(self) -> int:
        """About the size of a checkpoint with Adam and two slow edges."""
        return 4 * self._runner.master.params.nbytes + self._parts.model_bytes

    # the state of the trainer

    @property
    def _integers(self) -> Mapping[str, Tensor]:
        """The model's integer buffers, if this process has them."""
        return {}

    @property
    def _has_common_optimizer(self) -> bool:
        """Whether the optimizers of all peers have the same state."""
        return self._parts.trainer.local_optimizer is None

    async def _with_trainer_state[T](self, pack: Callable[[Mapping[str, Any]], T], *, is_own: bool) -> T:
        """Call `pack` with `Snapshot.task_state`, off the event loop. Raises BadSnapshot."""
        return await self._runner.off_loop(partial(pack, {}))

    def _more_settings(self) -> dict[str, Any]:
        return {}

    def _load_trainer_state(self, state: Mapping[str, Any], integers: Mapping[str, Tensor]) -> None:  # noqa: B027
        """Load `Snapshot.task_state` and the integer buffers."""

    @abstractmethod
    def restore_private(self, snapshot: Snapshot, *, is_late: bool) -> None:
        """Load only the private state of a site, which other sites never send, from an older local checkpoint.

        Args:
            is_late: Whether the others have trained on.
        """

    # snapshots of this peer

    async def for_other_peer(self) -> Tensor | None:
        """Return a snapshot as bytes [n] as soon as one can be taken, or None if there is none. Several callers may get the same tensor."""
        algorithm, now = self._parts.algorithm, asyncio.get_running_loop().time
        is_always_valid = self._runner.interpreter.views or algorithm.broadcast or algorithm.shares_batches
        deadline = now() + self._config.round_timeout
        async with self._taking:
            while (packed := self._shareable()) is None and self._sent.nbytes():
                if self._runner.interpreter.views:  # the whole ring waits for a member that catches up
                    break
                if now() >= deadline:
                    return None
                await asyncio.sleep(SENT_SECONDS)
            if packed is not None:
                return packed
            state = self._control.coordination.members.own.state
            if state is not State.TRAINING or is_always_valid:
                with suppress(BadSnapshot):
                    return await self.take() if State.READY <= state <= State.FINISHED else None
                return None
        return await self.next()

    def _shareable(self) -> Tensor | None:
        since = asyncio.get_running_loop().time() - SHARED_SECONDS
        may_be_older = not self._has_ended and self.states_may_differ
        return self._sent.find(self._version(), since if may_be_older else math.inf)

    def _version(self) -> object:
        algorithm = self._parts.algorithm
        counters = [each for name in algorithm.saved_attributes if isinstance(each := getattr(algorithm, name), int)]
        return self._runner.master.rounds, algorithm.state.samples_clock, counters

    async def next(self) -> Tensor | None:
        """Wait for the end of the current round, and return a snapshot of the state after it. Return None if that is impossible."""
        if self._has_ended:
            return None
        self._requests.append(asyncio.get_running_loop().create_future())
        return await self._requests[-1]

    async def between_rounds(self, *, is_last: bool, position: int | None = None) -> None:
        """Answer the waiting calls of `next`, and write a checkpoint if one is due.

        Args:
            is_last: Whether the training ends now.
            position: See `_take`.
        """
        round, round_seconds = self._runner.master.rounds, self._runner.totals.typical_round_seconds
        checkpoints = self._checkpoints
        if is_last:
            await checkpoints.finish()
        await self.answer_waiting()
        if checkpoints.is_due(round, round_seconds, self.clock.seconds(), self.typical_bytes, is_last=is_last):
            take = partial(self._take, with_edges=True, position=position)
            try:
                await checkpoints.write(take, self._sent.nbytes, is_last=is_last)
            except BadSnapshot as error:
                checkpoints.failed(round, f": it {error}")

    async def answer_waiting(self) -> None:
        """Answer the waiting calls of `next`. No update may be half applied."""
        if not all(request.done() for request in self._requests):
            try:
                self._answer(await self.take())
            except BadSnapshot:
                self._answer(None)

    def end(self) -> None:
        """Refuse all waiting and later calls of `next`, because the training has ended."""
        self._has_ended = True
        self._answer(None)

    def _answer(self, packed: Tensor | None) -> None:
        while self._requests:
            if not (request := self._requests.pop()).done():
                request.set_result(packed)

    async def take(self) -> Tensor:
        """Return a snapshot of the current state for another peer, as bytes [n]. Call this between two rounds. Raises BadSnapshot."""

        def pack(snapshot: Snapshot, is_constant: Callable[[str], bool]) -> tuple[Tensor, object]:
            layout = snapshot.layout(checksum=False)
            self._checkpoints.make_room(layout.nbytes)
            return layout.pack(), self._version()

        await self._checkpoints.drain()
        packed, version = await self._take(pack, with_edges=False)
        self._sent.add(packed, version, asyncio.get_running_loop().time())
        return packed

    async def _take[T](
        self, consume: Callable[[Snapshot, Callable[[str], bool]], T], *, with_edges: bool, position: int | None = None
    ) -> T:
        """Call a function with a snapshot of the live tensors, while they do not change. Raises BadSnapshot.

        Args:
            consume: See `Consumer`.
            with_edges: Whether to include the state of the links, which only a later process of the same peer can use.
            position: The position in the data, if the trainer has moved on in a cancelled round.
        """
        algorithm = self._parts.algorithm
        fetched = None if self._fetch_optimizer is None else await self._fetch_optimizer(with_edges)
        settings = {name: getattr(self._config, name) for name in SETTINGS} | self._more_settings()
        if with_edges and self._problem:  # it describes private data, so other peers do not get it
            settings[PROBLEM] = self._problem
        if self._task_options:
            settings["task options"] = self._task_options
        if tokens := self._parts.identity.run_id.tokens:
            settings["run id"] = sorted(tokens)
        if self._control.coordination.members.own.is_quarantined:
            settings["quarantined"] = True
        if self._runner.interpreter.catching_up.is_behind:
            settings["behind"] = True
        if (weight := algorithm.state.weight_in_mean) != 1:
            settings["weight in mean"] = weight
        if any(sizes := self._runner.interpreter.screening.history):
            settings["update sizes"] = sizes
        if (clock := self._runner.interpreter.clock) is not None and not with_edges:  # a resumed run counts anew
            settings["sample counts"] = clock.to_share()
        if has_sites(self._config) and (epoch := algorithm.state.length.epoch_samples):
            settings["epoch samples"] = epoch
        if ticks := algorithm.state.length.ticks:  # a checkpoint's ticks are valid only for the same limit
            settings[self._own_ticks_key if with_edges else "ticks"] = ticks
        if not with_edges and self.states_may_differ and self._runner.master.params.nbytes >= COMPACT_BYTES:
            settings["compact"] = True

        def pack(task_state: Mapping[str, Any]) -> T:
            with self._runner.master.lock:
                model = algorithm.model_to_share()
                if not is_finite(model):
                    raise BadSnapshot("holds a model with NaN or infinite values")
                optimizer = (fetched or self._optimizer.state_dict)()
                snapshot = Snapshot(
                    settings=settings,
                    fingerprint=self._parts.identity.fingerprint,
                    peer=self._peer,
                    round=self._runner.master.rounds,
                    samples_clock=algorithm.state.samples_clock,
                    seconds=self.clock.seconds(),
                    position=self._parts.trainer.position if position is None else position,
                    model=model,
                    integers=self._integers,
                    optimizer=compact(optimizer) if "compact" in settings else optimizer,
                    algorithm={name: getattr(algorithm, name) for name in algorithm.saved_attributes},
                    edges=algorithm.edges() if with_edges else {},
                    task_state=task_state,
                )
                return consume(snapshot, lambda name: name.startswith(self._copies))

        return await self._with_trainer_state(pack, is_own=with_edges)

    @property
    def _own_ticks_key(self) -> str:
        return f"ticks of {self._parts.algorithm.state.length.max_seconds} s"

    def _continue_length(self, settings: Mapping[str, Any]) -> None:
        """Continue with the time of a snapshot's schedule, and with its epoch, which no absent or changed site may alter."""
        length, epoch = self._parts.algorithm.state.length, settings.get("epoch samples")
        length.agree(settings.get("ticks", settings.get(self._own_ticks_key, 0)))
        is_valid = (
            isinstance(epoch, int) and 0 < epoch <= MAX_COUNT and is_same_task(settings.get("task"), self._config.task)
        )
        if is_valid and has_sites(self._config):
            length.epoch_samples = settings["epoch samples"]

    # snapshots of other peers

    async def fetch(self, peer: int, on_progress: Callable[[], object] = lambda: None) -> Snapshot:
        """Copy the snapshot of another peer. Raises PeerUnreachable, or BadSnapshot if it is invalid."""
        with closing(SnapshotReader()) as reader:
            async with copying_from(self._control, peer, on_progress) as donor:
                await donor.stream_snapshot(reader.add, self.max_bytes, self._config.round_timeout)
            snapshot = await asyncio.to_thread(reader.finish)
        if await asyncio.to_thread(count_nan, [snapshot.optimizer, snapshot.algorithm]):
            raise BadSnapshot("has NaN in the state of its optimizer or algorithm")
        if "compact" not in snapshot.settings:
            return snapshot
        return replace(snapshot, optimizer=await asyncio.to_thread(expand, snapshot.optimizer, self.max_bytes))

    async def catch_up(self, action: CatchUp) -> bool:
        """Bring this peer up to date with the other members of the ring. Return whether that succeeded. Raises Fatal on a stall."""
        if not action.sources:
            await self._runner.resume(action.round)
            return True
        seconds = self._runner.interpreter.settings.agreement_timeout / 2  # the other members wait for this peer

        def extend() -> None:
            if not limit.expired():
                limit.reschedule(asyncio.get_running_loop().time() + seconds)

        try:
            async with asyncio.timeout(seconds) as limit:
                for source in action.sources:
                    if await self._catch_up_with(source, action, extend):
                        return True
        except TimeoutError:
            message = (
                f"peer {self._peer} received no part of the model for {seconds:g} s, while the others waited for it"
            )
            advice = f"its link is too slow for --algorithm {self._config.algorithm}"
            raise Fatal(ExitCode.LOST, f"{message}; {advice}") from None
        return False

    async def _catch_up_with(self, source: int, action: CatchUp, on_progress: Callable[[], object]) -> bool:
        try:
            snapshot = await self.fetch(source, on_progress)
            if (snapshot.samples_clock, snapshot.algorithm.get("finished_in")) != action.target:
                return False
            await self.take_over(snapshot, action.round)
        except (PeerUnreachable, BadSnapshot) as missing:
            log.info("peer %d did not get the state of peer %d: %s", self._peer, source, missing)
            return False
        fields = event("caught-up", neighbor=source, round=action.round)
        log.warning("peer %d continues with the state of peer %d", self._peer, source, extra=fields)
        return True

    async def copy_if_behind(self) -> None:
        """Copy the model of a neighbour if this peer has missed broadcast messages that no log has any more. Call this between rounds."""
        links = self._control.broadcast_links
        if links is None or (neighbor := links.broadcast.copy_from) is None:
            return
        try:
            snapshot = await self.fetch(neighbor)
            self._load(snapshot, {}, has_optimizer=False, has_model=True)  # on the event loop, like the broadcast
        except (PeerUnreachable, BadSnapshot) as error:
            if isinstance(error, BadSnapshot):
                invalid = event("model-invalid", neighbor=neighbor)
                log.warning("the state of peer %d %s", neighbor, error, extra=invalid)
            links.broadcast.copy_from = None  # the broadcast sets it again if necessary
            return
        links.flush()
        message = "peer %d was disconnected for too long and has copied the model of peer %d"
        log.warning(message, self._peer, neighbor, extra=event("model-copied", neighbor=neighbor))

    # loading

    async def take_over(self, snapshot: Snapshot, round: int) -> None:
        """Continue in that round with the snapshot of another peer, during the training."""
        await self._runner.off_loop(lambda: self._load(snapshot, {}, has_optimizer=self._has_common_optimizer))
        await self._runner.off_loop(lambda: self._load_trainer_state(snapshot.task_state, snapshot.integers))
        self._continue_length(snapshot.settings)
        await self._runner.resume(round, (snapshot.samples_clock, snapshot.model))

    async def restore(self, snapshot: Snapshot) -> None:
        """Load a snapshot of any peer before the training starts. The state of another algorithm or optimizer is not loaded."""
        old = snapshot.settings
        same_task = is_same_task(old.get("task"), self._config.task)
        same_algorithm = old.get("algorithm") == self._config.algorithm
        same_order = (old.get("peers"), old.get("seed")) == (self._config.peers, self._config.seed)
        same_data = same_order and snapshot.peer == self._peer
        integers = self._integers if same_algorithm else None
        same_optimizer = same_task and old.get("optimizer") == self._config.optimizer
        load = partial(self._load, snapshot, integers, has_optimizer=same_optimizer)
        if self._parts.algorithm.broadcast is None:
            await self._runner.off_loop(load)
        else:
            load()  # on the event loop, as no message may be handled until `resume` has ended
        self._load_trainer_state(snapshot.task_state, snapshot.integers)
        self._warn_about_options(old.get("task options"))
        if same_algorithm and same_data and snapshot.edges:
            try:
                self._parts.algorithm.restore_edges(snapshot.edges)
            except Exception as error:  # a damaged file can cause any exception
                raise BadSnapshot(f"can't be used: the state of its edges is invalid ({error})") from None
        if same_task and (same_data or self._has_common_position):
            self._parts.trainer.seek(snapshot.position)
        elif not self._parts.algorithm.has_rounds:  # the position of a peer with average speed
            self._parts.trainer.seek(snapshot.samples_clock // self._config.peers)
        if same_algorithm and same_optimizer:
            self._runner.interpreter.screening.inherit(old.get("update sizes"))
        if (clock := self._runner.interpreter.clock) is not None:
            clock.inherit(old.get("sample counts"))
        if snapshot.is_behind:
            self._runner.interpreter.catching_up.fall_behind()
        self.clock.missed = snapshot.seconds
        self._continue_length(old)
        await self._runner.resume(snapshot.round, (snapshot.samples_clock, snapshot.model))

    def _warn_about_options(self, saved: object) -> None:
        now, before = self._task_options, saved if isinstance(saved, Mapping) else {}
        if changed := [
            f"{name}={text} (was {before[name]})" for name, text in now.items() if before.get(name, text) != text
        ]:
            message = "peer %d: the run continues with other options of the task: %s"
            log.warning(message, self._peer, ", ".join(changed), extra=event("task-options-changed"))

    def _load(
        self, snapshot: Snapshot, integers: Mapping[str, Tensor] | None, *, has_optimizer: bool, has_model: bool = False
    ) -> None:
        """Load the state of the algorithm and of the optimizer. All values are checked first, so either all or none are loaded.

        Args:
            integers: The model's integer buffers, which are overwritten in place. None skips both them and the algorithm's state.
        """
        algorithm = self._parts.algorithm
        self._sent.outdate()
        with self._runner.master.lock:
            if snapshot.fingerprint != self._parts.identity.fingerprint or not fits(
                snapshot.model, algorithm.state.params
            ):
                raise BadSnapshot("holds a different model")
            if not is_finite(snapshot.model):
                raise BadSnapshot("holds a model with NaN or infinite values")
            values: list[tuple[str, object, object]] = []  # (name, current value, saved value)
            if integers is not None:
                names = algorithm.saved_attributes
                values += [(name, getattr(algorithm, name), snapshot.algorithm.get(name)) for name in names]
                values += [(name, live, snapshot.integers.get(name)) for name, live in integers.items()]
            for name, live, saved in values:
                if not fits(saved, live):
                    raise BadSnapshot(f"can't be used: {name} is invalid")
            if has_optimizer:
                try:
                    self._optimizer.load_state_dict(dict(snapshot.optimizer))
                except ValueError as error:
                    raise BadSnapshot(f"can't be used: {error}") from None
            for name, live, saved in values:
                if isinstance(live, Tensor):
                    live.copy_(cast(Tensor, saved))
                else:
                    setattr(algorithm, name, saved)
            if has_model:
                algorithm.continue_with(snapshot.model)


def count_nan(state: object) -> int:
    """Return how many tensors in nested dicts and lists contain NaN."""
    tensors = (each for each in tree_leaves(state) if isinstance(each, Tensor) and each.dtype in _FLOATS)
    return sum(bool(each.amax().isnan()) for each in tensors if each.numel() and each.layout is torch.strided)


def fits(saved: object, live: object) -> bool:
    """Return whether a saved value can replace a live one."""
    if isinstance(live, Tensor) and isinstance(saved, Tensor):
        return saved.shape == live.shape and saved.dtype == live.dtype and not saved.is_meta
    return type(saved) is type(live)
