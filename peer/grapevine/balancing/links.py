"""When a link is worth a probe, and when gradients travel over a slow one with 8 bits for each value."""

from __future__ import annotations

from typing import Final

#: A link is probed from this size of a vector on. Shared calls count its bytes, and shared batches its elements.
MIN_PROBED: Final = 1 << 21
#: Vectors with fewer elements are always sent as they are. Their time consists of delays, which have nothing to do with their size.
MIN_ROUNDED: Final = 1 << 18
#: Larger ones are rounded if they would otherwise travel for more than this fraction of a step.
SENDING: Final = 0.1


def is_bottleneck(sending_seconds: float, step_seconds: float) -> bool:
    """Return whether a slow link needs so long for a vector of float32 that 8 bits are worth their rounding error."""
    return sending_seconds > SENDING * step_seconds
