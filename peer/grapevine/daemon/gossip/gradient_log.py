"""The log of all-reduced gradients that a script has not applied yet.

A vector consists of slots: one for each parameter, and a last one for the change of all buffers.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, cast

import torch
from torch import Tensor

from grapevine.allreduce.pending import SlotGradients
from grapevine.channel.gossip import SumKey
from grapevine.protocols.gossip.algorithm import is_finite

#: The key (step, AFTER) follows all reduced gradients of this step.
AFTER: Final = 1 << 20
#: A log has at most this many reduced gradients. They have the size of this many models, or this many elements if that is more.
MAX_SUMS, MAX_MODELS, MIN_ELEMENTS = 64, 6, 1 << 23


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
    """Return the entry for a result of `Entry.tree`. Raises ValueError."""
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

    Each script applies the same reduced gradients in the same order, a straggler only later.

    Args:
        num_elements: The size of the model.

    Attributes:
        newest: The key of the last reduced gradient.
        applied: The key of the last one in the script's weights.
        is_stale: Whether the script has missed a reduced gradient.
        since_saved: The trees of all reduced gradients after the saved state of the script; None: they have become too many.
        frozen_at: The step after which all scripts freeze BatchNorm; 0: no site has asked for that.
    """

    def __init__(self, num_elements: int) -> None:
        self._limit = max(MAX_MODELS * num_elements, MIN_ELEMENTS)
        self.since_saved: list[Any] | None = None
        self.frozen_at = 0
        self.begin((0, AFTER), [])

    def begin(self, key: SumKey, entries: list[Entry]) -> None:
        """Called when the script gets the state after this reduced gradient."""
        self.applied = self._taken = key
        self._lacks_moments = False
        self.newest, self._entries, self.is_stale = entries[-1].key if entries else key, entries, False
        self.keep_from(key)

    def skip_to(self, key: SumKey, *, lacks_moments: bool = False) -> None:
        """Take the script's weights for those after this reduced gradient. Its saved state is outdated then.

        Args:
            lacks_moments: Its optimizers have made other steps, so it needs a copy if it trains on.
        """
        self.begin(key, self.after(key))
        self.since_saved, self._lacks_moments = None, lacks_moments

    def keep_from(self, key: SumKey) -> None:
        """Called when the script has saved its state after this reduced gradient."""
        self._saved = self.after(key)
        self.since_saved = [each.tree() for each in self._saved]

    def after(self, key: SumKey) -> list[Entry]:
        return [each for each in self._entries if each.key > key]

    def append(self, entry: Entry) -> None:
        self.newest = entry.key
        self._entries.append(entry)
        while self._is_too_long(self._entries):
            self.is_stale |= self._entries.pop(0).key > self._taken
        if self.since_saved is not None:
            self._saved.append(entry)
            self.since_saved.append(entry.tree())
            if self._is_too_long(self._saved):
                self._saved, self.since_saved = [], None

    def reach(self, key: SumKey, applied: SumKey) -> None:
        """Called when the script asks for a reduced gradient."""
        self.is_stale |= self._lacks_moments or any(self._taken < each.key < key for each in self._entries)
        self.applied = max(self.applied, applied)
        self._entries = self.after(self.applied)

    def take(self, key: SumKey) -> Entry | None:
        """Return a reduced gradient up to the newest one. None: the script must run no step."""
        self._taken = max(self._taken, key)
        return None if self.is_stale else next((each for each in self._entries if each.key == key), None)

    @property
    def has_moved_on(self) -> bool:
        """Whether the script has taken a reduced gradient since its saved state."""
        return self.since_saved is None or any(each.key <= self._taken for each in self._saved)

    def _is_too_long(self, entries: list[Entry]) -> bool:
        return len(entries) > MAX_SUMS or sum(len(each.mean.values) for each in entries) > self._limit
