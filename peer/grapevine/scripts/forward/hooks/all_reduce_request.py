"""Describes the all-reduces that `Communicator` runs."""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.local_messages import Role
from grapevine.scripts.forward.protocol.messages import Position, ShardReport, ShardSizes

#: The name of a compressed all-reduce ends with this text and the compression ratio.
RATIO_SEPARATOR: Final = " ratio "


class AllReduceRequest(NamedTuple):
    """Describes a vector to all-reduce.

    Attributes:
        name: Identifies the contents. It must be equal on all peers.
        signature_id: The number of the call signature.
        fingerprint: Returns what lets the leader verify that the peers are in the same state. It may wait for the device.
        rows: The number of samples of each peer.
        size: The number of elements.
        fill: Writes the summed contribution of the given peers' shards into the given vector.
        seconds: The time that this peer has already spent computing its contribution.
        are_gradients: Whether the vector holds gradients, which may be quantized.
        num_exact: The number of elements at the end of the vector that are never quantized.
        dtype: float32 or bfloat16.
        are_factors: Whether the vector holds the low-rank factors of `--compress`.
    """

    name: str
    signature_id: int
    fingerprint: Callable[[], Fingerprint]
    rows: ShardSizes
    size: int
    fill: Callable[[Sequence[int], Tensor], object]
    seconds: float = 0.0
    are_gradients: bool = False
    num_exact: int = 0
    dtype: torch.dtype = torch.float32
    are_factors: bool = False

    def shards(self, position: Position) -> ShardReport:
        """Return the message for the leader, still without this peer's contribution."""
        return ShardReport(
            position,
            self.name,
            self.fingerprint(),
            self.signature_id,
            self.rows,
            size=self.size,
            may_quantize=self.are_gradients,
            seconds=self.seconds,
            num_exact=self.num_exact,
            are_factors=self.are_factors,
            is_bfloat16=self.dtype is torch.bfloat16,
        )


class StreamedAllReduce(NamedTuple):
    """An all-reduce that begins while its vector is still being filled.

    Attributes:
        vector: The buffer, in memory shared with the daemon.
        role: Waits for the leader's answer and returns this peer's role. It returns "" if the vector already holds the result, and
            None if the peers must fall back to `all_reduce`. Call it before the next request, and before using the vector.
        announce: Sends a report that has waited for its fingerprint. Call it once the device has work queued. `role` also sends it.
    """

    vector: Tensor
    role: Callable[[], Role | None]
    announce: Callable[[], object]
