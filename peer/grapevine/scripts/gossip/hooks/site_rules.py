"""Keeps federated sites with different dataset sizes in lockstep. The protocol is in sites/protocol/lockstep.py."""

from collections.abc import Callable
from functools import cache
from typing import Final
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from grapevine.members.loop_progress import LEAD
from grapevine.members.site_lengths import Lengths, SitePlan
from grapevine.options.request import ClusterRequest
from grapevine.scripts.gossip.hooks.first_inputs import FirstInputs
from grapevine.scripts.gossip.hooks.life_cycle import SKIPPING_TO_END
from grapevine.scripts.gossip.hooks.participant import Participant, trained_ids
from grapevine.scripts.gossip.hooks.training_length import planned_steps
from grapevine.scripts.runtime.loader.batches import Batches
from grapevine.scripts.runtime.loader.position import Phase
from grapevine.scripts.runtime.step_gradients.site_hooks import SiteGradients
from grapevine.sites.channel.gossip import OLD_RUN
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice, print_warning

#: A site may skip at most this multiple of its completed steps, unless it planned more.
SPARE_FACTOR: Final = 100
#: A script may begin or cease to use an optimizer this many times inside a loop.
MAX_CHANGES: Final = 2
#: Rounding can cost the smallest site one step, which ends the run sooner. The others may then lack this fraction of the steps made.
MAX_ROUNDING: Final = 0.1
#: A gradient of at most this many samples gets a warning.
FEW_SAMPLES: Final = 4

TINY_BATCH: Final = (
    "this site is about to send an update from only {:.0f} sample(s), which the other sites may be able to reconstruct; use larger "
    "batches or gradient accumulation, and drop_last=True"
)
FOLLOWS: Final = (
    "the largest site runs {0:.3g} times as many steps, so this site contributes a batch to one in {0:.3g} steps and "
    "only applies the other sites' updates in between"
)
INTERMITTENT: Final = (
    "an optimizer runs in only some of the steps, which is not supported for sites of different sizes; give all sites the same "
    "number of batches, with RandomSampler(data, num_samples=N) or by adjusting the batch sizes"
)
OLD_CHECKPOINT: Final = (
    "a run of an earlier release treats all sites as equally large; if they differ in size, use a new --checkpoint"
)
IGNORED: Final = (
    "--site-steps has no effect, because another site does not know its number of steps; set it at all sites"
)
UNKNOWN: Final = (
    "the number of training steps is unknown; set --site-steps unless all sites run the same number of steps"
)
CUT_SHORT: Final = (
    "the model includes only {0} of this site's {1} steps, because another site finished first; give all sites the same epochs "
    "and no time limit, or each its own --site-steps ({1} here), or more if this script stopped early. With --keep-training this "
    "site trains on, but the model may then forget the data of a finished site"
)
JOINED_LATE: Final = (
    "this site joined after much smaller sites had set the number of updates, so they will finish before it is "
    "halfway through its steps; start the run with the largest site"
)
STOPPED: Final = (
    "another site finished after step {}, so this site skips its remaining steps, and the metrics that it reports "
    "for them are wrong"
)
LEFT_OUT: Final = (
    "this site left out its last {} steps, so that the model does not forget the data of a site that had finished. If no script "
    "stopped early, set --site-steps; to run these steps anyway, add --keep-training"
)
NEVER_ENDS: Final = (
    "another site finished, but this training loop does not end while its steps are skipped; limit its number of "
    "steps, or add --keep-training"
)


class SiteRules:
    """Keeps the script of a site in step with the other sites.

    Args:
        end_loop: Ends the training loop, and loads the global model.

    Attributes:
        planned: The steps of the current loop, or 0 if they are unknown.
        failure: Why the script lacks the result of its training, or None.
    """

    def __init__(
        self, request: ClusterRequest, gradients: SiteGradients, batches: Batches, end_loop: Callable[[], object]
    ) -> None:
        self.planned = 0
        self.first_inputs = FirstInputs()
        self.failure: ClusterError | None = None
        self._request, self._gradients, self._batches, self._end_loop = request, gradients, batches, end_loop
        self._num_made = self._num_own = self._num_left_out = 0
        self._min_shared_limit = 0  # the run can't have made more steps than a limit that all sites share
        self._is_planned_by_all = False
        self._stepped = WeakKeyDictionary[Optimizer, None]()  # in the current step of the script, in order
        self._num_dispensable = float(LEAD)
        self._samples = 1.0
        self._warn_once = cache(print_warning)

    def samples_of_step(self, *, is_following: bool) -> float:
        """Return the sample count to report to the other sites for this step. A step without a batch repeats the last count."""
        if is_following:
            return self._samples
        samples = self._batches.samples_of_step()
        is_skipped = not samples and self._batches.num_whole
        if not is_skipped:  # the size of a Poisson batch must stay secret, also if it is 0
            self._samples = samples = self._batches.expected_size or samples or self._samples
        return samples

    def before_step(self, script: Participant, samples: float, planned: int) -> None:
        """Apply the rules before each global step. Raises ClusterError.

        Args:
            planned: The loop's number of steps, used if it can't be determined now.
        """
        count, last = script.count, script.reply.last
        if count.num_changes > MAX_CHANGES and count.plan.max_stride > 1:
            raise ClusterError(INTERMITTENT, ExitCode.CONFIG)
        if last is not None and count.steps >= last and not (script.skips or self._request.keep_training):
            self._num_made, self._num_own = round(count.in_loop * count.plan.stride), count.in_loop
            self._min_shared_limit = last - count.loop_start - LEAD
            self._is_planned_by_all = bool(count.plan.longest.planned)
            rounding = min(count.plan.max_stride, MAX_ROUNDING * self._num_made)
            self._num_dispensable = max(LEAD, rounding / count.plan.stride)
            self._end_loop()
            script.stop()
            print_notice(STOPPED.format(last))
        elif count.in_loop == 1 and script.life_cycle not in SKIPPING_TO_END:
            self._agree_on_plan(script, planned)
        if count.is_following:
            return
        self._stepped.clear()
        if not self._batches.knows_sizes:
            samples = self.first_inputs.num_samples
        self.first_inputs.is_complete = True
        samples *= max(self._request.local_steps // count.plan.stride, 1)
        if 0 < samples <= FEW_SAMPLES and not script.skips:
            self._warn_once(TINY_BATCH.format(samples))

    def after_step(self, script: Participant, optimizer: Optimizer) -> None:
        """Apply the other sites' updates until this site's next batch is due, so that each gradient is computed at the newest weights."""
        count = script.count
        if count.is_following or count.plan.stride == 1:
            return
        self._stepped[optimizer] = None
        count.is_following = True
        try:
            while count.must_follow and script.takes_part:
                for each in self._stepped:
                    self._gradients.step_without_batch(each)
        finally:
            count.is_following = False

    def leave_out(self, script: Participant, optimizer: Optimizer) -> None:
        """Skip a step because another site ended the training. Raises ClusterError if the loop appears to be infinite."""
        if script.count.add_step(trained_ids(optimizer)) and not script.count.is_following:
            self._num_left_out += 1
        self._batches.skip()
        num_skipped = script.count.in_loop
        if num_skipped > max(SPARE_FACTOR * (self._num_made + 1), 2 * self.planned):
            raise ClusterError(NEVER_ENDS, ExitCode.CONFIG)

    def end_stopped_loop(self, script: Participant, *, has_run_out: bool) -> None:
        """Fail if another site has cut this loop short, unless the script would have stopped early anyway.

        Skipped steps do not improve the model. So a script with early stopping leaves its loop after one of its next validations.
        Its patience is at most the steps that this site has made. If the loop ends inside an epoch and before its planned length, the
        patience may count the run's steps. Without a planned length, such an end is as likely to be the site's own step limit.
        """
        num_skipped, num_made = script.count.in_loop, self._num_own
        num_steps = num_made + num_skipped
        is_early = not has_run_out and not 0 < self.planned <= num_steps
        max_patience = self._num_made if self.planned and not self._batches.ends_epoch else num_made
        has_stalled = is_early and self._batches.phase is Phase.EVALUATION and num_skipped <= max_patience
        # A limit that all sites share counts the steps of the run. Any other end of the loop counts those of this site.
        is_as_planned = self._is_planned_by_all and num_steps == self.planned
        has_own_end = has_run_out or is_as_planned or num_steps < self._min_shared_limit
        num_lacking = num_skipped if has_own_end else num_steps - self._num_made
        if num_lacking > self._num_dispensable and not has_stalled:
            self.failure = ClusterError(CUT_SHORT.format(num_made, num_steps), ExitCode.INCOMPLETE)

    def close(self) -> None:
        if self._num_left_out and self.failure is None:
            print_warning(LEFT_OUT.format(self._num_left_out))

    def _agree_on_plan(self, script: Participant, planned: int) -> None:
        batches, given = self._batches, self._request.site_steps
        self.planned = given or planned_steps(self._gradients.optimizers, has_epochs=batches.is_looped) or planned
        plan = script.site.ask(own := Lengths(self.planned, batches.epoch, batches.is_looped))
        if plan == OLD_RUN:
            script.site.say_once(OLD_CHECKPOINT)
        elif isinstance(plan, SitePlan):
            script.count.plan = plan
            if given and not plan.longest.planned:
                print_warning(IGNORED)
            if own.steps > 2 * plan.longest.steps > 0 and bool(own.planned) == bool(plan.longest.planned):
                self.failure = None if self._request.keep_training else ClusterError(JOINED_LATE, ExitCode.INCOMPLETE)
                print_warning(JOINED_LATE)
            elif not plan.longest.steps:
                script.site.say_once(UNKNOWN)
            elif plan.stride > 1:
                script.site.say_once(FOLLOWS.format(plan.stride))
