"""Treats the attributes that a forward pass only overwrites, as in `self.loss = ...`, as additional outputs.

While a shard runs, these attributes are removed from their modules, and a descriptor on the class notices any attempt to read them. So each
shard proves that the previous values are not an input.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.profile.sharding_spec import NotShardable, side_effect
from grapevine.scripts.forward.hooks.tensors.packing import CALL_BYTES
from grapevine.scripts.forward.hooks.tensors.trees import PLAIN, OpaqueValue, flatten_tree, tensors_of
from grapevine.training.torch_internals import has_storage, storage_id


class _Unassigned:
    """A class attribute that counts the reads of an instance attribute that does not exist."""

    num_reads = 0

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        self.num_reads += 1
        raise AttributeError


@lru_cache(1024)
def _descriptor(name: str) -> _Unassigned:
    """Return the same descriptor in each step, because `torch.compile` would recompile for a new one."""
    return _Unassigned()


def possible_outputs(module: nn.Module, assigned: Sequence[tuple[nn.Module, str]]) -> tuple[str, ...]:
    """Return the paths of those assigned attributes that hold tensors, and that no descriptor manages."""
    prefixes = {id(layer): f"{path}." if path else "" for path, layer in module.named_modules()}
    paths = []
    for layer, name in assigned:
        with suppress(OpaqueValue):
            is_ordinary = id(layer) in prefixes and isinstance(getattr(type(layer), name, None), PLAIN)
            if is_ordinary and tensors_of(flatten_tree(vars(layer)[name])):
                paths.append(prefixes[id(layer)] + name)
    return tuple(sorted(paths))


def _overlap(a: Tensor, b: Tensor) -> bool:
    """Return whether two dense tensors share an element. The results of `chunk` don't."""
    if storage_id(a.untyped_storage()) != storage_id(b.untyped_storage()):
        return False
    if a.dtype != b.dtype:
        return True
    marks = torch.zeros(a.untyped_storage().nbytes() // a.itemsize, dtype=torch.bool, device="cpu")
    marks.as_strided(a.shape, a.stride(), a.storage_offset()).fill_(True)
    return bool(marks.as_strided(b.shape, b.stride(), b.storage_offset()).any())


def _is_permuted(tensor: Tensor) -> bool:
    """Return whether the dimensions have another order in memory, which allows other views than a contiguous copy does."""
    strides = [stride for stride, size in zip(tensor.stride(), tensor.shape, strict=True) if size > 1]
    return strides != sorted(strides, reverse=True)


class OutputAttributes:
    """The attributes that are outputs of a forward pass. If there are any, its full output is `(result, {path: value})`.

    Args:
        module: The module that is called.
        paths: The attributes, such as `head.loss`.
    """

    def __init__(self, module: nn.Module, paths: Sequence[str]) -> None:
        self._places: dict[str, tuple[nn.Module, str]] = {}
        for path in paths:
            prefix, _, name = path.rpartition(".")
            with suppress(AttributeError):  # without this submodule, the output has another structure than in the check
                self._places[path] = module.get_submodule(prefix), name

    def hidden(self) -> AbstractContextManager[None]:
        """Return a context without the attributes. Its exit restores them, and raises `NotShardable` if a missing one was read."""
        return self._hidden() if self._places else nullcontext()

    @contextmanager
    def _hidden(self) -> Iterator[None]:
        old = self._remove()
        descriptors = {(type(layer), name): _descriptor(name) for layer, name in self._places.values()}
        num_reads = {key: each.num_reads for key, each in descriptors.items()}
        try:
            with ExitStack() as stack:
                for (cls, name), descriptor in descriptors.items():
                    if name in vars(cls):
                        stack.callback(setattr, cls, name, vars(cls)[name])
                    else:
                        stack.callback(delattr, cls, name)
                    setattr(cls, name, descriptor)
                yield
        finally:
            self._remove()
            self.assign(old)
            for (cls, name), descriptor in descriptors.items():
                if descriptor.num_reads != num_reads[cls, name]:
                    raise NotShardable(side_effect(f"reads and changes `{cls.__name__}.{name}`"))

    def values(self) -> dict[str, Any]:
        """Return the attributes that exist, by path."""
        return {path: vars(layer)[name] for path, (layer, name) in self._places.items() if name in vars(layer)}

    def _remove(self) -> dict[str, Any]:
        return {path: vars(layer).pop(name) for path, (layer, name) in self._places.items() if name in vars(layer)}

    def check_copies(self, result: Any, is_new: Callable[[Tensor], bool]) -> None:
        """Raise `NotShardable` if the attributes are too large to send in each step, or if copies of them would behave differently.

        Args:
            result: What the forward pass returned.
            is_new: Returns whether the forward pass allocated a tensor's memory.
        """
        if not (values := self.values()):
            return
        outputs = result, *values.values()
        tensors = tensors_of(flatten_tree(outputs, objects=True))
        if any(each.is_nested or not has_storage(each) for each in tensors):
            raise OpaqueValue
        num_bytes = 0
        for path, value in values.items():
            if not isinstance(value, (Tensor, tuple, *PLAIN)) and sum(each is value for each in outputs) > 1:
                raise NotShardable(side_effect(f"keeps a shared container in `{path}`"))
            for each in tensors_of(flatten_tree(value)):
                num_bytes += each.nbytes
                if num_bytes > CALL_BYTES:
                    raise NotShardable(side_effect(f"keeps large tensors in attributes such as `{path}`"))
                is_shared = any(other is not each and _overlap(each, other) for other in tensors)
                if is_shared or _is_permuted(each) or not is_new(each):
                    raise NotShardable(side_effect(f"keeps a view of an existing tensor in `{path}`"))

    def take_output(self, result: Any) -> Any:
        """Remove the attributes that a forward pass assigned inside `hidden`, and return its full output.

        Raises:
            NotShardable: If one of them gets a `.grad`, which its copy would lack.
        """
        if not self._places:
            return result
        values = self._remove()
        for path, value in values.items():
            if any(
                each.requires_grad and (each.is_leaf or each.retains_grad) for each in tensors_of(flatten_tree(value))
            ):
                raise NotShardable(side_effect(f"keeps a tensor with its own `.grad` in `{path}`"))
        return result, values

    def full_output(self, result: Any, before: Mapping[str, Any]) -> Any:
        """Return the full output of a forward pass that ran outside `hidden`, given the `values` before it."""
        if not self._places:
            return result
        return result, {path: value for path, value in self.values().items() if value is not before.get(path)}

    def assign(self, values: Mapping[str, Any]) -> None:
        for path, (layer, name) in self._places.items():
            if path in values:
                vars(layer)[name] = values[path]
