"""Tracks the large copies of a peer's state that other peers are still receiving, so that the peer can avoid a second one."""

import weakref
from typing import NamedTuple

from torch import Tensor

from grapevine.checkpoints.spool import SMALL_BYTES


class _Copy(NamedTuple):
    packed: weakref.ref[Tensor]
    nbytes: int
    version: object
    taken_at: float


class SentCopies:
    """Holds weak references, so a copy is freed when its last transfer ends."""

    def __init__(self) -> None:
        self._copies: list[_Copy] = []

    def add(self, packed: Tensor, version: object, now: float) -> None:
        """Record the bytes [n] of a snapshot. `version` changes whenever the state does."""
        if packed.nbytes > SMALL_BYTES:
            alive = [each for each in self._copies if each.packed() is not None]
            self._copies = [*alive, _Copy(weakref.ref(packed), packed.nbytes, version, now)]

    def nbytes(self) -> int:
        """Return the memory of the copies. Any thread may call this."""
        return sum(each.nbytes for each in self._copies if each.packed() is not None)

    def find(self, version: object, since: float) -> Tensor | None:
        """Return the newest copy if it has this version, or was taken after `since`."""
        for each in self._copies[-1:]:
            if each.version == version or each.taken_at > since:
                return each.packed()
        return None

    def outdate(self) -> None:
        """Let `find` return none of the present copies, because the peer has loaded another state."""
        self._copies = [each._replace(version=None, taken_at=float("-inf")) for each in self._copies]
