"""The options of a peer's protocol, which do not change while it runs."""

from collections.abc import Callable
from typing import Final, Literal, NamedTuple

#: The straggler policy:
#: - `wait`: wait as long as the straggler sends heartbeats. For scripts.
#: - `redo`: after a deadline, the other peers compute its samples. For tasks with common data.
#: - `sites`: wait as long as the straggler works, and give each peer samples in each step. For tasks whose peers have different data.
Stragglers = Literal["wait", "redo", "sites"]

#: With `sites`, a connected peer is left out after this many seconds of silence. The transport detects a dead or frozen one sooner.
SITE_SILENT_SECONDS: Final = 30.0

#: If a peer is behind by more steps, it gets no more results. It must copy the state when it returns.
MAX_MISSED: Final = 8


class Rules(NamedTuple):
    """The fixed options of one peer's protocol.

    Attributes:
        stragglers: The straggler policy.
        can_rest: Whether peers may go idle.
        is_secondary: Whether this is an additional process of a host, whose output is hidden.
        has_slow_links: True quantizes large gradients to int8, False decides by measurement, and None disables quantization.
        short_seconds: If an unsharded step is shorter than this, secondary processes go idle.
        ratio: The compression ratio of `--compress`, or 0.
        min_samples: The minimum size of a non-empty shard.
        batch_size: The global batch size, if the first step needs it to respect `min_samples`, or 0.
        has_equal_shards: Whether the shards do not depend on the speeds of the peers.
        is_hung: Returns whether the loop of this peer hangs. With `sites`, the steps then continue without it.
    """

    stragglers: Stragglers = "wait"
    can_rest: bool = True
    is_secondary: bool = False
    has_slow_links: bool | None = False
    short_seconds: float = 0.0
    ratio: float = 0.0
    min_samples: int = 1
    batch_size: int = 0
    has_equal_shards: bool = False
    is_hung: Callable[[], bool] = lambda: False
