"""Tells the other sites where this site's loop ends, and why it has ended. gossip/ending.py decides what follows for them."""

import math
from collections.abc import Mapping
from typing import Final

from grapevine.members.loop_progress import ENDLESS, Claim, Reason
from grapevine.sites.api.position import Position
from grapevine.sites.api.replica import refusal
from grapevine.sites.api.site_rank import SiteRank
from grapevine.sites.api.stalls import Stalls
from grapevine.sites.channel.gossip import Total
from grapevine.sites.protocol.totals import claim_after
from grapevine.system.own_process import print_notice

OTHER_TOTAL: Final = (
    "the run has {0} steps, but this site has {1}; give it {0} steps, also in its schedule, or stop all sites and start them with the "
    "same total"
)
ADOPTED: Final = "the run has {0} steps, so this site trains to step {0} instead of {1}"


class OwnEnd:
    """Each rank has one, and only that of rank 0 reports."""

    def __init__(self, own: SiteRank, position: Position) -> None:
        self._own, self._position, self._stalls = own, position, Stalls()
        self._first: tuple[float, float, Claim] | None = None  # the loop's first total, and its outcome
        self._mean_step = -1

    def set_total(self, total: float, *, can_grow: bool = False, is_estimate: bool = False) -> float:
        """Return the total to use. All ranks make the first call, which settles it with the other sites. Raises ClusterError."""
        if self._first is None:
            self._first = (total, total, Claim.NONE) if is_estimate else (total, *self._settle(total, can_grow))
        named, settled, claim = self._first
        # A loop with several stages has no one total.
        total, claim = (settled, claim) if total == named else (total, Claim.NONE)
        self._position.set_total(total)
        self._report(total=_as_steps(total), claim=int(claim))
        return total

    def _settle(self, total: float, can_grow: bool) -> tuple[float, Claim]:
        own, proposal = self._own, Total(_as_steps(total), can_grow)
        if not proposal.steps:
            return total, Claim.NONE
        of_run = own.ranks.lead(lambda: own.leader.settle(proposal))
        if (outcome := claim_after(proposal.steps, of_run, can_grow=can_grow)) is None:
            raise refusal(OTHER_TOTAL.format(of_run, proposal.steps))
        steps, claim = outcome
        if steps == proposal.steps:
            return total, claim
        if not own.ranks.rank:
            print_notice(ADOPTED.format(steps, proposal.steps))
        return steps, claim

    def follow_run(self) -> None:
        """Let the total of another site end this loop, if it has none."""
        if self._first is None:
            self._report(total=ENDLESS)

    def see_mean(self) -> None:
        self._mean_step = self._position.step

    def see_metrics(self, values: Mapping[str, float]) -> None:
        """Record a validation, if the loop has got the mean in this step. The other sites learn of it only with the next step."""
        if self._own.ring is not None or self._mean_step == self._position.step:
            self._stalls.add(self._position.step, values)
            if not self._own.request.has_own_data:
                self._report(stall=self._stalls.longest)

    def end(self, reason: Reason | None) -> Reason:
        """Return the reason to report. Without a given one, a validation may have ended the loop."""
        step = self._position.step
        stall = self._stalls.at_end(step) if reason is None and step < self._position.total else 0
        if stall and self._own.request.has_own_data:  # the validations of a site are private
            return Reason.FOR_ALL
        self._report(stall=stall)
        return reason or Reason.OWN

    def _report(self, **facts: int) -> None:
        if not self._own.ranks.rank:
            self._own.leader.update_facts(**facts)


def _as_steps(total: float) -> int:
    return max(math.ceil(min(total, ENDLESS)), 0)
