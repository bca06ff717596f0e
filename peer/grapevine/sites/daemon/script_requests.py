"""The RPCs between the daemons of gossip scripts before a training phase. They need no link, so the models need not match."""

from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.wire.encoding import Encoding, Items, Number


class ListFrozen(NamedTuple):
    """Requests the checksums of the frozen weights."""


class SendFrozen(NamedTuple):
    """Requests the frozen weights at these indices of the checksum list."""

    numbers: Items[Number]


class SendPhase(NamedTuple):
    """Requests the final model vector of an earlier phase, followed by its step count."""

    phase: Number
    fingerprint: str


class Absent(NamedTuple):
    """Reports that a script exited before its first step.

    Attributes:
        name: A human-readable name.
        may_return: Whether it has failed, and can be started again.
    """

    name: str
    may_return: bool


Request = ListFrozen | SendFrozen | SendPhase | Absent
REQUESTS: Final = Encoding[Request](Request)


def as_reply(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
