"""Measures the peers, and plans the next steps: the shard of each peer, the idle peers, and the format of vectors."""

from collections.abc import Collection, Mapping
from functools import partial

from grapevine.balancing.shards import ShardBalancer, ShardRange, assign_shards
from grapevine.shared_batch.leading.history import History
from grapevine.shared_batch.leading.open_step import AllReduce, OpenStep
from grapevine.shared_batch.leading.resting import EndedStep
from grapevine.shared_batch.leading.roster import Roster
from grapevine.shared_batch.leading.speeds import IMBALANCE, imbalance
from grapevine.shared_batch.leading.wire_format import Wire
from grapevine.shared_batch.messages import (
    Gradient,
    Join,
    Plan,
)
from grapevine.shared_batch.rules import Rules


class Planner:
    """Balances the load across heterogeneous peers.

    Attributes:
        plan: The current plan, or None before the first one.
        wire: Chooses the format of large vectors.
    """

    def __init__(self, rules: Rules, roster: Roster, history: History) -> None:
        self.plan: Plan | None = None
        self.wire = Wire(has_slow_links=None if rules.ratio else rules.has_slow_links)
        self._min_samples, self._has_equal_shards = rules.min_samples, rules.has_equal_shards
        self._batch_size = rules.batch_size
        self._roster = roster
        self._history = history
        self._divisions = ShardBalancer[dict[int, ShardRange]](IMBALANCE)
        self._exchanging = 0.0  # how long the next exchange of a large vector takes; 0: unknown

    def inherit(self, plan: Plan, links: set[int]) -> None:
        """Continue with the plan of the former leader.

        Args:
            links: The connected peers.
        """
        self.plan, resting = plan, self._roster.resting
        resting.too_far.update((far, seconds) for far, seconds in plan.too_far.items() if far in links)
        resting.add(links - plan.parts.keys())

    def divide_equally(self, team: Collection[int]) -> None:
        parts = assign_shards(dict.fromkeys(sorted(team), 1.0), self._batch_size, self._min_samples)
        self.plan = Plan(parts, 0, (), dict(self._roster.resting.too_far))

    def expect(self, slot: int, join: Join) -> None:
        """Choose the format of the vectors for a peer that participates."""
        self.wire.expect(4 * self._roster.resting.link_seconds(slot, join), join.whole_seconds)

    def samples_of(self, slot: int) -> float:
        """Return how many samples the shard of this peer has. It can be less than one."""
        part, last = None if self.plan is None else self.plan.parts.get(slot), self._history.last
        return 0.0 if part is None or last is None else part.size * last.sum.weight

    def measure_all_reduce(self, step: OpenStep, all_reduce: AllReduce, now: float) -> None:
        self._exchanging = self.wire.add(all_reduce.close.size[0], now - all_reduce.began_at, now - step.opened_at)

    def measure(self, step: OpenStep, slot: int, gradient: Gradient, now: float, *, is_late: bool) -> None:
        """Record the speed of a peer, and the delay of its messages."""
        roster, history, number = self._roster, self._history, self._history.origin.step
        opened_at = {number: step.opened_at, number - 1: history.last_opened_at}.get(gradient.step)
        if opened_at is not None:
            roster.speeds.add_delay(slot, now - opened_at - gradient.seconds)
        record, part = roster.peers[slot], None if self.plan is None else self.plan.parts.get(slot)
        is_in_step, record.is_in_step = record.is_in_step, bool(gradient.about.last_kind)
        if is_in_step:
            return
        if gradient.samples:
            if is_late and record.was_late:  # one late shard can be an outlier
                roster.speeds.forget(slot)
            roster.speeds.add(slot, gradient.samples, gradient.seconds)
            record.was_late = is_late
        elif gradient.seconds and gradient.about.batch_size > 0 and history.last and part is not None and not part.size:
            num_batches = max(
                history.last.sum.weight / gradient.about.batch_size, 1.0
            )  # with an empty shard, a script still computes one sample per batch
            roster.speeds.add(slot, num_batches, gradient.seconds)
        else:
            roster.speeds.add_empty(slot)

    def next_plan(self, step: OpenStep, now: float) -> Plan | None:
        """Return a new plan if the shards of the peers must change, otherwise None."""
        roster, gradients = self._roster, step.gradients
        parts = {} if self.plan is None else self.plan.parts
        present = sorted(
            slot
            for slot, record in roster.peers.items()
            if slot in gradients or (record.missed == 1 and slot in parts)  # one late step can be an outlier
        )
        if not present:
            return None
        speeds = dict.fromkeys(present, 1.0) if self._has_equal_shards else roster.speeds.of(present)
        was_trial = roster.resting.trial.peer is not None
        resting = self._choose_resting(step, speeds, now)
        resting = tuple(slot for slot in resting if slot in roster.peers and speeds.keys() - resting)
        speeds = {slot: speed for slot, speed in speeds.items() if slot not in resting}
        too_far = dict(roster.resting.too_far)
        batch_size = max(0, *(gradient.about.batch_size for gradient in gradients.values()))
        planned = roster.resting.trial.speeds_to_plan(speeds)
        chosen = best = assign_shards(planned, batch_size, self._min_samples, roster.speeds.to_measure(speeds))
        if not was_trial and roster.resting.trial.peer is None:
            excess = partial(imbalance, best=best, speeds=speeds, batch_size=batch_size)
            chosen = self._divisions.choose(parts, best, excess)
        if not resting and self.plan is not None and self.plan.too_far == too_far and chosen == parts:
            return None
        delay, fastest = max(gradient.num_ahead for gradient in gradients.values()), max(speeds.values())
        before = {} if self.plan is None else self.plan.speeds
        relative = {slot: speed for slot, speed in before.items() if slot in roster.peers or slot in roster.resting}
        relative |= {slot: speed / fastest for slot, speed in speeds.items()}
        self.plan = Plan(chosen, delay, resting, too_far, relative)
        return self.plan

    def _choose_resting(self, step: OpenStep, speeds: Mapping[int, float], now: float) -> tuple[int, ...]:
        """Return the idle peers after this step."""
        roster, history = self._roster, self._history
        exchanging, self._exchanging, count = self._exchanging, 0.0, 1 + history.num_unseen
        ended = EndedStep(history.num_steps, step.gradients, speeds, (now - step.opened_at) / count, count, exchanging)
        return roster.resting.after_step(ended, now, may_change=not (history.is_in_step or roster.pending))
