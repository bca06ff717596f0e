"""Runs the steps of a task together with the other peers. Each of them computes a shard of every batch (shared_batch).

`TaskSteps` connects the round of the algorithm `shared-batch` with the protocol. It does for a task what `LoopLink` does for a script.

All peers step with the same bits of the mean gradient. Different processors may round the step differently, but all optimizers
keep getting the same gradients, so that difference is not amplified. At the end, all peers copy the model of one (task_end.py).
"""

import asyncio
from collections.abc import Callable

from torch import Tensor

from grapevine.checkpoints.snapshot import BadSnapshot, SnapshotBuffer
from grapevine.daemon.control_links import ControlLinks, Progress
from grapevine.daemon.round_runner import RoundRunner
from grapevine.daemon.snapshots import Snapshots
from grapevine.daemon.step_driver import StepDriver
from grapevine.daemon.watches.health_watch import CHECK_SECONDS
from grapevine.gossip.actions import Stopped, Superseded
from grapevine.gossip.core.algorithm import zeros
from grapevine.gossip.core.effects import Accumulated, AllReduceGradient, BatchGradient, ComputeShard, ExtraSamples
from grapevine.gossip.round_closing.policies import CloseReason
from grapevine.options.config import Config
from grapevine.security.keyring import is_local
from grapevine.shared_batch.events import Begin, Donate, Ended, Failed, Load, More, Result, StepEvent
from grapevine.shared_batch.leader import LOCAL_BYTES
from grapevine.shared_batch.messages import Done, Origin
from grapevine.shared_batch.rules import Rules
from grapevine.shared_batch.steps import Steps
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.tasks.parts import TaskParts
from grapevine.training.devices import host_vector


class TaskSteps:
    """Adapts a task's rounds to the `Loop` interface of `StepDriver`. All methods run on the event loop.

    Args:
        is_hung: Returns whether the trainer hangs.

    Attributes:
        has_ended: Whether the training is complete, because another peer has reached its limit.
    """

    def __init__(
        self,
        config: Config,
        parts: TaskParts,
        control: ControlLinks,
        runner: RoundRunner,
        snapshots: Snapshots,
        is_hung: Callable[[], bool],
    ) -> None:
        state, self.has_ended = parts.algorithm.state, False
        self._control, self._runner, self._snapshots, self._trainer = control, runner, snapshots, parts.trainer
        self._is_hung_site: Callable[[], bool] = lambda: state.different_data and is_hung()
        # Only with common data can a peer go idle, or compute the samples of a straggler.
        rules = Rules(
            stragglers="sites" if state.different_data else "redo",
            can_rest=not state.different_data,
            has_slow_links=False if state.may_quantize else None,
            ratio=config.compression,
            min_samples=parts.shard_samples,
            batch_size=config.step_samples if parts.shard_samples > 2 else 0,
            has_equal_shards=config.partition == "own",  # a small shard would cover little of a site's data
            is_hung=self._is_hung_site,
        )
        self._steps = Steps(control.peer, rules=rules)
        self._shapes = tuple((*each.shape,) for each in parts.replica.model.parameters() if config.compression)
        self._driver = StepDriver(self._steps, control.transport, self, {}, control.state_changed.set)
        self._driver.attach(control)
        self._driver.num_elements = runner.master.params.numel()
        if is_local(config.listen) and parts.scenario.network is None:
            self._driver.small_bytes = LOCAL_BYTES
        self._on_host: Tensor | None = None  # the memory for a gradient from an accelerator
        self._done: Done | More | None = None  # the answer for which the round waits
        self._memory: SnapshotBuffer | None = None  # receives another peer's state
        self._state: SnapshotBuffer | None = None  # a received state that is yet to be loaded
        self._has_begun = False
        self._must_save = False
        self._fatal: Fatal | None = None
        self._saving: asyncio.Task[None] | None = None

    # for the rounds

    async def begin(self, num_peers: int, *, is_late: bool) -> None:
        """Wait until the steps begin, or until this peer has copied the state of another one.

        Args:
            num_peers: How many peers begin together.
            is_late: Whether the others train already.
        """
        self._steps.start_with(num_peers)
        # Peers that begin together have the same model. The steps count on after a resume, because two groups compare them if they meet.
        self._driver.begin("", None if is_late else Origin(self._runner.master.rounds))
        while not self._has_begun:
            await self._wait()
            if self._state is not None:
                await self._load_state()
        await self.round_ended()

    def progress(self) -> Progress:
        return self._driver.progress()

    def take_part(self, effect: ComputeShard) -> Accumulated | None:
        """Give the trainer this peer's shard of a batch. If the shard is empty, return its result instead."""
        part = self._steps.part(effect.num_samples)
        if part.stop <= part.start:
            return Accumulated(zeros(0), 0, 0, 0.0, (), str(CloseReason.QUOTA))
        self._trainer.take_part(effect.position + part.start, part.stop - part.start)
        return None

    async def all_reduce(self, effect: AllReduceGradient) -> BatchGradient | ExtraSamples:
        """All-reduce the gradients of all peers for this step.

        Raises:
            Superseded: If this peer copied another peer's state instead.
            Stopped: If the training ended.
        """
        part, seconds = self._runner.interpreter.gradients, self._runner.interpreter.accumulating
        assert part is not None
        await self._wait_while_hung()
        vector = effect.gradient
        sent = await self._to_send(vector)
        self._done = None
        num_exact = vector.numel() - min(self._runner.num_parameters, vector.numel())
        gradient = self._steps.task_gradient(
            effect.weight,
            part.num_samples,
            seconds,
            vector.numel(),
            num_exact,
            ticks=effect.ticks,
            loss_count=effect.loss_count,
        )
        self._driver.add(gradient._replace(about=gradient.about._replace(shapes=self._shapes)), sent)
        while self._done is None:
            await self._wait()
            if self._state is not None:
                await self._load_state()
                raise Superseded
        done: Done | More = self._done
        if isinstance(done, More):
            return ExtraSamples(done.keeps)
        mean = vector if done.vector is None else done.vector
        if mean is not vector and not (vector.is_cpu and self._driver.may_change(mean)):  # as the optimizer may
            mean = await self._copy(vector, mean)
        return BatchGradient(mean, done.sum.weight, self._steps.has_used(done), Steps.ticks_of(done))

    async def _wait_while_hung(self) -> None:
        """Keep a hung site silent. With an empty gradient after each `--round-timeout`, every step would wait that long for it."""
        while self._is_hung_site() and not self._steps.has_ended and self._fatal is None:
            self._runner.interpreter.waits.check_stop()
            await self._control.state_changed.next(CHECK_SECONDS)

    async def _to_send(self, gradient: Tensor) -> Tensor:
        """Return the gradient [d] in host memory, unless this peer expects to make the step alone."""
        plan = self._steps.plan
        if gradient.is_cpu or plan is None or plan.parts.keys() <= {self._steps.slot}:
            return gradient
        if self._on_host is None:
            self._on_host = host_vector(len(gradient), gradient.device)
        return await self._copy(self._on_host, gradient)

    async def _copy(self, target: Tensor, source: Tensor) -> Tensor:
        def copy() -> Tensor:
            with self._runner.master.lock:  # its stream does not wait for an evaluation
                return target.copy_(source)

        return await self._runner.off_loop(copy)

    async def round_ended(self) -> None:
        """Send the state of this peer to others that join after this step."""
        if self._must_save:
            self._must_save = False
            await self._save()

    async def finish(self) -> None:
        """End the training of all peers, and wait until none of them needs the model of this one any more."""
        self._driver.end()
        await self._driver.wait_until_needless()

    @property
    def is_ending(self) -> bool:
        """Whether another peer has ended the training. This one may still copy the final model."""
        return self._steps.has_ended

    @property
    def is_behind(self) -> bool:
        """Whether the others run steps that this peer does not have yet, because it is idle or is late."""
        return not self._steps.is_member or self._steps.num_steps > self._steps.next_step + 1

    def newer_peer(self) -> int | None:
        """Return the peer with the newest model, also if it has left. Return None if this peer lacks at most the current step."""
        rounds = {peer: held.member.round for peer, held in self._control.coordination.members.held.items()}
        ahead = [peer for peer in rounds if rounds[peer] > self._runner.master.rounds + 1]
        if not ahead and self.is_behind and self._steps.plan is not None:  # a record can be a second old
            ahead = [peer for peer in self._steps.plan.parts if peer != self._steps.slot]
        return max(ahead, key=lambda peer: rounds.get(peer, 0), default=None)

    async def _wait(self) -> None:
        """Wait until something has changed. Raises Stopped if the training ends, and Fatal if this peer can't participate."""
        if self._done is None and self._state is None and not self.has_ended and self._fatal is None:
            self._control.state_changed.clear()
            self._runner.interpreter.waits.check_stop()
            await self._control.state_changed.wait()
        if self._fatal is not None:
            raise self._fatal
        if self.has_ended:
            raise Stopped

    # state transfer

    async def _save(self) -> None:
        self._driver.saved(await self._snapshots.take())

    async def _load_state(self) -> None:
        assert self._state is not None
        state, self._state = self._state, None
        try:
            snapshot = await self._runner.off_loop(state.drain)
            await self._snapshots.take_over(snapshot, snapshot.round)
        except BadSnapshot as error:
            message = f"peer {self._control.peer}: the state of another peer {error}"
            raise Fatal(ExitCode.REFUSED, message) from None

    # `Loop`

    async def allocate(self, num_bytes: int) -> Tensor:
        if num_bytes > self._snapshots.max_bytes:
            raise ValueError(f"its state has {num_bytes:,} bytes, which exceeds the size limit")
        self._memory = SnapshotBuffer(num_bytes)
        return self._memory.content

    def handle(self, event: StepEvent) -> None:
        match event:
            case Begin(donates_to):
                self._has_begun, self._must_save = True, bool(donates_to)
            case Result(done):
                self._done, self._must_save = done, bool(done.donates_to)
            case More():
                self._done = event
            case Load():
                self._has_begun, self._state, self._memory = True, self._memory, None
            case Donate():
                self._saving = asyncio.create_task(self._save(), name="save the final state")
            case Ended():
                self.has_ended = True
            case Failed(message):  # a task can't continue without its peer
                self._fatal = Fatal(ExitCode.REFUSED, f"peer {self._control.peer}: {message}")
        self._control.state_changed.set()
