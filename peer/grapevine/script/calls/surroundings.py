"""What a call depends on besides its arguments and weights: random numbers, autocast, and hooks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn.modules import module as modules
from torch.nn.modules.batchnorm import _NormBase

from grapevine.training.devices import generator_state, is_accelerator, restore_generator, seed_accelerator

#: The forward hooks of these packages only prepare a call. A trial still checks them.
KNOWN_PACKAGES: Final = {"torch", "transformers", "peft", "accelerate"}


@contextmanager
def own_random(device: torch.device, seed: int) -> Iterator[None]:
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
    """The present state of autocast on a device, and whether gradients are recorded."""

    def __init__(self, device: torch.device) -> None:
        self.records = torch.is_grad_enabled()
        kinds = [kind for kind in {"cpu", device.type} if torch.amp.is_autocast_available(kind)]
        self._autocast = [(kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind)) for kind in kinds]

    @property
    def casts(self) -> bool:
        return any(is_enabled for *_, is_enabled in self._autocast)

    def restored(self, *, autocast: bool = True) -> AbstractContextManager[object]:
        """Return a context with this state. It does not fill the cache of autocast, which the script's own calls use."""
        stack = ExitStack()
        stack.enter_context(torch.set_grad_enabled(self.records))
        for kind, dtype, is_enabled in self._autocast:
            if is_enabled or torch.is_autocast_enabled(kind):
                stack.enter_context(torch.autocast(kind, dtype, is_enabled and autocast, cache_enabled=False))
        return stack


def is_transformed() -> bool:
    """Return whether torch traces, captures or transforms the present code, or repeats it for activation checkpointing."""
    return bool(
        torch._C._current_graph_task_id() >= 0
        or torch._C._functorch.maybe_current_level() is not None
        or torch._C._len_torch_dispatch_stack()
        or torch.jit.is_tracing()  # type: ignore[attr-defined,no-untyped-call]
        or (torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())  # type: ignore[no-untyped-call]
        or torch._C._autograd._top_saved_tensors_default_hooks(True) is not None
    )


def has_hooks(layers: Sequence[nn.Module], parameters: Sequence[Tensor]) -> bool:
    """Return whether code of the script would see the activations or the gradients of a shard."""
    if modules._global_forward_hooks or modules._global_forward_pre_hooks or modules._global_backward_hooks:
        return True
    for layer in layers:
        if layer._backward_hooks or layer._backward_pre_hooks:
            return True
        if layer._forward_hooks or layer._forward_pre_hooks:
            hooks = (*layer._forward_hooks.values(), *layer._forward_pre_hooks.values())
            if any(str(getattr(hook, "__module__", "")).partition(".")[0] not in KNOWN_PACKAGES for hook in hooks):
                return True
    return any(each._backward_hooks or each._post_accumulate_grad_hooks for each in parameters)


def statistics_of(layers: Sequence[nn.Module]) -> list[Tensor]:
    """Return the running statistics that the normalization layers update in a call."""
    norms = (layer for layer in layers if isinstance(layer, _NormBase) and layer.training)
    return [buffer for layer in norms for buffer in layer._buffers.values() if buffer is not None]
