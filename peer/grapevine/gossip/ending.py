"""Decides when a training has ended, and which peer supplies the final model. daemon/final_model.py is the driver.

A loop that has ended gets a mean of all models. That mean is *final* if no other loop has steps left, or if early stopping has ended the
loop. Otherwise it is *open*: a loop that goes beyond the ended ones trains on, and gets the next mean. An unchanged script does not know
its length, so a straggler first skips the steps up to there.

While an ended loop waits, the others drift towards their own data. So if they train on, the mean is that of the models at its end.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from grapevine.members.loop_progress import ENDLESS, Claim, LoopProgress, Reason
from grapevine.members.records import Member, State

#: Before a mean, the other loops get at least this many seconds for their last steps, and to mix those of the ended ones.
GRACE_SECONDS: Final = 3.0
#: A loop that has ended waits this many seconds for the final model, while longer ones train on. After that, it leaves the run.
PATIENCE_SECONDS: Final = 60.0
#: If a peer with its own data is lost, the others wait this many seconds for its return before they end without it.
RETURN_SECONDS: Final = 60.0
#: The peer of a task ignores a neighbour that has failed this often to send the final model over a working link.
MAX_FETCHES: Final = 3
#: It gives up after this many leaders in a row have made no progress.
MAX_LEADERS: Final = 4


def ends(ended: LoopProgress, other: LoopProgress, *, waits_for_all: bool = False) -> bool:
    """Return whether the end of one loop is also that of another one, which is still training."""
    if ended.reason == Reason.FOR_ALL:
        return True
    if ended.reason != Reason.OWN or not 0 < ended.total <= ended.steps:
        return False
    follows = other.total == ENDLESS and other.claim != Claim.SETTLED
    return follows or (0 < other.total <= ended.steps and not waits_for_all)


def trains_on(other: LoopProgress, own: LoopProgress) -> bool:
    """Return whether another loop is known to continue after the mean with which this one has ended."""
    if not own.is_open or other.has_left_before(own.mean):
        return False
    if other.num_left < own.mean:
        return bool(other.ranks) or other.steps > own.began
    return other.reason == Reason.PASSED or other.num_left > own.mean


def _is_cut_short(loop: LoopProgress) -> bool:
    return loop.reason == Reason.ALONE or (loop.reason == Reason.OWN and loop.steps < loop.total)


class Ending:
    """Decides for one peer when the loops that have ended get their mean, and whether that ends the others.

    Args:
        waits_for_all: Whether each script must make all its steps, for instance because it has its own data.
        timeout: Even then, the training ends if no script has made a step for this many seconds.
        return_seconds: How long to wait for a lost peer that has its own data.
        stops_in_step: Whether a loop that another one ends stops by itself, at the same step (sites/protocol/lockstep.py).

    Attributes:
        is_open: Whether the mean that is due leaves longer loops to train on.
        num_outrun: How many loops have ended while loops of `grapevine.Gossip` train beyond them; 0 if none does.
        last_step: The highest step of the loops that it is for.
        num_lost: How many peers have participated in the current training loop, and are missing now.
        num_evicted: How many peers the operator has removed. They are not missing.
        failed_fetches: How often each neighbour has failed to send the final model.
    """

    def __init__(
        self, timeout: float, *, waits_for_all: bool, return_seconds: float = 0.0, stops_in_step: bool = False
    ) -> None:
        self.num_lost = self.num_evicted = self.last_step = self.num_outrun = 0
        self.is_open = False
        self.failed_fetches = Counter[int]()
        self._timeout, self._waits_for_all, self._return_seconds = timeout, waits_for_all, return_seconds
        self._stops_in_step = stops_in_step
        self._number, self._most, self._lost_at = 0, 0, -math.inf
        self._since: dict[tuple[int, str], float] = {}  # of each wait, with the number of its loop
        self._steps, self._steps_at = -1, math.inf

    def is_due(self, number: int, loops: Collection[LoopProgress], round_seconds: float, now: float) -> bool:
        """Return whether to average the peers' models now, and set `is_open` and `last_step`.

        Args:
            number: The number of the training loop that this average concludes.
            loops: The progress of all training peers, including this one.
            round_seconds: The duration of a round. The grace period lasts at least two rounds.
        """
        loops = [each for each in loops if not each.has_left_before(number)]
        ended = [each for each in loops if each.num_ended >= number]
        running = [each for each in loops if each.num_ended < number]
        if (steps := sum(each.steps for each in loops)) != self._steps or not ended:
            self._steps, self._steps_at = steps, now
        self.last_step = max((each.steps for each in ended), default=0)
        is_outrun = any(not 0 < each.total <= self.last_step for each in running)
        self.num_outrun = len(ended) * (is_outrun and all(each.ranks for each in loops))
        waits = self._waits(ended, running)
        self._since = {(number, name): self._since.get((number, name), now) for name in waits}
        self._count(number, len(loops) + self.num_evicted, now)
        if not ended or (self.num_lost and now < self._lost_at + self._return_seconds):
            return False
        if not running or now >= self._steps_at + self._timeout:
            # A peer that is joining or cut off may have steps left.
            self.is_open, self.num_outrun = all(_is_cut_short(each) and not each.stall for each in ended), 0
            return True
        grace = max(GRACE_SECONDS, 2 * round_seconds)
        seconds = {"grace": grace, "patience": max(PATIENCE_SECONDS, grace)}
        return any(
            self._steps_at >= since + grace if name == "step" else now >= since + seconds[name]
            for (_, name), since in self._since.items()
        )

    def _waits(self, ended: Collection[LoopProgress], running: Collection[LoopProgress]) -> set[str]:
        """Set `is_open`, and return the waits after any of which the mean is due.

        These are the "grace", the "patience", and a "step" of another loop after the grace. Until such a step, the others may be in a
        validation that ends their loops too.
        """
        # The model of a loop that skips steps does not improve, so early stopping can end it. That must not end the others.
        ended = [each for each in ended if not each.is_skipping or each.reason == Reason.ALONE]
        is_ended = any(all(ends(each, other, waits_for_all=self._waits_for_all) for other in running) for each in ended)
        is_stalled = any(all(each.stall > other.stall for other in running) for each in ended)
        self.is_open = self._stops_in_step or not (is_ended or is_stalled)
        leaving = [each for each in ended if each.reason in (Reason.OWN, Reason.ALONE)]
        if (is_ended and not self.is_open) or any(each.reason == Reason.ALONE for each in leaving):
            return {"grace"}
        if is_ended or not leaving:
            return set()
        if is_stalled or any(map(_is_cut_short, leaving)):
            return {"step", "patience"}
        if any(each.steps > self.last_step or (each.ranks and not self._waits_for_all) for each in running):
            return {"patience"}
        # All others are stragglers so far. Shards keep loops in step, so then only a minority skips its steps.
        may_skip = len(leaving) >= len(running) or all(each.batch_size and not each.ranks for each in running)
        return {"grace"} if may_skip and not self._waits_for_all else set()

    def _count(self, number: int, num_present: int, now: float) -> None:
        self._number, self._most = number, max(self._most if number == self._number else 0, num_present)
        if self._most - num_present > self.num_lost:
            self._lost_at = now
        self.num_lost = self._most - num_present

    def source(self, holders: Collection[int], linked: Collection[int]) -> int | None:
        """Return the neighbour from which to take the final model, given the peers that have it."""
        return min((j for j in holders if j in linked), key=lambda j: (self.failed_fetches[j], j), default=None)


class TaskEnding(Ending):
    """Adds the rules for a task, whose peers train up to a limit, and exit with the final model.

    A peer that trains or transfers a model during the end increments `loop.rounds` regularly. All deadlines count from the last change
    of any peer's progress, so they do not depend on the size of the model.

    Args:
        patience: After this many seconds without progress, the mean is computed without waiting any longer. After each further period,
            the next peer replaces the leader.
        server: The parameter server, which alone can supply the final model.
        has_one_model: Whether the final model is a copy of the newest replica.
    """

    def __init__(self, patience: float, server: int | None, *, has_one_model: bool) -> None:
        super().__init__(patience, waits_for_all=True)
        self.patience, self._server, self._has_one_model = patience, server, has_one_model
        self._progress: dict[int, LoopProgress] = {}
        self._progress_at = math.inf

    def takes_part(self, other: Member, own: Member) -> bool:
        """Return whether a reachable peer gets the final model. A joining peer with other limits extends the run instead."""
        if other.state < State.TRAINING:
            return other.limits == own.limits
        return self.failed_fetches[other.slot] < MAX_FETCHES and (other.is_complete or not other.has_left)

    def loops(self, peers: Mapping[int, Member], own: int) -> dict[int, LoopProgress]:
        """Return the progress of the other peers for `is_due`. Nobody waits for a hung trainer."""
        return {
            j: each.loop._replace(steps=each.loop.rounds, num_ended=each.loop.num_ended or int(is_hung(each)))
            for j, each in peers.items()
            if j != own
        }

    def evaluator(self, peers: Iterable[Member], own: int) -> int | None:
        """Return the one of these peers that evaluates the run's model."""
        able = (each for each in peers if each.state is State.TRAINING)
        able = (each for each in able if each.slot == own or not is_hung(each))  # distant peers may not see a hang
        able = (each for each in able if "evaluation_hung" not in each.digest.problems)
        first = min(able, key=lambda m: (m.slot != self._server, m.is_quarantined or m.is_unfit, m.slot), default=None)
        return None if first is None else first.slot

    def leader(self, peers: Iterable[Member], now: float, judge: int | None = None) -> int | None:
        """Return the peer that supplies the final model. The `judge` is preferred, because it validates the model for all sites."""
        able = [each for each in peers if each.loop.num_ended and self._can_lead(each)]
        able.sort(key=lambda each: (each.slot != judge, each.slot))
        able.sort(key=lambda each: (each.is_quarantined, each.is_behind, -each.loop.round * self._has_one_model))
        turn = max(self._idle_periods(now) - 1, 0)
        return able[min(turn, len(able) - 1)].slot if able else None

    def is_over(self, peers: Mapping[int, Member], own: int, now: float) -> bool:
        """Return whether this peer can exit, because all peers have the same final model or waiting is useless."""
        if changed := {j: each.loop for j, each in peers.items() if self._progress.get(j) != each.loop}:
            self._progress, self._progress_at = self._progress | changed, now
        found = holders(peers.values())
        if own in found:
            return len(found) == len(peers) or self._idle_periods(now) >= 1
        if not found and not any(map(self._can_lead, peers.values())):
            return now >= self._progress_at + GRACE_SECONDS
        return self._idle_periods(now) > MAX_LEADERS

    def _can_lead(self, member: Member) -> bool:
        return not member.loop.is_skipping and self._server in (None, member.slot)

    def _idle_periods(self, now: float) -> int:
        return int(max(now - self._progress_at, 0.0) / self.patience)


def is_hung(member: Member) -> bool:
    return "trainer_hung" in member.digest.problems


def holders(peers: Iterable[Member]) -> set[int]:
    """Return the peers of a task that have its final model. If several leaders have published one, all peers choose the same."""
    ranks = {
        each.slot: (each.outcome.is_early, each.outcome.num_peers, each.outcome.rounds, each.loop.checksum)
        for each in peers
        if each.loop.mean
    }
    best = max(ranks.values(), default=None)
    return {j for j, rank in ranks.items() if rank == best}


def absence_of(site: Member | None, *, is_reached: bool, is_early: bool) -> str:
    """Return why a task ends without the data of a site, as a key of `absence.CAUSES`, or "" if it has them.

    Args:
        is_early: Whether the run ends before its limit, so that healthy sites are still training.
    """
    if site is None:
        return "absent"
    if reported := [each.cause for each in site.outcome.missing if each.site == site.slot and each.cause]:
        return reported[0]
    if site.is_behind and (is_reached or site.is_complete):
        return "skipping"
    if site.is_complete:
        return ""
    if not is_reached:
        return "lost"
    if site.state < State.TRAINING:
        return "skipping"
    return "" if is_early and not is_hung(site) else "stalled"
