"""When a link is worth a probe, when its latency dominates, and when gradients travel over a slow one with 8 bits for each value."""

from __future__ import annotations

from typing import Final

#: A link is probed from this size of a vector on. Shared calls count its bytes, and shared batches its elements.
MIN_PROBED: Final = 1 << 21
#: Vectors with fewer elements are always sent as they are. Their time consists of delays, which have nothing to do with their size.
MIN_ROUNDED: Final = 1 << 18
#: Larger ones are rounded if they would otherwise travel for more than this fraction of a step.
SENDING: Final = 0.1
#: Shorter round trips are no larger than the other fixed costs of an exchange.
MIN_ROUND_TRIP: Final = 0.003
#: A step needs about so many round trips: one to the leader, and two for the all-reduce.
ROUND_TRIPS: Final = 3
LATENCY: Final = (
    "network latency is the bottleneck ({round_trip:.0f} ms per round trip); "
    "communicate less often, with larger batches, gradient accumulation or --local-steps"
)


def is_bottleneck(sending_seconds: float, step_seconds: float) -> bool:
    """Return whether a slow link needs so long for a vector of float32 that 8 bits are worth their rounding error."""
    return sending_seconds > SENDING * step_seconds


def is_latency_bound(seconds: float, round_trip: float, num_round_trips: float = ROUND_TRIPS) -> bool:
    """Return whether round trips explain at least half of these seconds, so that sending fewer bytes would help little."""
    return round_trip >= MIN_ROUND_TRIP and num_round_trips * round_trip >= seconds / 2
