"""When the gain of a cluster is poor, and the sentences about it. Each engine measures its gain and finds the cause itself."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

#: The gain is poor below this fraction of the number of machines.
GOOD: Final = 0.75
#: A sentence about the gain appears after so many seconds with the same number of machines.
NEWS_SECONDS: Final = 10.0


def is_poor(gain: float, num_machines: int) -> bool:
    return num_machines > 1 and gain < GOOD * num_machines


def steps_sentence(num_steps: int, seconds: float, num_machines: int, own: float, total: float) -> str:
    """own, total: the samples of this machine and of all. `own` counts a sample twice if it was computed again."""
    share = f"; this peer computed {min(own / total, 1):.0%} of the samples" if num_machines > 1 and total else ""
    return f"{num_steps} step{'s' * (num_steps != 1)} in {seconds:.1f} s{share}"


def total_sentence(what: str, seconds: float, saved: float) -> str:
    """what: the measured part of the program. saved: how many more seconds one machine would have needed; it can be negative."""
    alone = max(seconds + saved, 0.0)
    return f"speedup of {what}: {alone / seconds:.2f} ({seconds:.1f} s; an estimated {alone:.1f} s without Grapevine)"


def gain_sentences(gain: float, num_machines: int, reason: str, *, counts_samples: bool = False) -> Iterator[str]:
    """reason: why the gain is poor, or empty. counts_samples: more machines give more samples, not shorter steps."""
    figure = f"{gain:.1f} times the throughput of" if counts_samples else f"speedup {gain:.1f} over"
    yield f"{num_machines} peers: {figure} the fastest peer alone"
    if reason:
        yield f"the speedup is limited because {reason}"
