"""The daemon's end of the connection to a training loop in another process (scripts/channel/shared_batches.py)."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from grapevine.allreduce.vector_sum import time_limit
from grapevine.channel.shared_memory import make_file, map_vector, remove_file, take_bytes, take_vector
from grapevine.daemon.step_driver import StepDriver
from grapevine.scripts.channel.engines import ENGINE_ENCODING, Export, Exported
from grapevine.scripts.channel.shared_batches import (
    CheckpointState,
    GradientReduced,
    PeerIdle,
    ProjectGradient,
    Ready,
    Restore,
    SharedVectorFile,
    Start,
    StepGradient,
    StillSkipping,
    StopSkipping,
    TrainingEnded,
)
from grapevine.scripts.loader.daemon.checkpoints import LoopCheckpoints
from grapevine.shared_batch.events import Begin, Donate, Ended, Failed, Load, Rested, Result, StepEvent
from grapevine.shared_batch.messages import Gradient, Origin
from grapevine.sites.channel.connection import Message
from grapevine.sites.channel.messages import (
    DaemonFailed,
    Finish,
    Interrupt,
    LeftCluster,
    ProgressReport,
    SaveState,
    StateWritten,
)
from grapevine.sites.daemon.script_socket import ScriptSocket
from grapevine.system.event_loop import spawn
from grapevine.system.exit_codes import ConfigError, ExitCode

#: Vectors with more elements are copied in a thread, so that they do not block the event loop.
INLINE_ELEMENTS: Final = 1 << 18
#: Without other peers, the loop trains for this many seconds at a time without contacting the daemon.
ALONE_SECONDS: Final = 0.25
#: While a loop fast-forwards, the others get ahead again. They pause to let it catch up, but only if its last fast-forward took at most
#: SHORT_SKIP_SECONDS plus SHORT_SKIP_TRANSFERS times the duration of the state transfer.
SHORT_SKIP_SECONDS: Final = 5.0
SHORT_SKIP_TRANSFERS: Final = 3


@dataclass(slots=True)
class Work:
    """The amount of work that a loop did, and its compute time.

    Attributes:
        loss_sum: The sum of the per-sample losses.
    """

    steps: int = 0
    samples: float = 0.0
    seconds: float = 0.0
    loss_sum: float = 0.0


class LoopLink:
    """The daemon's proxy for a training loop in another process. All methods run on the event loop.

    Args:
        on_finished: Called when the loop has ended, with whether it has ended normally.

    Attributes:
        driver: The protocol's driver. Set it before `run`.
        checkpoints: Set it before `run` to enable checkpoints.
        is_complete: This or another peer has completed the training.
        was_interrupted: The loop has sent `Interrupt`.
        is_stopped: Returns whether a signal has stopped the loop. Then its normal end does not mean that the training is complete.
        on_advanced: Called with each progress report.
        total: The loop's work since the start.
        new: Its work since the last `take_new`.
    """

    driver: StepDriver
    checkpoints: LoopCheckpoints | None = None

    def __init__(self, connection: Connection, on_finished: Callable[[bool], None]) -> None:
        self.total, self.new = Work(), Work()
        self.is_complete = self.was_interrupted = False
        self.is_stopped: Callable[[], bool] = lambda: False
        self.on_advanced: Callable[[ProgressReport], object] = lambda advanced: None
        self._socket = ScriptSocket(connection)
        self._on_finished = on_finished
        self._is_computing = True
        self._events = asyncio.get_running_loop()
        self._vectors: dict[int, Tensor] = {}
        self._state: Path | None = None  # the file with the state of another peer
        self._checkpoint: Path | None = None  # the file with the state of a checkpoint, until the loop begins
        self._transfer_began_at = self._short_skip_until = 0.0
        self._waiting: Tensor | None = None  # the vector that is being all-reduced
        self._scratch: Tensor | None = None  # scratch memory of `--compress`, while the loop waits
        self._projected: tuple[int, asyncio.Event] = 0, asyncio.Event()  # of the last `ProjectGradient`
        self._export: asyncio.Future[Tensor | None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def run(self) -> None:
        """Read the messages of the loop from now on."""
        self._socket.listen(ENGINE_ENCODING.decode, self._receive, self._on_end)

    def close(self) -> None:
        self._socket.close()
        self._remove_state()
        self._remove_checkpoint()
        self._exported(None)

    async def weights(self) -> Tensor | None:
        """Return the packed weights of the loop after its next step; None if there is none."""
        if self._socket.is_closed:
            return None
        if self._export is None:
            self._export = self._events.create_future()
            self.send(Export())
        return await asyncio.shield(self._export)

    def _exported(self, weights: Tensor | None) -> None:
        export, self._export = self._export, None
        if export is not None:
            export.set_result(weights)

    def current_work(self) -> int | None:
        """Return a number that changes while the loop makes steps, or None while it waits for other peers or has ended."""
        return self._socket.num_received if self._is_computing and not self.is_complete else None

    def send(self, message: Message) -> None:
        self._is_computing |= isinstance(message, Start | Restore | GradientReduced)
        self._socket.write(ENGINE_ENCODING.encode(message))

    # messages of the loop

    def _on_end(self) -> None:
        self.close()
        self._on_finished(False)

    def _receive(self, message: Message) -> None:
        self._is_computing &= not isinstance(message, Ready | StepGradient)
        match message:
            case Ready() if self.checkpoints is not None:
                spawn(self._tasks, self._resume(message, self.checkpoints), "read a checkpoint")
            case Ready():
                self._begin(message)
            case StillSkipping() if self.driver.steps.has_ended and not self.driver.steps.is_member:
                self.send(StopSkipping())
            case StillSkipping() if self._events.time() > self._short_skip_until:
                self.driver.steps.waive_hold()
            case CheckpointState() if self.checkpoints is not None:
                self.checkpoints.save(message, self.driver.steps.next_step)
            case SharedVectorFile(number, path, num_elements):
                self._vectors[number] = take_vector(Path(path), num_elements, torch.float32)
            case StepGradient():
                self._add(message)
            case ProjectGradient(number) if number == self._projected[0]:
                self._projected[1].set()
            case StateWritten(path):
                self.driver.saved(take_bytes(path))
            case Exported(path):
                self._exported(take_bytes(path) if path else None)
            case ProgressReport():
                self.on_advanced(message)
            case Interrupt():
                self.was_interrupted = True
            case Finish() if self.is_stopped():
                self.send(LeftCluster())
            case Finish():
                self.is_complete = True
                self.driver.end()
                self._on_finished(True)

    def _begin(self, ready: Ready, origin: Origin | None = None) -> None:
        if origin is None and ready.digest is not None:
            origin = Origin(0, ready.digest)
        self.driver.begin(ready.after, origin, ready.whole_seconds, ready.num_elements)

    async def _resume(self, ready: Ready, checkpoints: LoopCheckpoints) -> None:
        """Join with the newest checkpoint. The loop gets it only if no other peer has a newer state."""
        try:
            origin, self._checkpoint = await asyncio.to_thread(checkpoints.read) or (None, None)
        except ConfigError as error:
            self.send(DaemonFailed(str(error), int(ExitCode.CONFIG), is_refusal=True))
            return
        if self._socket.is_closed:
            self._remove_checkpoint()
        else:
            self._begin(ready, origin)

    def _remove_checkpoint(self) -> None:
        if self._checkpoint is not None:
            remove_file(self._checkpoint)
        self._checkpoint = None

    def count(self, steps: int, samples: float = 0.0, seconds: float = 0.0, loss: float | None = None) -> None:
        """Record what the loop has computed.

        Args:
            loss: The mean loss of these samples.
        """
        for work in (self.total, self.new):
            work.steps += steps
            work.samples += samples
            work.seconds += seconds
            work.loss_sum += (loss or 0.0) * samples

    def take_new(self) -> Work:
        new, self.new = self.new, Work()
        return new

    def _add(self, step: StepGradient) -> None:
        self._waiting = vector = self._vectors[step.memory]
        alone, steps = step.alone, self.driver.steps
        self.count(alone.num_steps, step.samples + alone.samples, step.seconds + alone.seconds, step.loss)
        number = steps.next_step + alone.num_steps
        gradient = Gradient(number, step.about, step.seconds, step.samples, step.num_ahead, vector.numel(), None)
        self._scratch = None if step.scratch is None else self._vectors[step.scratch]
        self.driver.add(gradient, vector)

    async def project(self, mean: Tensor) -> Tensor | None:
        """Return the second PowerSGD factor, given the mean of the first. Return None if the loop moved on or does not answer."""
        if (scratch := self._scratch) is None:
            return None
        scratch[: len(mean)] = mean
        number, answered = self._projected = self._projected[0] + 1, asyncio.Event()
        self.send(ProjectGradient(number))
        with suppress(TimeoutError):
            async with asyncio.timeout(time_limit(0)):
                await answered.wait()
        return scratch[len(mean) :] if answered.is_set() else None

    # `Loop`

    async def allocate(self, num_bytes: int) -> Tensor:
        self._remove_state()
        self._transfer_began_at = self._events.time()
        self._state = await asyncio.to_thread(make_file, num_bytes)
        return map_vector(self._state, num_bytes, torch.uint8)

    def _remove_state(self) -> None:
        """Delete the last state if the loop has not loaded it."""
        if self._state is not None:
            remove_file(self._state)

    def handle(self, event: StepEvent) -> None:
        steps = self.driver.steps
        if isinstance(event, Result | Load | Ended):
            self._scratch = None
        match event:
            case Begin() if self._checkpoint is not None:
                self.send(Restore(str(self._checkpoint), steps.share, is_checkpoint=True))
                self._checkpoint = None
            case Begin(donates_to):
                self.send(Start(steps.share, bool(donates_to)))
            case Result(done):
                self.count(1)
                alone_seconds = ALONE_SECONDS if steps.may_train_alone() else 0.0
                share = None if done.plan is None else done.plan.share_of(steps.slot)
                summed = GradientReduced(done.sum, share, steps.num_behind, bool(done.donates_to), alone_seconds)
                if self.checkpoints is not None and self.checkpoints.saver.take_due(self._events.time()):
                    summed = summed._replace(needs_checkpoint=True)
                self._answer(
                    done.vector,
                    summed._replace(has_quantized=self.driver.has_quantized, round_trip=self.driver.pace.round_trip),
                )
            case Load(is_final):
                self.send(Restore(str(self._state), steps.share, is_final))
                self._state = None
                self._remove_checkpoint()
                now = self._events.time()
                self._short_skip_until = (
                    now + SHORT_SKIP_SECONDS + SHORT_SKIP_TRANSFERS * (now - self._transfer_began_at)
                )
            case Rested(link_seconds):
                self.send(PeerIdle(link_seconds))
            case Donate():
                self.send(SaveState())
            case Ended(has_model):
                self.is_complete = True
                self.send(TrainingEnded(has_model))
            case Failed(message, is_refusal):
                self.send(DaemonFailed(message, int(ExitCode.REFUSED), is_refusal))

    def _answer(self, vector: Tensor | None, message: GradientReduced) -> None:
        """Write the all-reduce result into the vector for which the loop waits, and send the message."""
        waiting = self._waiting
        if vector is None or waiting is None:
            self.send(message)
        elif vector.numel() <= INLINE_ELEMENTS:
            waiting.copy_(vector)
            self.send(message)
        else:
            spawn(self._tasks, self._copy(vector, waiting, message), "copy a gradient")

    async def _copy(self, vector: Tensor, waiting: Tensor, message: Message) -> None:
        await asyncio.to_thread(waiting.copy_, vector)
        self.send(message)
