"""Undoes what the code of a task changes during a check, a warm-up or an evaluation.

It covers the objects that `reachable` finds: attributes, containers, tensors, small arrays and random generators. It does not cover global
variables, class attributes and files.
"""

import operator
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any, Final, Self

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.nn.utils.parametrize import is_parametrized

from grapevine.system.torch_internals import is_compiler_loaded, tree_leaves
from grapevine.training.model.references import CONTAINERS, MAX_ITEMS, reachable
from grapevine.training.torch_internals import TorchDispatchMode, has_storage, schema_of, storage_id

#: Tensors and arrays up to this number of elements are always copied.
SMALL: Final = 1 << 16


def storage_of(tensor: Tensor) -> int:
    """Return a number that identifies a tensor's memory, or 0 for a tensor without plain memory, such as a sparse one."""
    if is_lazy(tensor) or tensor.is_meta or tensor.is_nested or tensor.is_quantized or not has_storage(tensor):
        return 0
    return storage_id(tensor.untyped_storage())


def is_alias(first: Tensor, second: Tensor) -> bool:
    """Return whether two tensors are the same view of the same memory."""
    if storage_of(first) != storage_of(second) or (first.dtype, first.shape) != (second.dtype, second.shape):
        return False
    return (first.storage_offset(), first.stride()) == (second.storage_offset(), second.stride())


def is_equal(first: Tensor, second: Tensor) -> bool:
    """Like `torch.equal`, but NaN equals NaN."""
    return torch.equal(first, second) or bool(((first == second) | (first.isnan() & second.isnan())).all())


class Rollback:
    """Records the state of some objects, and restores it at the end of a `with` block.

    Args:
        shared: The `storage_of` vectors whose values other threads change. They are not restored.
        mutable: The ids of large tensors that the block may change in place.
        watches: Whether to find such tensors by watching all operators. That is slow, and disables `torch.compile`.
        without: Objects to leave alone.

    Attributes:
        has_changed: After the block, whether it has changed a value that existed before.
    """

    def __init__(
        self,
        roots: Iterable[object],
        *,
        shared: Collection[int] = (),
        mutable: Collection[int] = (),
        watches: bool = False,
        without: Iterable[object] = (),
    ) -> None:
        self.has_changed = False
        self._watches, self._exit = watches, ExitStack()
        self._undo: list[Callable[[], object]] = []  # each returns whether something had changed
        self._tensors: list[tuple[Tensor, Tensor, bool]] = []  # with its data, and `requires_grad`
        self._views: defaultdict[int, list[Tensor]] = defaultdict(list)  # by storage
        self._values: dict[int, Tensor] = {}  # by the id of a view
        self._written: set[int] = set()  # storages
        for value in reachable(roots, without=without):
            if not isinstance(value, Tensor):
                self._record(value)
            elif (storage := storage_of(value)) and not value.is_inference():
                self._tensors.append((value, data := value.data, value.requires_grad))
                if storage not in shared and 0 not in data.stride():
                    self._views[storage].append(data)
                    if data.numel() <= SMALL or id(value) in mutable:
                        self._values[id(data)] = _saved(data)

    def _record(self, value: Any) -> None:
        if isinstance(value, CONTAINERS):
            if len(value) <= MAX_ITEMS:
                self._undo.append(partial(refill, value, {**value} if isinstance(value, dict) else [*value]))
            elif isinstance(value, list):
                self._undo.append(partial(value.__delitem__, slice(len(value), None)))
        elif isinstance(value, np.ndarray) and value.size <= SMALL and value.flags.writeable:
            self._undo.append(partial(np.copyto, value, value.copy()))
        elif isinstance(value, torch.Generator | np.random.RandomState):
            self._undo.append(partial(_set_state, value, value.get_state()))
        elif isinstance(value, np.random.Generator):
            self._undo.append(partial(setattr, value.bit_generator, "state", value.bit_generator.state))
        elif type(value) is random.Random:
            self._undo.append(partial(value.setstate, value.getstate()))
        elif isinstance(value, nn.Module) and is_parametrized(value):  # `remove_parametrizations` changes the class
            self._undo.append(partial(setattr, value, "__class__", kind := type(value)))
            self._undo += [
                partial(setattr, kind, name, each) for name, each in vars(kind).items() if isinstance(each, property)
            ]

    def __enter__(self) -> Self:
        if self._watches:
            if is_compiler_loaded():
                self._exit.enter_context(torch.compiler.set_stance("force_eager"))
            self._exit.enter_context(_WriteWatch(self._before_write))
        return self

    def __exit__(self, *error: object) -> None:
        self._exit.close()
        self.restore()

    def _before_write(self, tensor: Tensor) -> None:
        self._written.add(storage := storage_of(tensor))
        for data in self._views.get(storage, ()):
            if id(data) not in self._values:
                self._values[id(data)] = _saved(data)

    def written(self) -> set[int]:
        """Return the ids of the tensors that the block has written to so far. With `watches`, their values need not differ."""
        return {
            id(tensor)
            for tensor, data, _ in self._tensors
            if storage_of(data) in self._written or not is_alias(tensor, data) or self._differs(data)
        }

    def _differs(self, data: Tensor) -> bool:
        return (saved := self._values.get(id(data))) is not None and not is_equal(data.to(saved.device), saved)

    def restore(self) -> None:
        """Undo the changes. Further calls, also by other threads, have no effect."""
        undos, tensors, self._undo, self._tensors = self._undo, self._tensors, [], []
        for undo in undos:
            self.has_changed |= bool(undo())
        for tensor, data, requires_grad in tensors:
            if not is_alias(tensor, data):
                tensor.data, self.has_changed = data, True
            if self._differs(data):
                data.copy_(self._values[id(data)])
                self.has_changed = True
            if tensor.requires_grad != requires_grad:
                (tensor if tensor.is_leaf else tensor.detach_()).requires_grad_(requires_grad)


def _saved(data: Tensor) -> Tensor:
    """Return a copy that needs no memory of an accelerator. A subclass, such as a quantized weight, may not support the CPU."""
    return data.clone() if data.is_cpu or type(data) is not Tensor else data.cpu()


def _set_state(generator: Any, state: object) -> None:
    generator.set_state(state)


def refill(container: Any, before: Any) -> bool:
    """Give a container its former items. Return whether one of them was replaced or removed."""
    if isinstance(container, dict):
        is_changed = any(key not in container or container[key] is not value for key, value in before.items())
        if is_changed or len(container) != len(before):
            for key in container.keys() - before.keys():  # not `clear`, because another thread may read an attribute
                del container[key]
            for key, value in before.items():  # `Counter.update` would add
                container[key] = value
        return is_changed
    is_changed = len(container) < len(before) or not all(map(operator.is_, container, before, strict=False))
    if is_changed or len(container) != len(before):
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(before)
    return is_changed


class _WriteWatch(TorchDispatchMode):
    """Reports each tensor before an operator writes to it. Unlike a version counter, it also sees writes through `.data`."""

    supports_higher_order_operators = True

    def __init__(self, before_write: Callable[[Tensor], None]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._before_write = before_write

    def _dispatch(self, operator: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        options = options or {}
        if hasattr(operator, "overloadpacket") and (schema := schema_of(operator)).is_mutable:
            for i, argument in enumerate(schema.arguments):
                if argument.alias_info is not None and argument.alias_info.is_write:
                    for each in tree_leaves(args[i] if i < len(args) else options.get(argument.name)):
                        if isinstance(each, Tensor):
                            self._before_write(each)
        return operator(*args, **options)


# torch would wrap a method with this name in a function that imports the compiler, which takes seconds.
_WriteWatch.__torch_dispatch__ = _WriteWatch._dispatch  # type: ignore[method-assign,assignment]
