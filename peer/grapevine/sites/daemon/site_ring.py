"""Lets sites of `grapevine.Gossip` take part in the gradient ring (gradient_link.py). Their batches have different sizes and durations.

The site with the most samples per second sets the pace: a round ends with its batch. Another site that finishes earlier waits, so that a
small batch can't cut a large one short. A slower one learns when the round will end, and hands over the chunks that fit. If it comes
too late, its gradient joins a later round, with the worth of a stale one. If the sites have different classes, the
slowest one sets the pace.
"""

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from grapevine.daemon.peer import Peer
from grapevine.gossip.round_closing.grace import STRAGGLING
from grapevine.gossip.round_closing.policies import CloseReason, ClosingPolicy, Patient, RoundView
from grapevine.members.loop_progress import LoopProgress
from grapevine.sites.channel.gossip import MixedModel, ReportRequest, SiteStanding, StepsReport
from grapevine.sites.daemon.gradient_link import GradientLink
from grapevine.sites.daemon.gradient_trainer import GradientTrainer
from grapevine.sites.daemon.script_connection import ScriptConnection
from grapevine.sites.daemon.script_end import other_loops
from grapevine.sites.protocol.classes import have_different_classes
from grapevine.sites.protocol.site_standing import scheduled_ahead

#: A round is extended by at most this fraction of a step, and only for a site that is about to finish. A site plans with half of it.
GRACE: Final = 0.25


class Punctual(Patient):
    """Wraps a closing policy so that a round waits briefly for the gradient of this site.

    Args:
        grace: Called while the wrapped policy would cut the site's batch short. It gets the time at which that began, and returns the
            time until which the round stays open.
    """

    def __init__(self, policy: ClosingPolicy, grace: Callable[[float], float]) -> None:
        super().__init__(policy, float, 0.0)
        self._grace, self._cut_at = grace, dict[float, float]()

    def decide(self, view: RoundView, now: float) -> CloseReason | None:
        reason = self._policy.decide(view, now)
        self._is_extending = reason is not None and not view.own_done
        if not self._is_extending:
            return reason
        self._cut_at = {view.opened_at: self._cut_at.get(view.opened_at, now)}
        self._due = {view.opened_at: self._grace(self._cut_at[view.opened_at])}
        return reason if now >= self._due[view.opened_at] else None


class SiteRingLink(GradientLink):
    def __init__(
        self, script: ScriptConnection, peer: Peer, trainer: GradientTrainer, is_stopped: Callable[[], bool]
    ) -> None:
        super().__init__(script, peer, trainer, is_stopped)
        self._round_id, self._opened_at, self._replied_at = 0, 0.0, math.inf
        self._after, self._seconds = 0, dict[int, float]()  # by the index of an all-reduce: the time until the next one
        self._patience = 0.0  # how long after its opening this site ends a round at the earliest
        self._timer: asyncio.TimerHandle | None = None
        trainer.is_awaited = lambda: self._ring.is_awaited and time.monotonic() >= self._opened_at + self._patience

    async def _answer(self, report: StepsReport) -> MixedModel:
        if (offer := report.offer) is not None:
            if offer.weight:
                self._seconds[self._after] = time.monotonic() - self._replied_at
            self._after, self._patience = offer.key[1], self._patience_for(has_gradient=offer.weight > 0)
            self._wake_later()
            report = report._replace(offer=offer._replace(weight=offer.weight * self._batch_samples()))
        reply = await super()._answer(report)
        self._replied_at = time.monotonic()
        self._see_round()
        setter, seconds = self._pace()
        is_cut = self._peer.config.closing == "first" and setter != self._peer.peer and setter in self._ring.paces[1]
        closes_at = self._opened_at + (1 + GRACE / 2) * seconds if is_cut else math.inf
        return reply._replace(newest=self._trainer.log.newest, closes_at=closes_at)

    def _batch_samples(self) -> float:
        """Return the weight of this site's whole batch. A site that can't measure its batch assumes that its ranks are like the others."""
        site, known = self.last.site, [each for each in other_loops(self._peer.control).values() if each.batch_size]
        per_rank = sum(each.batch_size for each in known) / max(sum(each.ranks for each in known), 1) or 1.0
        own = site.batch_size or site.ranks * per_rank
        return site.weight * max([own, *(each.batch_size for each in known)]) or own

    # The schedulers that count epochs follow those of the site that sets the pace, because it makes all steps.

    def _standing(self, others: Mapping[int, LoopProgress]) -> SiteStanding:
        standing, own = super()._standing(others), self.progress
        if self._is_site or (setter := others.get(self._pace()[0])) is None:
            return standing
        # All sites apply each step at once, so the step in a record is usually behind this site's.
        return standing._replace(scheduled=scheduled_ahead(own, [*others.values(), setter._replace(steps=own.steps)]))

    def _publish(self, **changes: Any) -> None:
        before = self.progress.scheduled
        super()._publish(**changes)
        if self.progress.scheduled != before and not self._is_site and self._pace()[0] == self._peer.peer:
            now = asyncio.get_running_loop().time()
            self._peer.control.coordination.publish_loop(self.progress, now, is_urgent=True)

    # the length of a round

    def _pace(self) -> tuple[int, float]:
        """Return the site that sets the pace, and the duration of its steps. The duration is 0 while it is unknown."""
        own, sizes = self.progress, self._batch_sizes()
        others = other_loops(self._peer.control).items()
        loops = {j: each for j, each in others if each.num_left == own.num_left and not each.is_skipping}
        times = {j: each.step_seconds for j, each in (loops | {self._peer.peer: own}).items() if each.step_seconds > 0}
        setter = max(times, key=lambda j: (sizes.get(j, 0) / times[j], j), default=self._peer.peer)
        if have_different_classes((trusted := self._trusted(loops | {self._peer.peer: own})).values()):
            setter = max(times.keys() & trusted.keys(), key=lambda j: (times[j], j), default=setter)
        return setter, min(times.get(setter, 0.0), self._peer.config.round_timeout / 2)

    def _patience_for(self, *, has_gradient: bool) -> float:
        setter, seconds = self._pace()
        if self._peer.config.closing == "barrier" or (has_gradient and setter == self._peer.peer):
            return 0.0
        if not other_loops(self._peer.control):
            return 0.0
        return min(max(STRAGGLING * seconds, self.last.site.step_seconds), self._peer.config.round_timeout / 2)

    def _wake_later(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if (seconds := self._opened_at + self._patience - time.monotonic()) > 0:
            self._timer = asyncio.get_running_loop().call_later(seconds, self._peer.control.state_changed.set)

    def _see_round(self) -> None:
        if self._round_id != self._trainer.round_id:
            self._round_id, self._opened_at = self._trainer.round_id, time.monotonic()
            self._wake_later()

    def _on_round(self) -> None:
        self._see_round()
        super()._on_round()

    def grace(self, cut_at: float) -> float:
        """Tell the loop that its round is closing. Return until when the round waits for its gradient."""
        trainer, offer = self._trainer, self.last.offer
        if self._ring.is_awaited or self.has_ended or offer is None:
            return cut_at
        if trainer.is_computing and not self._is_notified:
            self._is_notified = True
            self._script.send(ReportRequest())
        until = cut_at + GRACE * self._pace()[1]
        began = self._replied_at if trainer.is_computing else time.monotonic()
        is_near = offer.key >= trainer.log.newest and began + self._seconds.get(self._after, math.inf) <= until
        return until if is_near or (not trainer.is_computing and offer.key > trainer.log.newest) else cut_at
