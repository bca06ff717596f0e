"""Finds out whether a script's BatchNorm layers accept a shard of one sample.

BatchNorm needs several values per channel. One image has them, but one feature vector does not.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any, Final

import torch
from torch import Tensor, nn

from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.runtime.state.heap import instances_of
from grapevine.system.torch_internals import BatchNorm

#: A sample needs this many values per channel. Two would do, but the inputs of later steps can be smaller.
MIN_VALUES: Final = 4


class NormLayers:
    """Observes the inputs of BatchNorm layers in the first steps, which have full batches.

    A layer that was not observed needs two samples, because it may run later or in compiled code. Layers are identified by their class
    and width, so that a copy of a model stands for its original.
    """

    def __init__(self) -> None:
        self._unobserved: set[tuple[type, int]] = set()
        self._has_few_values = False
        self._observing = ExitStack()

    @property
    def min_samples(self) -> int:
        return 2 if self._unobserved or self._has_few_values else 1

    @contextmanager
    def active(self) -> Iterator[None]:
        with patched(BatchNorm, "__init__", self._registering), self._observing:
            self._observing.enter_context(patched(nn.Module, "__call__", self._measuring))
            yield

    def add_existing(self) -> None:
        """Register the layers that were built before `active`."""
        self._unobserved.update(map(_kind, instances_of(BatchNorm)))

    def stop_observing(self) -> None:
        self._observing.close()

    def _registering(self, make: Method) -> Method:
        def new(module: Any, *args: Any, **options: Any) -> None:
            make(module, *args, **options)
            self._unobserved.add(_kind(module))

        return new

    def _measuring(self, call: Method) -> Method:
        @wraps(call)
        def new(module: Any, /, *args: Any, **options: Any) -> Any:
            is_observed = not torch.compiler.is_compiling() and isinstance(module, BatchNorm)
            if is_observed and args and isinstance(args[0], Tensor) and not torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
                self._has_few_values |= args[0].shape[2:].numel() < MIN_VALUES
                self._unobserved.discard(_kind(module))
            return call(module, *args, **options)

        return new


def _kind(layer: Any) -> tuple[type, int]:
    return type(layer), getattr(layer, "num_features", 0)
