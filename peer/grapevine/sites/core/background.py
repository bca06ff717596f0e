"""Lets the loop of `grapevine.Gossip` train while its daemon mixes.

The loop reports the change of its model, keeps a copy `sent` on the host, and trains on. After the step in which the reply arrives, it
loads `mixed + (current - sent)`. Its next report includes `current - sent`, so each step reaches the daemon exactly once.

The size of the model decides how often it reports:

- A small model reports after each step. It waits for the reply if it has a fast edge, and otherwise after its next step.
- A large model reports as often as its links can use it, and spends at most `SHARE` of the time on the copies.
- With `local_steps`, a site reports when it would without this module, and does not wait.
"""

import time
from collections import deque
from typing import Any, Final

from grapevine.balancing.medians import median_low
from grapevine.options.plan import Workload, resolve_request
from grapevine.options.request import ClusterRequest
from grapevine.sites.channel.connection import Message
from grapevine.sites.channel.gossip import MixedModel, ReportRequest, RunStep, StepReached, StepsReport
from grapevine.sites.channel.messages import SaveState
from grapevine.sites.core.daemon_connection import DaemonConnection
from grapevine.sites.core.model_vector import ModelVector
from grapevine.sites.core.shared_model import SharedModel
from grapevine.sites.core.site import Loop, Site
from grapevine.sites.core.step_times import StepTimes
from grapevine.training.devices import synchronize

#: A model with more parameters is large. A fast network carries a smaller one within a short exchange (gossip/core/link_model.py).
SMALL: Final = 1 << 21
#: The copies of a large model take at most this fraction of the loop's time.
SHARE: Final = 0.06
#: A site reports at most this many times while its fastest edge carries one model, but need not pause for more than these seconds.
REPORTS_PER_MODEL, MAX_PAUSE = 32, 10.0
#: The loop waits for a reply that takes this many seconds longer than the interval of its reports. It may be cut off from the run.
OVERDUE_SECONDS: Final = 30.0
#: The losses of this many steps are kept for the next report.
MAX_LOSSES: Final = 1024


def can_train_on(request: ClusterRequest) -> bool:
    """Return whether the options let a loop train while it is mixed. With a barrier or with private data, the sites stay in step."""
    return not request.has_own_data and bool(resolve_request(request, Workload()).slices)


def make_site(
    daemon: DaemonConnection, request: ClusterRequest, times: StepTimes, shared: SharedModel[ModelVector], loop: Loop
) -> Site:
    """Return the site for a plan. Mixed gradients and moments belong to one step, so their loop waits for the daemon."""
    trains_on = can_train_on(request) and shared.gradients is None and shared.moments is None
    return (BackgroundSite if trains_on else Site)(daemon, request, times, shared, loop)


class BackgroundSite(Site):
    """A site that leaves its reports open. Any other request first waits for the open one."""

    def __init__(
        self,
        daemon: DaemonConnection,
        request: ClusterRequest,
        times: StepTimes,
        shared: SharedModel[ModelVector],
        loop: Loop,
    ) -> None:
        super().__init__(daemon, request, times, shared, loop)
        self._is_large = self._model.message.num_params > SMALL
        self._sent_at: float | None = None  # of the report during which the loop trains
        self._costs = deque[float](maxlen=3)  # the seconds in which the last exchanges have held the loop
        self._read_seconds = self._merge_seconds = self._interval = 0.0
        self._reported_steps, self._in_report, self._has_begun = 0, 0, False

    def poll(self) -> bool:
        if self._sent_at is None or time.monotonic() >= self._sent_at + self._patience:
            self.finish_request()
        is_asked = False
        while (message := self._daemon.receive(waits=False)) is not None:
            is_asked |= isinstance(message, ReportRequest)
            if isinstance(message, SaveState):
                self._loop.save()
            elif isinstance(message, RunStep):
                self.reply = self.reply._replace(standing=self.reply.standing._replace(**message._asdict()))
            elif isinstance(message, MixedModel):
                self.awaits_reply = False
                self._load(message)
        return is_asked

    @property
    def _patience(self) -> float:
        """For how many seconds the loop trains without the reply to a report."""
        return self._interval + OVERDUE_SECONDS if self._is_large else 0.0

    def finish_request(self) -> Message | None:
        if self._sent_at is None:
            return super().finish_request()
        since, self._merge_seconds = time.monotonic(), 0.0
        message = super().finish_request()
        self._add_wait(time.monotonic() - since - self._merge_seconds)
        return message

    def _add_wait(self, seconds: float) -> None:
        self._times.add_wait(seconds, self._in_report, self._model.vector.nbytes)

    def report_if_due(self, *, is_asked: bool) -> None:
        local_steps, is_fast = self._request.local_steps, not self.reply.seconds_per_model
        is_full = self._in_round >= local_steps
        is_due = self.is_report_due or (local_steps > 1 and (is_full or is_asked))
        # The first report tells the other sites the batch size.
        if self._loop.skips or not self._has_begun or (is_fast and not self._is_large):
            super().report_if_due(is_asked=is_asked)
            self._report_at, self._has_begun = self._report_at * self._has_begun, True
        elif self.has_update and not self.awaits_reply and (is_due or (is_full and not self._is_large)):
            self._begin_report(is_full=is_full)
        else:
            self._daemon.send(StepReached(self._loop.steps, tuple(self._rates.values()), self.facts))

    def _begin_report(self, *, is_full: bool) -> None:
        self._wait_for_device()
        since, self.has_update = time.monotonic(), False
        self._model.read_change(keeps_sent=True)
        report = self._take_report(has_update=True, is_full=is_full, trains_on=True)
        self._sent_at, self._in_report, self._is_pausing, self.awaits_reply = since, self._in_round, False, True
        self._daemon.send(report)
        self._read_seconds = time.monotonic() - since
        self._add_wait(self._read_seconds)

    def _load(self, reply: MixedModel) -> None:
        if (sent_at := self._sent_at) is None:
            super()._load(reply)
            return
        self._wait_for_device()
        since, self._sent_at, self.reply = time.monotonic(), None, reply
        if (
            reply.is_over or reply.is_rejected
        ):  # the steps since the report began from a model that the run has discarded
            self._times.take()
            self.has_update, self._in_round = False, 0
            self._loop.load(reply, self._model.write)
            if reply.is_rejected:
                self._model.copies.reset()
        elif reply.has_model:
            self._in_round -= self._in_report
            self._loop.load(reply, self._model.merge)
        else:
            self._model.continue_from_sent()
        self._merge_seconds = time.monotonic() - since
        self._add_wait(self._merge_seconds)
        self._costs.append(self._read_seconds + self._merge_seconds)
        self._interval = report_interval(median_low(self._costs), reply.seconds_per_model)
        self._report_at = sent_at + self._interval
        self._times.print_news(reply, self._loop.plan)

    def _wait_for_device(self) -> None:
        """Let the device finish the step, whose time would otherwise count as that of a copy."""
        for device in {each.device for each in self._model.parameters} if self._is_large else ():
            synchronize(device)

    def _take_report(self, **fields: Any) -> StepsReport:
        self._reported_steps = self._loop.steps
        return super()._take_report(**fields)

    @property
    def _saved_steps(self) -> int:
        """The daemon's model lacks the later steps, so a resumed run must make them again."""
        return self._reported_steps


def report_interval(copy_seconds: float, seconds_per_model: float) -> float:
    """Return the seconds between two reports, from the duration of their copies and from `MixedModel.seconds_per_model`."""
    return max(copy_seconds / SHARE, min(seconds_per_model / REPORTS_PER_MODEL, MAX_PAUSE))
