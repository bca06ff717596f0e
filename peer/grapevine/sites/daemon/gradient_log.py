"""The log of all-reduced gradients that a script has not applied yet.

A vector consists of slots: one for each parameter, and a last one for the change of all buffers.
"""

import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, cast

import torch
from torch import Tensor

from grapevine.allreduce.pending import SlotGradients
from grapevine.gossip.core.algorithm import is_finite, zeros
from grapevine.gossip.robustness.gradient_screen import Screens
from grapevine.sites.channel.gossip import AFTER, SumKey

#: The log keeps at most MAX_SUMS gradients. Their total size is limited to MAX_MODELS models or MIN_ELEMENTS, whichever is larger.
MAX_SUMS, MAX_MODELS, MIN_ELEMENTS = 64, 6, 1 << 23
#: The log keeps one unused vector for each of this many sizes. Each optimizer of a script has its own size.
MAX_SPARE: Final = 4


class Entry(NamedTuple):
    """The mean gradient of all peers for one step of an optimizer.

    Attributes:
        settings: The optimizer's settings for this step.
        is_finite: Whether the gradient is finite.
    """

    key: SumKey
    mean: SlotGradients
    settings: str
    is_finite: bool

    def tree(self) -> list[Any]:
        return [[*self.key], [*self.mean], self.settings, self.is_finite]


def read_entry(tree: Any, sizes: Sequence[int]) -> Entry:
    """Validate and deserialize the output of `Entry.tree`. Raises ValueError."""
    match tree:
        case [[int(step), int(index)], [list(), Tensor(), Tensor(), Tensor()], str(settings), bool(finite)]:
            slots, *tensors = cast(Any, tree[1])
            size = sum(sizes[slot] if type(slot) is int and 0 <= slot < len(sizes) else math.nan for slot in slots)
            shapes = [each.shape for each in tensors if each.dtype is torch.float32]
            if shapes == [(size,), *[(len(slots),)] * 2] and all(map(is_finite, tensors)):
                return Entry((step, index), SlotGradients(slots, *tensors), settings, finite)
    raise ValueError("a gradient is invalid")


class SumLog:
    """Stores reduced gradients until the script applies them.

    All scripts apply the same reduced gradients in the same order. A straggler just applies them later.

    Args:
        num_elements: The size of the model.

    Attributes:
        newest: The key of the last reduced gradient.
        closed: The key of the last gradient that takes no further contributions. Its all-reduce may still be running.
        applied: The key of the last gradient that the script applied.
        is_stale: Whether the script has missed a reduced gradient.
        since_saved: The serialized gradients since the script last saved its state. None if there were too many, or that state is outdated.
        frozen_at: The step after which all scripts freeze BatchNorm; 0 if no site requested that.
        screens: The usual sizes of the gradients, and the verdicts on their senders.
    """

    def __init__(self, num_elements: int) -> None:
        self._limit = max(MAX_MODELS * num_elements, MIN_ELEMENTS)
        self.since_saved: list[Any] | None = None
        self.frozen_at = 0
        self.screens = Screens()
        self._vectors: list[Tensor] = []
        self.begin((0, AFTER), [])

    def memory(self, size: int) -> Tensor:
        """Return a vector [size] for the values of the next entry. If possible, it is that of a dropped entry."""
        used = {id(each.mean.values) for each in (*self._entries, *self._saved)}
        spare = {len(each): each for each in self._vectors if id(each) not in used}
        vector = spare.pop(size) if size in spare else zeros(size)
        self._vectors = [*[*spare.values()][-MAX_SPARE:], *(each for each in self._vectors if id(each) in used), vector]
        return vector

    def begin(self, key: SumKey, entries: list[Entry]) -> None:
        """Reset the log for a script whose state includes all gradients up to `key`. `entries` are the later ones."""
        self.applied = self._taken = key
        self._lacks_moments = False
        self.newest, self._entries, self.is_stale = entries[-1].key if entries else key, entries, False
        self.closed = self.newest
        self.keep_from(key)

    def skip_to(self, key: SumKey, *, lacks_moments: bool = False) -> None:
        """Treat the script's current weights as including all gradients up to `key`. This invalidates its saved state.

        Args:
            lacks_moments: Whether its optimizer state differs from the others', so that it must copy a state before it trains again.
        """
        self.begin(key, self.after(key))
        self.since_saved, self._lacks_moments = None, lacks_moments

    def keep_from(self, key: SumKey) -> None:
        """Restart `since_saved`, because the script saved a state that includes all gradients up to `key`."""
        self._saved = self.after(key)
        self.since_saved = [each.tree() for each in self._saved]

    def after(self, key: SumKey) -> list[Entry]:
        return [each for each in self._entries if each.key > key]

    def append(self, entry: Entry) -> None:
        self.newest = self.closed = entry.key
        self._entries.append(entry)
        while self._is_too_long(self._entries):
            self.is_stale |= self._entries.pop(0).key > self._taken
        if self.since_saved is not None:
            self._saved.append(entry)
            self.since_saved.append(entry.tree())
            if self._is_too_long(self._saved):
                self._saved, self.since_saved = [], None

    def reach(self, key: SumKey, applied: SumKey) -> None:
        """Record that the script requests gradient `key`. Drop the entries up to `applied`, and set `is_stale` if it skipped any."""
        self.is_stale |= self._lacks_moments or any(self._taken < each.key < key for each in self._entries)
        self.applied = max(self.applied, applied)
        self._entries = self.after(self.applied)

    def take(self, key: SumKey) -> Entry | None:
        """Return the reduced gradient `key`, which must not be after `newest`. Return None if the script must skip this step."""
        self._taken = max(self._taken, key)
        return None if self.is_stale else next((each for each in self._entries if each.key == key), None)

    @property
    def has_moved_on(self) -> bool:
        """Whether the script has taken a reduced gradient since its saved state."""
        return self.since_saved is None or any(each.key <= self._taken for each in self._saved)

    def _is_too_long(self, entries: list[Entry]) -> bool:
        return len(entries) > MAX_SUMS or sum(len(each.mean.values) for each in entries) > self._limit
