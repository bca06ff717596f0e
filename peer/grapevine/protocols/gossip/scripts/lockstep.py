"""Keeps sites with their own data at the same fraction of their training. Each site decides from the records of the others.

All sites count the steps of the largest one. None gets far ahead of a live one, or goes on after its end."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from grapevine.members.loop_progress import LoopProgress
from grapevine.members.site_lengths import SitePlan, longest_of
from grapevine.protocols.gossip.scripts.ending import RETURN_SECONDS

#: A site makes at most this many rounds more than a live one.
LEAD: Final = 2
#: With local steps, the mean weight of all sites exceeds 1 by at most this much. From a mean of 2, the rounds can diverge.
MAX_OVERSHOOT: Final = 0.5

Loops = Mapping[int, LoopProgress]


class Lockstep:
    """Limits how far one site may run ahead of the others.

    In all methods, `loop` is the number of its current training loop, from 1.

    Args:
        timeout: It stops waiting for another one that has made no step for this many seconds.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._seen: dict[int, tuple[int, float]] = {}  # the steps of each awaited site, and since when
        self._most, self._cut_off_at = 0, math.inf

    def may_go_on(self, loop: int, rounds: int, others: Loops, now: float) -> bool:
        """Return whether a site that has made this many rounds may begin the next one."""
        behind = {j: each for j, each in others.items() if each.num_ended < loop and each.rounds + LEAD <= rounds}
        return not (self._is_cut_off(1 + len(others), now) or self._awaits(behind, now))

    def plan(self, own: LoopProgress, others: Loops, now: float) -> SitePlan | None:
        """Return the plan of this site, or None while the lengths of another one are missing. A late site adapts to the run."""
        loop = own.measured
        known = [own, *(each for each in others.values() if each.measured == loop)]
        agreed = [each for each in known if each.stride]
        missing = {j: each for j, each in others.items() if max(each.measured, each.num_ended) < loop}
        if not agreed and self._awaits(missing, now):
            return None
        longest = longest_of([each.lengths for each in agreed or known])
        max_stride = max(max(each.max_stride, each.lengths.stride(longest)) for each in known)
        return SitePlan(longest, own.lengths.stride(longest), own.lengths.size(longest), max_stride)

    def _awaits(self, sites: Loops, now: float) -> bool:
        since = {j: at for j, (steps, at) in self._seen.items() if j in sites and sites[j].steps == steps}
        self._seen = {j: (each.steps, since.get(j, now)) for j, each in sites.items()}
        return any(now < at + self._timeout for _, at in self._seen.values())

    def _is_cut_off(self, num_present: int, now: float) -> bool:
        """A minority waits for a while. It would use up its epochs for a model that the majority drops."""
        self._most = max(self._most, num_present)
        self._cut_off_at = min(self._cut_off_at, now) if 2 * num_present < self._most else math.inf
        return self._cut_off_at <= now < self._cut_off_at + RETURN_SECONDS


def displacement_weight(own: LoopProgress, others: Loops, limit: float, local_steps: int = 1) -> float:
    """Return the factor for a site's change of the model, so that the plain mean of all models weights the sites by their sizes.

    Args:
        limit: All factors are scaled down until none is larger.
    """
    if not own.stride:
        return 1.0
    sites = []
    for each in (own, *others.values()):
        if each.stride:
            sites.append((each.size, each.stride))
        elif each.measured == own.measured:  # the record with its plan has not arrived yet
            sites.append((each.lengths.size(own.lengths), each.lengths.stride(own.lengths)))
    total, least = sum(size for size, _ in sites), min(stride for _, stride in sites)
    # Scaling up the few steps of a small site assumes that a change grows with the steps. Many local steps converge instead.
    of_small = sum(size for size, stride in sites if stride > least)
    most = 1 + MAX_OVERSHOOT * total / of_small if local_steps > 1 and of_small else math.inf
    weights = [len(sites) * size / total * min(stride / least, most) for size, stride in sites]
    return weights[0] * min(limit / max(weights), 1.0)


def last_step(loop: int, others: Loops) -> int | None:
    """Return after how many steps the first other site has ended this loop. One that has only skipped steps counts as lost."""
    return min((each.steps for each in others.values() if each.num_left >= loop and not each.is_skipping), default=None)
