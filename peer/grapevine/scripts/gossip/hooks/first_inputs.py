"""Estimates the batch size of a script without a DataLoader, for the warning about gradients of very few samples."""

from collections import Counter
from contextlib import AbstractContextManager
from functools import wraps
from typing import Any

import torch
from torch import Tensor, nn

from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.system.torch_internals import transform_level


class FirstInputs:
    """Sums the first dimension of each module's inputs, until `is_complete` is set at the first step."""

    def __init__(self) -> None:
        self.is_complete = False
        self._by_module = Counter[int]()

    @property
    def num_samples(self) -> int:
        """The largest count of any module, or 0."""
        return max(self._by_module.values(), default=0)

    def counted(self) -> AbstractContextManager[None]:
        return patched(nn.Module, "__call__", self._counting)

    def _counting(self, call: Method) -> Method:
        @wraps(call)
        def new(module: nn.Module, /, *args: Any, **options: Any) -> Any:
            is_counted = not (torch.compiler.is_compiling() or self.is_complete) and torch.is_grad_enabled()
            if (
                is_counted
                and transform_level() is None
                and args
                and isinstance(first := args[0], Tensor)
                and first.dim()
            ):
                is_one_sample = first.dim() == 1 and first.is_floating_point()
                self._by_module[id(module)] += 1 if is_one_sample else first.size(0)
            return call(module, *args, **options)

        return new
