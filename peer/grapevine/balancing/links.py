"""Thresholds for network links: when to probe the bandwidth, when to quantize gradients to int8, and when latency dominates."""

from typing import Final

#: A link is probed for vectors of at least this size: in bytes for the default engine, and in elements for loader sharding.
MIN_PROBED: Final = 1 << 21
#: Vectors with fewer elements are never quantized, because their transfer time is dominated by latency.
MIN_QUANTIZED: Final = 1 << 18
#: Larger vectors are quantized if sending them would otherwise take more than this fraction of a step.
SENDING: Final = 0.1
#: Shorter round trips are no larger than the other fixed costs of an exchange.
MIN_ROUND_TRIP: Final = 0.003
#: A step needs about this many round trips: one to the leader, and two for the all-reduce.
ROUND_TRIPS: Final = 3
_LESS_OFTEN: Final = (
    "network latency is the bottleneck ({round_trip:.0f} ms per round trip); communicate less often, with "
)
LATENCY: Final = _LESS_OFTEN + "larger batches, gradient accumulation or more --local-steps"
#: Local steps cost much more accuracy on non-IID data.
LATENCY_OF_SITES: Final = _LESS_OFTEN + "gradient accumulation"


def is_bottleneck(sending_seconds: float, step_seconds: float) -> bool:
    """Return whether sending a float32 vector takes so long that int8 quantization is worth its rounding error."""
    return sending_seconds > SENDING * step_seconds


def is_latency_bound(seconds: float, round_trip: float, num_round_trips: float = ROUND_TRIPS) -> bool:
    """Return whether round trips explain at least half of these seconds, so that sending fewer bytes would help little."""
    return round_trip >= MIN_ROUND_TRIP and num_round_trips * round_trip >= seconds / 2
