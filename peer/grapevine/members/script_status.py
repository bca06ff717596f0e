"""The status that a peer publishes about its training script, for the web page, `grapevine top` and the metrics."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from grapevine.members.absence import Absence

#: The states of a script, each with its display label.
STATES: Final = {
    "starting": "starting",
    "training": "training",
    "resting": "idle",
    "fast_forwarding": "fast-forwarding",
    "cut_off": "disconnected",
    "differs": "mismatched",
    "left_out": "excluded",
    "ended": "ended",
}
#: In these states, a script trains without the other peers and needs the user's attention.
PROBLEMS: Final = ("cut_off", "differs", "left_out")
#: The possible bottlenecks, each with its display label. grapevine/scripts/forward/hooks/profile/advice.py has the suggested fixes.
BOTTLENECKS: Final = {
    "loading": "data loading",
    "short": "short forward passes",
    "flat": "inefficient shards",
    "results": "large outputs",
    "gradients": "large gradients",
    "latency": "network latency",
    "rows": "small batches",
    "norm": "BatchNorm",
    "waiting": "waiting for peers",
    "trials": "warm-up and shardability checks",
    "slower": "slow peers",
    "whole": "unshardable forward passes",
    "late": "missing peers",
    "optimizer": "optimizer",
    "codec": "compression",
    "saving": "saving the training state",
    "again": "recomputed samples",
    "threads": "shared CPU cores",
}
#: The categories of the default engine's time breakdown, each with its display label. Together they cover the script's run time.
TIME_PARTS: Final = {
    "start": "startup",
    "trials": "shardability checks",
    "shards": "sharded passes",
    "whole": "replicated passes",
    "optimizer": "optimizer",
    "script": "data loading and other script code",
    "waiting": "waiting for peers",
    "link": "communication",
    "codec": "compression",
    "sharing": "Grapevine overhead",
    "fast_forward": "fast-forward",
}
MAX_TEXT: Final = 400


class ScriptStatus(NamedTuple):
    """The state, speedup and progress of one peer's script. proto/grapevine/v1/gossip.proto documents each field."""

    host: str = ""
    device: str = ""
    state: str = "starting"
    problem: str = ""
    part: float = 0.0
    gain: float = 1.0
    limit: str = ""
    reason: str = ""
    recomputed: Mapping[int, int] = MappingProxyType({})
    counter: str = ""
    progress: float = 0.0
    seconds_left: float = math.nan
    time_parts: Mapping[str, float] = MappingProxyType({})
    missing: tuple[Absence, ...] = ()
    ranks: int = 0

    @property
    def processes(self) -> str:
        """The device, and the number of ranks if there are several."""
        return f"{self.ranks} ranks, {self.device}".removesuffix(", ") if self.ranks > 1 else self.device

    def is_valid(self, num_slots: int) -> bool:
        """Return whether a status received from another peer has valid text lengths, durations and peer numbers."""
        has_short_texts = all(len(each) <= MAX_TEXT for each in self if isinstance(each, str))
        has_times = all(part in TIME_PARTS and 0 <= each < math.inf for part, each in self.time_parts.items())
        has_sites = len(self.missing) <= num_slots and all(each.is_valid(num_slots) for each in self.missing)
        return has_short_texts and has_times and has_sites and all(0 <= owner < num_slots for owner in self.recomputed)


def representative(scripts: Iterable[tuple[float, ScriptStatus]]) -> ScriptStatus | None:
    """Return the status whose speedup and progress are shown for the run, or None if there is no script.

    Scripts that are training come first, then those that ended. Among them, the one that trained longest is chosen.

    Args:
        scripts: Pairs of a script's training time in seconds and its status.
    """
    best = max(scripts, key=lambda each: (each[1].state == "training", each[1].state == "ended", each[0]), default=None)
    return None if best is None else best[1]


def recomputed_samples(scripts: Iterable[ScriptStatus]) -> Counter[int]:
    """Return, for each peer, how many of its samples other peers had to recompute."""
    return sum((Counter(each.recomputed) for each in scripts), Counter[int]())
