"""Settles the total of a site of `grapevine.Gossip` before its first step. sites/daemon/run_total.py is the driver.

The run's total is that of the sites which already train. Among sites that start together, the highest one wins, as for tasks. A total never
falls, because that would end a loop by accident. So a site with a higher total, or with a schedule for a lower one, is refused.
"""

from collections.abc import Collection

from grapevine.members.loop_progress import ENDLESS, Claim, LoopProgress


def is_awaited(other: LoopProgress, own: LoopProgress) -> bool:
    """Return whether another site may still propose a total, because it has neither named one nor made a step."""
    return bool(other.ranks) and not (other.total or other.speed or other.steps > own.steps)


def total_of_run(own: int, others: Collection[LoopProgress]) -> int:
    """Return the total of the run, given the one that this site proposes. It is ENDLESS only if no site has another one."""
    settled, proposed = (
        [each.total for each in others if each.claim == claim and each.total < ENDLESS]
        for claim in (Claim.SETTLED, Claim.PROPOSED)
    )
    return max(settled or [*proposed, own % ENDLESS]) or ENDLESS


def claim_after(own: int, of_run: int, *, can_grow: bool) -> tuple[int, Claim] | None:
    """Return the total with which a site trains and its claim, or None if the site is refused.

    An endless loop follows a run that has a total. If it was there first, no later total ends it.
    """
    if own == of_run or (can_grow and own < of_run):
        return of_run, Claim.SETTLED
    return (own, Claim.NONE) if own == ENDLESS else None
