"""A leader's decision for an all-reduce: who takes part, with which weight, and in which format."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple, TypeAlias

import torch
from torch import Tensor

from grapevine.allreduce.contribution import Shapes
from grapevine.wire.encoding import Amount, Number

WireName: TypeAlias = Literal["fp32", "bf16", "int8", "factors"]


class Close(NamedTuple):
    """The decision of the leader that these gradients count in a step with a large model. The machines now send them to each other.

    attempt: greater than before if the step has to be repeated, because a machine was lost. weights: the weight of each gradient, by the
    number of its machine. receivers: machines that only get the result. size: the number of elements of the gradient, and how many of them,
    at the end, must be exact. wire: the format of the vectors. kind: that of the gradients.
    grace: by how many seconds a machine may be late. shapes: as in `Contribution`; a late machine may not know them yet."""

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
        """The machines that add up one part of the vector each."""
        return sorted(slot for slot, weight in self.weights.items() if weight)


def weighted_mean(vectors: Mapping[int, Tensor], weights: Mapping[int, float], out: Tensor) -> None:
    """Write the weighted mean of the vectors [d] into `out` [d], always with the same bits."""
    total = sum(weights.values())
    first, *others = sorted(vectors)
    torch.mul(vectors[first], weights[first] / total, out=out)
    for machine in others:
        out.add_(vectors[machine], alpha=weights[machine] / total)
