"""Chooses the outer momentum of a quantized edge (option --outer-momentum). references.py applies it.

    x_i <- x_i + momentum / edges * (what the edge's reference has moved in this exchange)

That move contains the previous one, so this is heavy-ball momentum without a buffer, like the outer optimizer of SlowMo and DiLoCo. The
mean of N models has little noise, and can take steps that are up to N times as large (block momentum: Chen & Huo 2016). A higher learning
rate would do that too, but the models would drift apart between their rare exchanges. Unlike other mixing, this moves the mean.

Each end proposes a momentum in the header of the exchange, and both use the smaller one.

**Warm-up.** The first moves all point in the same direction, so the full momentum would overshoot, above all with a rate that was raised
for N peers. After k exchanges of the model, it is at most k / (k + 3), as in Nesterov's method.

**The default** needs a link that is certainly slow, because on a fast one the user should raise the rate instead. The limits below come
from bench/uplinks.py.
"""

from typing import Final

from grapevine.gossip.exchange.slices import SlicedEdge

WARM_UP: Final = 3
LARGEST: Final = 0.85
#: With N peers, the default is at most 1 - SPARE_PEERS / N.
SPARE_PEERS: Final = 1.2
#: If a model takes S steps to exchange, the default is 0 below MIN_STEPS, and at most S / (S + HALF_STEPS) above.
MIN_STEPS, HALF_STEPS = 12, 10
#: Even at the best bandwidth that was ever measured, the model must take this long. The delays of a busy host are shorter.
MIN_SECONDS: Final = 1.0


def proposal(edge: SlicedEdge, given: float | None, num_peers: float, steps_per_round: int) -> float:
    """Return the momentum that a peer proposes for the next exchange on an edge.

    Args:
        given: The value of --outer-momentum, or None for the default.
        num_peers: How many models the run averages. A slow peer whose model counts little removes little noise.
    """
    if not edge.is_quantized:
        return 0.0
    warm_up = edge.quantized_passes / (edge.quantized_passes + WARM_UP)
    if given is not None:
        return min(given, warm_up)
    steps = edge.rounds_per_model * steps_per_round
    if steps < MIN_STEPS or not edge.is_narrow or edge.least_seconds < MIN_SECONDS:
        return 0.0
    return max(min(warm_up, LARGEST, 1 - SPARE_PEERS / num_peers, steps / (steps + HALF_STEPS)), 0.0)
