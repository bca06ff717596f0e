"""Shows the metrics that the loops of a run report with `log_metrics`, as a task's peer shows its validations.

Each site publishes its latest result in its record. All sites show the same one: that of the highest step. Within a step, the mean goes
before a replica, and then the lowest id wins. A site with private data publishes nothing, and shows only its own results.
"""

import asyncio
import math
from collections.abc import Mapping
from typing import Final

from grapevine.daemon.control_links import ControlLinks
from grapevine.members.records import State
from grapevine.members.validation import MEAN, REPLICA, Validation, metric_name
from grapevine.monitoring.web.cluster_monitor import ClusterMonitor
from grapevine.sites.channel.gossip import MetricsReport

#: A site publishes at most one result in this many seconds, because its record goes to all peers at once.
PUBLISH_SECONDS: Final = 1.0


def validation_of(values: Mapping[str, float], peer: int, step: int, *, is_mean: bool) -> Validation:
    """Return the record of a loop's metrics. Its `number` and `round` are the step. Without a loss, that is NaN."""
    others = dict(values)
    loss = others.pop(name) if (name := metric_name("loss", others)) else math.nan
    name = metric_name("accuracy", others)
    accuracy = others.pop(name) if name and not others[name] > 1 else None  # a percentage is no ratio
    model = MEAN if is_mean else REPLICA
    return Validation(step, peer, model, step, 0, 0.0, loss, accuracy, (*others.items(),)).shortened()


def _rank(seen: Validation) -> tuple[int, bool, int]:
    return seen.number, seen.model == MEAN, -seen.peer


class LoopValidations:
    """One site's view of the results. It is the `Validates` of the metrics.

    Attributes:
        shown: The result for the web page and the metrics.
    """

    seconds = best = None

    def __init__(self, control: ControlLinks, monitor: ClusterMonitor, *, is_private: bool) -> None:
        self.shown: Validation | None = None
        self._control, self._monitor, self._is_private = control, monitor, is_private
        self._own: Validation | None = None
        self._timer: asyncio.TimerHandle | None = None

    def add(self, report: MetricsReport, seconds: float) -> None:
        """Take the metrics of this site's loop. They join earlier ones of the same step and model."""
        values, own = dict(report.values), self._own
        seen = validation_of(values, self._control.peer, report.step, is_mean=report.is_mean)
        if own is not None and _rank(seen) < _rank(own):
            return
        if own is not None and _rank(seen) == _rank(own):
            loss = own.loss if math.isnan(seen.loss) else seen.loss
            accuracy = own.accuracy if seen.accuracy is None else seen.accuracy
            metrics = dict(own.metrics) | dict(seen.metrics)
            seen = seen._replace(loss=loss, accuracy=accuracy, metrics=(*metrics.items(),)).shortened()
        self._own = seen
        self.update(seconds)
        if self._timer is None:
            self.publish()

    def publish(self) -> None:
        """Put the latest result into this peer's record, unless it is there already."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer, record = None, self._control.coordination.members.own
        if not self._is_private and record.validation is not self._own and record.state <= State.FINISHED:
            self._timer = asyncio.get_running_loop().call_later(PUBLISH_SECONDS, self.publish)
            self._control.announce(record.state, validation=self._own)

    def update(self, seconds: float) -> None:
        """Look for a newer result. `seconds` is how long this peer has trained."""
        held, peer = self._control.coordination.members.held, self._control.peer
        others = [] if self._is_private else [each.member.validation for j, each in held.items() if j != peer]
        newest = max(filter(None, (self._own, *others, self.shown)), key=_rank, default=None)
        if newest is not None and newest is not self.shown:
            self.shown, curve = newest, self._monitor.validations
            if curve and curve[-1].number == newest.number:  # a step has one point
                seconds = curve.pop().seconds
            self._monitor.add_validation(newest._replace(seconds=seconds), 0.0)
