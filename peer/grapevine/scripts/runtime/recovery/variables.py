"""The inventory's variables: the tensors outside of modules and optimizers, by their reference paths.

A state has one entry for each of them:

- "values": a tensor that the training has created or changed. It is restored.
- "constant": a small unchanged tensor. It is restored only if the replay has changed it, because it may hold a new option.
- "digest" or "probes": a checksum of data, or of a tensor that can't be stored. It is verified if the replay has changed the tensor.
- "local": a tensor that stays with its peer, or that is restored with a model or an optimizer.

Placeholder batches also change the length of a list with one element per sample, so a state describes such containers too.
"""

import json
import re
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import numpy
import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from grapevine.checkpoints.encoding import TensorTable, Unsupported, decode, encode, stored
from grapevine.checkpoints.tensor_values import (
    CHUNK,
    compact,
    dense,
    digest_of,
    is_same_digest,
    rebind,
    resolved,
    spaced,
)
from grapevine.scripts.runtime.recovery.changes import Baseline, memory_of
from grapevine.scripts.runtime.recovery.references import UNNAMED, Reference, elements_of, follow
from grapevine.scripts.runtime.recovery.user_numbers import user_numbers
from grapevine.sites.core.device_copies import bytes_of, overwrite

#: The size limits for one "constant" entry, and for all of them together.
SMALL_BYTES, TOTAL_BYTES = 1 << 17, 1 << 20
#: A larger tensor that first appears inside a dataset counts as data, even if the training has begun.
DATA_BYTES: Final = 16 << 20
#: The description of a container has at most this many elements, and this many bytes apart from the changed tensors in it.
MAX_ELEMENTS, MAX_EXTRA_BYTES = 200_000, 4 << 20


class Variable(NamedTuple):
    """A reference to a tensor.

    Attributes:
        tensor: The tensor with its values. None if it is local.
    """

    reference: Reference
    tensor: Tensor | None


class VariableWriter:
    """Builds the entries of states. It computes the checksum of unchanged data only once."""

    def __init__(self, warn: Callable[[str], object]) -> None:
        self._warn = warn
        self._digests: Any = WeakIdKeyDictionary()

    def add_data(self, references: Iterable[Reference], start: Baseline) -> None:
        """Add the large tensors of new datasets to the baseline."""
        for tensor in (each.value for each in references if each.is_in_dataset and type(each.value) is Tensor):
            if not start.has(tensor) and dense(tensor) is not None and tensor.nbytes > DATA_BYTES:
                start.add(tensor)
                self._digests[tensor] = ["digest", digest_of(tensor)]

    def entries(self, variables: Sequence[Variable], unchanged: Container[int], table: TensorTable) -> dict[str, Any]:
        entries, room = dict[str, Any](), TOTAL_BYTES
        named = {id(each.tensor) for each in variables if UNNAMED not in each.reference.path}
        for reference, tensor in variables:
            if tensor is None:
                entries[reference.path] = ["local", None]
                continue
            values, is_changed = dense(tensor), memory_of(tensor) not in unchanged
            if UNNAMED in reference.path:
                if is_changed and reference.is_users and id(tensor) not in named:
                    self._warn(f"`{reference.name.partition('.' + UNNAMED)[0]}` is a set, whose tensors have no names")
            elif is_changed and values is not None:
                entries[reference.path] = ["values", table.add(values)]
            elif is_changed:
                entries[reference.path] = ["digest", digest_of(tensor)]
                name = reference.name.partition("[")[0]
                self._warn(
                    f"`{name}` has a tensor that is not dense or has an unusual dtype, so a replay must reproduce it"
                )
            elif values is not None and values.nbytes <= min(SMALL_BYTES, room):
                entries[reference.path], room = ["constant", table.add(values)], room - values.nbytes
            else:
                if tensor not in self._digests:
                    self._digests[tensor] = ["probes", _probes(tensor)]
                entries[reference.path] = self._digests[tensor]
        return entries


def _probes(tensor: Tensor) -> list[float]:
    return digest_of(tensor if (values := dense(tensor)) is None else spaced(values, CHUNK // 16))


def is_verified(tensor: Tensor, kind: str, digest: Sequence[float]) -> bool:
    return is_same_digest(_probes(tensor) if kind == "probes" else digest_of(tensor), digest)


def write_values(pairs: Iterable[tuple[Tensor, Tensor]], start: Baseline) -> None:
    """Give each dense tensor its saved value. A new view gets memory of its own, because its base may be a dataset."""
    written: set[int] = set()
    for tensor, saved in sorted(pairs, key=lambda pair: -compact(pair[1]).nbytes):  # a base comes before its views
        own = dense(tensor)
        assert own is not None
        is_float = own.is_floating_point() and saved.is_floating_point()
        value = saved.to(own.dtype) if is_float else saved  # hosts may compute in different precisions
        fits = (own.shape, own.dtype) == (value.shape, value.dtype)
        if (
            fits and compact(own).shape == compact(value).shape and torch.equal(_bytes(own), _bytes(value))
        ):  # data can be in read-only memory
            continue
        storage = own.untyped_storage()
        owns_memory = storage.nbytes() == own.nbytes and storage.resizable() and memory_of(own) not in written
        if fits and (owns_memory or start.has(tensor)):
            written.add(memory_of(own))
            overwrite(own, value)
            start.mark_changed(tensor)
        else:
            rebind(tensor, value)


def padded(value: Any, own: Any) -> Any:
    """Extend a saved value with the rest of a larger tensor or array. A script that now runs more epochs allocates a longer history."""
    if own.shape == value.shape or own.ndim != value.ndim or any(map(int.__lt__, own.shape, value.shape, strict=False)):
        return value
    extended = own.detach().to(value, copy=True) if isinstance(own, Tensor) else own.copy()
    extended[tuple(map(slice, value.shape))] = value
    return extended


def _bytes(values: Tensor) -> Tensor:
    return bytes_of(compact(values).cpu().resolve_neg())


def copies_of_weights(references: Iterable[Reference], models: Sequence[Sequence[Tensor]]) -> list[list[Reference]]:
    """Return the elements of each list or dict that has only tensors, with all shapes of one of these models."""
    containers: dict[str, list[Reference]] = {}
    for each in references:
        is_tensor = type(each.value) in (Tensor, torch.nn.Parameter) and dense(each.value) is not None
        if is_tensor and each.parent and each.parent.parent and each.parent.is_a(list, dict):
            containers.setdefault(each.parent.path, []).append(each)
    wanted = [Counter(each.shape for each in model) for model in models if model]
    return [
        elements
        for elements in containers.values()
        if elements[0].parent and len(elements) == len(elements_of(elements[0].parent.value))
        if any(shapes <= Counter(each.value.shape for each in elements) for shapes in wanted)
    ]


def assign_copies(
    state: Mapping[str, Any], models: Sequence[Sequence[Tensor]], device: torch.device
) -> list[Reference]:
    """Restore the variables that are None here, but hold a copy of the weights in a state. Return those that remain None."""
    saved = {path: content for path, (kind, content) in json.loads(state["variables"]).items() if kind == "values"}
    modules, left = {each["path"] for each in state["models"]}, []
    for path, found in follow([*saved, *modules]).items():
        if found.value is not None or not (found.parent and found.parent.is_users):
            continue
        shapes = Counter(stored(state["tensors"], saved[each]).shape for each in saved if each.startswith(f"{path}/"))
        if path in modules or any(Counter(each.shape for each in model) <= shapes for model in models if model):
            with user_numbers(writes=True) as numbers:  # its paths have no class names
                if path in state["containers"] and (
                    own := numbers.variables.get(re.sub(r":[^/]*\.", ":", path, count=1))
                ):
                    own.owner[own.name] = decode(json.loads(state["containers"][path]), state["tensors"], device)
                else:
                    left.append(found)
    return left


# containers


def describe_containers(
    containers: Iterable[Reference], variables: Sequence[Variable], unchanged: Container[int], table: TensorTable
) -> dict[str, str]:
    """Return the content of those containers that have only plain values and shared tensors, by their paths."""
    own = (resolved(each.reference.value) for each in variables if each.tensor is None)
    local = {memory_of(found) for found in own if found is not None}
    changed = {memory for memory in map(memory_of, table.tensors) if memory not in unchanged}  # also those of arrays
    described: dict[str, str] = {}
    for each in containers:
        if len(elements_of(each.value)) > MAX_ELEMENTS or any(
            owner.path in described and not owner.is_a(dict) for owner in each.owners()
        ):
            continue
        with suppress(Unsupported, RuntimeError):  # it contains itself, or another thread has changed it
            inside: list[Tensor] = []
            encode(each.value, inside.append)
            extra = sum(tensor.nbytes for tensor in inside if memory_of(tensor) not in changed)
            if extra <= MAX_EXTRA_BYTES and local.isdisjoint(map(memory_of, inside)):
                described[each.path] = json.dumps(encode(each.value, table.add))
    return described


def refill(container: Any, described: str, tensors: Sequence[Tensor], accelerator: torch.device) -> None:
    """Replace the content of a list, deque or dict if the saved one has other lengths or shapes. Otherwise it keeps its objects."""
    tree = json.loads(described)
    saved = decode(tree, tensors, torch.device("cpu"))
    if type(saved) is not type(container):
        return
    own, other = _layout(container), _layout(saved)
    # Other variables may hold the keys of a dict, so it keeps them if only their names differ.
    if len(own) != len(other) if isinstance(container, dict) else own != other:
        container.clear()
        add = container.update if isinstance(container, dict) else container.extend
        add(decode(tree, tensors, accelerator))


def _layout(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: layout for key, each in value.items() if (layout := _layout(each)) is not None}
    if isinstance(value, list | tuple | deque):
        return [*map(_layout, value)]
    return tuple(value.shape) if isinstance(value, Tensor | numpy.ndarray) else None
