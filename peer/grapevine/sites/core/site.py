"""Reports the steps of a training loop to its daemon (sites/daemon/script_link.py), and loads the mixed model.

A site reports after the steps of a round, when a new round opens, and in between as often as the overhead allows. A round that closes
early therefore includes most of its steps.
"""

import math
import time
from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import count
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from grapevine.checkpoints.snapshot import Tree
from grapevine.checkpoints.state_files import StateWriter
from grapevine.members.loop_progress import MAX_RATES
from grapevine.members.offer import Offer
from grapevine.members.site_lengths import Lengths, SitePlan
from grapevine.options.request import ClusterRequest
from grapevine.sites.channel.connection import Message
from grapevine.sites.channel.gossip import (
    MeanReply,
    MeanReport,
    MeanRequest,
    MixedModel,
    MixGradient,
    ReportRequest,
    ShiftFound,
    SiteFacts,
    StepsReport,
    Total,
    WritingState,
)
from grapevine.sites.channel.messages import SaveState, StateWritten
from grapevine.sites.core.agreement import COPIES, agree, stage_of
from grapevine.sites.core.base_settings import SettingsHistory
from grapevine.sites.core.daemon_connection import ClusterError, DaemonConnection
from grapevine.sites.core.model_vector import ModelVector
from grapevine.sites.core.saved_state import write_state
from grapevine.sites.core.shared_model import SharedModel
from grapevine.sites.core.step_settings import rate_of
from grapevine.sites.core.step_times import StepTimes
from grapevine.sites.core.transfers import Transfers
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice
from grapevine.training.feature_shift import LayerCheck
from grapevine.training.step.copy_search import Copy

#: The interval between reports while a loop skips steps, in seconds.
REPORT_SECONDS: Final = 1.0
#: Reports within a round take at most this fraction of the time.
REPORTING: Final = 0.04
#: Grapevine prints a message if the loop waits longer than this for the averaged model.
PATIENT_SECONDS: Final = 10.0
#: Grapevine prints a message if a round takes longer than this.
SLOW_SECONDS: Final = 60.0
SLOW_SITE: Final = "waiting for the other peers; a site may be validating, restarting or disconnected"
ONE_RATE: Final = (
    "the learning-rate schedulers of the sites disagree; all use the highest rate, whatever the script prints"
)
LONGER: Final = "this loop is longer than those that have finished, so it trains again"
LARGEST_RATE: Final = "this site uses the learning rate of the largest site, whatever the script prints"


class Loop(Protocol):
    """The training loop that drives a `Site`."""

    @property
    def steps(self) -> int:
        """The step that it has reached."""

    @property
    def skips(self) -> bool:
        """Whether its current steps do not count."""

    @property
    def plan(self) -> SitePlan: ...

    def shareable_optimizers(self) -> Sequence[Optimizer]:
        """Return the optimizers whose moments may leave the site."""

    def complete(self, report: StepsReport) -> StepsReport:
        """Add what only the loop knows, such as its losses."""

    def load(self, reply: MixedModel, load_model: Callable[[], object]) -> None:
        """Act on a reply, and call `load_model` once."""

    def save(self) -> None:
        """Call `Site.save`, because the daemon needs the optimizer state."""


def common_rate(reply: MixedModel, number: int, own: float, plan: SitePlan) -> float:
    """Return the learning rate that replaces the `own` one of a step's optimizer with this number, or 0."""
    rate = max(reply.rates[number : number + 1], default=0.0)
    return rate if rate > own or plan.stride > 1 or reply.is_outvoted else 0.0


class Site:
    """One phase of a gossip run, in the process that has the connection to the daemon.

    Attributes:
        reply: The daemon's last reply.
        facts: What a loop of `grapevine.Gossip` sends between its reports.
        has_update: Whether the model has changed in a step that counts, since the last report.
        awaits_reply: Whether a request is open. One stays open if the script catches a ctrl-C that comes meanwhile.
    """

    def __init__[V: ModelVector](
        self,
        daemon: DaemonConnection,
        request: ClusterRequest,
        times: StepTimes,
        shared: SharedModel[V],
        loop: Loop,
    ) -> None:
        self.reply, self.facts, self.say_once = MixedModel(), SiteFacts(), cache(print_notice)
        self.has_update = self.awaits_reply = self._is_pausing = False
        self._daemon, self._request, self._times, self._loop = daemon, request, times, loop
        self._model, self._moments = shared.model, shared.moments
        self._norms = LayerCheck(shared.model.batch_norms if request.checks_batch_norm else ())
        self._rates: dict[int, float] = {}  # by the number of the optimizer within its step
        self._base_rates: dict[int, float] = {}
        self._histories, self._numbers = WeakKeyDictionary[Optimizer, SettingsHistory](), count()
        self._report_at, self._report_seconds, self._in_round = 0.0, 0.0, 0

    # steps

    def history(self, optimizer: Optimizer) -> SettingsHistory:
        if optimizer not in self._histories:
            self._histories[optimizer] = SettingsHistory(optimizer, next(self._numbers))
        return self._histories[optimizer]

    def before_step(self, optimizer: Optimizer, number: int, *, counts: bool) -> None:
        """Record the learning rate of an optimizer, which is preceded by `number` others in this step."""
        (history := self.history(optimizer)).update(optimizer)
        if counts and number < MAX_RATES:
            self._rates[number], self._base_rates[number] = rate_of(optimizer.param_groups), history.base.rate

    def add_step(self, samples: float, *, counts: bool) -> None:
        """Record a step with this many samples of this site."""
        self._in_round += counts
        self._times.add_step(samples, self.reply)

    def report_if_due(self, *, is_asked: bool) -> None:
        """Report the steps so far if that is due. `is_asked` is the result of `poll`."""
        if self._in_round >= self._request.local_steps and not self._loop.skips:
            self.report(is_full=True)
        elif (is_asked and not self._loop.skips) or self.is_report_due:
            self.report()

    @property
    def is_report_due(self) -> bool:
        return (self.reply.is_over and self._goes_beyond(self.reply.averaged)) or time.monotonic() >= self._report_at

    def _goes_beyond(self, averaged: MeanReport) -> bool:
        """Return whether this loop is longer than those that have ended with this mean, so that it trains again."""
        return averaged.is_open and self._loop.steps > averaged.began

    def discard_steps(self) -> None:
        """Continue with the daemon's model, without the steps since the last report."""
        self._times.take()
        self.has_update = False
        self.report(is_full=True)

    def report(self, **fields: Any) -> None:
        """Report the steps since the last report, and load the reply. `fields` are additional fields of `StepsReport`."""
        self.finish_request()
        has_update, self.has_update, since = self.has_update, False, time.monotonic()
        if has_update:
            self._norms.before_average()
            self._model.read_change()
        if has_update and self._moments is not None:
            fields["gradient_norm"] = self._moments.write(self._loop.shareable_optimizers(), self._loop.steps)
        self.ask(self._take_report(has_update=has_update, **fields), since)
        now = time.monotonic()
        if has_update and self.reply.is_rejected:
            self._model.copies.reset()
        if has_update:
            self._report_seconds = min(self._report_seconds or math.inf, now - since)
        self._report_at = now + (REPORT_SECONDS if self._loop.skips else self._report_seconds / REPORTING)
        self._times.print_news(self.reply, self._loop.plan)
        self.check_norms(self._norms)

    def check_norms(self, norms: LayerCheck) -> None:
        """Raise ClusterError if this site's data are too different for BatchNorm. A site with a smaller shift then stops too."""
        if problem := norms.after_average() or (norms.confirm() if self.reply.has_shift else ""):
            self._daemon.send(ShiftFound())
            raise ClusterError(problem, ExitCode.CONFIG)

    def end(self, **fields: Any) -> None:
        """Report the end of the loop, and load the mean. If that is the final model, also load the means of the optimizers' copies."""
        with self._model.copies.in_training_mode():
            self.report(leaves=True, **fields)
            if self.reply.has_model and not self.reply.averaged.has_longer:
                found = self._model.copies.by_role(has_masters=False)  # master weights round to the final model already
                stages = {stage_of(COPIES, role): each for role, each in found.items()}
                for stage in sorted(stages):
                    self.average(stage, stages[stage])

    def average(self, stage: int, copies: Sequence[Copy], num_updates: int = 0, *, is_local: bool = False) -> None:
        """Replace copies of the final model's tensors by their mean over the sites. `is_local` is whether other ranks lack them."""
        model, transfers = self._model, Transfers() if is_local else self._model.transfers
        transfers.to_host(places := model.places_of(copies))
        if agree(self._daemon, Offer(stage, has_weights=True, steps=num_updates), self._loop.save).has_model:
            transfers.from_host(places)
        model.read()

    def get_mean(self, seconds: float) -> Tensor | None:
        """Return the mean [d] of all replicas, or None if it takes longer than `seconds`. The shared vector then holds the replica."""
        self.finish_request()
        has_update, self.has_update, model = self.has_update, False, self._model
        vector, buffers = model.vector, model.vector[model.message.num_params :]
        with torch.inference_mode(False):
            unreported = None if has_update or model.holds_change else buffers.clone()
            if has_update:
                model.read_change()
            model.holds_change = True  # also if the daemon writes the mean
            reply = self.ask(MeanRequest(self._take_report(has_update=has_update), seconds))
            mean = vector.clone() if isinstance(reply, MeanReply) and reply.has_mean else None
            model.read()
            if unreported is not None:  # a forward pass may have changed the buffers since the last report
                buffers.copy_(unreported)
        return mean

    def save(self, read: Callable[[StateWriter], Tree]) -> None:
        """Give the daemon the state that `read` returns."""
        (report_progress := partial(self._daemon.send, WritingState()))()
        path = write_state(read, report_progress)
        self._daemon.send(StateWritten(path, self._saved_steps))

    @property
    def _saved_steps(self) -> int:
        return self._loop.steps

    # requests

    def ask(
        self, request: StepsReport | Lengths | MixGradient | MeanRequest | Total, since: float | None = None
    ) -> Message | None:
        """Send a request, and return the reply, or None if the daemon exited. `since` is when the loop began to prepare the request."""
        self.finish_request()
        since, self.awaits_reply = since or time.monotonic(), True
        self._is_pausing = isinstance(request, MeanRequest)
        self._daemon.send(request)
        if isinstance(request, StepsReport) and request.leaves and self._is_silent(PATIENT_SECONDS):
            print_notice("the training loop ended; waiting for the other peers and the averaged model")
        num_steps, reply = self._in_round, self.finish_request()
        self._times.add_wait(time.monotonic() - since, num_steps, self._model.vector.nbytes)
        return reply

    def finish_request(self) -> Message | None:
        """Wait for the reply to the open request."""
        message = None
        while self.awaits_reply:
            if self._is_silent(SLOW_SECONDS):
                self.say_once(SLOW_SITE)
            message = self._daemon.receive()
            self.awaits_reply = not isinstance(message, MixedModel | SitePlan | MixGradient | MeanReply | Total | None)
            if isinstance(message, SaveState) and not self._is_pausing:
                self._loop.save()
            elif isinstance(message, MixedModel):
                self._load(message)
        return message

    def poll(self) -> bool:
        """Handle the messages that have arrived. Return whether the daemon needs a report."""
        is_asked = False
        self.finish_request()
        while (message := self._daemon.receive(waits=False)) is not None:
            is_asked |= isinstance(message, ReportRequest)
            if isinstance(message, SaveState):
                self._loop.save()
        return is_asked

    def _is_silent(self, seconds: float) -> bool:
        return self._daemon.is_open and not self._daemon.has_message(seconds)

    def _take_report(self, **fields: Any) -> StepsReport:
        loop, report = self._loop, self._times.take()._replace(keeps_training=self._request.keep_training, **fields)
        report = report._replace(steps=loop.steps, round_id=self.reply.round_id)
        rates = () if loop.skips else tuple(self._rates.values())
        return loop.complete(report._replace(rates=rates, base_rates=tuple(self._base_rates.values())))

    def _load(self, reply: MixedModel) -> None:
        if self.reply.is_over and not reply.is_over and self._goes_beyond(reply.averaged):
            self.say_once(LONGER)
        self.reply = reply
        with self._model.copies.in_training_mode():  # a loaded state belongs to that mode too
            self._loop.load(reply, self._model.write if reply.has_model else lambda: None)
        if reply.has_model or reply.sum is not None:
            self._in_round = 0
        if reply.rates and not reply.is_outvoted:
            self.say_once(ONE_RATE if self._loop.plan.stride == 1 else LARGEST_RATE)
        if self._model.holds_change:  # the loop continues from its own model
            self._model.read()
        if reply.has_second_moments and self._moments is not None:
            self._moments.read()
