"""`algorithm="ring-all-reduce"` for `grapevine.Gossip`. All ranks run this code, and ring_leader.py has the part of rank 0."""

import math
from collections.abc import Callable
from contextlib import AbstractContextManager

from grapevine.options.request import ClusterRequest
from grapevine.sites.api.leader import SiteParts, opaque_optimizer
from grapevine.sites.api.loss_scales import LossScales
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import Replica, refusal
from grapevine.sites.api.ring_leader import ALL, Own, RingLeader
from grapevine.sites.api.ring_ranks import RingRanks, fused_scale
from grapevine.sites.api.unfreezing import NOT_IN_RING
from grapevine.sites.channel.gossip import MixedModel, SiteFacts
from grapevine.sites.core.daemon_connection import DaemonConnection
from grapevine.sites.core.optimizers import parameters_of


def sums_gradients(request: ClusterRequest, replica: Replica) -> bool:
    """Return whether a site needs a `Ring`. With local steps, or with an optimizer such as LBFGS, the ring averages models."""
    return request.sums_gradients and opaque_optimizer(request, replica.optimizers) is None


class Ring:
    """Replaces the gradients of a site by the mean of all sites.

    Args:
        without_hooks: See `RingRanks`.
        batch_size: Returns this rank's part of the samples of the first step.

    Attributes:
        is_behind: Whether the next mean exists already. It is False at first, so that the loop has defined its variables before
            an iteration without chunks.
        has_deadline: Whether a faster site will end the next loop of chunks.
    """

    _leader: RingLeader  # only on rank 0

    def __init__(
        self,
        ranks: Ranks,
        replica: Replica,
        request: ClusterRequest,
        without_hooks: Callable[[], AbstractContextManager[object]],
        batch_size: Callable[[], float],
    ) -> None:
        if name := replica.lacks_optimizer():
            raise refusal(NOT_IN_RING.format(name))
        self._parts = RingRanks(ranks, replica, without_hooks)
        self._ranks, self._replica, self._request, self._batch_size = ranks, replica, request, batch_size
        # The loop may add noise to private gradients, so they stay at the site until its optimizer runs.
        self._is_private = request.has_own_data
        self._scales: LossScales | None = None
        self._unchecked = {*range(len(replica.optimizers))}
        self._overrides: dict[int, str] | None = None  # after chunks: the settings that replace this site's own
        self._share, self.is_behind, self.has_deadline = 1.0, False, False

    def make_leader(self, daemon: DaemonConnection, parts: SiteParts, facts: SiteFacts) -> RingLeader:
        self._leader = RingLeader(daemon, self._request, parts, facts, self._parts)
        return self._leader

    def has_closed(self, chunk_seconds: float) -> bool:
        """Return whether another chunk would be too late for the round. Only rank 0 calls this."""
        return not self._is_private and self._leader.has_closed(chunk_seconds)

    def after_chunks(self, share: float, started: float) -> None:
        """Replace the gradients of all optimizers.

        Args:
            share: The part of the site's batch whose mean they are.
            started: The fraction of the chunks that have run.
        """
        if self._is_private:
            self._share = share
            return
        self._check(ALL, started)
        self._scales = self._scales or LossScales()
        scalers = self._scales.current()
        own = Own(share, scalers[0].get_scale(), may_overflow=True) if scalers else Own(share)
        (settings, has_overflowed), self.is_behind, self.has_deadline = self._ranks.lead(
            lambda: (self._leader.reduce_all(own), self._leader.is_behind, self._leader.has_deadline)
        )
        numbers = range(len(self._replica.optimizers))
        # The loop may still set its learning rate, so equal settings replace nothing.
        self._overrides = {
            n: text for n, text in zip(numbers, settings, strict=False) if text != self._parts.read_settings(n)
        }
        for scaler in scalers if has_overflowed else ():  # it will see only the mean, which is finite
            scaler.update(own.scale * scaler.get_backoff_factor())
        if settings and scalers and (factor := scalers[0].get_scale() / own.scale) != 1:  # also after a copied state
            for parameter in self._replica.parameters:
                if parameter.grad is not None:
                    parameter.grad.mul_(factor)
        for number in () if settings else numbers:
            self._drop_gradients(number, has_scaler=bool(scalers))

    def before_update(self, number: int, interval: int) -> None:
        """Prepare the step of an optimizer. `interval` is the number of this site's steps since its last one."""
        if self._overrides is not None:
            assert self._scales is not None
            self._scales.check(self._replica.optimizers[number])
            self._parts.use_settings(number, self._overrides.get(number, ""))
            return
        self._check(number)
        own = Own(self._share, fused_scale(self._replica.optimizers[number]))
        if settings := self._ranks.lead(lambda: self._leader.reduce_one(number, own, interval)).settings:
            self._parts.use_settings(number, settings[0])
        else:
            self._drop_gradients(number, has_scaler=False)

    def restore(self) -> None:
        """Return to the settings of the loop, after an optimizer."""
        for each in self._parts.settings:
            each.restore()

    def end_step(self) -> None:
        self._overrides, self._share = None, 1.0

    def skip_to(self, steps: int, *, is_in_step: bool) -> MixedModel:
        """See `RingLeader.skip_to`."""
        if not is_in_step:
            self.end_step()
        return self._ranks.lead(lambda: self._leader.skip_to(steps, is_in_step=is_in_step))

    def _check(self, number: int, started: float = 1.0) -> None:
        """Check the first gradients, and measure the batch, because already the first mean needs its weight."""
        if len(self._unchecked) == len(self._replica.optimizers):
            size = round(sum(self._ranks.all_gather(self._batch_size())) / started)
            if not self._ranks.rank:
                self._leader.facts = self._leader.facts._replace(batch_size=self._leader.facts.batch_size or size)
        for each in sorted(self._unchecked if number == ALL else self._unchecked & {number}):
            self._unchecked.remove(each)
            self._replica.require_gradients(self._replica.optimizers[each])
            self._replica.check_gradients(self._ranks, self._replica.optimizers[each])

    def _drop_gradients(self, number: int, *, has_scaler: bool) -> None:
        """Make an optimizer skip its update. A GradScaler needs an overflow for that."""
        for parameter in parameters_of(self._replica.optimizers[number]):
            is_needed = has_scaler and parameter.requires_grad
            parameter.grad = parameter.detach().clone().fill_(math.inf) if is_needed else None
