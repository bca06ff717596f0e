"""Runs train.py with divided calls in virtual time, and prints its seconds and the estimate for one machine alone.

Usage: gain.py [WORDS OF train.py]

Time passes only while the host waits for the fake device, so the figures are the same on a busy computer."""

import time
from unittest.mock import patch

from tests.devices import train
from tests.scripts.forward.imagined import imagined


class Clock:
    def __init__(self) -> None:
        self._now = 1000.0

    def monotonic(self) -> float:
        self._now += 1e-7  # no duration is zero
        return self._now

    def monotonic_ns(self) -> int:
        return round(self.monotonic() * 1e9)

    def sleep(self, seconds: float) -> None:
        self._now += seconds


def main() -> None:
    clock = Clock()
    virtual_time = patch.multiple(time, monotonic=clock.monotonic, monotonic_ns=clock.monotonic_ns, sleep=clock.sleep)
    with virtual_time, imagined() as cluster:
        train.main()
    seconds = cluster.profiler._at_step["all"]
    print("divided", cluster.num_divided)
    print("together", seconds)
    print("alone", cluster.profiler.gain * seconds)


if __name__ == "__main__":
    main()
