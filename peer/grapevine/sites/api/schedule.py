"""Keeps the learning-rate schedulers of a site where those of the run are.

The script steps its schedulers as in one process. A site that makes all steps of the run needs nothing else. Any other site advances each
scheduler to its position in the run, and takes back a call of the script that would pass it. That position follows from the step of the
run if the script calls the scheduler after each step, or if a framework has a plan for it. Otherwise it is the highest position among the
sites that are ahead.
"""

import math
import zlib
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from typing import Any, Final, Literal, NamedTuple

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from grapevine.members.loop_progress import packed_positions, positions_in
from grapevine.sites.api.replica import refusal
from grapevine.sites.api.schedulers import (
    SavedScheduler,
    advance,
    optimizer_of,
    other_schedulers,
    position_of,
    reduce_rate,
    reductions_of,
)
from grapevine.sites.core.step_settings import rate_of

#: A scheduler counts steps if the script has called it after each of this many first steps.
NUM_WATCHED: Final = 2
BEYOND_SCHEDULE: Final = (
    "the scheduler follows the step of the run, which can jump, so this loop could pass the end of its "
    "schedule; iterate over gossip.steps(total), or call gossip.set_total and stop when gossip.step reaches it"
)


class Planned(NamedTuple):
    """A scheduler of a framework. `plan` returns its position after a number of steps."""

    scheduler: Any
    plan: Callable[[int], int]


class _Follower:
    """What a site knows about one scheduler.

    Attributes:
        key: Identifies it among the sites.
        is_passed: Whether the script has passed it. If so, it counts steps until the script shows otherwise.
        is_used: False for one that may belong to an earlier training, because no script has passed or called it.
        position: The last one that `Schedule` has accepted.
        own: The one that the script's calls alone would give.
        lead: If it counts steps: its position minus the step.
        is_early: Whether the site has advanced it since the script's last call.
        next_at: The step at which the run would pass that position, at its mean pace so far.
        is_led: Whether a site that is ahead publishes its position.
    """

    def __init__(self, scheduler: Any, *, is_passed: bool) -> None:
        self.plan = scheduler.plan if isinstance(scheduler, Planned) else None
        self.scheduler = scheduler if self.plan is None else scheduler.scheduler
        self.counts: Literal["steps", "plan", "other"] | None = None if self.plan is None else "plan"
        self.key, self.is_passed, self.is_used, self.is_early = 0, is_passed, is_passed, False
        self.position = self.own = self.first = position_of(self.scheduler)
        self.lead = self.num_missed = 0
        self.called_at = self.missed_at = -math.inf  # in the site's own steps
        self.next_at, self.is_led = math.inf, False
        self.is_frequent = False  # whether its last two calls were at most one of these steps apart

    def is_overdue(self, step: int) -> bool:
        """Return whether the site that has supplied the position is gone, and would have supplied the next one by now."""
        return not self.is_led and self.position > self.own and step >= self.next_at

    def missing_calls(self, num_steps: int) -> int:
        return num_steps - self.num_missed - (self.own - self.first)

    def classify(self, num_steps: int) -> None:
        """Compare the script's calls with the steps that it has made before the current one."""
        if (missing := self.missing_calls(num_steps)) <= 0:
            self.counts = self.counts or ("steps" if num_steps >= NUM_WATCHED else None)
        elif self.counts is None or (self.counts == "steps" and num_steps <= self.missed_at + NUM_WATCHED):
            self.counts = "other"
        elif self.counts == "steps":
            self.missed_at = num_steps
            self.excuse(missing)

    def excuse(self, num_calls: int) -> None:
        self.num_missed, self.lead = self.num_missed + num_calls, self.lead - num_calls


class _Plateau:
    """Shares the reductions of a `ReduceLROnPlateau`. A slow site validates less often, so it would need longer for them."""

    def __init__(self, scheduler: ReduceLROnPlateau) -> None:
        self.scheduler, self.key, self.reductions = scheduler, 0, 0
        self._calls, self._rate = scheduler.last_epoch, rate_of(scheduler.optimizer.param_groups)

    def settle(self) -> None:
        scheduler, rate = self.scheduler, rate_of(self.scheduler.optimizer.param_groups)
        if scheduler.last_epoch != self._calls and not scheduler.num_bad_epochs and rate < self._rate:
            is_reduced = rate <= self._rate * (1 + scheduler.factor) / 2 or rate <= max(scheduler.min_lrs)
            self.reductions = reductions_of(scheduler) if is_reduced else self.reductions
        self._calls, self._rate = scheduler.last_epoch, rate

    def follow(self, reductions: int) -> None:
        if reductions > self.reductions:
            reduce_rate(self.scheduler, reductions)
            self.reductions = reductions


class Schedule:
    """The schedulers of one rank. Its methods decide only by what is equal on all ranks. The constructor raises ClusterError.

    Args:
        schedulers: Each is a scheduler, or `Planned`.

    Attributes:
        total: The length of the loop, or None.
    """

    def __init__(self, schedulers: Sequence[Any]) -> None:
        self.total: float | None = None
        self._followers, self._plateaus = list[_Follower](), list[_Plateau]()
        self._num_steps = 0  # those that this site has made or skipped
        self._has_jumped, self._seen_step = False, math.inf
        self._saved: dict[_Follower, SavedScheduler] = {}
        self._first: dict[_Follower, SavedScheduler] = {}
        for each in schedulers:
            self._add(each, is_passed=True)

    def __bool__(self) -> bool:
        return bool(self._followers)

    def _add(self, scheduler: Any, *, is_passed: bool) -> None:
        if isinstance(scheduler, ReduceLROnPlateau):
            self._plateaus.append(_Plateau(scheduler))
        else:
            self._followers.append(_Follower(scheduler, is_passed=is_passed))

    def complete(self, optimizers: Sequence[Optimizer]) -> None:
        """Add the schedulers that the script has left out, and give all their keys."""
        for scheduler in other_schedulers(optimizers, [each.scheduler for each in self._all()]):
            self._add(scheduler, is_passed=False)
        numbers, seen = {id(each): number for number, each in enumerate(optimizers)}, Counter[str]()
        for each in self._all():
            seen[name := f"{numbers.get(id(optimizer_of(each.scheduler)))} {type(each.scheduler).__name__}"] += 1
            each.key = zlib.crc32(f"{name} {seen[name]}".encode()) >> 16

    def _all(self) -> list[_Follower | _Plateau]:
        return [*self._followers, *self._plateaus]

    def replace(self, removed: Sequence[Any], added: Sequence[Planned]) -> None:
        """Follow other schedulers from now on."""
        self._followers = [each for each in self._followers if each.scheduler not in removed]
        self._followers += [_Follower(each, is_passed=True) for each in added]
        self._plateaus = [each for each in self._plateaus if each.scheduler not in removed]
        self._save()

    def _counts_steps(self, each: _Follower) -> bool:
        """Return whether a scheduler follows the step. Without a total, that could pass its end."""
        return self.total is not None and (each.counts == "steps" or (each.counts is None and each.is_passed))

    @property
    def step(self) -> int:
        """The step that the script's calls have reached; 0 if no scheduler counts steps."""
        found = (position_of(each.scheduler) - each.lead for each in self._followers if self._counts_steps(each))
        return max(found, default=0)

    def positions(self) -> tuple[int, ...]:
        """Return what the other sites can't compute, for `LoopProgress.scheduled`."""
        found = {each.key: each.position for each in self._followers if each.counts == "other" and each.is_used}
        found |= {each.key: each.reductions for each in self._plateaus}
        return packed_positions(found)

    def begin(self, own_step: int, step: int, shared: Sequence[int]) -> int:
        """Advance them from the step of the script's checkpoint to that of the run. Return by how many steps they are beyond it."""
        self._has_jumped, known = step != own_step, positions_in(shared)
        self._first = {each: SavedScheduler(each.scheduler) for each in self._followers}
        for each in self._followers:
            if each.counts is None and (each.key in known or 0 < each.position < own_step / 2):
                each.counts = "other"
            elif each.counts is None:
                each.lead = max(each.position - step, 0) if each.is_passed else each.position - own_step
                self._try_to_advance(each, step * each.is_passed)
        self._adopt(step, shared, is_jump=True)
        for each in self._followers:
            each.is_early = False  # the script's count of an epoch begins now
        self.settle(step)
        return max((each.lead for each in self._followers if each.is_passed), default=0)

    def _try_to_advance(self, each: _Follower, position: int) -> None:
        """Advance a scheduler that counts steps, or is supposed to. One that counts epochs may end earlier."""
        with suppress(ValueError, LookupError) if each.counts is None else nullcontext():
            advance(each.scheduler, position)
        each.position = position_of(each.scheduler)

    def check(self, step: int) -> None:
        """Raise ClusterError if another step could pass the end of a schedule."""
        is_inside = self.total is not None and step < self.total
        if not is_inside and any(each.counts == "steps" and each.is_passed for each in self._followers):
            raise refusal(BEYOND_SCHEDULE)

    def settle(self, step: int) -> None:
        """Accept or take back the script's calls so far. The run has completed this step."""
        targets = {each: self._target(each, step) for each in self._followers}
        self._move(targets, self._saved)
        for plateau in self._plateaus:
            plateau.settle()

    def _target(self, each: _Follower, step: int) -> int:
        target = position_of(each.scheduler)
        if (num_calls := target - each.position) < 0:  # the script has passed its own epoch, or has loaded a state
            each.lead += num_calls
            target = each.position if each.counts == "other" and each.position > each.own else target
        elif num_calls:
            each.is_used = True
            each.own, each.is_frequent = each.own + num_calls, self._num_steps <= each.called_at + 1
            is_early, each.is_early, each.called_at = each.is_early, False, self._num_steps
            # Without steps ahead, only the script's own count is sure to stay inside the schedule.
            if each.counts == "other" and (self.total is None or step > self.total):
                target = max(each.position, each.own)
            elif each.counts == "other" and is_early and not (each.is_frequent or each.is_overdue(step)):
                target = each.position
        return each.plan(step) if each.plan is not None and self._has_jumped else target

    def _move(self, targets: dict[_Follower, int], saved: dict[_Follower, SavedScheduler]) -> None:
        """Bring the schedulers to these positions. Those of one optimizer change the same rates, so they go back together."""
        ahead = [each for each, target in targets.items() if position_of(each.scheduler) > target and each in saved]
        optimizers = {id(optimizer_of(each.scheduler)) for each in ahead}
        for each in saved.keys() & targets.keys() if ahead else ():
            if id(optimizer_of(each.scheduler)) in optimizers:
                saved[each].restore()
        for each, target in targets.items():
            self._try_to_advance(each, target)
        self._save()

    def _save(self) -> None:
        """Keep a copy if the script's next call may have to be taken back."""
        is_needed = any(
            each.position > each.own if each.counts == "other" else each.counts == "plan" and self._has_jumped
            for each in self._followers
        )
        self._saved = {each: SavedScheduler(each.scheduler) for each in self._followers} if is_needed else {}

    def count_step(self, step: int) -> None:
        """Note that the script has made the step after this one."""
        for each in self._followers:
            self._accept(each, step)
        unknown = [each for each in self._followers if each.counts is None]
        for each in self._followers:
            each.classify(self._num_steps)
        self._num_steps += 1
        self._undo_guesses([each for each in unknown if each.counts == "other"])

    def _accept(self, each: _Follower, step: int) -> None:
        """Count the calls of a step that ends late. `settle` judges those of the other schedulers."""
        if each.counts in (None, "steps"):
            each.position = self._target(each, step)

    def check_guesses(self, has_gone_on: Callable[[], bool]) -> None:
        """Before an update, undo the jumps of a new scheduler that the script has not called in its last iteration.

        Args:
            has_gone_on: Returns whether that iteration is over. All ranks call it, or none.
        """
        guessed = [each for each in self._followers if each.counts is None and each.position > each.own]
        if (uncalled := [each for each in guessed if each.missing_calls(self._num_steps) > 0]) and has_gone_on():
            self._undo_guesses(uncalled)

    def _undo_guesses(self, followers: Sequence[_Follower]) -> None:
        """Return these schedulers to their own positions if they have followed the steps, although they do not count them."""
        if wrong := [each for each in followers if each.position > each.own]:
            targets = {each: each.own if each in wrong else position_of(each.scheduler) for each in self._followers}
            self._move(targets, self._first)

    def count_skipped(self, num_steps: int) -> None:
        """Note steps in which a GradScaler has skipped the optimizers. Some loops then leave out their schedulers too."""
        self._num_steps += num_steps
        for each in self._followers:
            if each.counts in (None, "steps"):
                num_calls = each.own - each.first + position_of(each.scheduler) - each.position
                each.excuse(min(max(self._num_steps - each.num_missed - num_calls, 0), num_steps))

    def follow(self, step: int, shared: Sequence[int], *, is_jump: bool) -> None:
        """Advance them to this step, and to the positions of the sites that are ahead."""
        self._has_jumped |= is_jump
        known = positions_in(shared)
        unknown = [each for each in self._followers if each.counts is None and each.key in known]
        for each in self._followers:
            self._accept(each, step)
        for each in unknown:
            each.counts = "other"
        self._undo_guesses(unknown)
        for each in filter(self._counts_steps, self._followers):
            if self._has_jumped or each.counts is not None:
                self._try_to_advance(each, step + each.lead)
        self._adopt(step, shared, is_jump=is_jump)

    def _adopt(self, step: int, shared: Sequence[int], *, is_jump: bool) -> None:
        known = positions_in(shared)
        unseen = min(self._seen_step, step) + 1  # the first step that the last jump may have hidden
        self._seen_step = step
        if any(known.get(each.key, 0) > each.position for each in self._followers):
            self.settle(step)
        for each in self._followers:
            each.is_led = each.key in known
            # Without a jump, a site that is only one step ahead has made a call that this script is about to make.
            if each.counts == "other" and (is_jump or not each.is_frequent) and known.get(each.key, 0) > each.position:
                self._try_to_advance(each, min(known[each.key], each.first + step + 1))
                each.is_early = each.is_used = True
                each.next_at = unseen + unseen / max(each.position - each.first, 1)
                self._save()
        for plateau in self._plateaus:
            plateau.follow(known.get(plateau.key, 0))
            plateau.settle()
        if all(position_of(each.scheduler) == each.position for each in self._followers):
            self._save()
