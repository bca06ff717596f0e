"""Detects that a script moves its model to an unsupported device, such as a TPU."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine.scripts.runtime.patching import Method, patched
from grapevine.training.devices import is_supported


def unsupported_device(tensors: Iterable[Tensor]) -> torch.device | None:
    """Return the first device of these tensors that is not supported."""
    return next((each.device for each in tensors if not is_supported(each.device.type)), None)


@contextmanager
def watching_devices(on_unsupported: Callable[[torch.device], object]) -> Iterator[None]:
    """Call a function when a module or an optimizer gets parameters on an unsupported device, inside a `with` block.

    The first forward pass would be too late, because `--split loader` has sharded batches by then."""

    def checking(parameters_of: Callable[[Any], Iterable[Tensor]]) -> Callable[[Method], Method]:
        def replace(old: Method) -> Method:
            @wraps(old)
            def new(self: Any, *args: Any, **options: Any) -> Any:
                result = old(self, *args, **options)
                if not torch.compiler.is_compiling() and (device := unsupported_device(parameters_of(self))):
                    on_unsupported(device)
                return result

            return new

        return replace

    with (
        patched(nn.Module, "to", checking(nn.Module.parameters)),
        patched(Optimizer, "add_param_group", checking(lambda self: self.param_groups[-1]["params"])),
    ):
        yield
