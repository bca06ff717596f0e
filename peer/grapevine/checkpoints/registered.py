"""The objects that the user has declared as training state."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import fields, is_dataclass
from types import SimpleNamespace
from typing import Any, Final, Protocol, runtime_checkable


@runtime_checkable
class Stateful(Protocol):
    """An object that can save and load its state, as modules and optimizers do."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


class _Holder:
    """Makes a dict, a `SimpleNamespace` or a dataclass stateful. It loads a state in place."""

    def __init__(self, holder: Any) -> None:
        self._holder = holder

    def state_dict(self) -> dict[Any, Any]:
        if is_dataclass(holder := self._holder):
            return {each.name: getattr(holder, each.name) for each in fields(holder) if hasattr(holder, each.name)}
        return dict(holder if isinstance(holder, dict) else vars(holder))

    def load_state_dict(self, state: Any, /) -> None:
        values = dict(state)
        if is_dataclass(holder := self._holder):
            for name in values.keys() & {each.name for each in fields(holder)}:
                object.__setattr__(holder, name, values[name])
        else:
            (entries := holder if isinstance(holder, dict) else vars(holder)).clear()
            entries.update(values)


class Registry:
    """The registered objects of a script, or of one peer's task.

    Attributes:
        waiting: Loaded states whose objects are not registered yet, by name.
        watchers: Each gets a name and its object before they are registered, and may raise an error.
    """

    def __init__(self, objects: Mapping[str, Stateful] | None = None) -> None:
        self.objects = dict(objects or {})
        self.waiting: dict[str, Any] = {}
        self.watchers: list[Callable[[str, Stateful], object]] = []

    @contextmanager
    def active(self) -> Iterator[None]:
        """Receive this thread's calls of `register_state` inside a `with` block."""
        token = _ACTIVE.set(self)
        try:
            yield
        finally:
            _ACTIVE.reset(token)

    def load(self, name: str, state: Any) -> None:
        """Load the state of an object, now or when it is registered."""
        if name in self.objects:
            self.objects[name].load_state_dict(state)
        else:
            self.waiting[name] = state


_OF_SCRIPT: Final = Registry()
_ACTIVE: Final = ContextVar("registry", default=_OF_SCRIPT)
#: The registered objects of this process's script.
REGISTERED: Final = _OF_SCRIPT.objects


def active_registry() -> Registry:
    return _ACTIVE.get()


def register_state(name: str, obj: Any) -> None:
    """Include an object in checkpoints, and in the state that a late peer copies.

    Grapevine finds models, optimizers and the tensors in your variables by itself. Register other state that depends on the training,
    such as the state of a library or of a C extension. After a resume or a late join, `load_state_dict` gets the result of `state_dict`
    from the same step. Grapevine does not search a registered object for tensors, so its `state_dict` can also leave out a large cache.

    Register the same names on all peers, before or inside a `grapevine.join` block. A federated site saves these objects only in its own
    checkpoint. Without a cluster, neither method is called.

    `grapevine.Gossip` finds only its model and optimizers. Register an EMA, a `GradScaler` or the best score, before or inside its block.
    It saves the values of rank 0, and gathers DTensors, so all ranks must register an object that has any. At the end
    of the block, all sites get the mean of an EMA, also with private data. That is any `AveragedModel` that the loop has updated, and any
    copy of the model with "ema", "swa" or "average" in its name or its class.

    A `Task` registers state that is outside its model, such as an EMA, in its constructor, `model()` or `optimizer()`. The state then also
    reaches `grapevine export` and the final model, so `saved_state` can return it.

    Args:
        name: Identifies the object. A second call with this name replaces it.
        obj: An object with `state_dict()` and `load_state_dict(state)`, or None to remove the name. A dict, a `SimpleNamespace` or a
            dataclass needs no methods. The state may contain dense tensors, numpy arrays, numbers, strings, bytes and None, in dicts,
            lists, tuples, sets and deques.

    Raises:
        TypeError: If `name` is not a string, or `obj` lacks one of the two methods.
        ClusterError: In a `Gossip` block, or at its start, if the state contains anything else.

    Example:
        ```python
        import numpy
        import grapevine


        class Confusion:
            def __init__(self):
                self.counts = numpy.zeros((10, 10))

            def state_dict(self):
                return {"counts": self.counts}

            def load_state_dict(self, state):
                self.counts = state["counts"]


        confusion = Confusion()
        grapevine.register_state("confusion", confusion)
        ```
    """
    if not issubclass(type(name), str):
        raise TypeError(f"name must be a string, not {type(name).__name__}")
    registry = _ACTIVE.get()
    if obj is None:
        registry.objects.pop(name, None)
        return
    is_holder = isinstance(obj, dict | SimpleNamespace) or (is_dataclass(obj) and not isinstance(obj, type))
    if is_holder and not callable(getattr(obj, "state_dict", None)):
        obj = _Holder(obj)
    for method in ("state_dict", "load_state_dict"):
        if not callable(getattr(obj, method, None)):
            raise TypeError(f"can't register {name!r}: {type(obj).__name__} has no method {method}()")
    for watch in registry.watchers:
        watch(name, obj)
    registry.objects[name] = obj
    if name in registry.waiting:
        obj.load_state_dict(registry.waiting.pop(name))
