"""Logs values that every peer computes itself: losses, gradient norms, and the outputs of forward passes with side effects.

A peer that fast-forwards to catch up has stale weights, so it needs the logged values to follow the same path through the script.
"""

from collections.abc import Callable
from contextlib import suppress
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.tensors.packing import PackedResult, describe, pack, select_eager_outputs, unpack
from grapevine.scripts.forward.hooks.tensors.subclasses import has_plain_values, plain_alias
from grapevine.scripts.forward.protocol.messages import LogEntry, Position, join, split
from grapevine.sites.core.device_copies import overwrite, start_fetch
from grapevine.system.torch_internals import tree_leaves


def _tensors(result: Any) -> list[Tensor]:
    """Return the tensors of a result that can be logged."""
    return [
        plain_alias(leaf)
        for leaf in ([result] if type(result) is Tensor else tree_leaves(result))
        if isinstance(leaf, Tensor) and not isinstance(leaf, nn.Parameter) and has_plain_values(leaf)
        if leaf.layout is torch.strided and not (leaf.is_nested or leaf.is_meta)
    ]


def log(communicator: Communicator, position: Position, name: str, result: Any, *, is_training: bool) -> Any:
    """Log a result and return it. A fast-forwarding peer instead overwrites the result with the logged values."""
    if communicator.is_up_to_date:
        communicator.record(LogEntry(position, name), _start_packing(result, is_training=is_training))
    else:
        entry = communicator.lookup(position)
        if entry is not None and entry.name == name and not _replace(result, entry.data):
            communicator.has_zeros = True
    return result


def _start_packing(result: Any, *, is_training: bool) -> Callable[[], bytes]:
    """Return a function that serializes the current values of a result, except those of large tensors."""
    tensors = _tensors(result)
    chosen = select_eager_outputs([each.nbytes for each in tensors], (), is_training=is_training)
    headers = [describe(each, is_eager=False) for each in tensors]

    def serialize(values: list[Tensor]) -> bytes:
        results = [
            PackedResult(*each[:-2], is_eager=True, value=values.pop(0)) if is_eager else each
            for each, is_eager in zip(headers, chosen, strict=True)
        ]
        return join([pack(results)])

    return start_fetch([*compress(tensors, chosen)], serialize)


def _replace(result: Any, data: bytes) -> bool:
    """Copy the logged values into the result's tensors where the shapes match. Return whether the log had all values."""
    has_all = True
    with suppress(ValueError, IndexError):
        for tensor, logged in zip(_tensors(result), unpack(split(data)[0])[0], strict=False):
            if logged.value is None:
                has_all = False
            elif logged.value.shape == tensor.shape:
                with suppress(RuntimeError):  # for instance, the result is sparse
                    overwrite(tensor, logged.value)
    return has_all
