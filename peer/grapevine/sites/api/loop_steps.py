"""What each rank does before an optimizer, after a step, and at the end of an iteration of `Gossip.steps`.

A step ends when each optimizer has run, or else with its iteration. It ends with an *exchange*: rank 0 reports the step, and all ranks
get the reply. The daemon can ask for the site's state in an exchange, but a script updates its EMA and its scaler after the optimizer. So
with registered objects, the exchange waits for the end of the iteration. Whatever needs it earlier calls `catch_up`. A ring asks for the
state only in its next step, so its exchange never waits.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from torch import nn
from torch.optim import Optimizer

from grapevine.members.site_lengths import SitePlan
from grapevine.sites.api.cadence import Cadence
from grapevine.sites.api.chunks import Chunks
from grapevine.sites.api.position import Position
from grapevine.sites.api.replica import refusal
from grapevine.sites.api.ring_ranks import fused_scale
from grapevine.sites.api.site_data import SiteData
from grapevine.sites.api.site_rank import SiteRank
from grapevine.sites.api.step_hooks import StepHooks
from grapevine.sites.api.unfreezing import NOT_MIXED, UnfrozenGradients
from grapevine.sites.channel.gossip import MixedModel
from grapevine.sites.core.optimizers import parameters_of
from grapevine.sites.core.site import common_rate
from grapevine.sites.core.step_settings import StepSettings, rate_of, with_rate
from grapevine.system.own_process import print_notice
from grapevine.training.step.optimizer_reset import reset_state

#: `iterate` raises an error after this many iterations without an optimizer step.
MAX_IDLE: Final = 1000


class LoopSteps:
    """Hooks into the optimizers until `close`. All ranks take the same branches, because they decide only by the replies of rank 0.

    Args:
        require_training: Raises ClusterError if the named call is not allowed now.
        leave: Leaves the run with a checkpoint, and then delivers a signal, unless that is 0.
    """

    shows_step = True

    def __init__(
        self,
        model: nn.Module,
        own: SiteRank,
        position: Position,
        data: SiteData,
        require_training: Callable[[str], object],
        leave: Callable[[int], object],
    ) -> None:
        self._leave = leave
        self._own, self._position, self._data, self._require_training = own, position, data, require_training
        self._settings, self._num_resets = StepSettings(), position.reply.num_resets
        self._is_iterating = self._is_exchange_due = False
        self._num_steps = 0  # in this iteration
        self._unmixed = ""  # a trained parameter that the model vector lacks. Only that of rank 0 counts
        self._cadence, self._unchecked = Cadence(len(own.replica.optimizers)), {*range(len(own.replica.optimizers))}
        own.states.read_scheduled = position.schedule.positions
        self.chunks = Chunks(model, own.ranks, lambda: 0.0 if own.daemon is None else own.daemon.waited, own.ring)
        self._unfrozen = UnfrozenGradients(own.ranks, own.replica.model, own.replica.frozen)
        restore, is_ignored = self._after_update, partial(own.replica.is_initializing, own.ranks)
        self.hooks = StepHooks(
            own.replica.optimizers, self._before_update, restore, self._after_step, is_ignored, self._has_gone_on
        )

    def close(self) -> None:
        self.hooks.close()
        self.chunks.close()
        self._unfrozen.close()

    # iterations

    def iterate(self, total: int) -> Iterator[int]:
        """See `Gossip.steps`."""
        position = self._position
        num_idle, is_over = 0, position.is_over
        while (step := position.step) < total and not is_over:
            self._is_iterating = True
            self.begin_iteration()
            try:
                yield step
            finally:
                self._is_iterating = position.is_in_iteration = False
            is_over = position.is_over  # if only the next exchange brings the end, the loop still sees the last step
            self._own.ranks.pass_by()
            self.end_iteration()
            if (num_idle := (num_idle + 1) * (position.step == step)) >= MAX_IDLE:
                raise refusal(
                    f"{MAX_IDLE} iterations of gossip.steps() made no optimizer step; accumulate gradients inside one "
                    "iteration, and pass the optimizer that updates the weights"
                )

    def begin_iteration(self) -> None:
        self._position.is_in_iteration, self._num_steps = True, 0

    @property
    def is_step_open(self) -> bool:
        """Whether some optimizers have run, and the end of this iteration will count that as its step."""
        return self._position.is_in_iteration and not (self._num_steps or self.hooks.is_between_steps)

    def end_iteration(self, *, is_step: bool = False) -> int:
        """End an iteration, and return the number of this site's steps in it.

        Args:
            is_step: Whether a framework counts it as a step, even if a GradScaler has skipped the optimizers.
        """
        own, position = self._own, self._position
        self.hooks.end_iteration()
        self._exchange_if_due()
        if not (self._num_steps or self.hooks.is_between_steps):
            self._end_step_late()
        elif not self._num_steps:
            self._skip(int(is_step or position.schedule.step > position.step), is_in_step=False)
        position.is_in_iteration = False
        position.schedule.settle(position.step)
        position.intervals.end_iteration()
        own.losses.end_iteration()
        return max(self._num_steps, int(is_step))

    def _end_step_late(self) -> None:
        """End a step in which not all optimizers have run."""
        self._is_exchange_due = True
        self.hooks.end_step()

    def _skip(self, num_steps: int, *, is_in_step: bool) -> None:
        """Count the steps in which a GradScaler has skipped the optimizers. `is_in_step` is whether the next one has begun."""
        own, position = self._own, self._position
        if own.ring is None or position.reply.is_over:
            position.count_skipped(num_steps)
            return
        # The other sites may still have made these steps.
        reply = own.ring.skip_to(position.step + num_steps, is_in_step=is_in_step)
        position.count_skipped(max(min(reply.position - position.step, num_steps), 0))
        position.follow_ring(reply, is_late=True)

    def _has_gone_on(self) -> bool | None:
        position = self._position
        return None if position.is_in_iteration else all(self._own.ranks.all_gather(position.has_gone_on))

    def _begins_step(self) -> bool:
        """Return whether the next update belongs to another iteration than the last step."""
        if len(self._own.replica.optimizers) == 1:
            return True
        return not self._num_steps if self._position.is_in_iteration else bool(self._has_gone_on())

    # the hooks

    def _before_update(self, optimizer: Optimizer, number: int) -> None:
        own, position, optimizers = self._own, self._position, self._own.replica.optimizers
        self._require_training("optimizer.step()")
        self.chunks.before_update()
        self._exchange_if_due()
        self._settings.restore()  # a closure can run several times
        if num_skipped := position.num_skipped:
            self._skip(num_skipped, is_in_step=True)
        position.schedule.settle(position.step)
        position.schedule.check_guesses(self._begins_step)
        position.schedule.check(position.step - self.hooks.follows_clock(number))
        position.note_update()
        # The other sites compare the rates of all optimizers, also of those that this step leaves out.
        for each in () if own.ranks.rank else range(len(optimizers)) if self.hooks.is_between_steps else (number,):
            own.leader.before_step(optimizers[each], each)
        own.states.complete(optimizer)
        self._unfrozen.before_update(parameters_of(optimizer))
        self._unmixed = self._unmixed or own.replica.unmixed(optimizer)  # the exchange can come after `zero_grad`
        if not own.request.has_own_data:  # a private site may train personal layers with an optimizer of its own
            self._unmixed = self._unmixed or own.replica.left_frozen.changed()
        if own.ring is None:
            self._before_own_update(optimizer, number)
        else:
            own.ring.before_update(number, self._cadence.interval(number))
        if problem := own.replica.copies.before_step(optimizer, is_mixed=own.ring is None):
            raise refusal(problem)

    def _after_update(self) -> None:
        (self._own.ring or self._settings).restore()
        if problem := self._own.replica.copies.after_step():
            raise refusal(problem)

    def _before_own_update(self, optimizer: Optimizer, number: int) -> None:
        """Without a ring, set the learning rate of this update, and mix its gradients if the plan says so."""
        own, reply, groups = self._own, self._position.reply, optimizer.param_groups
        if rate := common_rate(reply, number, rate_of(groups), SitePlan()):
            self._settings.apply(groups, with_rate(groups, rate))
        share = self.chunks.work.share if own.request.weights_samples else 1.0
        self._settings.scale_rates(groups, reply.standing.rate_scale(share))
        if number in self._unchecked:
            self._unchecked.remove(number)
            own.replica.check_gradients(own.ranks, optimizer)
        if own.mixes_gradients and not reply.is_over:
            scale, is_first = fused_scale(optimizer), self.hooks.is_between_steps
            if not own.ranks.lead(lambda: own.leader.mix_gradient(optimizer, scale, share, is_first=is_first)):
                for parameter in parameters_of(optimizer):
                    parameter.grad = None

    def _after_step(self) -> None:
        own, was_over = self._own, self._position.is_over
        self._position.count_step()
        work, self._num_steps = self.chunks.end_step(), self._num_steps + 1
        self._cadence.add_step(self.hooks.last_step)
        if not own.ranks.rank:
            own.leader.update_facts(scheduled=self._position.schedule.positions())
        own.losses.end_step(has_batch=work.started > 0)
        if work.started and own.first_batches.is_open:
            own.describe_batches(work.started, is_compared=self._data.is_compared)
        if work.started and not own.ranks.rank:
            own.leader.note_chunks(work, self.chunks.pace)
            if classes := self._data.new_classes():
                own.leader.update_facts(classes=classes)
        may_wait = self._is_iterating and own.states.has_objects and own.ring is None
        self._exchange(was_over=was_over, may_wait=may_wait and not (was_over or self._is_exchange_due))

    # the exchange

    def catch_up(self) -> None:
        """Report all updates so far, because the model is about to be replaced."""
        position = self._position
        self._exchange_if_due()
        if self.is_step_open or not (self.hooks.is_between_steps or position.is_in_iteration or self._own.ring):
            self._end_step_late()

    def _exchange_if_due(self) -> None:
        """Make the exchange that has waited for the rest of its iteration, if any."""
        if self._is_exchange_due:
            self._exchange(was_over=False)

    def _exchange(self, *, was_over: bool, may_wait: bool = False) -> None:
        """Report the last step, and follow the run. `may_wait` of rank 0 postpones that until `catch_up`."""
        own, position = self._own, self._position
        is_late, self._is_exchange_due = self._is_exchange_due, False
        reply, unmixed = own.ranks.lead(lambda: (None if may_wait else self._report_step(), self._unmixed))
        if reply is None:
            self._is_exchange_due = True
            return
        if own.ring is None:
            # Only a loop that can see the step may choose its optimizers by it.
            position.follow(reply, is_late=is_late, allowed=self._cadence.allowed if self.shows_step else int)
        else:
            own.ring.end_step()
            position.follow_ring(reply, is_late=is_late)
        self.chunks.begin_step(position.step, reply.standing.pacemaker)
        self._data.after_step(position.step, reply.standing, is_described=not own.first_batches.is_open)
        if reply.num_resets > self._num_resets:  # it has returned from the quarantine
            for each in own.replica.optimizers:
                reset_state(each)
        self._num_resets = reply.num_resets  # it falls if the daemon starts again
        is_news = position.is_over and not (was_over or position.ends_run)
        if is_news and position.step < position.total - is_late and not own.ranks.rank:
            who = "the operator has" if reply.must_end else "the other sites have"
            print_notice(f"{who} ended the run, so the steps after step {position.step} do not count")
        if reply.signal or unmixed:
            self._leave(reply.signal)
        if unmixed:
            raise refusal(NOT_MIXED.format(unmixed))

    def _report_step(self) -> MixedModel:
        own, position = self._own, self._position
        return own.leader.after_step(position.step, position.total)._replace(signal=own.signals.held)
