"""The trainer of a peer: a thread that computes gradients while the event loop of the daemon exchanges vectors.

All algorithms use it. The daemon calls `open` with the parameters of a round, and `close` to get the gradients that count in it. The
batch consists of chunks. The `PassPlanner` decides how many of them the trainer computes in one pass, after which it calls `notify`. The
`Accumulator` decides which pass counts in which round.

Rules
- The thread changes the state only while it holds `_condition`. The event loop reads single values without it, so it never waits while a
  gradient is added.
- The thread does not hold the condition when it calls `notify`, so `notify` may call the trainer.
- The thread first copies the parameters of a round, and then checks that the round is still open. Only then does the chunk start. So the
  copy never contains values of two rounds.
- `close` never waits for a chunk. It waits at most until one gradient [d] is added to the sum and one local step is made. If the model is
  large, the daemon calls `open` and `close` from a worker thread.
- The exception is a local step that runs code of the task. Its lock (`MasterOptimizer.lock`) is taken before the condition, because an
  evaluation or a pass may keep it long.

Emulated delays (--chunk-seconds, --straggler): a chunk takes chunk_seconds * factor, or its real time if that is longer. If chunk_seconds
is 0, it takes its real time * factor. Pauses are added. If a chunk directly follows another one, its time counts from the planned end of
that one. So small errors of the clock do not add up.
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

from torch import Tensor

from grapevine.channel.gradient_worker import CheckSplit, SplitChecked
from grapevine.gossip.core.algorithm import Optimizer
from grapevine.gossip.core.effects import Accumulated
from grapevine.system.logs import event
from grapevine.system.stopping import abandon
from grapevine.training.chunks.accumulator import Accumulator, Samples, Verdict
from grapevine.training.chunks.chunk import Chunk, LocalGradientWorker, NoRoomForSecondGradient
from grapevine.training.chunks.gradient_process import GradientProcess
from grapevine.training.chunks.passes import PassPlanner
from grapevine.training.data.sampling import Indices, SampleStream
from grapevine.training.devices import use_cores
from grapevine.training.seeding import release_generators
from grapevine.training.step.optimizer import MasterOptimizer
from grapevine.training.stragglers import Slowness
from grapevine.training.task import TaskError

log = logging.getLogger("grapevine.peer")


@dataclass(frozen=True, slots=True)
class ChunkEvent:
    """The trainer's report on one pass.

    Attributes:
        round: The round in which its parameters were read.
        verdict: What happened to its gradient. None if the task raised `error`, which stops the trainer.
        staleness: The number of rounds since its parameters were read.
        quota_done: Whether the open round has all its chunks.
        nonfinite_in_a_row: The number of consecutive passes with NaN or infinite gradients.
        started: The start time on the trainer's clock (perf_counter).
        finished: The end time on the same clock.
    """

    round: int
    verdict: Verdict | None
    quota_done: bool
    staleness: int
    nonfinite_in_a_row: int
    num_samples: int
    loss_sum: float
    started: float
    finished: float
    error: BaseException | None = None
    num_chunks: int = 1

    @property
    def seconds(self) -> float:
        return self.finished - self.started


class Clock:
    """The clock of the trainer. Tests replace it by one with virtual time."""

    def now(self) -> float:
        return time.perf_counter()

    def wait(self, condition: threading.Condition, seconds: float | None) -> None:
        """Wait for the condition, which the caller must hold, at most this many seconds."""
        condition.wait(seconds)


class GradientWorker(Protocol):
    """Computes the gradients for the trainer: a `LocalGradientWorker` in the trainer's thread, or a `GradientProcess`."""

    def load(self, params: Tensor) -> None: ...

    def compute(self, indices: Indices, seed: int = 0, position: int = 0) -> Chunk: ...

    def check_split(self, request: CheckSplit) -> SplitChecked: ...

    def close(self) -> None: ...


class _Seconds(NamedTuple):
    """The trainer's accumulated compute time and idle time, up to the timestamp `since`.

    Attributes:
        state: The trainer's activity since that timestamp.
    """

    computing: float = 0.0
    idle: float = 0.0
    state: str | None = None
    since: float = 0.0

    def until(self, now: float) -> tuple[float, float]:
        latest = now - self.since
        return (
            self.computing + (latest if self.state == "computing" else 0.0),
            self.idle + (latest if self.state == "idle" else 0.0),
        )


class _Work(NamedTuple):
    """A pass whose computation has started.

    Attributes:
        number: The index of its first chunk since the start of the run.
        batch: The index of its batch since the start of the run.
        indices: The dataset indices of its samples.
        seed: The seed for the task's random numbers.
        position: Its offset in the `SampleStream`.
        begin: The scheduled start time under the emulated delays.
        started: The actual start time.
    """

    number: int
    num_chunks: int
    round: int
    batch: int
    indices: Indices
    seed: int
    position: int
    begin: float
    started: float


class Trainer:
    """Computes the gradients of one peer while a round is open.

    Args:
        chunk_seconds: The emulated time of a chunk; 0: its real time.
        planner: By default, each chunk is one pass.
        num_threads: How many cores the thread's operators use.
        make_room: Moves the optimizer to the host after a pass has run out of memory, and returns whether it has.
        release_spare: Likewise for the algorithm's `SpareMemory`.
        on_chunk: Sees each gradient on the trainer's thread, before it is added to the sum.
    """

    def __init__(
        self,
        gradient_worker: GradientWorker,
        stream: SampleStream,
        accumulator: Accumulator,
        slowness: Slowness,
        chunk_seconds: float,
        notify: Callable[[ChunkEvent], None],
        clock: Clock | None = None,
        planner: PassPlanner | None = None,
        num_threads: int = 1,
        make_room: Callable[[], bool] = lambda: False,
        release_spare: Callable[[], bool] = lambda: False,
        on_chunk: Callable[[Chunk], None] = lambda chunk: None,
    ) -> None:
        self._planner = planner or PassPlanner()
        self._pass_chunks = self._planner.chunks
        self._gradient_worker, self._move_optimizer, self._release_spare = gradient_worker, make_room, release_spare
        self._stream = stream
        self._accumulator = accumulator
        self._slowness = slowness
        self._chunk_seconds = chunk_seconds
        self._notify, self._on_chunk = notify, on_chunk
        self._clock = clock or Clock()
        self._condition = threading.Condition()
        local = accumulator.local_optimizer
        self._step_lock = (local.lock if isinstance(local, MasterOptimizer) else None) or nullcontext()
        self._seconds = _Seconds()
        self._began_at: float | None = None
        self._has_opened = False
        # The parameters [d] of the next gradient, until the thread has copied them. It holds the lock meanwhile.
        self._published: tuple[Tensor, AbstractContextManager[object]] | None = None
        self._model_lock: AbstractContextManager[object] = nullcontext()  # the last one of these locks
        self._nominal_end: float | None = None
        self._holding = False
        self._num_started = 0
        self._position: int | None = None
        self._part: tuple[int, int] | None = None
        self._chunk_samples = stream.chunk_samples  # the size of a chunk that takes `chunk_seconds`
        self._stopping = self._stopped_in_pass = False
        self._thread = threading.Thread(target=self._run, args=(num_threads,), name="trainer", daemon=True)

    def use_one_gradient(self) -> None:
        """Save the memory of a second gradient, by computing each batch in one pass. After `start`, only the thread may call this."""
        assert isinstance(self._gradient_worker, LocalGradientWorker)
        with self._condition:
            self._accumulator.use_one_vector()
            if self._planner.stop_splitting():
                self._gradient_worker.part_samples = min(self._chunk_samples, self._gradient_worker.part_samples)
        log.warning(
            "the device has no memory for a second gradient, so each batch is one pass. That costs speed only if this peer falls behind",
            extra=event("one-gradient"),
        )

    def allow_chunks(self) -> None:
        """Let the planner split batches, because the split check has passed. Call this before `start`."""
        self._planner.is_equal = True
        self._pass_chunks = self._planner.chunks

    def start(self) -> None:
        """Start the thread. It computes nothing before the first call of `open`."""
        self._thread.start()

    def begin(self) -> None:
        """Mark the start of training, from which `seconds` and the emulated pauses count. The default is the first `open`."""
        self._began_at = self._clock.now()

    def stop(self, timeout: float) -> bool:
        """Stop the thread, and drop all gradients that `close` has not returned. Return whether the thread has ended within `timeout`
        seconds.

        The wait for an emulated delay ends at once. But only a gradient worker with its own process can be interrupted while it computes.
        Otherwise the thread ends when it has finished its current gradient, or is abandoned after `timeout`.
        """
        with self._condition:
            self._halt()
            self._accumulator.abandon()
        self._gradient_worker.close()
        if self._thread.ident is not None:
            self._thread.join(timeout)
        if is_stuck := self._thread.is_alive():
            abandon(self._thread)
            release_generators()
        elif isinstance(self._gradient_worker, LocalGradientWorker):
            self._gradient_worker.free_gradient()  # the final mean needs the memory
        return not is_stuck

    def take_part(self, position: int, num_samples: int) -> None:
        """Compute only a shard of a batch in the next round, as one chunk. The other peers compute the rest. Call this before `open`.

        Args:
            position: The position of its first sample in the common order of all peers.
            num_samples: Its size, at least 1.
        """
        with self._condition:
            self._part, self._nominal_end = (position, num_samples), None  # its time begins now

    def open(
        self,
        round: int,
        params: Tensor,
        lock: AbstractContextManager[object],
        samples_clock: int = 0,
    ) -> None:
        """Open a round, and compute its gradients at these params [d].

        If a gradient of the round before is still being computed, its computation continues. The thread copies the params before its
        next pass, so it sees the changes until then. With local steps, they must not change until the round is closed.

        Args:
            lock: The thread holds it while it copies the parameters, before the next computation. With local steps, they are copied at
                once.
        """
        with self._step_lock, self._condition:
            self._accumulator.open(round, params, samples_clock)
            self._published = params, lock
            self._publish_local_params()
            self._holding = False
            if not self._has_opened and not self._stopping:
                self._has_opened = True
                # A peer that joins late or restarts must not use the same samples and random numbers again.
                full_rounds = self.samples_in(round)
                self._stream.seek(full_rounds if self._position is None else self._stream.aligned(self._position))
                if self._began_at is None:
                    self.begin()
                self._seconds = _Seconds(state="idle", since=self._began_at or 0.0)
            if self._part is not None:
                self._stream.take_part(*self._part)
            self._condition.notify_all()

    def wait_for_pass(self, timeout: float) -> None:
        """Wait until the thread computes, or has nothing to do."""
        with self._condition:
            self._condition.wait_for(lambda: self.in_flight or not self._has_work(), timeout)

    def close(self, round: int, reason: str) -> Accumulated:
        """Close the round and return the gradients that count in it. With --in-flight drain, call `hold` before, and wait until `in_flight`
        is False."""
        with self._step_lock, self._condition:
            accumulated = self._accumulator.close(round, reason)
            self._planner.round_closed(accumulated.num_chunks)
            self._condition.notify_all()
            return accumulated

    def hold(self) -> bool:
        """Begin no new computation until the next call of `open`. Return whether a gradient is still being computed. The thread calls
        `notify` when it is finished."""
        with self._condition:
            self._holding = True
            return self._accumulator.in_flight

    @property
    def position(self) -> int:
        """The sample offset at which a restarted peer resumes. It counts the samples that `close` returned or that were dropped."""
        with self._condition:
            return self._stream.position_before(self._accumulator.in_flight_samples + self._accumulator.pending_samples)

    def samples_in(self, num_rounds: int) -> int:
        """Return the samples of this many full rounds."""
        return self._planner.samples(num_rounds * self.quota_chunks, self._stream.chunk_samples, 0)

    def seek(self, position: int) -> None:
        """Continue at the `position` of an earlier process of this peer. Call this before the first call of `open`."""
        self._position = position

    @property
    def local_optimizer(self) -> Optimizer | None:
        return self._accumulator.local_optimizer

    def reset_optimizer(self) -> None:
        """Discard the momentum and the moments of the optimizer that makes the local steps, if there is one."""
        if isinstance(optimizer := self.local_optimizer, MasterOptimizer):
            optimizer.rule.reset()

    @property
    def in_flight(self) -> bool:
        return self._accumulator.in_flight

    def current_work(self) -> int | None:
        """Return a number that changes with each pass, or None while the trainer waits for a round."""
        is_in_pass = self._seconds.state == "computing" or (self._stopped_in_pass and self._thread.is_alive())
        return self._num_started if is_in_pass else None

    @property
    def computes_whole_batch(self) -> bool:
        """Whether the current or last pass is a whole batch."""
        return not self._accumulator.carried_quota(self._pass_chunks)

    @property
    def quota_chunks(self) -> int:
        return self._accumulator.quota_chunks

    @property
    def quota_done(self) -> bool:
        return self._accumulator.quota_done

    def revoke(self, num_samples: int, fate: str = "abandoned") -> None:
        with self._condition:
            self._accumulator.revoke(num_samples, fate)

    @property
    def samples(self) -> Samples:
        return self._accumulator.samples

    @property
    def seconds(self) -> tuple[float, float]:
        """The compute time and the idle time from `begin` until now or `stop`. Both are 0 before the first `open`."""
        return self._seconds.until(self._clock.now())

    def _run(self, num_threads: int) -> None:
        if num_threads > 1:
            use_cores(num_threads)
        with suppress(SystemExit):  # see `abandon`
            try:
                while (work := self._next()) is not None:
                    if (report := self._train(work)) is not None:
                        self._notify(report)
            except TaskError as error:  # of its sampler
                with self._condition:
                    self._halt()
                now = self._clock.now()
                self._notify(ChunkEvent(self._accumulator.round, None, False, 0, 0, 0, 0.0, now, now, error))

    def _next(self) -> _Work | None:
        """Wait until the computation of the next chunk can begin. Copy its parameters and return it. Return None if the trainer stops."""
        while (begin := self._wait_for_work()) is not None:
            if isinstance(self._gradient_worker, GradientProcess):
                self._gradient_worker.finish_start()
            with self._condition:
                published, self._published = self._published, None
            if published is not None:
                params, self._model_lock = published
                with self._model_lock:
                    self._gradient_worker.load(params)
            with self._condition:
                if self._has_work() and self._published is None:  # the copied parameters belong to the open round
                    return self._start_pass(begin)
        return None

    def _start_pass(self, begin: float) -> _Work:
        accumulator, number = self._accumulator, self._num_started
        missing = min(accumulator.chunks_to_step, accumulator.missing_chunks)
        self._pass_chunks = num_chunks = self._planner.chunks_within(missing)
        seed, position = self._stream.seed, self._stream.position
        indices = self._stream.take(
            self._planner.samples(num_chunks, self._stream.chunk_samples, self._stream.num_taken)
        )
        accumulator.start_chunk(len(indices), num_chunks)
        self._num_started += num_chunks
        self._condition.notify_all()
        batch = accumulator.batch(accumulator.pending_chunks)
        return _Work(number, num_chunks, accumulator.round, batch, indices, seed, position, begin, self._clock.now())

    def _wait_for_work(self) -> float | None:
        """Wait until the next chunk can begin. Return when it should begin according to the emulated delays, or None if the trainer
        stops."""
        with self._condition:
            while not self._stopping and not self._has_work():
                self._nominal_end = None
                if self._has_opened:
                    self._switch("idle")
                self._clock.wait(self._condition, None)
            if self._stopping:
                return None
            if self._nominal_end is not None:
                return self._nominal_end
            return self._switch("computing")

    def _publish_local_params(self) -> None:
        """With local steps, compute the next gradient at the peer's own copy y of the model."""
        if (y := self._accumulator.local_params) is not None:
            self._published = y, self._condition

    def _has_work(self) -> bool:
        open_ = self._accumulator.is_open and not self._accumulator.quota_done
        return open_ and not self._holding and not self._stopping

    def _train(self, work: _Work) -> ChunkEvent | None:
        """Compute the gradient of a chunk, wait until its emulated time is over, and add the gradient to the sum. Return None if the
        trainer was stopped meanwhile."""
        try:
            chunk = self._compute(work.indices, work.seed, work.position)
            self._on_chunk(chunk)
            return self._finish(work, chunk, self._seconds_of(work, self._clock.now()))
        except NoRoomForSecondGradient:
            self.use_one_gradient()
            with self._condition:
                self._stream.push_back(work.indices)
                return None if self._stopping else self._event(work, self._accumulator.drop(), 0, 0.0)
        except BaseException as error:  # the daemon must get every error of the task, also those in a local step
            with self._condition:
                if self._stopping:
                    return None
                self._halt()
                self._accumulator.abandon_in_flight()
                return self._event(work, None, staleness=0, loss_sum=0.0, error=error)

    def _compute(self, indices: Indices, seed: int, position: int) -> Chunk:
        worker, accumulator = self._gradient_worker, self._accumulator
        if not isinstance(worker, LocalGradientWorker):
            return worker.compute(indices, seed, position)
        return worker.compute(
            *(indices, seed, position),
            release_spare=partial(self._with_model, self._release_spare),
            make_room=partial(self._with_model, self._move_optimizer),
            is_second_gradient=lambda: accumulator.could_save_vector,
        )

    def _with_model(self, free_memory: Callable[[], bool]) -> bool:
        with self._step_lock, self._model_lock:
            return free_memory()

    def _finish(self, work: _Work, chunk: Chunk, seconds: float) -> ChunkEvent | None:
        with self._condition:
            self._emulate(work, seconds, self._clock.now())
        with self._step_lock, self._condition:
            if self._stopping:
                return None
            staleness = self._accumulator.staleness
            self._planner.pass_finished(work.num_chunks, seconds, is_late=staleness > 0)
            verdict = self._accumulator.finish(chunk)
            if self._accumulator.between_batches:
                self._publish_local_params()
            if verdict is Verdict.REDO:
                self._stream.push_back(work.indices)
                self._nominal_end = None
            return self._event(work, verdict, staleness, chunk.loss_sum)

    def _seconds_of(self, work: _Work, computed: float) -> float:
        """Return how long a pass takes on the emulated device.

        Args:
            computed: The time at which the real computation finished.

        Raises:
            TraceEnded: If the trace has no entry for this chunk.
        """
        size = 1.0 if self._part is None else len(work.indices) / self._chunk_samples
        nominal = size * self._chunk_seconds or (computed - work.started) / work.num_chunks
        return self._slowness.pass_seconds(nominal, work.batch, work.number, work.num_chunks, size)

    def _emulate(self, work: _Work, seconds: float, computed: float) -> None:
        """Wait until the emulated device has finished a chunk, until the trainer stops, or until the gradient is outdated."""
        deadline = self._planned_end(work, seconds)
        self._nominal_end = max(deadline, computed)
        while not self._stopping and not self._accumulator.is_outdated:
            left = deadline - self._clock.now()
            if left <= 0:
                return
            self._clock.wait(self._condition, left)

    def _planned_end(self, work: _Work, seconds: float) -> float:
        origin = self._began_at or 0.0
        return origin + self._slowness.finish(work.begin - origin, seconds)

    def _event(
        self, work: _Work, verdict: Verdict | None, staleness: int, loss_sum: float, error: BaseException | None = None
    ) -> ChunkEvent:
        return ChunkEvent(
            round=work.round,
            verdict=verdict,
            quota_done=self._accumulator.quota_done,
            staleness=staleness,
            nonfinite_in_a_row=self._accumulator.nonfinite_in_a_row,
            num_samples=len(work.indices),
            loss_sum=loss_sum,
            started=work.started,
            finished=self._clock.now(),
            error=error,
            num_chunks=work.num_chunks,
        )

    def _halt(self) -> None:
        """Make the thread stop. No more gradients are computed or counted, and the measurement of seconds ends."""
        self._stopped_in_pass |= self._seconds.state == "computing"
        self._stopping = True
        if self._has_opened:
            self._switch(None)
        self._condition.notify_all()

    def _switch(self, state: str | None) -> float:
        """Count the time from now on as "computing" or "idle". None: count it as neither. Return the current time."""
        now = self._clock.now()
        self._seconds = _Seconds(*self._seconds.until(now), state, now)
        return now
