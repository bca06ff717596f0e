"""What the daemons of scripts with gossip request from each other before a phase. It needs no link, and so no common model."""

from __future__ import annotations

from typing import Final, NamedTuple, TypeAlias

import torch
from torch import Tensor

from grapevine.wire.encoding import Encoding, Number


class ListFrozen(NamedTuple):
    """Return the checksums of the frozen weights."""


class SendFrozen(NamedTuple):
    """Return the frozen weights at these indices of the list."""

    numbers: tuple[Number, ...]


class SendPhase(NamedTuple):
    """Return the final vector of an earlier phase, followed by its number of steps."""

    phase: Number
    fingerprint: str


class Absent(NamedTuple):
    """A script has ended before its first step.

    Attributes:
        name: A human-readable name.
        may_return: Whether it has failed, and can be started again.
    """

    name: str
    may_return: bool


Request: TypeAlias = ListFrozen | SendFrozen | SendPhase | Absent
REQUESTS: Final = Encoding[Request](Request)


def as_reply(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
