"""Placeholder gradients for the steps that a peer skips while it fast-forwards to catch up with the run.

A skipped backward pass only records which parameters have a gradient. If the script reads `.grad`, it gets an ordinary tensor of zeros,
which later steps reuse. Optimizers and torch's gradient utilities do not trigger this allocation (shortcuts.py).
"""

import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import compress, repeat
from operator import is_not
from sys import getrefcount
from typing import Final

import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.reduction.gradient_layout import GRAD
from grapevine.scripts.runtime.patching import replaced_value
from grapevine.scripts.system.torch_internals import storage_use_count
from grapevine.system.torch_internals import version_of
from grapevine.training.torch_internals import has_storage, storage_id

_get_grad: Final = GRAD.__get__
_set_grad: Final = GRAD.__set__


class _Zeros:
    """A reusable all-zero gradient.

    Attributes:
        owner: A weak reference to its parameter.
    """

    __slots__ = ("memory", "owner", "storage", "tensor", "version")

    def __init__(self, tensor: Tensor, owner: weakref.ref[Tensor] | None = None) -> None:
        self.tensor = tensor
        self.version = version_of(tensor)
        self.owner = owner
        self.storage = tensor.untyped_storage()  # keeps `memory` valid
        self.memory = storage_id(self.storage)

    def usage(self) -> tuple[int, int, int]:
        """Return numbers that grow if the script changes the tensor, holds it, or holds a view of it."""
        return version_of(self.tensor) - self.version, getrefcount(self.tensor), storage_use_count(self.memory)


class GradientPlaceholders:
    """Allocates zero gradients lazily, and reports accesses to `.grad` to an observer.

    `Parameter.grad` is replaced by a property while an allocation is deferred or an observer is set.

    Attributes:
        is_used: Whether a fast-forward skipped a forward or backward pass since the last `clear`.
    """

    def __init__(self) -> None:
        self.is_used = False
        self._deferred: set[int] = set()  # the ids of the parameters whose gradient is allocated at its first read
        self._zeros: dict[int, _Zeros] = {}  # by the id of the parameter
        self._versions: dict[int, int] = {}  # by the id of the gradient
        self._unused = _Zeros(torch.zeros(1, device="cpu")).usage()
        self._observer: Callable[[], object] | None = None
        self._is_hidden = self._has_property = False
        self._property = ExitStack()

    def observe(self, observer: Callable[[], object] | None) -> None:
        """Set the function to call before each access to a parameter's gradient. None removes it."""
        self._observer = observer
        self._update_property()

    def assign(self, parameters: Sequence[Tensor], *, is_eager: bool) -> None:
        """Give a placeholder to each parameter without a gradient. Use `is_eager` to allocate now if reads can't be intercepted."""
        self.is_used = True
        self._deferred.update(map(id, parameters))
        if is_eager or not all(issubclass(kind, nn.Parameter) for kind in set(map(type, parameters))):
            self.allocate(parameters)
        self._update_property()

    def allocate(self, parameters: Iterable[Tensor]) -> None:
        """Allocate the deferred gradients of these parameters."""
        for each in parameters:
            self._allocate(each)
        self._update_property()

    def remove(self, parameters: Sequence[Tensor]) -> None:
        """Set the gradients to None."""
        for each in self.allocated(parameters):
            _set_grad(each, None)
        self._deferred.difference_update(map(id, parameters))

    def clear(self) -> None:
        """Forget all placeholders. Those that are allocated become ordinary gradients."""
        self.is_used = False
        self._deferred = set()
        self._zeros = {}
        self._versions = {}
        self._update_property()

    def deferred(self, parameters: Sequence[Tensor]) -> list[Tensor]:
        """Return the parameters whose placeholder is not allocated yet."""
        self._notify()
        return [each for each in parameters if id(each) in self._deferred]

    def allocated(self, parameters: Sequence[Tensor]) -> list[Tensor]:
        """Return the parameters that have a tensor in `.grad`."""
        self._notify()
        return list(compress(parameters, map(is_not, map(_get_grad, parameters), repeat(None))))

    def split(self, parameters: Sequence[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
        """Return (the parameters with an allocated placeholder, those with another gradient)."""
        skipped, others = list[Tensor](), list[Tensor]()
        for each in self.allocated(parameters):
            if self.is_zero(_get_grad(each)):
                skipped.append(each)
            else:
                others.append(each)
        return skipped, others

    def is_zero(self, gradient: Tensor) -> bool:
        """Return whether a tensor is a placeholder that the script has not changed."""
        return id(gradient) in self._versions and self._versions[id(gradient)] == version_of(gradient)

    @contextmanager
    def hidden(self, parameters: Sequence[Tensor]) -> Iterator[None]:
        """Inside a `with` block, the gradients of these parameters and all deferred ones are None."""
        gradients = [(each, _get_grad(each)) for each in self.allocated(parameters)]
        for each, _ in gradients:
            _set_grad(each, None)
        was_hidden = self._is_hidden
        self._is_hidden = True
        self._update_property()
        try:
            yield
        finally:
            self._is_hidden = was_hidden
            self._update_property()
            for each, gradient in gradients:
                _set_grad(each, gradient)

    def remember(self, parameter: Tensor) -> None:
        """Record that the gradient of a parameter is zero."""
        key = id(parameter)
        self._forget(key)
        gradient = _get_grad(parameter)
        if type(gradient) is Tensor and has_storage(gradient) and not gradient.is_inference():
            self._zeros[key] = _Zeros(gradient, weakref.ref(parameter, lambda _: self._forget(key)))
            self._versions[id(gradient)] = version_of(gradient)

    def _forget(self, key: int) -> None:
        if (zeros := self._zeros.pop(key, None)) is not None:
            self._versions.pop(id(zeros.tensor), None)

    def _allocate(self, parameter: Tensor) -> None:
        """Materialize a deferred gradient. Reuse the previous zeros unless the script changed them or still holds them."""
        key = id(parameter)
        if key not in self._deferred:
            return
        self._deferred.remove(key)
        if _get_grad(parameter) is not None:
            return
        zeros = self._zeros.get(key)
        if zeros is not None and zeros.usage() == self._unused:
            with suppress(RuntimeError):  # the parameter may have another device, type or shape now
                _set_grad(parameter, zeros.tensor)
                return
        with torch.inference_mode(False):
            _set_grad(parameter, torch.zeros_like(parameter))
        self.remember(parameter)

    # the property

    def _update_property(self) -> None:
        """Install or remove the `Parameter.grad` property, depending on whether it is needed."""
        is_needed = self._observer is not None or (bool(self._deferred) and not self._is_hidden)
        if is_needed and not self._has_property:
            grad = property(self._get, self._set, lambda each: self._set(each, None))
            self._property.enter_context(replaced_value(nn.Parameter, "grad", grad))
        elif self._has_property and not is_needed:
            self._property.close()
        self._has_property = is_needed

    def _notify(self) -> None:
        if self._observer is not None:
            self._observer()

    def _get(self, parameter: Tensor) -> Tensor | None:
        self._notify()
        if self._deferred and not torch.compiler.is_compiling():
            self._allocate(parameter)
        return GRAD.__get__(parameter)  # type: ignore[no-any-return]

    def _set(self, parameter: Tensor, gradient: Tensor | None) -> None:
        self._notify()
        if self._deferred:
            self._deferred.discard(id(parameter))
        GRAD.__set__(parameter, gradient)
