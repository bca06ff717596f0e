"""The state that a forward pass depends on besides its arguments and weights: random generators, autocast and hooks."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from itertools import chain, compress, repeat
from typing import Final

import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.tensors.inventory import values_in
from grapevine.scripts.system.torch_internals import (
    GLOBAL_HOOKS,
    gradient_hooks_of,
    hooks_of,
    is_tracing,
    num_dispatch_modes,
    saved_tensors_hooks,
    transform_level,
)
from grapevine.sites.torch_internals import NormBase
from grapevine.system.torch_internals import own_buffers
from grapevine.training.devices import generator_state, is_accelerator, restore_generator, seed_accelerator
from grapevine.training.torch_internals import backward_pass_id

#: The forward hooks of these packages only prepare a forward pass. The shardability check still covers them.
KNOWN_PACKAGES: Final = {"torch", "transformers", "peft", "accelerate"}


@contextmanager
def seeded_rng(device: torch.device, seed: int) -> Iterator[None]:
    """Draw random numbers from this seed inside a `with` block, and leave the generators of the script as they were."""
    before = torch.get_rng_state()
    torch.default_generator.manual_seed(seed)
    on_device = generator_state(device) if is_accelerator(device) else None
    if on_device is not None:
        seed_accelerator(device, seed)
    try:
        yield
    finally:
        torch.set_rng_state(before)
        if on_device is not None:
            restore_generator(device, on_device)


class Precision:
    """A snapshot of a device's autocast state and of the grad mode.

    Attributes:
        is_grad_enabled: Whether gradients were enabled.
    """

    def __init__(self, device: torch.device) -> None:
        self.is_grad_enabled = torch.is_grad_enabled()
        kinds = [kind for kind in {"cpu", device.type} if torch.amp.is_autocast_available(kind)]
        self._autocast = [(kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind)) for kind in kinds]

    @property
    def casts(self) -> bool:
        """Whether autocast was enabled."""
        return any(is_enabled for *_, is_enabled in self._autocast)

    def restored(self, *, autocast: bool = True) -> AbstractContextManager[object]:
        """Return a context that restores this state. It bypasses autocast's weight cache, which the script's own forward passes use."""
        stack = ExitStack()
        stack.enter_context(torch.set_grad_enabled(self.is_grad_enabled))
        for kind, dtype, is_enabled in self._autocast:
            if is_enabled or torch.is_autocast_enabled(kind):
                stack.enter_context(torch.autocast(kind, dtype, is_enabled and autocast, cache_enabled=False))
        return stack


def is_transformed() -> bool:
    """Return whether torch traces, captures or transforms the current code, or reruns it for activation checkpointing."""
    return bool(
        backward_pass_id() >= 0
        or transform_level() is not None
        or num_dispatch_modes()
        or is_tracing()
        or (torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())  # type: ignore[no-untyped-call]
        or saved_tensors_hooks(True) is not None
    )


def has_hooks(layers: Sequence[nn.Module], parameters: Sequence[Tensor]) -> bool:
    """Return whether a hook of the script would see a shard's activations or gradients instead of those of the full batch."""
    if any(GLOBAL_HOOKS):
        return True
    tables = [*chain.from_iterable(map(hooks_of, layers))]
    if any(tables):
        if any(tables[2::4] + tables[3::4]):  # the backward hooks
            return True
        packages = set(map(str, map(getattr, values_in(tables), repeat("__module__"), repeat(""))))
        if any(each.partition(".")[0] not in KNOWN_PACKAGES for each in packages):
            return True
    return any(chain.from_iterable(map(gradient_hooks_of, parameters)))


def running_statistics(layers: Sequence[nn.Module]) -> list[Tensor]:
    """Return the running statistics that the normalization layers update in a forward pass."""
    norms = compress(layers, map(issubclass, map(type, layers), repeat(NormBase)))
    return values_in([own_buffers(layer) for layer in norms if layer.training])
