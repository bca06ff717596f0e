"""What each rank does before an optimizer, after a step, and at the end of an iteration of `Gossip.steps`.

Each step ends with an *exchange*: rank 0 reports the step, and all ranks get the reply. The daemon can ask for the site's state in an
exchange, but a script updates its EMA and its scaler after the optimizer. So with registered objects, the exchange waits for the end of the
iteration. Whatever needs it earlier calls `catch_up`. A ring asks for the state only in its next step, so its exchange never waits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from torch import nn
from torch.optim import Optimizer

from grapevine.members.site_lengths import SitePlan
from grapevine.sites.api.chunks import Chunks
from grapevine.sites.api.position import Position
from grapevine.sites.api.replica import refusal
from grapevine.sites.api.ring_ranks import fused_scale
from grapevine.sites.api.site_data import SiteData
from grapevine.sites.api.site_rank import SiteRank
from grapevine.sites.api.step_hooks import StepHooks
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
        leave: Leaves the run after a signal, and delivers that.
    """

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
        self._has_stepped = self._is_iterating = self._is_exchange_due = False
        self.chunks = Chunks(model, own.ranks, lambda: 0.0 if own.daemon is None else own.daemon.waited, own.ring)
        restore, is_ignored = self._after_update, partial(own.replica.is_initializing, own.ranks)
        self.hooks = StepHooks(own.replica.optimizers, self._before_update, restore, self._after_step, is_ignored)

    def close(self) -> None:
        self.hooks.close()
        self.chunks.close()

    # iterations

    def iterate(self, total: int) -> Iterator[int]:
        """See `Gossip.steps`."""
        position = self._position
        num_idle, is_over = 0, position.is_over
        while (step := position.step) < total and not is_over:
            self._is_iterating = True
            try:
                yield step
            finally:
                self._is_iterating = False
            is_over = position.is_over  # if only the next exchange brings the end, the loop still sees the last step
            self._end_iteration(step)
            if (num_idle := (num_idle + 1) * (position.step == step)) >= MAX_IDLE:
                raise refusal(
                    f"{MAX_IDLE} iterations of gossip.steps() made no optimizer step; accumulate gradients inside one "
                    "iteration, and pass the optimizer that updates the weights"
                )

    def _end_iteration(self, step: int) -> None:
        """End an iteration that began at this step."""
        own, position = self._own, self._position
        own.ranks.pass_by()
        self.catch_up()
        position.intervals.end_iteration()
        own.losses.end_iteration()
        self.hooks.end_iteration()
        # After an overflow, a GradScaler skips the optimizer, but the script steps its scheduler.
        if own.ring is None or position.reply.is_over:
            position.step = max(position.step, position.scheduled_after(step))
        elif position.step == step:  # the other sites may still have made a step
            has_stepped = not self.hooks.is_between_steps
            reply = own.ring.end_iteration(position.scheduled_after(step), has_stepped=has_stepped)
            position.follow_ring(reply, is_scheduled=True)

    # the hooks

    def _before_update(self, optimizer: Optimizer, number: int) -> None:
        own = self._own
        self._require_training("optimizer.step()")
        self.chunks.require_ended("optimizer.step()")
        self.catch_up()
        self._position.check_schedule()
        self._settings.restore()  # a closure can run several times
        if not own.ranks.rank:
            own.leader.before_step(optimizer, number)
        if own.ring is None:
            self._before_own_update(optimizer, number)
        else:
            own.ring.before_update(number)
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
        if not self._has_stepped:
            own.replica.check_gradients(own.ranks, optimizer)
        if own.mixes_gradients and not reply.is_over:
            scale, is_first = fused_scale(optimizer), self.hooks.is_between_steps
            if not own.ranks.lead(lambda: own.leader.mix_gradient(optimizer, scale, share, is_first=is_first)):
                for parameter in parameters_of(optimizer):
                    parameter.grad = None

    def _after_step(self) -> None:
        own, was_over = self._own, self._position.is_over
        self._position.count_step()
        work, self._has_stepped = self.chunks.end_step(), True
        own.losses.end_step(has_batch=work.started > 0)
        if work.started and own.first_batches.is_open:
            own.describe_batches(work.started, is_compared=self._data.is_compared)
        if work.started and not own.ranks.rank:
            own.leader.note_chunks(work, self.chunks.pace)
        may_wait = self._is_iterating and own.states.has_objects and own.ring is None
        self._exchange(was_over=was_over, may_wait=may_wait and not was_over)

    # the exchange

    def catch_up(self) -> None:
        """Make the exchange that has waited for the rest of its iteration, if any."""
        if self._is_exchange_due:
            self._exchange(was_over=False)

    def _exchange(self, *, was_over: bool, may_wait: bool = False) -> None:
        """Report the last step, and follow the run. `may_wait` of rank 0 postpones that until `catch_up`."""
        own, position = self._own, self._position
        is_late, self._is_exchange_due = self._is_exchange_due, False
        reply = own.ranks.lead(lambda: None if may_wait else self._report_step())
        if reply is None:
            self._is_exchange_due = True
            return
        if own.ring is None:
            position.follow(reply, is_late=is_late)
        else:
            own.ring.end_step()
            position.follow_ring(reply, is_scheduled=False)
        self.chunks.begin_step(position.step, reply.standing.pacemaker)
        self._data.after_step(position.step, reply.standing, is_described=not own.first_batches.is_open)
        if reply.num_resets > self._num_resets:  # it has returned from the quarantine
            for each in own.replica.optimizers:
                reset_state(each)
        self._num_resets = reply.num_resets  # it falls if the daemon starts again
        if position.is_over and not was_over and position.step < position.total - is_late and not own.ranks.rank:
            who = "the operator has" if reply.must_end else "the other sites have"
            print_notice(f"{who} ended the run, so the steps after step {position.step} do not count")
        if reply.signal:
            self._leave(reply.signal)

    def _report_step(self) -> MixedModel:
        own, position = self._own, self._position
        return own.leader.after_step(position.step, position.total)._replace(signal=own.signals.held)
