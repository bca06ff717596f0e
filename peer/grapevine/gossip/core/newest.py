"""Decides whether a peer that arrives late has a newer state than the peers that train. States are ordered by their samples.

1. The late peer compares its checkpoints with the sample clocks in the records. If one is clearly newer, it loads and checks that one.
2. It publishes a claim: a record that is still starting, with this checkpoint as its start. Meanwhile it copies and writes nothing.
3. The other peers write a checkpoint, leave without saving a model, and start again. The usual start then chooses the newest state.

So no algorithm has to replace its state in mid-run, and schedules, limits and events follow as after any resume.

A host that wakes may already train a newer state, which has another start. Gossip would pass on its model, but not its sample clock.
So the others start again too, and copy its state.
"""

from typing import Final

from grapevine.gossip.core.catching_up import far_rounds
from grapevine.gossip.core.coordination import Coordination
from grapevine.members.digest import MAX_COUNT
from grapevine.members.records import SERVER_LAG, Checkpoint, Member, State

#: The key of the sample clock in `Digest.further`. A peer publishes it from the start of its training.
RUN_SAMPLES: Final = "run_samples"


def has_claim(member: Member) -> bool:
    clocks = [each.samples_clock for each in member.checkpoints]
    return member.state is State.STARTING and clocks == [member.start_clock] and member.start_clock > 0


class Newest:
    """Compares states with the one that the reachable peers train.

    Args:
        has_server: Whether the algorithm has a parameter server.
    """

    def __init__(self, coordination: Coordination, local_steps: int, *, has_server: bool) -> None:
        self._coordination, self._far, self._has_server = coordination, far_rounds(local_steps), has_server

    def trainers(self) -> list[Member]:
        """Return the records of the other reachable peers that train, or are ending their training."""
        records = map(self._coordination.members.get, self._coordination.connected())
        return [each for each in records if each is not None and State.TRAINING <= each.state <= State.FINISHED]

    def samples(self) -> int | None:
        """Return the furthest sample clock of `trainers`, or None if none has published one."""
        trainers = self.trainers()
        clocks = [each.digest.further.get(RUN_SAMPLES, -1) for each in trainers]
        clocks += [each.outcome.samples for each in trainers if each.outcome.samples]
        return max((int(clock) for clock in clocks if 0 <= clock <= MAX_COUNT), default=None)

    def is_newer(self, state: Checkpoint, samples: int) -> bool:
        """Return whether a state leads a sample clock by more than a healthy peer can, which is `far_rounds` of its own rounds."""
        lead = self._far * state.samples_clock / max(state.round, 1)
        return state.samples_clock > max(samples + lead, samples * SERVER_LAG * self._has_server)

    def rival(self, own_samples: int) -> tuple[int, Checkpoint] | None:
        """Return a healthy peer that trains a newer state from another start than this peer, and that state."""
        members = self._coordination.members
        for each, _ in members.held.values():
            if each.state is State.TRAINING and each.start_clock != members.own.start_clock and not each.is_quarantined:
                samples = each.digest.further.get(RUN_SAMPLES, 0)
                state = Checkpoint(each.round, int(samples) if 0 <= samples <= MAX_COUNT else 0)
                if self.is_newer(state, own_samples) and each.slot in self._coordination.connected():
                    return each.slot, state
        return None

    def claimant(self, own_samples: int = 0) -> Member | None:
        """Return a reachable peer that has loaded a newer state than both the run and `own_samples`, and waits for the others."""
        if not (claims := [member for member, _ in self._coordination.members.held.values() if has_claim(member)]):
            return None
        samples, connected = max(self.samples() or 0, own_samples), self._coordination.connected()
        newer = (each for each in claims if each.slot in connected and self.is_newer(each.checkpoints[0], samples))
        return max(newer, key=lambda each: each.start_clock, default=None)
