"""The script's part of the rules by which sites end together (grapevine/protocols/gossip/scripts/lockstep.py)."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from torch.optim import LBFGS, Optimizer

from grapevine.channel.gossip import OLD_RUN, Lengths
from grapevine.options.request import ClusterRequest
from grapevine.script.daemon_connection import ClusterError
from grapevine.script.gossip.participant import Participant, trained_ids
from grapevine.script.gossip.training_length import IGNORED, describe, planned_steps
from grapevine.script.loader.batches import Batches
from grapevine.script.step_gradients.hooks import Gradients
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
#: If a site accumulates more gradients than MANY, all get a warning. Sizes that differ by a smaller factor than UNEQUAL hardly matter.
MANY, UNEQUAL = 12, 1.2
FEW_STEPS: Final = (
    "the smallest site sets the number of steps, so the model gets {:.0f} times fewer than the largest site makes alone, and may learn too "
    "little; give the smallest site smaller batches, or repeat its data with RandomSampler(data, num_samples=N)"
)
COUNTS_STEPS: Final = (
    "the model has got too few steps: the large site has accumulated by the length of its epoch, but the script counts steps; repeat the "
    "run with --site-steps {} at all sites"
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
    """end_loop: gets the common model. planned: the steps of the present loop, or 0. num_left_out: after other sites had ended.

    warning: for the summary, or empty. failure: why the script lacks the result of its training."""

    def __init__(
        self, request: ClusterRequest, gradients: Gradients, batches: Batches, end_loop: Callable[[], object]
    ) -> None:
        self.planned = self.num_left_out = self._limit = 0
        self.warning, self._largest = "", 1.0  # as in `Mixed`
        self.failure: ClusterError | None = None
        self._by_epochs = False
        self._num_own, self._of_largest = 0, math.inf  # the steps of two scripts in a loop that was cut short
        self._request, self._gradients, self._batches, self._end_loop = request, gradients, batches, end_loop

    def before_step(self, site: Participant, planned: int) -> None:
        """Call this before each step of the script. planned: its steps, unless they can be found now. Raises ClusterError."""
        count, last = site.count, site.mixed.last
        if site.mixed.largest > max(self._largest, MANY):
            self.warning = FEW_STEPS.format(site.mixed.largest)
            print_warning(self.warning)
        self._largest = max(self._largest, site.mixed.largest)
        if count.num_changes > MAX_CHANGES and self._largest > 1:
            raise ClusterError(INTERMITTENT, ExitCode.CONFIG)
        if last is not None and count.steps >= last and not (site.skips or self._request.keeps_training):
            self._limit = max(SPARE_FACTOR * (count.in_loop + 1), 2 * self.planned)
            if self._by_epochs and self._largest > UNEQUAL * count.accumulation:
                self._num_own, self._of_largest = count.in_loop, (last + 0.5) * self._largest
            self._end_loop()
            site.is_stopped = True
            print_notice(STOPPED.format(last))
        elif count.in_loop == 1 and not site.is_over:
            self._agree_on_length(site, planned)

    def leave_out(self, site: Participant, optimizer: Optimizer) -> None:
        """Handle a step after the end of another site. Raises ClusterError."""
        if site.count.add_step(trained_ids(optimizer)):
            self.num_left_out, self._num_own = self.num_left_out + 1, self._num_own + 1
        self._batches.skip()
        if site.count.in_loop > self._limit:
            raise ClusterError(NEVER_ENDS, ExitCode.CONFIG)

    def end_stopped_loop(self) -> None:
        """Set `failure` if the epochs were the wrong measure: this loop has broken off after as many steps as that of a larger site.

        Equal numbers alone prove nothing, because a site of 4 times the size can stop early after a quarter of its epochs."""
        if abs(self._num_own - self._of_largest) <= self._largest / 2 + 1 and self._batches.is_inside_epoch:
            self.failure = ClusterError(COUNTS_STEPS.format(self._num_own), ExitCode.INCOMPLETE)
        self._of_largest = math.inf

    def _agree_on_length(self, site: Participant, planned: int) -> None:
        optimizers, self._largest = self._gradients.optimizers, 1.0
        self.planned = self._request.site_steps or planned_steps(optimizers) or planned
        own = Lengths() if has_line_search(optimizers) else Lengths(self.planned, self._batches.epoch)
        if (shortest := site.ask(own)) == OLD_RUN:
            site.say_once(OLD_CHECKPOINT)
        elif isinstance(shortest, Lengths):
            site.count.accumulation, self._by_epochs = own.over(shortest), not shortest.planned
            if self._request.site_steps and not shortest.planned:
                print_warning(IGNORED)
            if sentence := describe(own, shortest):
                site.say_once(sentence)
