"""Finds out whether a script's BatchNorm layers accept a shard of one sample.

BatchNorm needs several values per channel. One image has them, but one feature vector does not.
"""

import gc
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any, Final
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.fx import GraphModule

from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.runtime.state.heap import instances_of
from grapevine.training.torch_internals import BatchNorm

#: A sample needs this many values per channel. Two would do, but the inputs of later steps can be smaller.
MIN_VALUES: Final = 4
#: The heap is searched for discarded layers at most this many times, because a script can build a layer in each step.
MAX_SEARCHES: Final = 16


class NormLayers:
    """Observes the inputs of BatchNorm layers in the first steps, which have full batches.

    A layer that was not observed needs two samples, because it may run later or in compiled code. Layers are identified by their class
    and width, so that a copy of a model stands for its original. Layers that the script has discarded do not count, as when it replaces
    them by GroupNorm.
    """

    def __init__(self) -> None:
        self._unobserved: set[tuple[type, int]] = set()
        self._with_few_values: set[tuple[type, int]] = set()
        self._built = WeakValueDictionary[int, nn.Module]()  # `gc.freeze` hides them from a search
        self._is_observing, self._needs_two, self._num_searches = True, False, 0
        self._observing = ExitStack()

    @property
    def min_samples(self) -> int:
        """After `stop_observing`, this never decreases, because a step must count the padding that its batch has got."""
        if not self._is_observing and not self._needs_two and (kinds := self._unobserved | self._with_few_values):
            self._needs_two = self._may_exist(kinds)
            self._unobserved -= kinds
            self._with_few_values -= kinds
        return 2 if self._needs_two or self._unobserved or self._with_few_values else 1

    def _may_exist(self, kinds: set[tuple[type, int]]) -> bool:
        """Return whether the script may still have a layer of one of these kinds."""
        self._num_searches += 1
        if self._num_searches > MAX_SEARCHES or not all(width for _, width in kinds):  # a lazy layer changes its kind
            return True
        gc.collect()
        # `torch.export` keeps the computation of a layer without the layer.
        found = [*self._built.values(), *instances_of(BatchNorm, GraphModule)]
        return any(isinstance(each, GraphModule) or _kind(each) in kinds for each in found)

    @contextmanager
    def active(self) -> Iterator[None]:
        with patched(BatchNorm, "__init__", self._registering), self._observing:
            self._observing.enter_context(patched(nn.Module, "__call__", self._measuring))
            yield

    def add_existing(self) -> None:
        """Register the layers that were built before `active`."""
        self._built.update((id(each), each) for each in instances_of(BatchNorm))
        self._unobserved.update(map(_kind, self._built.values()))

    def stop_observing(self) -> None:
        self._is_observing = False
        self._observing.close()

    def _registering(self, make: Method) -> Method:
        def new(module: Any, *args: Any, **options: Any) -> None:
            make(module, *args, **options)
            self._unobserved.add(_kind(module))
            self._built[id(module)] = module

        return new

    def _measuring(self, call: Method) -> Method:
        @wraps(call)
        def new(module: Any, /, *args: Any, **options: Any) -> Any:
            is_observed = not torch.compiler.is_compiling() and isinstance(module, BatchNorm)
            if is_observed and args and isinstance(args[0], Tensor) and not torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
                if args[0].shape[2:].numel() < MIN_VALUES:
                    self._with_few_values.add(_kind(module))
                self._unobserved.discard(_kind(module))
            return call(module, *args, **options)

        return new


def _kind(layer: Any) -> tuple[type, int]:
    return type(layer), getattr(layer, "num_features", 0)
