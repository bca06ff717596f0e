"""The step of a site in its run. It follows the replies of the daemon, and the schedulers follow it."""

from __future__ import annotations

import math
from typing import Final

from grapevine.sites.api.intervals import Intervals
from grapevine.sites.api.replica import refusal
from grapevine.sites.api.schedule import Schedule
from grapevine.sites.channel.gossip import MixedModel

BEYOND_SCHEDULE: Final = (
    "the scheduler follows the step of the run, which can jump, so this loop could pass the end of its "
    "schedule; iterate over gossip.steps(total), or call gossip.set_total and stop when gossip.step reaches it"
)


class Position:
    """Each rank has one. They get the same replies, so they stay equal without any communication.

    Attributes:
        step: The number of steps that the run has completed.
        total: The length of the loop.
        reply: The last one of the daemon.
        ends_run: Whether the loop has called `Gossip.end_run`.
    """

    def __init__(self, step: int, schedule: Schedule) -> None:
        self.step, self.total, self.reply = step, math.inf, MixedModel()
        self.intervals, self._schedule = Intervals(step), schedule
        self._has_total = self._keeps_training = self.ends_run = False

    def begin(self, step: int, reply: MixedModel, *, keeps_training: bool) -> int:
        """Enter the run at this step. Return by how many steps the schedulers are beyond it."""
        self.step, self.reply, self._keeps_training = step, reply, keeps_training
        self.intervals = Intervals(step)
        return self._schedule.begin(step)

    def set_total(self, total: float) -> None:
        self.total, self._has_total = total, True

    @property
    def is_over(self) -> bool:
        last = self.reply.last
        is_last = last is not None and self.step >= last and not self._keeps_training
        return self.reply.is_over or self.reply.must_end or is_last or self.ends_run

    def check_schedule(self) -> None:
        """Raise ClusterError if another step could pass the end of the schedule."""
        if self._schedule and not (self._has_total and self.step < self.total):
            raise refusal(BEYOND_SCHEDULE)

    def count_step(self) -> None:
        """Raises ClusterError if the script has not stepped its schedulers after the previous one."""
        self._schedule.check(self.step)
        self.step += 1

    def scheduled_after(self, step: int) -> int:
        """Return the step that the schedulers have reached in an iteration that began at `step`."""
        return min(self._schedule.step, step + 1)

    def follow(self, reply: MixedModel, *, is_late: bool) -> None:
        """Jump to the step of the run.

        Args:
            is_late: Whether the script has gone on since its optimizer step. Such a jump leaves the last step to the loop, so that
                `Gossip.every` sees it.
        """
        is_scheduled = is_late and self._schedule.step >= self.step
        of_run = min(max(reply.standing.step, reply.position), self.total - is_late)
        self._move(max(self.step, int(of_run)), reply, is_scheduled=is_scheduled)

    def follow_ring(self, reply: MixedModel, *, is_scheduled: bool) -> None:
        """Go to the step of this site's weights, which may be behind the run."""
        self._move(int(min(reply.position, self.total)), reply, is_scheduled=is_scheduled)

    def _move(self, step: int, reply: MixedModel, *, is_scheduled: bool) -> None:
        """Unless the script has stepped its schedulers since the optimizer, their last step is left to it."""
        self.step, self.reply = step, reply
        self._schedule.advance(step - (not is_scheduled))
