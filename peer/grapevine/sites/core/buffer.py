"""Refers to the buffers of a module by name."""

import weakref
from typing import NamedTuple

from torch import Tensor, nn

from grapevine.system.torch_internals import non_persistent_buffers, own_buffers


class Buffer(NamedTuple):
    """A buffer of a module. `model.half()` and `model.to()` replace the tensor, so it must be read again for each use."""

    module: weakref.ref[nn.Module]
    name: str

    @property
    def tensor(self) -> Tensor | None:
        module = self.module()
        return None if module is None else own_buffers(module).get(self.name)


def saved_buffers(module: nn.Module) -> list[Buffer]:
    """Return a module's persistent buffers, excluding those of its children."""
    names = [name for name, tensor in own_buffers(module).items() if tensor is not None]
    return [Buffer(weakref.ref(module), name) for name in names if name not in non_persistent_buffers(module)]
