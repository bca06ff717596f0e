"""Keeps the sites of a federated run, which are peers with their own data, at the same fraction of their training.

Progress is counted in steps of the largest site. No site runs far ahead of another live site, or continues after the end of the run.
Each site decides locally, from the progress that the others publish.
"""

import math
from collections.abc import Mapping
from typing import Final

from grapevine.gossip.ending import RETURN_SECONDS, ends
from grapevine.members.loop_progress import LEAD, NO_LOOP, LoopProgress
from grapevine.members.site_lengths import SitePlan, longest_of

#: With local steps, the mean weight of all sites exceeds 1 by at most this much. From a mean of 2, the rounds can diverge.
MAX_OVERSHOOT: Final = 0.5

Loops = Mapping[int, LoopProgress]


class Lockstep:
    """Limits how far one site may run ahead of the others.

    In all methods, `loop` is the number of this site's current training loop, counted from 1.

    Args:
        timeout: Stop waiting for a site that made no step for this many seconds.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._seen: dict[int, tuple[int, float]] = {}  # the steps of each awaited site, and since when
        self._most, self._cut_off_at = 0, math.inf
        self._left = set[int]()  # the sites that have left the run in order, so that their absence is no partition

    def may_go_on(self, loop: int, rounds: int, others: Loops, now: float, num_evicted: int = 0) -> bool:
        """Return whether a site that has made this many rounds may begin the next one."""
        training = {j: each for j, each in others.items() if each.num_ended < loop and not each.has_left_before(loop)}
        behind = {j: each for j, each in training.items() if each.rounds + LEAD <= rounds}
        self._left = (self._left - others.keys()) | {j for j, each in others.items() if each.has_left_before(loop + 1)}
        num_present = 1 + len(self._left | others.keys()) + num_evicted
        return not (self._is_cut_off(num_present, now) or self._awaits(behind, now))

    def plan(self, own: LoopProgress, others: Loops, now: float) -> SitePlan | None:
        """Return this site's `SitePlan`, or None while waiting for other sites to report their lengths.

        A site that joins late adapts to the lengths on which the others already agreed.
        """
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
        """Return whether to pause, for up to RETURN_SECONDS, because this site is on the minority side of a network partition.

        It would otherwise spend its epochs on a model that the majority discards.
        """
        self._most = max(self._most, num_present)
        self._cut_off_at = min(self._cut_off_at, now) if 2 * num_present < self._most else math.inf
        return self._cut_off_at <= now < self._cut_off_at + RETURN_SECONDS


def displacement_weight(own: LoopProgress, others: Loops, limit: float, local_steps: int = 1) -> float:
    """Return the scale of this site's model update, such that a plain average of the models weights the sites by dataset size.

    Args:
        limit: The maximum scale. If any site exceeds it, the scales of all sites are reduced proportionally.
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
    # Scaling up a small site's update assumes that it grows linearly with the steps. Many local steps converge instead, so cap the scale.
    of_small = sum(size for size, stride in sites if stride > least)
    most = 1 + MAX_OVERSHOOT * total / of_small if local_steps > 1 and of_small else math.inf
    weights = [len(sites) * size / total * min(stride / least, most) for size, stride in sites]
    return weights[0] * min(limit / max(weights), 1.0)


def last_step(loop: int, others: Loops, own: LoopProgress = NO_LOOP) -> int | None:
    """Return the earliest step at which another site has ended this loop for all, or None. Sites that are skipping steps are ignored."""
    left = (each for each in others.values() if each.num_left >= loop and not each.is_skipping)
    return min((each.steps for each in left if not each.reason or ends(each, own)), default=None)
