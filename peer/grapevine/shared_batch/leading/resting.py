"""Decides which peers stay idle, because steps are faster without them.

A joining peer is made idle if its link is too slow or the steps are too short. An active peer goes idle if it is a persistent straggler, or
if measurements show that a single peer is faster (team.py). All peers are measured again periodically.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

from grapevine.balancing.shards import WHOLE
from grapevine.shared_batch.leading.shard_trial import ShardTrial
from grapevine.shared_batch.leading.team import USEFUL, Team, fastest_of
from grapevine.shared_batch.messages import Gradient, Join, Message, Plan, Rest, Wake
from grapevine.shared_batch.probing import Links

#: This many warm-up steps are not representative, because they can take much longer than later ones.
FIRST_STEPS: Final = 5
#: A peer delays a step if its empty shard takes DELAYS times as long as the others' shards. It goes idle after MAX_DELAYS such steps in a
#: row.
DELAYS: Final = 1.1
MAX_DELAYS: Final = 3
#: A peer also goes idle after more than this many consecutive late gradients. A peer that was only suspended catches up sooner.
MAX_LATE: Final = 16
#: A peer is much slower than another one if it has less than this fraction of its speed.
SLOW: Final = 0.5


class EndedStep(NamedTuple):
    """Measurements of the step that just ended.

    Attributes:
        number: How many steps the leader ran before it.
        speeds: The throughput of the peers that get the next shards.
        seconds: Its duration.
        repeats: How many such steps it represents.
        exchanging: The expected duration of the next large all-reduce, or 0 if unknown.
    """

    number: int
    gradients: Mapping[int, Gradient]
    speeds: Mapping[int, float]
    seconds: float
    repeats: int
    exchanging: float


class IdlePeers:
    """Tracks the idle peers for the leader on the peer `slot`.

    Args:
        working: The active peers, which the leader updates.
        send: Sends a message to a peer.
        can_rest: Whether peers may go idle at all.
        short_seconds: If an unsharded step is shorter than this, secondary processes go idle without being measured.

    Attributes:
        too_far: The peers that were made idle on joining, each with the seconds that its link needs for a gradient (0 if the steps are too
            short).
        secondaries: The additional processes of a host, whose output is hidden.
        trial: Estimates the time of a step alone if no peer has measured it.
    """

    def __init__(
        self,
        slot: int,
        working: Collection[int],
        send: Callable[[int, Message], object],
        *,
        can_rest: bool,
        short_seconds: float,
    ) -> None:
        self.links = Links()
        self.too_far: dict[int, float] = {}
        self.secondaries: set[int] = set()
        self.trial = ShardTrial()
        self._slot = slot
        self._working = working
        self._send = send
        self._can_rest = can_rest
        self._short_seconds = short_seconds if can_rest else 0.0
        self._team = Team()
        self._first_samples = 0.0  # of the first sharded step
        self._resting: set[int] = set()
        self._woken: set[int] = set()  # peers that were idle, and join again
        self._num_late: dict[int, int] = {}
        self._num_delays: dict[int, int] = {}

    def __contains__(self, slot: int) -> bool:
        return slot in self._resting

    def add(self, peers: Iterable[int]) -> None:
        """Record that these peers are connected. Those that are not active may be idle, and must be woken later."""
        self._resting.update(slot for slot in peers if slot not in self._working)

    # peers come and go

    def join(self, slot: int, join: Join) -> None:
        """Handle a peer that wants to participate."""
        if slot in self._resting:
            self._resting.discard(slot)
            self._woken.add(slot)
        if join.is_secondary:
            self.secondaries.add(slot)
        if join.whole_seconds and slot not in self._woken & self._team.alone_seconds.keys():
            self._team.alone_seconds[slot] = join.whole_seconds
        self.too_far.pop(slot, None)

    def admit(self, slot: int) -> bool:
        """Handle a peer that participates from now on. Return whether it was idle before."""
        was_idle, self._num_late[slot], self._num_delays[slot] = slot in self._woken, 0, 0
        self._woken.discard(slot)
        if not was_idle:
            self._team.reset()
        return was_idle

    def measure_anew(self) -> None:
        """Discard the measured step times, because a peer stopped participating for a reason other than going idle."""
        self._team.reset()

    def forget(self, slot: int) -> None:
        """Handle a peer that was lost or has left."""
        self._resting.discard(slot)
        self.links.forget(slot)
        self.too_far.pop(slot, None)
        self._team.alone_seconds.pop(slot, None)

    # peers that can't help

    def is_allowed(self, slots: Collection[int]) -> bool:
        """Return whether these peers may go idle. A process whose output the user sees must continue."""
        return self._can_rest and bool({*self._working} - {*slots} - self.secondaries)

    def link_seconds(self, slot: int, join: Join) -> float:
        return self.links.seconds(slot, join.num_elements)

    def is_useless(self, slot: int, join: Join, durations: Sequence[float], num_steps: int) -> bool:
        """Return whether a peer that joins late would make the steps slower. A peer that alone outpaces the others is accepted.

        Args:
            durations: The durations of the last steps.
            num_steps: How many steps the leader ran.
        """
        if not (self._can_rest and self._working) or slot in self._working:
            return False
        seconds, alone = self.link_seconds(slot, join), self._team.alone_seconds
        step = median(durations or [min(alone.get(other, seconds) for other in self._working)])
        # Warm-up steps are slow, so during warm-up also consider the step times that the peers measured alone.
        first = alone.values() if num_steps < FIRST_STEPS else ()
        if len(self._working) == 1 and self._is_short(join, min([step, *first])):
            return True
        return seconds > step and join.whole_seconds > USEFUL * step

    def send_away(self, slot: int, join: Join) -> None:
        """Make a joining peer idle."""
        self._resting.add(slot)
        self.too_far[slot] = self.link_seconds(slot, join)
        self._send(slot, Rest(Plan({self._slot: WHOLE}, 0, (slot,), {slot: self.too_far[slot]})))

    def first_team(self, joins: Mapping[int, Join]) -> dict[int, Join]:
        """Return the peers that run the first step, and make the others idle.

        Peers go idle if their links need longer than a step alone. If one of them is faster than the others together, it trains alone
        instead, and the result is empty.
        """
        team = dict(joins)
        fastest_seconds = min(join.whole_seconds for join in joins.values())
        if not joins[self._slot].is_secondary:
            for slot in [slot for slot, join in joins.items() if self._is_short(join, fastest_seconds)]:
                self.send_away(slot, team.pop(slot))
        alone = {slot: join.whole_seconds for slot, join in team.items()}
        far = [slot for slot, join in team.items() if self.link_seconds(slot, join) > min(alone.values())]
        if not (far and self._can_rest and all(alone.values())):
            return team
        fastest = min(far, key=lambda slot: (team[slot].is_secondary, alone[slot]))
        if alone[fastest] > USEFUL / sum(1 / alone[slot] for slot in alone.keys() - far):
            for slot in far:
                self.send_away(slot, team.pop(slot))
            return team
        others = tuple(slot for slot in team if slot != fastest)
        plan = Plan({fastest: WHOLE}, 0, others, dict.fromkeys(others, self.link_seconds(fastest, team[fastest])))
        for slot in team:
            self._send(slot, Rest(plan))
        return {}

    def _is_short(self, join: Join, step_seconds: float) -> bool:
        """Return whether this is a secondary process that can't speed up such short steps.

        A process that reports no gradient size has its own batches, which always help.
        """
        return join.is_secondary and bool(join.num_elements) and 0 < step_seconds < self._short_seconds

    # steps

    def count_late(self, slot: int) -> None:
        """Handle a gradient that came after its step."""
        self._num_late[slot] += 1

    def count_delays(self, gradients: Mapping[int, Gradient]) -> None:
        """Handle the gradients that came in time. A script computes a sample even if its shard is empty, and that can delay the others."""
        usual = max((each.seconds for each in gradients.values() if each.samples), default=None)
        for slot, gradient in gradients.items():
            delays = usual is not None and gradient.seconds > DELAYS * usual
            self._num_late[slot], self._num_delays[slot] = 0, self._num_delays[slot] + 1 if delays else 0

    def after_step(self, step: EndedStep, now: float, *, may_change: bool) -> tuple[int, ...]:
        """Return the idle peers from now on. Wake all if more peers are needed.

        If peers have batches of their own, none of them goes idle, because a step would lose its samples.

        Args:
            may_change: Whether the set of active peers may change now.
        """
        gradients, speeds = step.gradients, step.speeds
        if any(gradient.about.has_own_batch for gradient in gradients.values()):
            self._wake()
            self._resting.clear()
            return ()
        if self.trial.peer is not None:
            self._team.alone_seconds |= self.trial.add_smaller(gradients)
            return ()
        self._team.num_prefetched = max(self._team.num_prefetched, *(each.num_ahead for each in gradients.values()), 0)
        samples = sum(gradient.samples for gradient in gradients.values())
        growth = self._growth(step, samples)
        step = step._replace(seconds=step.seconds / growth, exchanging=step.exchanging / growth)
        self._team.at_most = samples / growth / max(speeds.values())
        num_all = len(self._resting.union(self._working))
        is_early = step.number < FIRST_STEPS and not self._team.is_hopeless(step.exchanging)
        if not (self._can_rest and may_change) or is_early or num_all == 1:
            return ()
        late = tuple(
            slot for slot in self._working if self._num_late[slot] > MAX_LATE or self._num_delays[slot] >= MAX_DELAYS
        )
        if late and self.is_allowed(late):
            return late
        if not all(slot in gradients for slot in self._working):
            return ()  # this step is not representative
        self._team.can_shrink = not self._depends_on_copies(speeds)
        size = self._team.add(len(speeds), num_all, step.seconds, now, step.exchanging, step.repeats)
        fastest = fastest_of(speeds, self.secondaries)
        if size is None:
            if len(speeds) > 1 and not self._team.alone_seconds:
                self.trial.add_usual(gradients, step.seconds, step.exchanging, fastest)
            return ()
        if size > len(speeds):
            self._wake()
            return ()
        return tuple(slot for slot in self._working if slot != fastest)

    def _growth(self, step: EndedStep, samples: float) -> float:
        """Return the factor by which the samples per step have grown since the first steps, at least 1.

        The peers time only their first steps alone. A script can accumulate more batches later, as YOLO does after its warm-up.
        """
        is_complete = all(slot in step.gradients for slot in self._working)
        if is_complete and (step.number <= self._team.num_prefetched or not self._first_samples):
            self._first_samples = max([samples, *(each.about.batch_size for each in step.gradients.values())])
        return max(samples / self._first_samples, 1.0) if self._first_samples else 1.0

    def _depends_on_copies(self, speeds: Mapping[int, float]) -> bool:
        """Return whether a secondary process is much faster than every primary one, on both shards and full batches.

        Secondary processes go idle first, so shrinking to one peer would then lose the fastest one.
        """
        alone, others = self._team.alone_seconds, speeds.keys() - self.secondaries
        return bool(others) and all(
            speeds[slot] < SLOW * max(speeds.values()) and SLOW * alone.get(slot, 0) > min(alone.values(), default=0)
            for slot in others
        )

    def _wake(self) -> None:
        for slot in self._resting:
            self._send(slot, Wake())
