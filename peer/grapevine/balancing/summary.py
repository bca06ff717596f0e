"""Formats the summary messages that all engines share. Each engine measures its own speedup and finds its own bottleneck."""

from collections.abc import Iterator
from typing import Final

#: A speedup is poor below this scaling efficiency (the speedup divided by the number of peers).
GOOD_EFFICIENCY: Final = 0.75
#: The speedup is reported after this many seconds with the same number of peers.
ADVICE_SECONDS: Final = 10.0


def is_poor(gain: float, num_peers: int) -> bool:
    """Return whether the speedup is so low that the bottleneck should be reported."""
    return num_peers > 1 and gain < GOOD_EFFICIENCY * num_peers


def steps_message(num_steps: int, seconds: float, num_peers: int, own: float, total: float) -> str:
    """Return the message with the number of steps, their duration and this peer's share of the samples.

    The share is `own` of `total` samples. It is capped at 100%, because `own` counts recomputed samples twice.
    """
    share = f"; this peer computed {min(own / total, 1):.0%} of the samples" if num_peers > 1 and total else ""
    unit = "step" if num_steps == 1 else "steps"
    return f"{num_steps} {unit} in {seconds:.1f} s{share}"


def total_speedup_message(what: str, seconds: float, saved: float) -> str:
    """Return the message with the end-to-end speedup.

    Args:
        what: Names the measured section of the program.
        seconds: Its duration.
        saved: How many more seconds a single machine would have needed. It can be negative.
    """
    alone = max(seconds + saved, 0.0)
    return f"speedup of {what}: {alone / seconds:.2f} ({seconds:.1f} s; an estimated {alone:.1f} s without Grapevine)"


def speedup_messages(gain: float, num_peers: int, reason: str, *, counts_samples: bool = False) -> Iterator[str]:
    """Yield the message with the speedup, and then the one with the bottleneck if there is any.

    Args:
        gain: The speedup over the fastest peer alone.
        num_peers: The number of peers.
        reason: Why the speedup is poor, or an empty string.
        counts_samples: Whether to report throughput, because additional peers add samples instead of shortening the steps.
    """
    figure = f"{gain:.1f} times the throughput of" if counts_samples else f"speedup {gain:.1f} over"
    yield f"{num_peers} peers: {figure} the fastest single machine"
    if reason:
        yield f"the speedup is limited because {reason}"
