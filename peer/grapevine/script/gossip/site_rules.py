"""The script's part of the rules by which sites end together (grapevine/members/lockstep.py)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from torch.optim import LBFGS, Optimizer

from grapevine.options.request import ClusterRequest
from grapevine.script.daemon_connection import ClusterError
from grapevine.script.gossip.participant import Participant, trained_ids
from grapevine.script.gossip.training_length import IGNORED, describe, planned_steps
from grapevine.script.split.batches import Batches
from grapevine.script.split.gradients import Gradients
from grapevine.sharing.channel import OLD_RUN, Lengths
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice, print_warning

#: A site leaves out at most so many times the steps that it has made, unless it has planned more.
SPARE_FACTOR: Final = 100
#: A script may begin or cease to use an optimizer so many times inside a loop.
MAX_CHANGES: Final = 2
INTERMITTENT: Final = (
    "an optimizer makes only some of the steps, so a large site can't accumulate; give all sites equally many batches, with "
    "RandomSampler(data, num_samples=N) or with other batch sizes"
)
OLD_CHECKPOINT: Final = (
    "a run of an earlier release does not accumulate; if the sites differ in size, use a new --checkpoint"
)
STOPPED: Final = (
    "another site has ended after step {}, so this one skips its further steps, and its figures for them are wrong"
)
NEVER_ENDS: Final = (
    "another site has ended, but this training loop does not end without further steps; end it after a number of steps, or add "
    "--keep-training"
)


def has_line_search(optimizers: list[Optimizer]) -> bool:
    """Such an optimizer needs the loss of its gradient, so it makes its own steps."""
    return any(isinstance(each, LBFGS) for each in optimizers)


class SiteRules:
    """end_loop: gets the common model. planned: the steps of the present loop, or 0. num_left_out: after other sites had ended."""

    def __init__(
        self, request: ClusterRequest, gradients: Gradients, batches: Batches, end_loop: Callable[[], object]
    ) -> None:
        self.planned = self.num_left_out = self._limit = 0
        self._are_unequal = False
        self._request, self._gradients, self._batches, self._end_loop = request, gradients, batches, end_loop

    def before_step(self, site: Participant, planned: int) -> None:
        """Call this before each step of the script. planned: its steps, unless they can be found now. Raises ClusterError."""
        count, last = site.count, site.mixed.last
        self._are_unequal |= site.mixed.largest > 1
        if count.num_changes > MAX_CHANGES and self._are_unequal:
            raise ClusterError(INTERMITTENT, ExitCode.CONFIG)
        if last is not None and count.steps >= last and not (site.skips or self._request.keeps_training):
            self._limit = max(SPARE_FACTOR * (count.in_loop + 1), 2 * self.planned)
            self._end_loop()
            site.is_stopped = True
            print_notice(STOPPED.format(last))
        elif count.in_loop == 1 and not site.is_over:
            self._agree_on_length(site, planned)

    def leave_out(self, site: Participant, optimizer: Optimizer) -> None:
        """Handle a step after the end of another site. Raises ClusterError."""
        self.num_left_out += site.count.add_step(trained_ids(optimizer))
        self._batches.skip()
        if site.count.in_loop > self._limit:
            raise ClusterError(NEVER_ENDS, ExitCode.CONFIG)

    def _agree_on_length(self, site: Participant, planned: int) -> None:
        optimizers, self._are_unequal = self._gradients.optimizers, False
        self.planned = self._request.site_steps or planned_steps(optimizers) or planned
        own = Lengths() if has_line_search(optimizers) else Lengths(self.planned, self._batches.epoch)
        if (shortest := site.ask(own)) == OLD_RUN:
            site.say_once(OLD_CHECKPOINT)
        elif isinstance(shortest, Lengths):
            site.count.accumulation = own.over(shortest)
            if self._request.site_steps and not shortest.planned:
                print_warning(IGNORED)
            if sentence := describe(own, shortest):
                site.say_once(sentence)
