"""Lets code that was written for the CPU call a module on an accelerator."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from grapevine.system.torch_internals import tree_leaves, version_of
from grapevine.training.devices import CPU
from grapevine.training.moving import moved, tensors_of
from grapevine.training.torch_internals import CALL_REPLACEMENT, plain_call_of


@contextmanager
def accepting_host_inputs(module: nn.Module, device: torch.device) -> Iterator[None]:
    """Inside a `with` block, a call of a module or a layer with only CPU tensors runs on the device, and returns CPU tensors.

    Unlike hooks, this does not become a part of a copy or a pickle of the module.

    Raises:
        RuntimeError: If such a call has changed its arguments, because the caller would not see the change.
    """
    calls = _HostCalls(device)
    before = [(layer, vars(layer).get(CALL_REPLACEMENT)) for layer in module.modules()]
    try:
        for layer, compiled in before:
            vars(layer)[CALL_REPLACEMENT] = partial(calls.run, compiled or plain_call_of(layer))
        yield
    finally:
        calls.is_direct = True
        for layer, compiled in before:
            vars(layer)[CALL_REPLACEMENT] = compiled
            if compiled is None:
                del vars(layer)[CALL_REPLACEMENT]
    if calls.has_lost_changes:
        raise RuntimeError("the model changes its arguments, which are on the CPU")


class _HostCalls:
    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.is_direct = False  # inside another call, or after the block
        self.has_lost_changes = False

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"is_direct": True}  # some layers, such as RNNs, copy all their attributes

    def run(self, call: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        if self.is_direct:
            return call(*args, **options)
        self.is_direct = True
        try:
            tensors = tensors_of((args, options))
            if not tensors or not all(each.is_cpu for each in tensors):
                return call(*args, **options)
            with torch.inference_mode(False):  # inference tensors have no version
                args, options = moved((args, options), self._device)
            leaves = _leaves((args, options))
            before = _versions(leaves)
            outputs = call(*args, **options)
            self.has_lost_changes |= _versions(_leaves((args, options))) != before
            return moved(outputs, CPU)
        finally:
            self.is_direct = False


def _leaves(value: object) -> list[Any]:
    return [*tree_leaves(value), *tensors_of(value)]


def _versions(leaves: list[Any]) -> list[tuple[int, int]]:
    return [
        (id(each), version_of(each) if isinstance(each, Tensor) and not each.is_inference() else 0) for each in leaves
    ]
