"""Finds what a task's hooks change: to undo it before a replay, and to refuse what would have no effect."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from torch import Tensor
from torch.utils.data import Dataset

from grapevine.training.model.local_state import digest_tensor
from grapevine.training.model.references import MAX_ITEMS, reachable
from grapevine.training.model.replica import Replica
from grapevine.training.task import TaskError

_MISSING: Final = object()


class Originals:
    """The values that attributes had before a hook first changed them. Unlike a `Rollback`, it leaves the changes of the training alone."""

    def __init__(self) -> None:
        self._items: dict[tuple[int, object], tuple[dict[Any, Any], object]] = {}
        self._lengths: dict[int, tuple[list[Any], int]] = {}
        self._flags: dict[Tensor, bool] = {}

    def __bool__(self) -> bool:
        return bool(self._items or self._lengths or self._flags)

    @contextmanager
    def recording(self, roots: Iterable[object], without: Iterable[object] = ()) -> Iterator[None]:
        found = [*reachable(roots, without=without)]
        dicts = [(each, {**each}) for each in found if isinstance(each, dict) and len(each) <= MAX_ITEMS]
        lists = [(each, len(each)) for each in found if isinstance(each, list)]
        flags = [(each, each.requires_grad) for each in found if isinstance(each, Tensor)]
        yield
        for now, before in dicts:
            for key in now.keys() | before.keys():
                if now.get(key, _MISSING) is not (value := before.get(key, _MISSING)):
                    self._items.setdefault((id(now), key), (now, value))
        self._lengths = {id(each): (each, n) for each, n in lists if len(each) > n} | self._lengths
        self._flags = {each: flag for each, flag in flags if each.requires_grad != flag} | self._flags

    def restore(self) -> None:
        for (_, key), (container, value) in self._items.items():
            if value is _MISSING:
                container.pop(key, None)
            else:
                container[key] = value
        for items, length in self._lengths.values():
            del items[length:]
        for tensor, flag in self._flags.items():
            tensor.requires_grad_(flag)
        self._items, self._lengths, self._flags = {}, {}, {}


@contextmanager
def only_effective_changes(replica: Replica) -> Iterator[None]:
    """Raise TaskError if a `with` block changes the weights, the set of trainable parameters, or data of which a loader has copies."""
    model, data, of_data = replica.model, replica.train_data, Originals()
    weights, length, views = _weights(replica), _length(data), [each.requires_grad for _, each in model.step_parameters]
    with of_data.recording(_attributes(data) if replica.task.loader.get("num_workers") else ()):
        yield
    subject = f"a hook of task {replica.task.name!r}"
    check_unfrozen(replica)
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


def check_unfrozen(replica: Replica) -> None:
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


def _attributes(data: object) -> list[object]:
    """Return the attributes of a dataset, and of those that it wraps."""
    found: list[object] = [getattr(data, "__dict__", None)]
    seen = {id(data)}
    for attributes in found:
        inner = [each for each in reachable([attributes]) if isinstance(each, Dataset) and id(each) not in seen]
        seen.update(map(id, inner))
        found += [getattr(each, "__dict__", None) for each in inner]
    return found
