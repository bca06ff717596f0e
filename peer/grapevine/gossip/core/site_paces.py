"""Expresses the paces of scripts with whole batches as those of a task's peers, so that run_weights.py applies to both.

A task's peer makes at most one step in a round. A site makes any number, with its own batch size. So the unit of time is a step of the
run instead of a round: a step of the site that supplies the most samples. The run's model then moves as fast as that site's would alone.
"""

from collections.abc import Mapping
from typing import Final

from grapevine.gossip.core.algorithm import PeerState
from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.core.descent import Descent
from grapevine.gossip.core.effects import Accumulated
from grapevine.gossip.core.run_weights import MIN_MASS, Pace, delay
from grapevine.gossip.core.sample_clock import SampleClock
from grapevine.members.loop_progress import batch_sizes
from grapevine.members.records import State

#: The tallies of a site count its batch as this many samples, because it learns the real number only during its first steps.
BATCH: Final = 256


class SitePaces:
    """Exchanges the tallies of sites. They do not advance the sample clock, which counts a script's rounds."""

    def __init__(self, coordination: Coordination, state: PeerState) -> None:
        self._coordination, self._state = coordination, state
        self._tallies = SampleClock(coordination, state.num_peers, BATCH)
        self._sources: object = None
        self._paces: Mapping[int, Pace] = {}

    def begin_round(self, round: int) -> None:
        self._tallies.begin_round(round, 0)

    def paces(self) -> Mapping[int, Pace]:
        """Return the paces for a step of the run, with the samples in units of this site's batch. It is the same object until one changes.

        It is empty while a script has shards, or while `grapevine.Gossip` and unchanged scripts meet, whose batch sizes have other units.
        """
        coordination, tallied = self._coordination, self._tallies.paces()
        members = (coordination.members.held[j].member for j in coordination.connected())
        loops = {each.slot: each.loop for each in members if each.state in (State.READY, State.TRAINING)}
        loops[coordination.peer] = coordination.members.own.loop
        if len(sizes := batch_sizes(loops)) < len(loops):
            sizes = {}
        if (tallied, sizes) != self._sources:
            self._sources = tallied, sizes
            relative = {j: size / sizes[coordination.peer] for j, size in sizes.items()}
            self._paces, self._state.steps_in_round = per_step(tallied, relative, self._state.descent)
        return self._paces

    def close_round(self, round: int) -> None:
        self._tallies.close_round(round)

    def end_round(self, done: Accumulated, pace: Pace) -> None:
        self._tallies.end_round(round(BATCH * done.num_batches), pace)


def per_step(
    tallied: Mapping[int, Pace], sizes: Mapping[int, float], descent: Descent
) -> tuple[dict[int, Pace], float]:
    """Return the paces for a step of the run, and the number of these steps in a round.

    Args:
        tallied: The paces for a round, in which a batch has BATCH samples.
        sizes: The batch size of each site.
    """
    paces = {j: pace for j, pace in tallied.items() if j in sizes}
    # The rounding makes a whole batch exactly 1, so that a lone site keeps its learning rate.
    batches = {
        j: round(min(pace.samples / pace.steps, BATCH)) / BATCH for j, pace in paces.items() if pace.steps > MIN_MASS
    }
    samples = {j: share * sizes[j] * paces[j].steps for j, share in batches.items() if share}
    if not samples:
        return dict.fromkeys(paces, Pace(0.0)), 1.0
    # If two sites supply about as many samples in different numbers of steps, the unit must not jump between theirs.
    most = max(samples.values())
    unit = max(paces[j].steps * (each / most) for j, each in samples.items())
    result = dict.fromkeys(paces, Pace(0.0))
    for j in samples:
        steps = paces[j].steps / unit
        late = delay([max(1 / steps - 1, 0.0)], descent)  # the run moves on while a step is computed
        result[j] = Pace(batches[j] * sizes[j] * steps, steps, late, paces[j].mixing / unit, paces[j].shortening)
    return result, unit
