"""The zeros that stand for the large tensors of a skipped batch.

A fast-forward may compute with them, because the log corrects the numbers that the script reads, and the state that ends the
fast-forward replaces weights and small tensors. Any other use could change the result. So each tensor that is computed from a placeholder
is a placeholder too, and reports such a use. Scalars and the legacy constructors such as `torch.FloatTensor(x)` are not tracked."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any, Final, NoReturn, Protocol

import torch
from torch import Tensor

from grapevine.checkpoints.tensor_values import Deferred
from grapevine.scripts.forward.hooks.tensors.packing import EVALUATION_BYTES
from grapevine.scripts.forward.hooks.tensors.trees import tensors_in
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.runtime.recovery.variables import SMALL_BYTES
from grapevine.scripts.runtime.state.read_hooks import FUNCTIONS, METHODS

#: The results of these functions don't depend on the values of a tensor.
_INDEPENDENT: Final = frozenset(
    {
        "size",
        "dim",
        "ndimension",
        "numel",
        "nelement",
        "__len__",
        "stride",
        "storage_offset",
        "element_size",
        "data_ptr",
    }
    | {"is_floating_point", "is_complex", "is_contiguous", "is_pinned", "is_inference", "get_device", "__hash__"}
    | {"new_zeros", "new_ones", "new_full", "new_empty", "record_stream", "retain_grad", "register_hook"}
    | {"zeros_like", "ones_like", "full_like", "empty_like", "rand_like", "randn_like", "__dir__"}
)
#: These use only the shape, dtype or device of their second argument.
_CONVERSIONS: Final = frozenset({"to", "type_as", "view_as", "reshape_as", "expand_as"})
#: The shapes of their results depend on the values. The log does not correct a shape.
_SELECTING: Final = frozenset({"nonzero", "argwhere", "masked_select", "unique", "unique_consecutive", "bincount"})
_LOGGED_READS: Final = frozenset({*METHODS, *FUNCTIONS})


class PlaceholderOrigin(Protocol):
    """The skipped batches from which a placeholder was computed."""

    def combined(self, other: Any) -> PlaceholderOrigin:
        """Return the origin of a tensor that was computed from both."""

    def record_use(self) -> bool:
        """Record a use of the values, and return whether it comes from the script's own code. Raises if the fast-forward has ended."""

    def reject(self, reason: str) -> NoReturn:
        """End the script, because it needs the real batch."""


class PlaceholderTensor(Deferred):
    """A tensor whose values are wrong because its batch was not loaded."""

    skipped_batch: PlaceholderOrigin

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        """Run an operation and mark its outputs as placeholders. Reject it if the wrong values could outlive the fast-forward."""
        name = getattr(function, "__name__", "")
        inputs = tensors_in((args, kwargs))
        placeholders = [each for each in inputs if type(each) is PlaceholderTensor]
        if name in ("__reduce_ex__", "__deepcopy__"):  # these would also copy the origin
            placeholders[0].skipped_batch.reject("the script pickles or deep-copies its batches")
        with as_tensors(placeholders):
            result = function(*args, **kwargs or {})
        results = tensors_in(result)
        if name in _INDEPENDENT or (name in ("__get__", "type") and not results):
            return result
        if name in _CONVERSIONS and type(inputs[0]) is not PlaceholderTensor:
            return result
        origin = placeholders[0].skipped_batch
        for other in placeholders[1:]:
            origin = origin.combined(other.skipped_batch)
        if not origin.record_use():
            return result
        if _has_data_dependent_shape(name, args):
            origin.reject("the script computes a shape from the values of its batches")
        if name in ("__setitem__", "__set__"):
            results = inputs[:1]
        elif not results and name != "backward":
            is_logged_read = name in _LOGGED_READS and inputs[0].nbytes <= EVALUATION_BYTES
            if not is_logged_read:
                origin.reject(f"the script reads its batches with {name}()")
        for each in results:
            if not each.dim():
                continue
            if type(each) is PlaceholderTensor or (type(each) is Tensor and not any(each is given for given in inputs)):
                make_placeholder(each, origin)
            elif name != "broadcast_tensors" and not _is_small(each):
                origin.reject("the script copies its batches into another large tensor")
        return result


def make_placeholder(tensor: Any, origin: PlaceholderOrigin) -> None:
    """Turn a tensor into a placeholder."""
    tensor.__class__ = PlaceholderTensor
    tensor.skipped_batch = origin


@contextmanager
def as_tensors(placeholders: Sequence[Any]) -> Iterator[None]:
    """Turn placeholders into ordinary tensors inside a `with` block. Unlike aliases, they keep their identity for autograd."""
    for each in placeholders:
        each.__class__ = Tensor
    try:
        yield
    finally:
        for each in placeholders:
            each.__class__ = PlaceholderTensor


@contextmanager
def tracked_constructors() -> Iterator[None]:
    """Inside a `with` block, also track the functions that take a tensor without calling its `__torch_function__`."""

    def track(function: Method) -> Method:
        @wraps(function)
        def new(*args: Any, **kwargs: Any) -> Any:
            if any(type(each) is PlaceholderTensor for each in (*args, *kwargs.values())):
                return PlaceholderTensor.__torch_function__(function, (), args, kwargs)
            return function(*args, **kwargs)

        return new

    with ExitStack() as patches:
        for name in ("tensor", "as_tensor", "asarray"):
            patches.enter_context(patched(torch, name, track))
        patches.enter_context(patched(Tensor, "new_tensor", track))
        patches.enter_context(patched(torch.autograd.Variable, "__new__", track))
        yield


def _has_data_dependent_shape(name: str, args: Sequence[Any]) -> bool:
    """Return whether the output shape of an operation depends on the values of its inputs."""
    if name == "__getitem__":
        return any(type(each) is PlaceholderTensor and each.dtype is torch.bool for each in tensors_in(args[1:]))
    return name in _SELECTING or (name == "where" and len(args) == 1)


def _is_small(tensor: Tensor) -> bool:
    """Return whether a tensor is too small to store batches. A view counts with its entire storage."""
    return type(tensor) is Tensor and tensor.untyped_storage().nbytes() <= SMALL_BYTES
