"""Finds what a task's hooks change: to undo it before a replay, and to refuse what would have no effect."""

import copy
import math
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from operator import is_
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from grapevine.training.model.local_state import digest_tensor
from grapevine.training.model.references import MAX_ITEMS, attributes_of, reachable
from grapevine.training.model.replica import Replica
from grapevine.training.model.rollback import SMALL, refill
from grapevine.training.task import TaskError

#: A dataset may have a tensor for each sample, so only this many are compared.
MAX_ARRAYS: Final = 2000
_MISSING: Final = object()
_CONTAINERS: Final = (dict, OrderedDict, defaultdict, list, set, deque)
_WIDER: Final = {torch.bfloat16: torch.float32}


class Originals:
    """The values that attributes had before a hook first changed them. Unlike a `Rollback`, it leaves the changes of the training alone."""

    def __init__(self) -> None:
        self._undo: dict[tuple[int, object], Callable[[], object]] = {}  # by an object's id and its part

    def __bool__(self) -> bool:
        return bool(self._undo)

    @contextmanager
    def recording(self, roots: Iterable[object], without: Iterable[object] = ()) -> Iterator[None]:
        """Add the changes of a `with` block. Like a `Rollback`, it does not see writes to large tensors and arrays."""
        found = [*reachable(roots, without=without)]
        containers = [(each, copy.copy(each)) for each in found if type(each) in _CONTAINERS and len(each) <= MAX_ITEMS]
        flags = [(each, each.requires_grad) for each in found if isinstance(each, Tensor)]
        small = (each for each in found if type(each) in (Tensor, np.ndarray) and math.prod(each.shape) <= SMALL)
        arrays = [(each, _values(each)) for each in islice(small, MAX_ARRAYS)]
        yield
        for now, before in containers:
            if isinstance(now, dict):
                for key in now.keys() | before.keys():
                    if now.get(key, _MISSING) is not before.get(key, _MISSING):
                        undo = (
                            partial(now.__setitem__, key, before[key]) if key in before else partial(now.pop, key, None)
                        )
                        self._undo.setdefault((id(now), ("item", key)), undo)
            elif len(now) != len(before) or (
                now != before if isinstance(now, set) else not all(map(is_, now, before, strict=False))
            ):
                self._undo.setdefault((id(now), "items"), partial(refill, now, [*before]))
        for tensor, flag in flags:
            if tensor.requires_grad != flag:
                self._undo.setdefault((id(tensor), "flag"), partial(tensor.requires_grad_, flag))
        for array, values in arrays:
            after = _values(array)
            if not (
                values is None or after is None or after.shape != values.shape or after.tobytes() == values.tobytes()
            ):
                self._undo.setdefault((id(array), "values"), partial(_write, array, values))

    def restore(self) -> None:
        while self._undo:
            self._undo.popitem()[1]()


def _values(array: Any) -> NDArray[Any] | None:
    """Return a copy of a plain tensor or array, or None."""
    with suppress(TypeError, RuntimeError):  # numpy lacks its layout
        return np.array(
            array if isinstance(array, np.ndarray) else array.to(_WIDER.get(array.dtype, array.dtype)).numpy(force=True)
        )
    return None


def _write(array: Any, values: NDArray[Any]) -> None:
    if isinstance(array, np.ndarray):
        np.copyto(array, values)
    else:
        array.data.copy_(torch.from_numpy(values))


@contextmanager
def only_effective_changes(replica: Replica) -> Iterator[None]:
    """Raise TaskError if a `with` block changes the weights, the set of trainable parameters, or data of which a loader has copies."""
    model, data, of_data = replica.model, replica.train_data, Originals()
    weights, length, views = _weights(replica), _length(data), [each.requires_grad for _, each in model.step_parameters]
    loader = {**replica.task.loader}
    with of_data.recording(attributes_of(data) if replica.task.loader.get("num_workers") else ()):
        yield
    subject = f"a hook of task {replica.task.name!r}"
    if replica.task.loader.keys() != loader.keys() or any(
        replica.task.loader[key] is not loader[key] for key in loader
    ):
        raise TaskError(
            f"{subject} changes its loader, which is read only at the start; use a sampler with set_epoch()."
        )
    _check_unfrozen(replica)
    after = _weights(replica)
    for name in (name for name in weights if after.get(name) != weights[name]):
        raise TaskError(
            f"{subject} changes {name!r}, which the peers exchange; change weights in before_optimizer_step(), and keep a setting in an "
            "attribute, or in a buffer with persistent=False."
        )
    if of_data:
        raise TaskError(
            f"{subject} changes the training set, but the workers of the loader have copies of it; set num_workers to 0."
        )
    if _length(data) != length:
        raise TaskError(
            f"{subject} changes the length of the training set, which defines an epoch; use an IterableDataset."
        )
    for (name, view), was_trainable in zip(model.step_parameters, views, strict=True):
        if view.requires_grad != was_trainable:  # the hook has found the parameter in the optimizer
            model.named_parameters[name].requires_grad_(view.requires_grad)


def _check_unfrozen(replica: Replica) -> None:
    """Raise TaskError if a parameter outside the vector requires a gradient."""
    for name, param in replica.module.named_parameters():
        if param.requires_grad and replica.model.named_parameters.get(name) is not param:
            raise TaskError(
                f"a hook of task {replica.task.name!r} trains {name!r}, which model() has not returned as trainable; return it so, and "
                "freeze it in on_train_epoch_start."
            )


def _weights(replica: Replica) -> dict[str, object]:
    tensors = (*replica.module.named_parameters(), *replica.module.named_buffers())
    exchanged = {*replica.model.layout.names}
    return {name: digest_tensor(each) for name, each in tensors if name in exchanged}


def _length(data: Any) -> int:
    return (
        len(data) if hasattr(data, "__getitem__") and hasattr(data, "__len__") and not hasattr(data, "__iter__") else 0
    )
