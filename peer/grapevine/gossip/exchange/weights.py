"""The largest mixing weights of exchanges for which the round does not wait.

Such an exchange adds w (x_j - x_i) of the models that were sent. Meanwhile, the steps and the other edges remove a part of that difference
too. So with the full weights, the corrections overshoot, and the models can diverge. These limits are stable in tests, but not proven.
"""

from collections.abc import Collection
from typing import Final

from grapevine.wire.slice_header import SliceHeader

#: The open exchanges of a peer have at most this total weight on an average element, and twice as much on any one.
TOTAL_WEIGHT: Final = 1 / 3


def slice_weight(own: SliceHeader, others: Collection[SliceHeader], model_size: int) -> float:
    """Return the limit for a slice, given those on the peer's other edges. A small slice alone may average its elements completely."""
    num_sharing = 1 + sum(each.start < own.stop and own.start < each.stop for each in others)
    num_elements = sum(each.stop - each.start for each in (own, *others))
    return min(0.5, 2 * TOTAL_WEIGHT / num_sharing, TOTAL_WEIGHT * model_size / max(num_elements, 1))


def late_weight(weight: float, num_links: int) -> float:
    """Return the weight that a peer proposes for a late edge without slices.

    MATCHA and time-varying graphs have large weights because few edges are active in a round. But late exchanges can be open on all links
    at once. So the weight is first limited to the Metropolis weight of all links.
    """
    return min(weight, 1 / (1 + num_links)) / 2
