"""Separates the variables that hold a peer's current shard from those that outlive a step, under loader sharding and gossip.

The former are local: the rest of the step still uses them, and the peer that saved a state had other samples. They are recognized by
watching the last skipped steps, in which the script replaces them with each batch.
"""

import weakref
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

from numpy import ndarray
from torch import Tensor

from grapevine.checkpoints.tensor_values import address_of
from grapevine.scripts.runtime.loader.position import ShardPosition
from grapevine.scripts.runtime.recovery.references import Reference, elements_of


class _Step(NamedTuple):
    """The script's tensors, arrays and containers in one step, by their ids, and the shapes by their paths."""

    position: ShardPosition
    tensors: dict[int, weakref.ref[Tensor]]
    containers: dict[int, tuple[Any, int]]  # with their lengths
    shapes: dict[str, tuple[int, ...]]


class ShardVariables:
    """Compares the script's variables between the steps of a replay."""

    def __init__(self) -> None:
        self._steps: list[_Step] = []

    def has_seen(self, position: ShardPosition) -> bool:
        return bool(self._steps) and self._steps[-1].position.num_used == position.num_used

    def see(self, position: ShardPosition, references: Sequence[Reference], *, is_near: bool) -> None:
        """Record a step. Containers have no weak references, so they are held only near the end of the replay."""
        tensors = [each for each in references if each.is_a(Tensor, ndarray)]
        containers = [each.value for each in references if is_near and each.is_a(list, deque, dict)]
        self._steps.append(
            _Step(
                position,
                {id(each.value): weakref.ref(each.value) for each in tensors},
                {id(each): (each, len(elements_of(each))) for each in containers},
                {
                    each.path: tuple(each.value.shape)
                    for each in tensors
                    if each.is_a(ndarray) or address_of(each.value)
                },
            )
        )
        for step in self._steps[:-4]:  # they would keep their batches alive
            step.containers.clear()

    def lasting(self, position: ShardPosition, references: Sequence[Reference]) -> set[int]:
        """Return the ids of the tensors and containers that are older than the current batch, or collect values over the steps."""
        earlier = [each for each in self._steps if each.position.num_used < position.num_used]
        # A script that reads ahead had the current batch in an earlier step already.
        steps = [each for each in earlier if each.position.num_received <= earlier[-1].position.num_used]
        if not steps:
            return set()
        found, last = set[int](), steps[-1]
        for each in references:
            number = id(each.value)
            if number in last.containers and last.containers[number][1] != len(elements_of(each.value)):
                found.add(number)
            elif number in last.tensors and last.tensors[number]() is each.value:
                found.update((number, *(id(owner.value) for owner in each.owners() if owner.is_a(list, deque))))
            elif each.is_a(Tensor, ndarray) and _grows([step.shapes.get(each.path) for step in earlier[-3:]]):
                found.add(number)
        return found

    def follows_batch(self, reference: Reference) -> bool:
        """Return whether a tensor had another shape with a placeholder batch, or is an activation that a backward pass may need."""
        shape = tuple(reference.value.shape)
        is_activation = bool(shape) and reference.is_a(Tensor) and reference.value.grad_fn is not None
        shapes = [each.shapes[reference.path] for each in self._steps if reference.path in each.shapes]
        has_one_size = len({each.position.size for each in self._steps}) < 2 or not shapes
        return any(each != shape for each in shapes) or (is_activation and has_one_size)


def _grows(shapes: Sequence[tuple[int, ...] | None]) -> bool:
    """Return whether three consecutive shapes grow at a constant rate, as with `torch.cat`."""
    sizes = [sum(each) for each in shapes if each is not None]
    return len(sizes) == 3 and sizes[2] - sizes[1] == sizes[1] - sizes[0] > 0
