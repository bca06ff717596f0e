"""The step of a site in its run. It follows the replies of the daemon, and the schedulers follow it."""

import math
from collections.abc import Callable

from grapevine.sites.api.intervals import Intervals
from grapevine.sites.api.schedule import Schedule
from grapevine.sites.channel.gossip import MixedModel


class Position:
    """Each rank has one. They get the same replies, so they stay equal without any communication.

    Attributes:
        step: The number of steps that the run has completed.
        total: The length of the loop.
        reply: The last one of the daemon.
        ends_run: Whether the loop has called `Gossip.end_run`.
        is_in_step: Whether an optimizer has run, and the step has not ended yet.
        is_in_iteration: Whether `Gossip.steps` or a framework will report the end of the current iteration.
    """

    def __init__(self, step: int, schedule: Schedule) -> None:
        self.step, self.total, self.reply = step, math.inf, MixedModel()
        self.intervals, self.schedule = Intervals(step), schedule
        self.is_in_step = self.is_in_iteration = self._keeps_training = self.ends_run = False
        self._was_read: bool | None = None  # since the last optimizer; None if the loop does not depend on the step

    def begin(self, step: int, reply: MixedModel, *, keeps_training: bool) -> int:
        """Enter the run at this step. Return by how many steps the schedulers are beyond it."""
        own_step, self.step, self.reply, self._keeps_training = self.step, step, reply, keeps_training
        self.intervals = Intervals(step)
        return self.schedule.begin(own_step, step, reply.standing.scheduled)

    def set_total(self, total: float) -> None:
        self.total = self.schedule.total = total
        self._was_read = bool(self._was_read)

    @property
    def is_over(self) -> bool:
        last = self.reply.last
        is_last = last is not None and self.step >= last and not self._keeps_training
        return self.reply.is_over or self.reply.must_end or is_last or self.ends_run

    # loops whose iterations are unknown

    def read(self) -> int:
        """Return the step for the script, with those that a GradScaler has skipped since the last optimizer."""
        self._was_read = True
        return self.step + self.num_skipped

    @property
    def num_skipped(self) -> int:
        """After an overflow, a GradScaler skips the optimizer, but the script steps its scheduler."""
        if self.is_in_step or self.is_in_iteration:
            return 0
        return int(max(min(self.schedule.step, self.total) - self.step, 0))

    def note_update(self) -> None:
        self.is_in_step, self._was_read = True, self._was_read and False

    @property
    def has_gone_on(self) -> bool:
        """Whether another iteration seems to have begun since the last optimizer. An inner loop does not ask for the step."""
        return self._was_read is not False or self.schedule.step > self.step

    # steps

    def count_step(self) -> None:
        self.schedule.count_step(self.step)
        self.step, self.is_in_step = self.step + 1, False

    def count_skipped(self, num_steps: int) -> None:
        self.schedule.count_skipped(num_steps)
        self.step += num_steps

    def follow(self, reply: MixedModel, *, is_late: bool, allowed: Callable[[int], int] = int) -> None:
        """Jump to the step of the run.

        Args:
            is_late: Whether the script has gone on since its optimizer step. Such a jump leaves the last step to the loop, so that
                `Gossip.every` sees it.
            allowed: Returns the part of a jump that the loop can make before the end of the run.
        """
        of_run, end = max(reply.standing.step, reply.position), self.total - is_late
        jump = end - self.step if of_run >= end else allowed(max(of_run - self.step, 0))
        self._move(self.step + int(max(jump, 0)), reply, is_late=is_late)

    def follow_ring(self, reply: MixedModel, *, is_late: bool) -> None:
        """Go to the step of this site's weights, which may be behind the run."""
        self._move(int(min(reply.position, self.total)), reply, is_late=is_late)

    def _move(self, step: int, reply: MixedModel, *, is_late: bool) -> None:
        """Unless the script has stepped its schedulers since the optimizer, their last step is left to it."""
        is_scheduled, is_jump = is_late and self.schedule.step >= self.step, step > self.step
        self.step, self.reply = step, reply
        self.schedule.follow(step - (not is_scheduled), reply.standing.scheduled, is_jump=is_jump)
