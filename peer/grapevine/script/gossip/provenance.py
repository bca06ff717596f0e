"""Tells whether weights that a gossip script saves or loads are a mean of the cluster or its local replica."""

from __future__ import annotations

import os
import sys
from collections import deque
from collections.abc import Iterable, Sequence
from traceback import walk_stack
from typing import Any, Final

import torch
from torch import Tensor, nn

from grapevine.script.file_access.paths import is_path
from grapevine.script.patching import unpatched
from grapevine.script.state.constants import checksum, has_checksum
from grapevine.system.own_process import print_warning

#: This many means, and as many replicas, are remembered.
KEPT: Final = 4096
MAX_NAMES: Final = 8
FIRST_FILE: Final = (
    "{} holds this peer's local replica instead of the cluster's mean: no mean was available in time, or the script copies or "
    "changes its weights after each step. Evaluate and save less often, or save after the training loop"
)
ALL_FILES: Final = "saved with this peer's local replica instead of the cluster's mean: {}"


def tensors_in(content: object) -> list[Tensor]:
    """Return the dense tensors in nested containers and modules."""
    found, seen, stack = [], set[int](), [content]
    while stack:
        if isinstance(each := stack.pop(), Tensor):
            found.append(each)
        elif isinstance(each, nn.Module | dict | list | tuple) and id(each) not in seen:
            seen.add(id(each))
            if isinstance(each, nn.Module):
                found += nn.Module.parameters(each)
            else:
                stack += each.values() if isinstance(each, dict) else each
    return [each for each in found if has_checksum(each) and not each.is_nested]


def _number(mark: Tensor) -> int:
    return int(unpatched(Tensor, "item")(mark))  # a patched read would be recorded and replayed


class Provenance:
    """Recognizes copies of the model by the checksum of its last trained parameter.

    Attributes:
        means: The checksums of the means that the script has seen.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self.means, self._replicas = deque[int](maxlen=KEPT), deque[Tensor](maxlen=KEPT)
        self._probe = max(
            reversed(parameters), key=lambda each: (has_checksum(each), each.grad is not None, each.requires_grad)
        )

    def add_mean(self) -> None:
        """Record that the model holds a mean now."""
        self.means.append(_number(self._mark()))

    def add_replica(self) -> None:
        """Record that the model holds the replica now. This does not wait for the device."""
        self._replicas.append(self._mark())

    @property
    def is_mean(self) -> bool:
        return _number(self._mark()) in self.means

    def has_replica(self, tensors: Iterable[Tensor]) -> bool:
        if not self._replicas:
            return False
        marks = {_number(checksum(each)) for each in tensors if each.shape == self._probe.shape}.difference(self.means)
        return bool(marks) and any(_number(each) in marks for each in reversed(self._replicas))

    def _mark(self) -> Tensor:
        return checksum(torch.view_as_real(self._probe) if self._probe.is_complex() else self._probe)


class LocalFiles:
    """Names the files whose latest version holds a replica: the first one at once, and all at the end."""

    def __init__(self) -> None:
        self.names: dict[str, None] = {}
        self._has_warned = False

    def see(self, file: object, *, is_local: bool) -> None:
        if not (is_local or self.names):
            return
        self.names.pop(name := _name_of(file), None)
        if is_local:
            self.names[name] = None
            if not self._has_warned:
                self._has_warned = True
                print_warning(FIRST_FILE.format(name))

    def report(self) -> None:
        if names := [*self.names]:
            earlier = f" and {len(names) - MAX_NAMES} earlier files" * (len(names) > MAX_NAMES)
            print_warning(ALL_FILES.format(", ".join(names[-MAX_NAMES:]) + earlier))


def _name_of(file: Any) -> str:
    if not is_path(file):
        # Lightning saves into a buffer, which it then writes to its file.
        savers = (frame for frame, _ in walk_stack(sys._getframe()) if frame.f_code.co_name == "_atomic_save")
        file = next((each.f_locals.get("filepath") for each in savers), getattr(file, "name", None))
    return os.fsdecode(file) if is_path(file) else "a checkpoint in memory"
