"""The training state of a task that is not in the flat vector. Each peer has its own, and peers do not average it.

It consists of the registered objects, and of whatever the training has changed among

- the other entries of the module's `state_dict()`: frozen parameters, extra state, and buffers that appeared later,
- the attributes of the task and of its layers that have a `state_dict()`, such as an EMA or a loss with buffers.

plain_state.py adds numbers, flags and `requires_grad`. Unchanged values are left out, because `model()` creates them again.
So a frozen backbone is in no checkpoint.
"""

import json
import logging
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from grapevine.checkpoints.encoding import TensorTable, Unsupported, decode, encode
from grapevine.checkpoints.registered import Stateful
from grapevine.checkpoints.tensor_values import dense
from grapevine.system.logs import event
from grapevine.system.torch_internals import non_persistent_buffers, own_buffers, own_parameters
from grapevine.training.devices import is_single_threaded
from grapevine.training.model.checksums import ordered_checksum
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.references import tensors_in
from grapevine.training.model.rollback import storage_of
from grapevine.training.task import Task, TaskError, explained
from grapevine.training.torch_internals import EXTRA_STATE

log = logging.getLogger("grapevine.peer")

CHECK_FRACTION: Final = 0.02


class LocalState:
    """Saves and loads the local state. Create it before the first forward pass.

    Args:
        built: The `digest_frozen` of the module as `model()` has returned it.
    """

    def __init__(self, task: Task, model: FlatModel, built: Mapping[str, object]) -> None:
        self._task, self._model = task, model
        #: Reading the state needs this lock. It excludes steps and evaluations, and on a device for one thread also passes.
        self.lock = model.lock if is_single_threaded(model.device) else model.step_lock
        self.is_exclusive = self.lock is model.lock
        self._initial = {name: built.get(name) or _digest(value) for name, value in self._entries()}
        self._initial_attributes: dict[str, object] = {}
        self._unsaved: set[str] = set()
        self.note_attributes()

    def note_attributes(self) -> None:
        """Record the initial values of the attributes that the task's setup has added since the last call."""
        for name, value in self._attributes():
            if name not in self._initial_attributes:
                self._initial_attributes[name] = self._digest_attribute(value)

    def changed_entries(self) -> dict[str, Any]:
        """Return the entries of the module that are outside the vector, and no longer have their initial values."""
        return {name: value for name, value in self._entries() if _digest(value) != self._initial.get(name)}

    def save(self, *, only_module: bool = False) -> dict[str, Any]:
        """Return a copy of the state, as a tree for a snapshot. It is empty if there is no state. Raises TaskError."""
        parts: dict[str, dict[str, Any]] = {"module": self.changed_entries(), "registered": {}, "attributes": {}}
        registry, table, unsaved = self._model.registry, TensorTable(), []
        if not only_module:
            parts["registered"] = registry.waiting | _states(registry.objects)
            changed = {
                n: v for n, v in self._attributes() if self._digest_attribute(v) != self._initial_attributes.get(n, [])
            }
            for name, value in changed.items():
                if name in self._initial_attributes and isinstance(value, Stateful):
                    with suppress(Exception):
                        encode(state := value.state_dict(), id)
                        parts["attributes"][name] = state
            covered = {*map(storage_of, tensors_in([registry.objects, parts]))}
            unsaved = [
                name
                for name, value in changed.items()
                if name not in parts["attributes"] and not covered.issuperset(map(storage_of, self._own_tensors(value)))
            ]
        tree: dict[str, Any] = {"unsaved": unsaved} if unsaved else {}
        for part, values in parts.items():
            for name, value in values.items():
                try:
                    tree.setdefault(part, {})[name] = json.dumps(encode(value, table.add))
                except Unsupported as error:
                    raise TaskError(f"the state of {name!r} can't be saved, because it contains {error}.") from None
        return tree and tree | {"tensors": [each.to("cpu", copy=True) for each in table.tensors]}

    def warn_about_unsaved(self, tree: Mapping[str, Any]) -> None:
        """Log, once for each, the attributes whose changed tensors a result of `save` lacks."""
        for name in sorted({*tree.get("unsaved", ())} - self._unsaved):
            self._unsaved.add(name)
            message = (
                "the training changes the tensors in self.%s of the task, but checkpoints and joining peers do not get them; "
                "if they matter, use grapevine.register_state"
            )
            log.warning(message, name, extra=event("state-not-saved", attribute=name))

    @torch.no_grad()
    def load(self, tree: Mapping[str, Any]) -> None:
        """Load a result of `save`. Raises TaskError."""
        loaders = {
            "attributes": self._load_attribute,
            "registered": self._model.registry.load,
            "module": self._load_entry,
        }
        for part, load in loaders.items():
            with explained("the saved state of the task is invalid"):
                for name, text in tree.get(part, {}).items():
                    with explained(f"the saved state of {name!r} can't be loaded"):
                        load(name, decode(json.loads(text), tree["tensors"], self._model.device))

    def _load_attribute(self, name: str, state: Any) -> None:
        if (value := dict(self._attributes()).get(name)) is None:
            raise TaskError(f"the saved state has the attribute {name!r}, which does not exist; create it in model().")
        value.load_state_dict(state)

    def _load_entry(self, name: str, value: Any) -> None:
        path, _, key = name.rpartition(".")
        layer = self._model.module.get_submodule(path)
        if key == EXTRA_STATE:
            layer.set_extra_state(value)
        elif (live := getattr(layer, key, None)) is not None:
            is_saved = key in own_parameters(layer) or (
                key in own_buffers(layer) and key not in non_persistent_buffers(layer)
            )
            if not is_saved:
                raise TaskError(f"the saved state has {name!r}, which is not in the state_dict() of this model.")
            fits = (live.shape, live.dtype) == (value.shape, value.dtype)
            live.data = live.data.copy_(value) if fits else value.to(live.device)
        elif key in own_parameters(layer):
            setattr(layer, key, nn.Parameter(value.to(self._model.device), requires_grad=False))
        else:
            own_buffers(layer)[key] = value.to(self._model.device)

    def _entries(self) -> Iterator[tuple[str, Any]]:
        yield from self._model.other_tensors().items()
        for path, layer in [*self._model.module.named_modules()]:
            if type(layer).get_extra_state is not nn.Module.get_extra_state:
                yield f"{path}.{EXTRA_STATE}".lstrip("."), layer.get_extra_state()

    def _attributes(self) -> list[tuple[str, Any]]:
        found = {name: value for name, value in [*vars(self._task).items()] if not isinstance(value, Dataset)}
        for path, layer in [*self._model.module.named_modules(prefix="model()")]:
            found |= {f"{path}.{name}": v for name, v in [*vars(layer).items()] if hasattr(type(v), "load_state_dict")}
        registered = {*map(id, self._model.registry.objects.values())}
        return [(name, value) for name, value in found.items() if id(value) not in registered]

    def _own_tensors(self, value: object) -> list[Tensor]:
        """Return the tensors in an attribute that belong neither to the module nor to the optimizer."""
        if isinstance(value, int | float | str | None):
            return []
        model, module = self._model, self._model.module
        known = [self._task, *module.modules(), *module.parameters(), *module.buffers(), *model.optimizers]
        return [each for each in tensors_in([value], without=known) if storage_of(each) not in model.shared]

    def _digest_attribute(self, value: object) -> list[object]:
        # A plain tensor may be a whole dataset, and only a warning depends on it.
        return [*map(digest_tensor if isinstance(value, Stateful) else _digest_start, self._own_tensors(value))]


class UnchangedEntries:
    """Guards a module whose local state would be lost. The checks take at most CHECK_FRACTION of the time.

    Args:
        why: The end of the error message.
    """

    def __init__(self, state: LocalState, why: str, allowed: Collection[str] = ()) -> None:
        self._state, self._why, self._allowed, self._due = state, why, {*allowed}, 0.0

    def allow_changes(self) -> None:
        """Accept the entries that have changed so far. Call this at the end of the setup."""
        self._allowed.update(self._state.changed_entries())

    def check(self) -> None:
        """Raise TaskError if an entry outside the vector has changed."""
        state = self._state
        if (began := time.perf_counter()) < self._due or (state.is_exclusive and not state.lock.acquire(0)):
            return
        try:
            changed = [name for name in state.changed_entries() if name not in self._allowed]
        finally:
            if state.is_exclusive:
                state.lock.release()
        if changed:
            raise TaskError(f"the training changes {changed[0]!r} in the model, but {self._why}.")
        self._due = began + (time.perf_counter() - began) / CHECK_FRACTION


def digest_frozen(module: nn.Module) -> dict[str, object]:
    return {name: _digest(param) for name, param in module.named_parameters() if not param.requires_grad}


def _states(objects: Mapping[str, Stateful]) -> dict[str, Any]:
    states = {}
    for name, each in [*objects.items()]:
        with explained(f"state_dict() of the registered object {name!r} failed"):
            states[name] = each.state_dict()
    return states


def _digest(value: Any) -> object:
    if isinstance(value, Tensor):
        return digest_tensor(value)
    try:
        return json.dumps(encode(value, digest_tensor))
    except Unsupported:
        return type(value)


def digest_tensor(tensor: Tensor) -> object:
    values = dense(tensor)
    return "" if values is None else ([*values.shape], ordered_checksum(values))


def _digest_start(tensor: Tensor) -> object:
    values = dense(tensor)
    return "" if values is None else digest_tensor(values[:8] if values.ndim else values)
