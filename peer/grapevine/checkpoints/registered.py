"""The objects that the user has declared as training state."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, Protocol, runtime_checkable


@runtime_checkable
class Stateful(Protocol):
    """An object that can save and load its state, as modules and optimizers do."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


class Registry:
    """The registered objects of a script, or of one peer's task.

    Attributes:
        waiting: Loaded states whose objects are not registered yet, by name.
    """

    def __init__(self, objects: Mapping[str, Stateful] | None = None) -> None:
        self.objects = dict(objects or {})
        self.waiting: dict[str, Any] = {}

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


def register_state(name: str, obj: Stateful | None) -> None:
    """Include an object in checkpoints, and in the state that a late peer copies.

    Grapevine finds models, optimizers and the tensors in your variables by itself. Register other state that depends on the training,
    such as the state of a library or of a C extension. After a resume or a late join, `load_state_dict` gets the result of `state_dict`
    from the same step. Grapevine does not search a registered object for tensors, so its `state_dict` can also leave out a large cache.

    Register the same names on all peers, before or inside a `grapevine.join` block. A federated site saves these objects only in its own
    checkpoint. Without a cluster, neither method is called.

    A `Task` registers state that is outside its model, such as an EMA, in its constructor, `model()` or `optimizer()`. The state then also
    reaches `grapevine export` and the final model, so `saved_state` can return it.

    Args:
        name: Identifies the object. A second call with this name replaces it.
        obj: An object with `state_dict()` and `load_state_dict(state)`, or None to remove the name. The state may contain dense tensors,
            numpy arrays, numbers, strings, bytes and None, in dicts, lists, tuples, sets and deques.

    Raises:
        TypeError: If `name` is not a string, or `obj` lacks one of the two methods.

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
    for method in ("state_dict", "load_state_dict"):
        if not callable(getattr(obj, method, None)):
            raise TypeError(f"can't register {name!r}: {type(obj).__name__} has no method {method}()")
    registry.objects[name] = obj
    if name in registry.waiting:
        obj.load_state_dict(registry.waiting.pop(name))
