"""What a peer whose trainer is a script publishes, so that all peers can size their parts and end with the same model."""

from __future__ import annotations

from typing import NamedTuple

from grapevine.members.digest import MAX_COUNT


class LoopProgress(NamedTuple):
    """proto/grapevine/v1/gossip.proto explains all fields."""

    round: int = 0
    steps: int = 0
    speed: float = 0.0
    is_skipping: bool = False
    num_ended: int = 0
    mean: int = 0
    checksum: int = 0

    @property
    def is_valid(self) -> bool:
        return all(0 <= number <= MAX_COUNT for number in self)
