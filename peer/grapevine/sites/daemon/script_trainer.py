"""Adapts a script as the trainer of a gossip algorithm. Each round yields a displacement: the change of the weights in its local steps.

The script writes its change into a shared vector, and waits until the daemon has read it. So a round can close at any time, with the steps
that the script has reported. Later ones count in the next round. When a round has opened, the script finds the mixed model in the vector.

The daemon keeps the model in float32. A script with bfloat16 or float16 weights trains a rounded copy, and only its change counts. So
the mean of several updates is kept even if it is too small for the script's dtype.

All methods that use vectors run through `RoundRunner.off_loop`, one after the other.
"""

import math
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from grapevine.checkpoints.script_optimizer import ScriptOptimizer
from grapevine.gossip.core.algorithm import is_finite, scaled, zeros
from grapevine.gossip.core.descent import UNKNOWN, Descent
from grapevine.gossip.core.effects import Accumulated
from grapevine.sites.channel.gossip import StepsReport
from grapevine.sites.daemon.shared_moments import SharedMoments
from grapevine.training.chunks.accumulator import Samples, Verdict
from grapevine.training.chunks.trainer import ChunkEvent


@dataclass(slots=True)
class _Pending:
    """The reported steps that the next call of `close` returns.

    Attributes:
        is_full: Whether they are all steps of the open round.
        weight: The largest weight of their reports.
        rate: Their largest learning rate.
        gradient_norm: The largest one of their reports.
        losses: Those of the steps whose reports have any.
    """

    samples: int = 0
    batches: float = 0.0
    loss_sum: float = 0.0
    staleness: list[int] = field(default_factory=list)
    is_full: bool = False
    weight: float = 0.0
    rate: float = 0.0
    gradient_norm: float = 0.0
    reached: tuple[int, int] = (0, 0)
    losses: list[float] = field(default_factory=list)
    descent: Descent = UNKNOWN

    def as_update(self, displacement: Tensor, reason: str) -> Accumulated:
        work = self.samples, len(self.staleness), self.loss_sum, tuple(self.staleness)
        done = Accumulated(zeros(0), *work, reason, displacement, weight=self.weight or 1.0, learning_rate=self.rate)
        losses = (*self.losses,) if len(self.losses) >= len(self.staleness) else ()
        return done._replace(
            gradient_norm=self.gradient_norm, losses=losses, descent=self.descent, num_batches=self.batches
        )


class ScriptTrainer:
    """Turns a script's local steps into one model displacement per round.

    It needs a vector for the pending update, and one for the displacement of the closed round. With `reuses_at_open`, one vector serves
    both, unless the script reports between two rounds and continues without a new model.

    Args:
        vector: The model vector [d], in memory shared with the script.
        notify: Called with an event for each report.

    Attributes:
        round_id: Identifies the latest round. It counts the rounds that have opened, including repeated ones.
        steps: How many steps the script has run or skipped. `position` counts those in closed rounds.
        wants_model: Whether the script waits for the next round. `open` then gives it the model, and clears this.
        is_idle: Returns whether the round need not wait for the script.
        on_change: Called from any thread when a round opens, or starts waiting for the script's current step.
        last_step: The step at which another site finished, if any. Later steps are discarded.
        moments: Adam's second moments, if neighbours average them.
        reuses_at_open: Whether the algorithm is done with a displacement when the next round opens. Otherwise it may use it until that
            round closes.
    """

    computes_whole_batch = False

    def __init__(self, vector: Tensor, names: str, quota_chunks: int, notify: Callable[[ChunkEvent], None]) -> None:
        self.quota_chunks = quota_chunks
        self.local_optimizer = ScriptOptimizer(names)
        self.round_id = self.steps = self._position = 0
        self.is_open = self.wants_model = self.in_flight = self.is_computing = self.reuses_at_open = False
        self.last_step: int | None = None
        self.moments: SharedMoments | None = None
        self.is_idle: Callable[[], bool] = lambda: False
        self.on_change: Callable[[], object] = lambda: None
        self._vector, self._notify = vector, notify
        self._update: Tensor | None = None  # that of the pending steps
        self._displacement: Tensor | None = None
        self._unused: Tensor | None = None
        self._params: tuple[Tensor, AbstractContextManager[object]] = vector, nullcontext()
        self._pending = _Pending()
        self._samples = dict.fromkeys(Samples._fields, 0)
        self._round = self._num_nonfinite = 0
        self._began_at, self._computing, self._idle = math.inf, 0.0, 0.0

    def _allocate(self) -> Tensor:
        vector, self._unused = self._unused, None
        return torch.empty_like(self._vector) if vector is None else vector

    def _take_back(self) -> None:
        """Keep the last displacement for reuse, because page faults cost more than a copy. A rarely needed second vector is freed."""
        has_other = self.reuses_at_open and self._update is not None and self._update is not self._vector
        if self._displacement is not None and not has_other:
            self._unused = self._displacement
        self._displacement = None

    def _move_update(self) -> None:
        """Move the pending update out of the shared vector."""
        if self._update is self._vector:
            self._update = self._allocate().copy_(self._vector)

    # for the script

    def add(self, report: StepsReport, weight: float, *, is_last: bool) -> bool:
        """Accumulate the weighted change in the shared vector. Return False if it is not finite; the script must then reload the model.

        After a report with `is_full`, the script must not continue before `give` has written a model.

        Args:
            is_last: Whether the script has made all steps of the open round.
        """
        change = self._vector
        if is_valid := is_finite(change):
            self._pending.weight = max(self._pending.weight, weight * report.rate_scale)
            if self.has_steps and self._update is not None:
                self._update.add_(change, alpha=weight)
            else:
                self._update = scaled(change, weight)
            if self.moments is not None:
                self.moments.take(report, min(weight, 1.0))
        if self.is_open or not report.is_full:  # otherwise the displacement of the closed round can make room first
            self._move_update()
        self.count(report, is_valid=is_valid, is_last=is_last)
        return is_valid

    def count(self, report: StepsReport, *, is_valid: bool, is_last: bool) -> None:
        """Add the steps of a report to the statistics of the round."""
        num_steps = max(report.num_steps, 1)
        self._num_nonfinite = 0 if is_valid else self._num_nonfinite + num_steps
        self._samples["started"] += report.samples
        self._computing += report.seconds
        if is_valid:
            pending = self._pending
            pending.samples += report.samples
            pending.batches += num_steps * report.share
            pending.loss_sum += report.loss * report.samples
            pending.staleness += [max(self.round_id + (not self.is_open) - report.round_id, 0)] * num_steps
            pending.rate = max((pending.rate, *report.rates))
            pending.gradient_norm = max(pending.gradient_norm, report.gradient_norm)
            pending.losses += report.evidence.losses
            pending.descent = report.evidence.descent
            pending.is_full |= is_last
            pending.reached = report.steps, report.num_stepped
        else:
            self._samples["nonfinite"] += report.samples
        now, verdict = time.perf_counter(), Verdict.COUNTED if is_valid else Verdict.NONFINITE
        counts = (
            int(report.round_id != self.round_id),
            self._num_nonfinite,
            report.samples,
            report.loss * report.samples,
        )
        event = ChunkEvent(self._round, verdict, self.quota_done, *counts, now - report.seconds, now)
        self._notify(replace(event, num_chunks=report.num_chunks or 1))

    @property
    def has_steps(self) -> bool:
        """Whether the script has reported steps that `close` has not returned yet."""
        return bool(self._pending.staleness)

    def with_pending(self, params: Tensor, admits: Callable[[Accumulated], bool]) -> Tensor:
        """Return a copy of a model [d], plus the pending local update if `admits` accepts it."""
        if self.has_steps and self._update is not None and admits(self._pending.as_update(self._update, "")):
            return params + self._update
        return params.clone()

    def show(self, model: Tensor) -> None:
        """Write a model [d] to the script's vector, from which the script does not continue its training."""
        self._move_update()
        self._vector.copy_(model)

    def has_closed(self, round: int) -> bool:
        return self.round_id > 0 and not self.is_open and self._round == round

    def give(self, model: Tensor | None = None) -> int:
        """Write a model [d] to the script's vector: by default, the current round's model plus the pending local updates.

        Returns:
            `round_id`, or 0 if no model was given and no round is open.
        """
        if model is not None:
            self.show(model)
        elif self.is_open:
            params, lock = self._params
            with lock:
                if self.has_steps and self._update is not None:
                    torch.add(params, self._update, out=self._vector)
                else:
                    self._vector.copy_(params)
            if self.moments is not None:
                self.moments.give()
        else:
            return 0
        return self.round_id

    # for the rounds

    def open(self, round: int, params: Tensor, lock: AbstractContextManager[object], samples_clock: int = 0) -> None:
        self._round, self._params, self.is_open = round, (params, lock), True
        self.round_id += 1
        if self.reuses_at_open:
            self._take_back()
        self._move_update()
        if self.wants_model:  # now, because the round may close at once
            self.give()
            self.wants_model = False
        self.on_change()

    def close(self, round: int, reason: str) -> Accumulated:
        self._take_back()
        self._move_update()
        update = self._update if self.has_steps and self._update is not None else self._allocate().zero_()
        self._displacement, self._update = update, None
        if (last := self.last_step) is not None and self.steps > max(last, self._position):
            update.mul_(max(last - self._position, 0) / (self.steps - self._position))
        self.is_open, self._position = False, self.steps
        done, self._pending = self._pending, _Pending()
        self.local_optimizer.reached = max(self.local_optimizer.reached, done.reached)
        self._samples["applied"] += done.samples
        return done.as_update(update, reason)

    def hold(self) -> bool:
        """Ask the script to report after its current step. Return whether a step is in progress."""
        self.in_flight = self.is_computing and not self.is_full
        self.on_change()
        return self.in_flight

    @property
    def is_full(self) -> bool:
        return self._pending.is_full

    @property
    def quota_done(self) -> bool:
        return self.is_full or self.is_idle()

    def seek(self, position: int) -> None:
        self.local_optimizer.migrate(position)
        self.steps = self._position = position

    @property
    def position(self) -> int:
        return self._position

    def begin(self) -> None:
        self._began_at = time.monotonic()

    def start(self) -> None:
        """Do nothing, because the script is already running."""

    def wait_for_pass(self, timeout: float) -> None:
        """Return at once, because the script does not need the lock of the model."""

    def reset_optimizer(self) -> None:
        self.local_optimizer.reset()

    def stop(self, timeout: float) -> bool:
        self._samples["abandoned"] += self._pending.samples
        self._pending = _Pending()
        return True

    def revoke(self, num_samples: int, fate: str = "abandoned") -> None:
        self._samples["applied"] -= num_samples
        self._samples[fate] += num_samples

    @property
    def samples(self) -> Samples:
        return Samples(*self._samples.values())

    @property
    def seconds(self) -> tuple[float, float]:
        """How long the script has computed, and how long it has waited. Steps that it has not reported yet count as waiting."""
        self._idle = max(time.monotonic() - self._began_at - self._computing, self._idle)
        return self._computing, self._idle
