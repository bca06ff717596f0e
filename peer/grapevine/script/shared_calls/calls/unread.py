"""Keeps a `LazyResult` correct if the script reads it after the optimizer step.

If a peer is late at that point, the others must recompute its shard with the weights that the forward pass used.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from contextlib import suppress

import torch
from torch import Tensor

from grapevine.script.shared_calls.calls.sharded_call import ShardedCall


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
            for result in [each() for each in call.large_results]:
                if result is not None:
                    result.materialize()
            call.shards.old_weights = {}
        calls = [
            call for call in _alive(self._new) if call.shards.has_snapshot and any(map(_is_unread, call.large_results))
        ]
        wanted = set(changing) if calls else set()
        copies: dict[Tensor, Tensor] = {}
        with suppress(torch.OutOfMemoryError):  # `ShardRunner.compute` raises an error if it needs them
            for shards in (call.shards for call in calls):
                for each in wanted.intersection(shards.parameters).difference(shards.old_weights):
                    if each not in copies:
                        copies[each] = each.detach().clone()
                    shards.old_weights[each] = copies[each]


def _alive(calls: list[weakref.ref[ShardedCall]]) -> list[ShardedCall]:
    return [call for each in calls if (call := each()) is not None]


def _is_unread(result: weakref.ref[Tensor]) -> bool:
    return not getattr(result(), "is_gathered", True)
