"""Decides whether large gradients are quantized to int8 for the all-reduce."""

from collections import deque
from statistics import median
from typing import Final

from grapevine.allreduce.decision import WireName
from grapevine.balancing.links import MIN_QUANTIZED, is_bottleneck
from grapevine.shared_batch.probing import SLOW_BYTES

#: The decision is based on STEPS_OF_WIRE steps, or on a single exchange that takes longer than WIRE_SECONDS.
STEPS_OF_WIRE: Final = 3
WIRE_SECONDS: Final = 2.0


class Wire:
    """Chooses the format in which peers send large vectors. It is `fp32`, or `int8` on slow links.

    Quantization takes time too, so `int8` stays only if the exchanges get shorter.

    Args:
        has_slow_links: True if the user declared slow links, so that nothing is measured; None if the user disabled `int8`.
    """

    def __init__(self, *, has_slow_links: bool | None = False) -> None:
        self._name: WireName = "int8" if has_slow_links else "fp32"
        self._seconds: deque[tuple[float, float]] = deque(maxlen=STEPS_OF_WIRE)
        self._exact_seconds: float | None = None  # how long an exchange with `fp32` has taken
        self._is_decided = has_slow_links is not False

    def format(self, num_elements: int) -> WireName:
        """Return the format of a vector with this many elements."""
        return self._name if num_elements >= MIN_QUANTIZED else "fp32"

    def expect(self, seconds: float, step_seconds: float) -> None:
        """Begin with `int8` if an exchange with `fp32` would take too long.

        Args:
            seconds: How long a slow link would need for it.
        """
        is_long = seconds > WIRE_SECONDS and is_bottleneck(seconds, step_seconds)
        if self._exact_seconds is None and not self._is_decided and is_long:
            self._name, self._exact_seconds = "int8", seconds
            self._seconds.clear()

    def add(self, num_elements: int, seconds: float, step_seconds: float) -> float:
        """Record how long the peers have exchanged vectors, and how long the whole step has taken.

        Return how many seconds the next exchange is expected to take.
        """
        self._seconds.append((seconds, step_seconds))
        is_measured = len(self._seconds) == STEPS_OF_WIRE or seconds > WIRE_SECONDS
        if self._is_decided or num_elements < MIN_QUANTIZED or not is_measured:
            return seconds
        sending, whole = (median(column) for column in zip(*self._seconds, strict=True))
        if self._exact_seconds is not None:
            self._name, self._is_decided = "int8" if sending < self._exact_seconds else "fp32", True
        elif num_elements * 4 / max(sending, 1e-6) < SLOW_BYTES and is_bottleneck(sending, whole):
            self._name, self._exact_seconds = "int8", sending
            self._seconds.clear()
            return seconds / 4
        return seconds
