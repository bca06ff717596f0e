"""Keeps a `LazyResult` correct if the script reads it after the optimizer step.

If a peer is late at that point, the others must recompute its shard with the weights that the forward pass used. So these
are copied if the script still holds the output. No shard is ever computed with newer weights.
"""

import weakref
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.calls.sharded_call import ShardedCall
from grapevine.scripts.forward.hooks.calls.shards import ShardRunner


class UnreadCalls:
    """Tracks the sharded forward passes whose lazy outputs the script still holds. Usually it drops them at the next forward pass."""

    def __init__(self) -> None:
        self._new: list[weakref.ref[ShardedCall]] = []
        self._old: list[weakref.ref[ShardedCall]] = []
        self._has_stepped = False

    def add(self, call: ShardedCall) -> None:
        self._new = [*(each for each in self._new if each() not in (None, call)), weakref.ref(call)]

    def before_training_call(self) -> None:
        """Mark the tracked forward passes as old if the optimizer stepped since."""
        if self._has_stepped:
            self._old = self._old + self._new
            self._new = []
            self._has_stepped = False

    def before_step(self, changing: Iterable[Tensor]) -> None:
        """Gather the outputs that outlived a full step. For newer ones, copy the weights in `changing` before they are updated."""
        old = _alive(self._old)
        self._old = []
        self._has_stepped = True
        for call in old:
            call.gather_ahead()
        calls = [
            call
            for call in _alive(self._new)
            if call.shards.has_snapshot and not call.shards.is_outdated and any(map(_is_unread, call.large_results))
        ]
        if calls:
            _copy_weights([call.shards for call in calls], [*changing])


def _copy_weights(runners: Sequence[ShardRunner], changing: Sequence[Tensor]) -> None:
    """Give each forward pass the values of its changing parameters, unless it has older ones. The passes share these copies."""
    by_id = dict(zip(map(id, changing), changing, strict=True))
    copies: dict[int, Tensor] = {}
    for shards in runners:
        missing = (by_id.keys() & map(id, shards.parameters)) - shards.old_weights.keys()
        try:
            copies |= {key: by_id[key].data.clone() for key in missing - copies.keys()}
        except torch.OutOfMemoryError:  # `ShardRunner.compute` raises an error if it needs them
            shards.is_outdated = True
        else:
            shards.old_weights |= {key: copies[key] for key in missing}


def _alive(calls: list[weakref.ref[ShardedCall]]) -> list[ShardedCall]:
    return [call for each in calls if (call := each()) is not None]


def _is_unread(result: weakref.ref[Tensor]) -> bool:
    return not getattr(result(), "is_gathered", True)
