"""Calculates how long a step waits for the gradients of stragglers (`Stragglers`)."""

from typing import Final

from grapevine.shared_batch.leading.backups import backup_seconds
from grapevine.shared_batch.leading.history import History
from grapevine.shared_batch.leading.open_step import OpenStep
from grapevine.shared_batch.leading.planner import Planner
from grapevine.shared_batch.leading.resting import FIRST_STEPS
from grapevine.shared_batch.leading.roster import Roster
from grapevine.shared_batch.rules import SITE_SILENT_SECONDS, Rules

#: With `wait`, a peer is left out if it has sent nothing for this many seconds.
NO_HEARTBEAT_SECONDS: Final = 1.0
#: A peer may be late by the fraction GRACE of a typical step, but at least by MIN_GRACE_SECONDS, in addition to its usual network delay.
GRACE: Final = 0.3
MIN_GRACE_SECONDS: Final = 0.02
#: In the first steps, the leader waits this many seconds for a late peer, or FIRST_FACTOR times as long as the others have needed.
FIRST_SECONDS: Final = 30.0
FIRST_FACTOR: Final = 2.0
#: A peer that saves its state for another one may be late by this many more seconds. Otherwise each new peer would change the result.
SAVE_SECONDS: Final = 5.0
#: If fewer than half of the gradients have arrived, the step waits at least this many seconds. Then the others get the missing shards.
IDLE_SECONDS: Final = 1.0


class Deadlines:
    """The deadlines of the leader on the peer `slot`. This class changes no state."""

    def __init__(self, slot: int, rules: Rules, roster: Roster, history: History, planner: Planner) -> None:
        self._slot = slot
        self._rules = rules
        self._roster = roster
        self._history = history
        self._planner = planner

    def grace(self) -> float:
        """Return by how many seconds a peer may be late."""
        return max(GRACE * self._history.usual_seconds, MIN_GRACE_SECONDS)

    def is_due(self, step: OpenStep, now: float) -> bool:
        """Return whether a step has all its gradients, or must end without the others."""
        roster = self._roster
        # A step without any samples would be lost, so it also waits for late peers.
        is_complete = all(slot in step.gradients for slot in (roster.awaited if step.weights else roster.peers))
        deadline = self.of(step)
        return (is_complete and not (roster.holds.until or roster.expected)) or (
            deadline is not None and now >= deadline
        )

    def of(self, step: OpenStep) -> float | None:
        """Return when a step ends without the late peers. None: not known yet."""
        if not step.gradients or self._roster.expected:
            return None
        missing = [slot for slot in self._roster.awaited if slot not in step.gradients]
        saving = SAVE_SECONDS if step.donor in missing else 0.0
        if self._rules.stragglers != "redo":
            return self._silent_at(step, missing, saving)
        return self._late_at(step, missing, saving)

    def _late_at(self, step: OpenStep, missing: list[int], saving: float) -> float:
        """Return when the missing peers count as stragglers."""
        roster, history = self._roster, self._history
        if roster.holds.until:
            return max(roster.holds.until.values())
        if step.backups.claims:
            return step.backups.until + self.grace() + max(map(roster.speeds.delay, step.backups.claims))
        if history.steps_since_start < FIRST_STEPS:
            since = step.first_at if step.half_at is None else step.half_at
            return since + max(FIRST_SECONDS, FIRST_FACTOR * max(each.seconds for each in step.gradients.values()))
        # Reassigning a straggler's samples discards its own gradient. So first wait as long as recomputing them would take.
        backup = backup_seconds(step.gradients, roster.speeds.of(roster.peers), self._rules.min_samples)
        if step.half_at is None:  # the peers with the largest shards may be lost
            return step.first_at + max(IDLE_SECONDS, self.grace(), backup) + saving
        # A peer that needs as long as planned is not late, even if others have become faster.
        speeds = roster.speeds.of(missing)
        planned = max((self._planner.samples_of(slot) / speeds[slot] for slot in missing), default=0.0)
        due_at = max(step.half_at, step.opened_at + min(planned, history.usual_seconds))
        return due_at + max(self.grace(), backup) + max(map(roster.speeds.delay, missing), default=0.0) + saving

    def _silent_at(self, step: OpenStep, missing: list[int], saving: float) -> float | None:
        """Return when all missing peers count as silent, unless more heartbeats arrive. None: never."""
        roster, history = self._roster, self._history
        if not step.weights:
            missing = [slot for slot in roster.peers if slot not in step.gradients]
        if self._slot in missing and not self._rules.is_hung():
            return None
        usual = SITE_SILENT_SECONDS if self._rules.stragglers == "sites" else NO_HEARTBEAT_SECONDS
        seconds = saving + (FIRST_SECONDS if history.steps_since_start < FIRST_STEPS else usual)
        times = [max(roster.peers[i].heard_at, step.opened_at) + roster.speeds.delay(i) + seconds for i in missing]
        return max([*times, *roster.holds.until.values()], default=step.opened_at)
