"""Flattens the arguments and outputs of a forward pass into tensors and plain values, and rebuilds them, like torch's pytrees."""

import copy
from collections import UserDict
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import is_dataclass
from operator import is_not
from typing import Any, Final, NamedTuple

from torch import Tensor

from grapevine.scripts.forward.hooks.tensors.subclasses import PLAIN as PLAIN
from grapevine.scripts.forward.hooks.tensors.subclasses import Metadata, ResultType, plain_alias
from grapevine.scripts.forward.hooks.tensors.subclasses import OpaqueValue as OpaqueValue
from grapevine.scripts.system.torch_internals import TREE_NODES

#: Deeper or larger values are not flattened.
MAX_DEPTH: Final = 8
MAX_LEAVES: Final = 4096

Build = Callable[[Iterator[Any]], Any]


class FlatTree(NamedTuple):
    """A flattened nested value.

    Attributes:
        leaves: Its tensors and plain values.
        shape: The types and keys of its containers.
        in_objects: The indices of the leaves that are attributes of objects, such as a key-value cache.
        lengths: The lengths of its inner lists and tuples without tensors. These may hold one item per sample, and can't be sliced.
        builder: Rebuilds the value from an iterator of leaves.
        metadata: The subclass and attributes of each tensor that has any, by leaf index.
    """

    leaves: list[Any]
    shape: tuple[object, ...]
    in_objects: frozenset[int]
    lengths: frozenset[int]
    builder: Build
    metadata: Mapping[int, Metadata]

    def build(self, leaves: Sequence[Any]) -> Any:
        """Return new containers with these leaves."""
        return self.builder(iter(leaves))


def flatten_tree(value: Any, *, objects: bool = False) -> FlatTree:
    """Flatten a nested value.

    Args:
        value: The value.
        objects: Whether to also flatten objects other than containers and data classes.

    Raises:
        OpaqueValue: If the value is too deep or too large, or contains an unsupported object.
    """
    leaves: list[Any] = []
    shape: list[object] = []
    in_objects: set[int] = set()
    lengths: set[int] = set()

    def visit(node: Any, depth: int, is_inside: bool) -> Build:
        if isinstance(node, (Tensor, *PLAIN)):
            if is_inside:
                in_objects.add(len(leaves))
            leaves.append(node)
            return next
        if depth > MAX_DEPTH or len(leaves) > MAX_LEAVES:
            raise OpaqueValue
        children, keys, make, is_object = _children(node, objects)
        shape.append((type(node).__name__, len(leaves), keys))
        if depth > 1 and isinstance(node, list | tuple) and not any(isinstance(child, Tensor) for child in children):
            lengths.add(len(children))
        builders = [visit(child, depth + 1, is_inside or is_object) for child in children]  # noqa: F821
        return lambda rest: make([builder(rest) for builder in builders])

    try:
        builder = visit(value, 0, False)
    finally:
        del visit  # it refers to itself, which would keep the leaves alive until a garbage collection
    metadata = {
        place: found
        for place, leaf in enumerate(leaves)
        if isinstance(leaf, Tensor) and (found := Metadata.of(leaf)) is not None
    }
    return FlatTree(leaves, tuple(shape), frozenset(in_objects), frozenset(lengths), builder, metadata)


def _children(node: Any, objects: bool) -> tuple[Sequence[Any], object, Callable[[list[Any]], Any], bool]:
    """Return a container's values, their keys, a function that rebuilds it, and whether it is an arbitrary object. Raises OpaqueValue."""
    kind = type(node)
    if kind in (tuple, list):
        return node, len(node), kind, False
    if kind is dict:
        keys = tuple(node)
        return list(node.values()), keys, lambda values: dict(zip(keys, values, strict=True)), False
    if isinstance(node, tuple) and hasattr(kind, "_make"):
        return node, len(node), kind._make, False
    if (known := TREE_NODES.get(kind)) is not None:
        children, context = known.flatten_fn(node)
        return children, str(context), lambda values: known.unflatten_fn(values, context), False
    is_data = is_dataclass(node) or isinstance(node, UserDict)
    is_unsupported = callable(node) or isinstance(node, dict | list | tuple)
    if not (is_data or objects) or is_unsupported or not hasattr(node, "__dict__"):
        if objects and isinstance(node, type):
            return (), node.__name__, lambda _: node, True
        raise OpaqueValue
    # A tokenizer's `BatchEncoding` holds a list of opaque objects beside its tensors.
    names = ("data",) if isinstance(node, UserDict) else tuple(vars(node))
    try:
        empty = copy.copy(node)
    except TypeError, RecursionError:
        raise OpaqueValue from None
    vars(empty).update(dict.fromkeys(names, {}))  # noqa: RUF024

    def make(values: list[Any]) -> Any:
        new = copy.copy(empty)
        vars(new).update(zip(names, values, strict=True))
        return new

    return [vars(node)[name] for name in names], names, make, not is_data


def unwrapped(arguments: FlatTree) -> FlatTree | None:
    """Return a tree whose leaves are plain tensors, and that builds them with their classes and attributes. None if that is impossible."""
    metadata = arguments.metadata
    builder = arguments.builder
    if not metadata:
        return arguments
    if any(each.attributes is None for each in metadata.values()):
        return None

    def build(leaves: Iterator[Any]) -> Any:
        return builder(metadata[place].wrap(leaf) if place in metadata else leaf for place, leaf in enumerate(leaves))

    leaves = [plain_alias(leaf) if place in metadata else leaf for place, leaf in enumerate(arguments.leaves)]
    return arguments._replace(leaves=leaves, builder=build)


class OutputStructure(NamedTuple):
    """The structure of a forward pass's output: everything except the contents of its tensors.

    Attributes:
        tree: The flattened output, with the class `Tensor` or a `ResultType` in place of each tensor.
        places: The indices of these leaves.
    """

    tree: FlatTree
    places: tuple[int, ...]

    @classmethod
    def of(cls, tree: FlatTree, arguments: FlatTree) -> OutputStructure:
        """Return the structure of a flattened output.

        Raises:
            OpaqueValue: If a tensor can't be restored from its values and the arguments.
        """
        places = tuple(number for number, leaf in enumerate(tree.leaves) if isinstance(leaf, Tensor))
        leaves = [Tensor if isinstance(leaf, Tensor) else leaf for leaf in tree.leaves]
        for place, metadata in tree.metadata.items():
            leaves[place] = ResultType.of(metadata, arguments.metadata)
        return cls(tree._replace(leaves=leaves, metadata={}), places)

    def matches(self, other: OutputStructure) -> bool:
        return (self.tree.shape, self.tree.leaves) == (other.tree.shape, other.tree.leaves)

    def is_plain(self, number: int) -> bool:
        """Return whether a result is a plain tensor without attributes."""
        return self.tree.leaves[self.places[number]] is Tensor

    def build(self, tensors: Sequence[Tensor], arguments: FlatTree) -> Any:
        """Rebuild the output around these tensors, which get their classes and attributes in place."""
        leaves = list(self.tree.leaves)
        for place, tensor in zip(self.places, tensors, strict=True):
            if leaves[place] is not Tensor:
                leaves[place].restore(tensor, arguments.metadata)
            leaves[place] = tensor
        return self.tree.build(leaves)


def tensors_in(value: object) -> list[Tensor]:
    """Return the tensors in nested lists, tuples, dicts and slices."""
    if isinstance(value, Tensor):
        return [value]
    if isinstance(value, dict):
        value = [*value.values()]
    elif isinstance(value, slice):
        value = value.start, value.stop, value.step
    return [tensor for each in value for tensor in tensors_in(each)] if isinstance(value, list | tuple) else []


def tensors_of(tree: FlatTree) -> list[Tensor]:
    return [leaf for leaf in tree.leaves if isinstance(leaf, Tensor)]


def returns_input_dict(arguments: Any, result: Any) -> bool:
    """Return whether a forward pass returned the dict that is its first argument, as the modules of sentence-transformers do."""
    return isinstance(result, MutableMapping) and bool(arguments[0]) and result is arguments[0][0]


def has_changed(given: FlatTree, arguments: Any) -> bool:
    """Return whether a forward pass changed the containers of its arguments, or the attributes of their tensors."""
    try:
        now = flatten_tree(arguments)
    except OpaqueValue:
        return True
    if now.shape != given.shape or now.metadata.keys() != given.metadata.keys():
        return True
    is_replaced = any(map(is_not, now.leaves, given.leaves, strict=False))
    return is_replaced or not all(each.equals(given.metadata[place]) for place, each in now.metadata.items())
