"""Measures how long a federated run trains without each site's data.

A site counts as missing only while other sites make steps, and never while they wait for it.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from grapevine.members.absence import Absence
from grapevine.members.loop_progress import LEAD, LoopProgress, Reason

#: A site that can be reached is missing only when the others have made more than this many rounds without it.
SLACK_ROUNDS: Final = 2 * LEAD


@dataclass(slots=True)
class _Site:
    """The absence counters of one site.

    Attributes:
        counted: The totals of its absences so far.
        loop: The progress that it last published.
        seconds: The training time without it that is not in `counted` yet.
        steps: The steps without it that are not in `counted` yet.
        behind_seconds: How long `steps` has exceeded the steps of SLACK_ROUNDS rounds.
    """

    counted: Absence
    loop: LoopProgress | None = None
    seconds: float = 0.0
    steps: int = 0
    behind_seconds: float = 0.0


class MissingSites:
    """Tracks the absences of all sites, as one peer sees them.

    Args:
        local_steps: The number of steps in a round.
        stale_seconds: How far a site's published progress may lag behind its real progress.
    """

    def __init__(self, peer: int, sites: Iterable[int], local_steps: int, stale_seconds: float) -> None:
        self._peer, self._slack, self._stale_seconds = peer, SLACK_ROUNDS * local_steps, stale_seconds
        self._sites = {site: _Site(Absence(site)) for site in sites}
        self._position, self._was_training, self._is_minority = 0, False, False
        self._updated_at: float | None = None
        self._caught_up_at: float | None = None
        self._caught_up_step, self._has_just_caught_up = 0, False

    @property
    def absences(self) -> list[Absence]:
        """The absences of the sites that have ever been missing."""
        return [site.counted for site in self._sites.values() if site.counted.steps]

    def inherit(self, absences: Iterable[Absence]) -> None:
        """Continue with the statistics of a peer that has trained before this one."""
        for each in absences:
            self._sites[each.site] = _Site(each, None if each.cause == "absent" else LoopProgress())

    def compare(self, absences: Iterable[Absence]) -> None:
        """Correct this peer's own absence from another peer's statistics.

        A suspended peer sees only the missed steps, not their duration. One that has just started or fast-forwarded may have inherited old
        counts, so it takes both from the other peer until that has published the end of the absence.
        """
        for each in (each for each in absences if each.site == self._peer):
            site = self._sites[each.site]
            own, more = site.counted, each.seconds - site.counted.seconds
            if self._has_just_caught_up and each.steps > own.steps:
                has_missed_more = each.steps - own.steps > self._slack  # otherwise the two only count differently
                steps_since = own.steps_since
                if has_missed_more:
                    steps_since = min(steps_since, self._position - self._caught_up_step)
                site.counted = each._replace(cause=own.cause, steps_since=steps_since)
            elif own.steps and more > 0 and abs(each.steps - own.steps) <= self._slack:
                site.counted = own._replace(seconds=each.seconds, last_seconds=own.last_seconds + more)

    def update(self, loops: Mapping[int, LoopProgress], now: float) -> None:
        """Count the time and the steps since the last call.

        Args:
            loops: The progress of all sites that this peer reaches, its own included.
        """
        mean = loops[self._peer].mean
        stepping = {site: each for site, each in loops.items() if not each.is_skipping and each.mean <= mean}
        if self._updated_at is None:
            self._position, self._updated_at = max(each.steps for each in loops.values()), now
        if self._caught_up_at is None or loops[self._peer].is_skipping:
            self._caught_up_at, self._caught_up_step = now, self._position
        self._has_just_caught_up = now - self._caught_up_at <= self._stale_seconds
        steps = max([0, *(each.steps - self._position for each in stepping.values())])
        seconds = now - self._updated_at if self._was_training else 0.0
        self._position, self._updated_at = self._position + steps, now
        # The minority side of a partition pauses after a few steps, and those never reach the common model.
        self._is_minority = 2 * len(loops) < sum(site.loop is not None for site in self._sites.values())
        for number, site in self._sites.items():
            self._count(site, loops.get(number), mean, seconds, steps)
        missing = {each.site for each in self.absences if each.cause}
        self._was_training = any(stepping[site].num_ended <= mean for site in stepping.keys() - missing)

    def end_loop(self) -> None:
        """Stop counting until the next `update`. A site that returned only for the last few rounds still counts as missing at the end."""
        self._updated_at = None
        for site in self._sites.values():
            counted, site.seconds, site.steps = site.counted, 0.0, 0
            if not counted.cause and counted.steps_since <= self._slack < counted.last_steps:
                site.counted = counted._replace(cause="skipping")

    def _count(self, site: _Site, loop: LoopProgress | None, mean: int, seconds: float, steps: int) -> None:
        before, counted, site.loop = site.loop, site.counted, loop or site.loop
        cause = _cause(site.loop, mean, is_reached=loop is not None)
        has_moved = loop is not None and (before is None or before.is_skipping or loop.steps > before.steps)
        if cause == "ended" and counted.cause:  # it has not made the steps that it lacks
            cause, has_moved = "skipping" if has_moved and counted.cause != "ended" else counted.cause, False
        if has_moved and cause in ("stalled", "ended"):
            site.seconds, site.steps = 0.0, max(self._position - loop.steps, 0) if loop and cause == "ended" else 0
            site.counted = counted = counted._replace(cause="", steps_since=counted.steps_since + steps)
            if cause == "stalled":
                return
            seconds, steps = 0.0, 0  # the steps since its end count now, because this update can be the last one
        site.behind_seconds = site.behind_seconds + seconds if site.steps > self._slack else 0.0
        site.seconds, site.steps = site.seconds + seconds, site.steps + steps
        if not counted.cause:
            is_behind = site.steps > (0 if cause in ("absent", "lost") and not self._is_minority else self._slack)
            if not is_behind or (cause == "stalled" and site.behind_seconds <= self._stale_seconds):
                site.counted = counted._replace(steps_since=counted.steps_since + steps)
                return
            counted = counted._replace(last_seconds=0.0, last_steps=0, steps_since=0)
        site.counted = counted._replace(
            seconds=counted.seconds + site.seconds,
            steps=counted.steps + site.steps,
            cause=cause,
            last_seconds=counted.last_seconds + site.seconds,
            last_steps=counted.last_steps + site.steps,
        )
        site.seconds, site.steps = 0.0, 0


def _cause(last: LoopProgress | None, mean: int, *, is_reached: bool) -> str:
    """Return the cause to report if a site makes no steps, given the progress that it last published.

    Args:
        mean: The number of the last finished training loop.
    """
    if last is None:
        return "absent"
    if (max(last.num_ended, last.mean) > mean and last.reason != Reason.PASSED) or last.has_left_before(mean + 1):
        return "ended"
    if not is_reached:
        return "lost"
    return "skipping" if last.is_skipping else "stalled"
