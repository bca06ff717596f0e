"""The weights of unequal peers in a gossip run, and the run's factor of the learning rate.

Both are functions of the `Pace` of all peers, which travels with their tallies (sample_clock.py). So all peers compute the same ones.

**Masses.** Peer i mixes with the weight W_ij * min(1, m_j / m_i), as in the Metropolis-Hastings algorithm. That preserves the mean of the
models weighted by their masses m, which is the model of the run. With equal masses, this is ordinary mixing.

**Steps.** A step with n samples multiplies the learning rate by c * n * a_i / m_i, where a_i is the worth of a sample of this peer. So a
sample moves the run's model in proportion to its worth. The constant c makes the mean learning rate that of the user. Usually all worths
and masses are 1, and the factor is n divided by the samples of an average peer. There are four exceptions:

- No step exceeds MAX_STEP_WEIGHT, because a peer's own model has to bear it. A much faster peer gets more mass instead.
- Stale gradients have less worth (`stale_worth`). If they dominate the run even so, its learning rate is lowered.
- If the mixing is slow, a peer trains almost alone. A raised rate could then make a fast peer diverge, and the model of a slow peer lags
  behind. So the limit of a step falls towards 1, and the worth and the mass of a slow peer fall with a power of its speed.
- A peer that connects heavier peers gets a part of their mass, and smaller steps. Otherwise they would hardly mix.

**The factor of the rate** is the mean `shortening` (step_length.py) of the peers that supply the samples. It is at most the square root of
their number, which is how much shorter a mean of independent steps is.
"""

import heapq
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from statistics import fmean
from types import MappingProxyType
from typing import Final, NamedTuple

from grapevine.gossip.core.descent import Descent

#: The largest factor for the learning rate of a step, apart from the factor of the run.
MAX_STEP_WEIGHT: Final = 2.0
#: A fast peer gets at most this multiple of its mass. That keeps the mean rate with any number of peers that are ten times slower.
MAX_EXTRA_MASS: Final = 5.0
#: The mixing is slow if it replaces less than this fraction of a model per round.
FAST_MIXING: Final = 0.2
#: The worth of a slow peer falls with at most this power of its speed.
MAX_POWER: Final = 3.0
#: A peer that supplies no samples has this mass, so that a mean of such peers is defined.
MIN_MASS: Final = 1e-6
#: A peer with this fraction of the highest speed still counts as equally fast.
EQUAL_SPEED: Final = 0.875
#: A peer that connects heavier ones gets this fraction of their mass.
CONNECTING: Final = 0.5


class Pace(NamedTuple):
    """The means of one peer's recent rounds.

    Attributes:
        samples: Its samples in a round.
        steps: Its steps in a round. For a task, that is the fraction of the rounds in which it has any samples.
        delay: The `delay` of its gradients.
        mixing: The fraction of its model that the mixing of a round would replace with equal masses.
        shortening: The length of its steps, divided by that of its model's move.
    """

    samples: float
    steps: float = 1.0
    delay: float = 0.0
    mixing: float = 1.0
    shortening: float = 1.0

    def differs_from(self, published: Pace) -> bool:
        """Return whether the other peers need the new values. The sample clock decides that for `samples`."""
        return (
            abs(self.steps - published.steps) > 0.125 * max(published.steps, 1.0)
            or abs(stale_worth(self.delay) / stale_worth(published.delay) - 1) > 0.25
            or abs(_power(self.mixing) - _power(published.mixing)) > 0.25
            or abs(self.shortening - published.shortening) > 0.1 * published.shortening
        )


class PeerWeights(NamedTuple):
    """The weights of one peer.

    Attributes:
        per_sample: The factor for the learning rate of a step, divided by its samples.
        mass: Its mass in the mixing.
        in_mean: Its weight in a mean of the models. Unlike `mass`, it does not grow because the peer connects others.
    """

    per_sample: float
    mass: float
    in_mean: float


class RunWeights(NamedTuple):
    """The weights of the peers that supply samples, and the factor of the learning rate."""

    peers: Mapping[int, PeerWeights] = MappingProxyType({})
    rate_factor: float = 1.0

    @property
    def num_averaged(self) -> float:
        """The number of equal peers whose mean has as little noise as the run's model. It is infinite if no peer supplies samples."""
        weights = [peer.in_mean for peer in self.peers.values()]
        return sum(weights) ** 2 / sum(weight**2 for weight in weights) if weights else math.inf

    def mixing_factor(self, peer: int, neighbor: int) -> float:
        """Return the factor for the weight that a peer gives to the model of a neighbour."""
        own, other = (self.peers[j].mass if j in self.peers else MIN_MASS for j in (peer, neighbor))
        return min(other / own, 1.0)


def delay(staleness: Collection[float], descent: Descent) -> float:
    """Return the mean staleness of some chunks, in units of what the optimizer bears. Momentum turns a late gradient into oscillations."""
    return fmean(staleness) * math.sqrt(descent.gain) if staleness else 0.0


def stale_worth(delay: float) -> float:
    """Return the worth of a sample with this `delay`. Without momentum, that is 1 / k for a gradient that is k rounds late."""
    return 1 / max(delay, 1.0)


def step_limit(mixing: float) -> float:
    """Return the largest factor for the learning rate of a step, given the peer's `Pace.mixing`."""
    return 1 + (MAX_STEP_WEIGHT - 1) * min(mixing / FAST_MIXING, 1.0)


def weigh(paces: Mapping[int, Pace], links: Callable[[int], Iterable[int]]) -> RunWeights:
    """Return the weights of a run with IID data.

    Args:
        paces: Those of all running peers.
        links: Returns the neighbours of a peer in all rounds.
    """
    active = {j: pace for j, pace in sorted(paces.items()) if min(pace.samples, pace.steps) > MIN_MASS}
    if not active:
        return RunWeights()
    fastest = max(active.values(), key=lambda pace: pace.samples)
    speeds = {j: pace.samples / fastest.samples for j, pace in active.items()}
    lags = {j: min(speed / EQUAL_SPEED, 1.0) for j, speed in speeds.items()}
    worths = {
        j: max(stale_worth(pace.delay) * lags[j] ** _power(min(pace.mixing, fastest.mixing)), MIN_MASS)
        for j, pace in active.items()
    }
    shares = {j: worths[j] * speeds[j] for j in active}
    connecting = _connecting_masses(dict.fromkeys(paces, MIN_MASS) | worths, links)
    # The run's step is the sum of the shares, divided by this.
    divisor = max(sum(shares.values()), sum(share * active[j].delay for j, share in shares.items()))
    needed = {j: shares[j] / active[j].steps / MAX_STEP_WEIGHT for j in active}
    masses = {j: connecting[j] for j in active}
    # The scale and the extra masses depend on each other. Each iteration at least halves the error.
    for _ in range(12):
        scale = sum(masses.values()) / divisor
        raised = {j: max(connecting[j], min(scale * needed[j], MAX_EXTRA_MASS * worths[j])) for j in active}
        if raised == masses:
            break
        masses = raised
    peers = {j: PeerWeights(0.0, mass, MIN_MASS) for j, mass in connecting.items() if mass > MIN_MASS}
    for j, mass in masses.items():
        per_sample = scale * worths[j] / mass / fastest.samples
        peers[j] = PeerWeights(per_sample, mass, worths[j] * mass / connecting[j])
    return RunWeights(peers, rate_factor(paces, shares))


def rate_factor(paces: Mapping[int, Pace], shares: Mapping[int, float]) -> float:
    """Return the factor of the learning rate, given how much of the run's step each peer supplies."""
    squares = sum(share**2 for share in shares.values())
    if not squares:
        return 1.0
    limit = max(sum(shares.values()) / math.sqrt(squares), 1.0)
    return sum(share**2 * min(max(paces[j].shortening, 1.0), limit) for j, share in shares.items()) / squares


def _power(mixing: float) -> float:
    return min(max(math.log(FAST_MIXING / mixing), 0.0), MAX_POWER) if mixing else MAX_POWER


def _connecting_masses(masses: Mapping[int, float], links: Callable[[int], Iterable[int]]) -> dict[int, float]:
    """Return masses with which each peer has a path to the heaviest one that passes no much lighter peer."""
    if min(masses.values()) == max(masses.values()):
        return dict(masses)
    root = max(masses, key=lambda j: (masses[j], -j))
    parents, order = {root: root}, list[int]()
    reached = [(0.0, 0, root)]
    while reached:  # a spanning tree whose paths prefer heavy peers, and then few hops
        _, depth, peer = heapq.heappop(reached)
        order.append(peer)
        for j in links(peer):
            if j in masses and j not in parents:
                parents[j] = peer
                heapq.heappush(reached, (-masses[j], depth + 1, j))
    result = dict(masses)
    for peer in reversed(order):
        result[parents[peer]] = max(result[parents[peer]], result[peer])
    return {j: max(masses[j], CONNECTING * result[j]) for j in masses}
