"""Tracks a script's position in one phase of a gossip run, and sends its requests to the daemon.

A loop that joins late or resumes skips steps, using almost empty batches, until it catches up with the run.
"""

from __future__ import annotations

import json
import time
from abc import ABC, abstractmethod
from functools import cache, partial
from itertools import count
from typing import Any, Final
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer

from grapevine.allreduce.contribution import SKIPPED, AllReduceResult, Contribution
from grapevine.checkpoints.state_files import StateWriter
from grapevine.gossip.core.descent import descent_of
from grapevine.members.loop_progress import MAX_RATES
from grapevine.members.site_lengths import Lengths, SitePlan
from grapevine.options.request import ClusterRequest
from grapevine.scripts.channel.connection import Message
from grapevine.scripts.channel.gossip import (
    Evidence,
    MeanReply,
    MeanRequest,
    MixedModel,
    MixGradient,
    ReportRequest,
    StepsReport,
    WritingState,
)
from grapevine.scripts.channel.messages import SaveState, StateWritten
from grapevine.scripts.gossip.hooks.base_settings import SettingsHistory
from grapevine.scripts.gossip.hooks.gradient_slots import GradientSlots
from grapevine.scripts.gossip.hooks.life_cycle import SKIPPING_TO_END, STOPPED_BY_SITE, WITH_MEAN, LifeCycle
from grapevine.scripts.gossip.hooks.model_vector import ModelVector
from grapevine.scripts.gossip.hooks.provenance import Provenance
from grapevine.scripts.gossip.hooks.saved_state import Received, write_state
from grapevine.scripts.gossip.hooks.second_moments import SecondMoments
from grapevine.scripts.gossip.hooks.skipped_reads import SkippedReads
from grapevine.scripts.gossip.hooks.skipped_state import Moment, SkippedState
from grapevine.scripts.gossip.hooks.step_count import StepCount
from grapevine.scripts.gossip.hooks.step_times import StepTimes
from grapevine.scripts.runtime.daemon_connection import DaemonConnection
from grapevine.scripts.runtime.recovery.inventory import Inventory
from grapevine.scripts.runtime.state.heap import one_scan
from grapevine.scripts.runtime.state.optimizer_state import parameters_of
from grapevine.scripts.runtime.state.step_settings import rate_of, with_rate
from grapevine.scripts.runtime.step_gradients.gradient_vector import GradientVector
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.system.own_process import print_notice

#: The interval between reports while a loop skips steps, in seconds.
REPORT_SECONDS: Final = 1.0
#: Grapevine prints a message if the script waits longer than this for the averaged model.
PATIENT_SECONDS: Final = 10.0
#: Grapevine prints a message if a round takes longer than this.
SLOW_SECONDS: Final = 60.0
SLOW_SITE: Final = "waiting for the other peers; a site may be validating, restarting or disconnected"
ONE_RATE: Final = (
    "the learning-rate schedulers of the sites disagree; all use the highest rate, whatever the script prints"
)
LARGEST_RATE: Final = "this site uses the learning rate of the largest site, whatever the script prints"


def trained_ids(optimizer: Optimizer) -> list[int]:
    return [id(each) for each in parameters_of(optimizer) if each.requires_grad]


class Participant(ABC):
    """The script's side of one gossip phase.

    Attributes:
        reply: The daemon's last reply.
        skipped: Saves and restores the script's variables and other models.
        first: The position to which the loop skips: a step count, and a number of optimizers within the last step.
        life_cycle: Where the script is relative to the end of its loop. life_cycle.py lists the transitions.
        samples: The number of samples in the current gradient, or 0 if it is skipped.
    """

    slots: GradientSlots | None
    moments: SecondMoments | None = None

    def __init__(
        self,
        daemon: DaemonConnection,
        request: ClusterRequest,
        gradients: Gradients,
        times: StepTimes,
        model: ModelVector,
        reads: SkippedReads,
        inventory: Inventory,
    ) -> None:
        self._reads = reads
        self.model, self.count, self.reply = model, StepCount(), MixedModel()
        self.skipped = SkippedState(inventory, gradients, self.count, request)
        self.provenance = Provenance(model.parameters)
        self.first, self.samples = (0, 0), 0.0
        self.life_cycle = LifeCycle.TRAINING
        self._awaits_reply = self._is_pausing = False
        self.say_once = cache(print_notice)
        self._daemon, self._request, self._gradients, self._times = daemon, request, gradients, times
        self._rates: dict[int, float] = {}  # by the index of the all-reduce within its step
        self._base_rates: dict[int, float] = {}
        self._histories, self._numbers = WeakKeyDictionary[Optimizer, SettingsHistory](), count()
        self._state: Received | None = None
        self._report_at, self._in_round = 0.0, 0
        self._last_gradients = WeakKeyDictionary[GradientVector, tuple[Tensor, int]]()

    @property
    def skips(self) -> bool:
        """Whether the current step is skipped, because the training has ended or the run has completed this step."""
        is_in_step = (self.count.steps, self.count.num_stepped) < self.first and self._daemon.is_open
        return self.life_cycle in SKIPPING_TO_END or self.count.steps < self.reply.position or is_in_step

    @property
    def _has_steps_to_replay(self) -> bool:
        """Whether the script's own code runs in skipped steps, so that its variables and files can be wrong."""
        return self.count.steps < self.reply.position

    @property
    def takes_part(self) -> bool:
        return self._daemon.is_open and self.life_cycle not in SKIPPING_TO_END

    @property
    def is_behind(self) -> bool:
        """Whether the script's variables and files do not match the run yet."""
        if self.life_cycle in (LifeCycle.AVERAGED, LifeCycle.STOPPED):
            return False
        return self._has_steps_to_replay or self.skipped.is_pending

    # the loop

    def begin(self) -> None:
        """Get the model and the position of the run."""
        self.provenance.add_initial()
        self._report()
        self.provenance.add_initial()
        self.first = self.reply.position, self.reply.num_stepped

    def before_step(self, optimizer: Optimizer, samples: float) -> bool:
        """Return whether the optimizer takes its step with its own gradient; otherwise `all_reduce` follows."""
        self.count.add_gradient(trained_ids(optimizer))
        self.skipped.reach(Moment.BEFORE_STEP)
        self.samples = 0.0 if self.skips else samples
        (history := self._history(optimizer)).update(optimizer)
        if self.samples and (number := self.count.key[1]) < MAX_RATES:
            self._rates[number] = rate_of(optimizer.param_groups)
            self._base_rates[number] = history.base.rate
        if self.count.is_following:
            return self.skips or (self.slots is None and not self._repeats_gradient)
        return self.samples > 0 and self._keeps_gradient

    def all_reduce(self, optimizer: Optimizer, own: Contribution) -> AllReduceResult:
        """Replace the gradient by the one to apply. A non-finite gradient is dropped, unless a GradScaler must see it."""
        gradient = self._gradients.vector_of(optimizer)
        own = own._replace(weight=self.samples * gradient.take_density() * own.is_finite)
        if self.skips:
            self.model.write_buffers()
            return SKIPPED
        if self._repeats_gradient:
            own = self._repeat(gradient, own)
        if (total := self._replace(optimizer, gradient, own)).is_finite:
            return total
        if not self._gradients.has_scaler:
            return SKIPPED
        self.count.add_step(trained_ids(optimizer))  # the scaler skips the step
        return AllReduceResult(0.0, (1 << len(gradient.parameters)) - 1, False, "")

    def _repeat(self, gradient: GradientVector, own: Contribution) -> Contribution:
        """Cache the gradient of a local batch, or reuse the cached one in a step without a batch."""
        if not self.count.is_following:
            self._last_gradients[gradient] = gradient.flat.clone(), own.present if own.weight else 0
            return own
        values, present = self._last_gradients.get(gradient, (gradient.flat, 0))
        gradient.flat.copy_(values)
        return own._replace(present=present, weight=own.weight if present else 0.0)

    def after_step(self, optimizer: Optimizer) -> None:
        if self.life_cycle in WITH_MEAN:
            self.life_cycle = LifeCycle.TRAINING
        if self.count.add_step(trained_ids(optimizer)):
            self._in_round += self.samples > 0
            self._times.add_step(0.0 if self.count.is_following else self.samples, self.reply)
        if self._gradients.is_between_steps:
            self.skipped.reach(Moment.AFTER_STEP)
            self._between_steps()

    def end_loop(self) -> None:
        """Wait until the other loops have ended too, and continue with the global model."""
        self._report(leaves=True)
        if self.reply.has_model:
            self.provenance.add_mean()
        self._leave_loop(has_mean=self.reply.has_model)

    def stop(self) -> None:
        """Skip the rest of the loop, because another site ended the training."""
        self.life_cycle = LifeCycle.STOPPED if self.life_cycle in WITH_MEAN else LifeCycle.STOPPED_WITHOUT_MEAN

    def end_stopped_loop(self) -> None:
        self._leave_loop(has_mean=self.life_cycle is LifeCycle.STOPPED)

    def lose_daemon(self) -> None:
        self.reply = MixedModel()
        self.life_cycle = LifeCycle.STOPPED_WITHOUT_MEAN if self.life_cycle in STOPPED_BY_SITE else LifeCycle.TRAINING

    def _leave_loop(self, *, has_mean: bool) -> None:
        self.count.begin_loop()
        if not has_mean:
            self.life_cycle = LifeCycle.TRAINING
        elif self.reply.averaged.is_premature:
            self.life_cycle = LifeCycle.PREMATURE
        else:  # all scripts continue from the same step count
            self.life_cycle, self.count.steps = LifeCycle.AVERAGED, self.reply.averaged.began

    def _history(self, optimizer: Optimizer) -> SettingsHistory:
        if optimizer not in self._histories:
            self._histories[optimizer] = SettingsHistory(optimizer, next(self._numbers))
        return self._histories[optimizer]

    def _settings(self, optimizer: Optimizer, own: Contribution) -> tuple[str, float]:
        """Return the hyperparameters for the current step, adjusted to the sites' shared learning rate, and that rate."""
        groups, number = optimizer.param_groups, self.count.key[1]
        rate = max(self.reply.rates[number : number + 1], default=0.0)
        if rate > rate_of(groups) or (rate and (self.count.plan.stride > 1 or self.reply.is_outvoted)):
            return with_rate(groups, rate), rate
        return own.settings, rate_of(groups)

    @property
    def _repeats_gradient(self) -> bool:
        """Whether a small site reuses its last gradient in steps without a local batch, which weights all sites equally."""
        return self.count.plan.stride > 1 and not (self._request.weights_samples or self._gradients.is_opaque)

    @property
    @abstractmethod
    def _keeps_gradient(self) -> bool: ...

    @abstractmethod
    def _replace(self, optimizer: Optimizer, gradient: GradientVector, own: Contribution) -> AllReduceResult:
        """Replace the local gradient with the one that the optimizer should apply."""

    @abstractmethod
    def _between_steps(self) -> None: ...

    # the state of the optimizers

    @one_scan()
    def save(self, *, ends_phase: bool = False) -> None:
        """Save the optimizer state. With `ends_phase`, omit the hyperparameters, which already belong to the next phase."""
        (report_progress := partial(self._daemon.send, WritingState()))()
        path = write_state(partial(self._state_to_save, ends_phase=ends_phase), report_progress)
        self._daemon.send(StateWritten(path, self.count.steps))

    def _replayed(self, ends_phase: bool) -> dict[str, Any]:
        """Return what a script needs to skip the steps so far. After the end of a phase, the next one has the inventory."""
        inventory = {} if ends_phase else {"inventory": self.skipped.state(has_left_loop=self.life_cycle in WITH_MEAN)}
        return {"reads": self._reads.state(), "means": json.dumps([*self.provenance.means]), **inventory}

    @abstractmethod
    def _state_to_save(self, writer: StateWriter, *, ends_phase: bool) -> dict[str, Any] | None: ...

    def _restore(self, *, is_in_step: bool) -> bool:
        """Load the state from the daemon if the loop has reached it, and return whether it has."""
        if (state := self._state) is None or self.count.steps < state.steps:
            return False
        self._state = None
        state.restore(self._gradients, is_in_step=is_in_step)
        return True

    # requests

    def ask(
        self, request: StepsReport | Lengths | MixGradient | MeanRequest, since: float | None = None
    ) -> Message | None:
        """Send a request, and return the reply, or None if the daemon exited. `since` is when the loop began to prepare the request."""
        self._finish_request()
        since, self._awaits_reply = since or time.monotonic(), True
        self._is_pausing = isinstance(request, MeanRequest)
        self._daemon.send(request)
        if isinstance(request, StepsReport) and request.leaves and self._is_silent(PATIENT_SECONDS):
            print_notice("the training loop ended; waiting for the other peers and the averaged model")
        num_steps, reply = self._in_round, self._finish_request()
        self._times.add_wait(time.monotonic() - since, num_steps, self.model.vector.nbytes)
        return reply

    def _finish_request(self) -> Message | None:
        """Wait for the reply to the open request. One stays open if the script catches a ctrl-C that comes meanwhile."""
        message = None
        while self._awaits_reply:
            if self._is_silent(SLOW_SECONDS):
                self.say_once(SLOW_SITE)
            message = self._daemon.receive()
            self._awaits_reply = not isinstance(message, MixedModel | SitePlan | MixGradient | MeanReply | None)
            if isinstance(message, SaveState) and not self._is_pausing:
                self.save()
            elif isinstance(message, MixedModel):
                self._load(message)
        return message

    def _is_silent(self, seconds: float) -> bool:
        return self._daemon.is_open and not self._daemon.has_message(seconds)

    def _poll(self) -> bool:
        """Handle the messages that have arrived. Return whether the daemon needs a report."""
        is_asked = False
        self._finish_request()
        while (message := self._daemon.receive(waits=False)) is not None:
            is_asked |= isinstance(message, ReportRequest)
            if isinstance(message, SaveState):
                self.save()
        return is_asked

    def _report(self, since: float | None = None, **fields: Any) -> None:
        """Report the steps since the last report to the daemon. `fields` are additional fields of `StepsReport`."""
        self.ask(self._take_report(**fields), since)
        self._report_at = time.monotonic() + REPORT_SECONDS
        self._times.print_news(self.reply, self.count.plan)

    def _evidence(self, optimizer: Optimizer) -> Evidence:
        """Describe the gradient that this optimizer is about to exchange."""
        loss = self._gradients.loss
        return Evidence() if self._request.has_own_data or loss is None else Evidence((loss,), descent_of(optimizer))

    def _take_report(self, **fields: Any) -> StepsReport:
        report, loss = (
            self._times.take()._replace(keeps_training=self._request.keeps_training, **fields),
            self._times.loss,
        )
        losses = self._gradients.whole_loss if loss is None else [loss]
        if losses and (report.has_update or report.num_steps) and not self._request.has_own_data:
            report = report._replace(loss=sum(map(float, losses)))
        report = report._replace(
            steps=self.count.steps, num_stepped=self.count.num_stepped, round_id=self.reply.round_id
        )
        report = report._replace(base_rates=tuple(self._base_rates.values()))
        return report._replace(rates=() if self.skips else tuple(self._rates.values()))

    def _load(self, reply: MixedModel) -> None:
        was_over, self.reply = self.life_cycle is LifeCycle.OVERTAKEN, reply
        if reply.is_over != was_over and self.life_cycle not in STOPPED_BY_SITE:
            self.life_cycle = LifeCycle.OVERTAKEN if reply.is_over else LifeCycle.TRAINING
        if self._has_steps_to_replay:
            self.skipped.skip_to(reply.position)
        if reply.state or reply.moments:
            self._state = Received(reply)
            self._state.replay(self._reads, self.skipped, self.provenance)
        if reply.has_model:
            self.model.write()
            if reply.is_over and not was_over:
                self.provenance.add_mean()
        if reply.has_model or reply.sum is not None:
            self._in_round = 0
        if reply.rates and self.count.plan.stride == 1 and not reply.is_outvoted:
            self.say_once(ONE_RATE)
        elif reply.rates and not reply.is_outvoted:
            self.say_once(LARGEST_RATE)
        if reply.is_over and not was_over:
            print_notice(
                f"the other peers finished training, so this peer skips its steps after step {self.count.steps}"
            )
