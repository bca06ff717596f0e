"""A leader's decision for an all-reduce: who takes part, with which weight, and in which format."""

from collections.abc import Mapping
from typing import Literal, NamedTuple

import torch
from torch import Tensor

from grapevine.allreduce.contribution import Shapes
from grapevine.wire.encoding import Amount, Number

WireName = Literal["fp32", "bf16", "int8", "factors"]


class AllReducePlan(NamedTuple):
    """The leader's instruction to start a peer-to-peer all-reduce of large gradients.

    Attributes:
        step: The step that the all-reduce belongs to.
        attempt: Increases when the all-reduce is retried after the loss of a peer.
        weights: The weight of each peer's gradient, by peer id.
        receivers: The peers that only receive the result.
        size: The number of elements, and the number of trailing elements that must not be quantized.
        wire: The wire format.
        kind: Identifies which gradients are reduced, for instance those of one optimizer.
        grace: How long to wait for a straggler, in seconds.
        shapes: With `--compress`, the shapes of the gradients. A straggler may not know them yet.
    """

    step: Number
    attempt: Number
    weights: dict[Number, Amount]
    receivers: tuple[Number, ...]
    size: tuple[Number, Number]
    wire: WireName
    kind: str = ""
    grace: Amount = 0.0
    shapes: Shapes = ()

    @property
    def owners(self) -> list[int]:
        """The peers with a nonzero weight. Each reduces one chunk of the vector in the reduce-scatter."""
        return sorted(slot for slot, weight in self.weights.items() if weight)


def weighted_mean(vectors: Mapping[int, Tensor], weights: Mapping[int, float], out: Tensor | None = None) -> Tensor:
    """Return the weighted mean of the vectors [d], in `out` [d] if it is given. The fixed order makes the result bitwise reproducible."""
    total = sum(weights.values())
    first, *others = sorted(vectors)
    mean = torch.mul(vectors[first], weights[first] / total, out=out)
    for peer in others:
        mean.add_(vectors[peer], alpha=weights[peer] / total)
    return mean
