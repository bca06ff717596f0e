"""Limits the time for which a site on a slow link waits for means, by the rule for the validations of a task."""

import math
import time
from collections.abc import Callable
from typing import Final

from grapevine.balancing.evaluation_pace import SHARE, Pace
from grapevine.sites.channel.gossip import MixedModel
from grapevine.system.own_process import print_notice

TOO_SLOW: Final = (
    f"on this link, the mean of all sites would take more than {SHARE:.0%} of the time, so only some evaluations get it; "
    "the final model is always the mean"
)


class MeanPace:
    """Decides on rank 0 whether to request a mean, and for how long to wait."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._pace, self._now, self._has_said = Pace(), now, False
        self._began = self._ended = now()

    def show(self, show_mean: Callable[[float], bool], timeout: float, reply: MixedModel) -> bool:
        """Call `show_mean` with a timeout if the budget allows it. Return whether the model holds the mean."""
        if not reply.seconds_per_model and (reply.slow_edge is None or reply.slow_edge.cause == "host"):
            return show_mean(timeout)
        pace, began, is_shown = self._pace, self._now(), False
        if (pause := began - self._ended) >= pace.pause:
            is_shown = show_mean(min(timeout, math.inf if pace.limit is None else SHARE * pause))
            self._ended = self._now()
            if is_shown:
                pace.finished(self._ended - began, began - self._began)
            else:
                pace.interrupted(self._ended - began)
        if not (is_shown or self._has_said):
            self._has_said = True
            print_notice(TOO_SLOW)
        return is_shown
