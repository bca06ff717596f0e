"""Finds the large tensors that the training does not change, such as frozen weights and the scales of quantized layers.

All peers have them already, so a copied state contains only a few of their values, to compare. `requires_grad` does not show which
tensors these are: a frozen weight may have been trained before, or follow a trained one. So checksums compare each tensor with what it was
at the first step."""

import math
from collections.abc import Sequence
from typing import Final

from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from grapevine.scripts.runtime.state.heap import all_modules
from grapevine.sites.core.checksums import checksum, has_checksum, plain_vector
from grapevine.sites.core.optimizers import StateError
from grapevine.system.torch_internals import own_buffers, own_parameters

#: Smaller tensors are always sent.
MIN_BYTES: Final = 1 << 14
#: The number of values sampled from a constant tensor, and their relative tolerance, because peers may use different dtypes.
NUM_SAMPLES: Final = 16
TOLERANCE: Final = 0.02

#: A tensor in a state, or the values sampled from a constant one.
type Saved = Tensor | list[float]

_checksums: Final = WeakTensorKeyDictionary()


def is_large(tensor: Tensor) -> bool:
    """Return whether a tensor supports checksums and is large enough to need one."""
    return has_checksum(tensor) and tensor.nbytes >= MIN_BYTES


def record_constants() -> None:
    """Record the frozen parameters and the buffers of all modules. Call this at the first step, if all peers have built the same
    modules."""
    forget_constants()
    for module in all_modules():
        for tensor in (*own_parameters(module).values(), *own_buffers(module).values()):
            if tensor is not None and not tensor.requires_grad and is_large(tensor):
                _checksums[tensor] = checksum(tensor)


def forget_constants() -> None:
    _checksums.clear()


def save(tensor: Tensor) -> Saved:
    """Return this tensor's entry in a state, without copying it."""
    first = _checksums.get(tensor)  # type: ignore[no-untyped-call]
    if first is not None and not tensor.requires_grad and is_large(tensor) and int(first) == int(checksum(tensor)):
        return _samples(tensor)
    return tensor.detach()


def check_constant(tensor: Tensor, samples: Sequence[float]) -> None:
    """Raise StateError unless a constant tensor matches the values that another peer sampled from its copy."""
    own = _samples(tensor)
    if len(own) != len(samples) or math.dist(own, samples) > TOLERANCE * math.hypot(*samples):
        raise StateError(
            f"a frozen weight or a constant buffer with the shape {[*tensor.shape]} has different values on the other peer; "
            "load the same weights and set the same seed on all peers"
        )


def _samples(tensor: Tensor) -> list[float]:
    values = plain_vector(tensor)[:: tensor.numel() // NUM_SAMPLES + 1].cpu()
    return (values.abs() if values.is_complex() else values).float().nan_to_num(0, 0, 0).clamp(-1e4, 1e4).tolist()
