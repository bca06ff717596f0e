"""Store a model as one contiguous vector, which peers send, average and update.

    vector [d] = [trainable parameters [d_params] | persistent float buffers [d_buffers]]

Parameters and buffers of the module become views of the vector, so a change of the vector changes the model. All values are float32. The
vector does not contain integer buffers (BatchNorm's number of batches) and non-persistent buffers (masks and caches, equal on all peers).
"""

from __future__ import annotations

import hashlib
import itertools
import json
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor, nn
from torch.nn.parameter import UninitializedBuffer, UninitializedParameter

from grapevine.system.torch_internals import non_persistent_buffers
from grapevine.training.task import TaskError


@dataclass(frozen=True, slots=True)
class Layout:
    """The names, shapes and dtypes of the tensors in the flat vector: first the parameters, then the float buffers.

    Attributes:
        num_params: The number of parameter elements.
        num_buffers: The number of buffer elements. `dim` is the sum d of both counts.
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]
    dtypes: tuple[str, ...]
    num_params: int
    num_buffers: int

    @property
    def dim(self) -> int:
        return self.num_params + self.num_buffers

    @property
    def sizes(self) -> list[int]:
        return [math.prod(shape) for shape in self.shapes]

    def fingerprint(self) -> str:
        """Return a hash (SHA-256, in hex) of the names, shapes and dtypes. Only peers with equal hashes can average their vectors."""
        text = json.dumps([self.names, self.shapes, self.dtypes, self.num_params], separators=(",", ":"))
        return hashlib.sha256(text.encode()).hexdigest()

    def views(self, vector: Tensor) -> dict[str, Tensor]:
        """Return the tensors that a vector [d] contains, by name. They are views: a change of a tensor changes the vector."""
        parts = torch.split(vector, self.sizes)
        return {name: part.view(shape) for name, part, shape in zip(self.names, parts, self.shapes, strict=True)}

    def parameters(self, vector: Tensor) -> dict[str, nn.Parameter]:
        """Return the trainable parameters that a vector [d] contains, by name, for an optimizer of torch. They are views of the vector."""
        starts = itertools.accumulate(self.sizes, initial=0)
        views = zip(self.views(vector).items(), starts, strict=False)
        return {name: nn.Parameter(view) for (name, view), start in views if start < self.num_params}


class FlatModel:
    """A model whose parameters and float buffers are views of one flat vector [d], initialized from the given module.

    Args:
        memory: Allocates a zeroed CPU tensor of a given length, for the vector and for its gradient. By default, both are allocated on the
            module's device.

    Raises:
        TaskError: If a tensor is not float32, not initialised or not finite, or if the module has no trainable parameter.
    """

    def __init__(self, module: nn.Module, memory: Callable[[int], Tensor] | None = None) -> None:
        self.module = module
        self._memory = memory
        self._parameters = {name: p for name, p in module.named_parameters() if p.requires_grad}
        buffers = _mixed_buffers(module)
        tensors: dict[str, Tensor] = {**self._parameters, **buffers}
        if not self._parameters:
            raise TaskError("the model has no trainable parameter.")
        for name, tensor in tensors.items():
            _check(name, tensor)
        self.layout = Layout(
            names=tuple(tensors),
            shapes=tuple(tuple(t.shape) for t in tensors.values()),
            dtypes=tuple("float32" for _ in tensors),
            num_params=sum(p.numel() for p in self._parameters.values()),
            num_buffers=sum(b.numel() for b in buffers.values()),
        )
        flat = torch.cat([t.detach().reshape(-1) for t in tensors.values()])
        self.vector = flat if memory is None else memory(flat.numel()).copy_(flat)
        for tensor, view in zip(tensors.values(), self.layout.views(self.vector).values(), strict=True):
            tensor.data = view

    @cached_property
    def gradient(self) -> Tensor:
        """The gradient [d]. `.grad` of every parameter is a view of a part of it, so `backward()` adds to it.

        Set it to zero with `zero_()`. Do not set `.grad` of a parameter to None: it would then get another tensor."""
        gradient = torch.zeros_like(self.vector) if self._memory is None else self._memory(self.layout.dim)
        views = self.layout.views(gradient)
        for name, param in self._parameters.items():
            param.grad = views[name]
        return gradient

    @property
    def params(self) -> Tensor:
        """The parameters [d_params] in the vector."""
        return self.vector[: self.layout.num_params]

    @property
    def buffers(self) -> Tensor:
        """The float buffers [d_buffers] in the vector."""
        return self.vector[self.layout.num_params :]

    @property
    def integers(self) -> dict[str, Tensor]:
        """The persistent integer buffers by name. They are not in the vector, because per-peer batch counters must not be averaged."""
        saved = self.module.state_dict().keys()
        buffers = self.module.named_buffers(remove_duplicate=False)
        return {name: b for name, b in buffers if name in saved and not b.is_floating_point()}

    def parameters(self) -> list[nn.Parameter]:
        """Return the trainable parameters for an optimizer of torch. They are views of `vector`."""
        return list(self._parameters.values())


def _mixed_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return the persistent float buffers by name. Peers average them like parameters."""
    found: dict[str, Tensor] = {}
    seen: set[int] = set()
    for path, part in module.named_modules():
        for name, buffer in part.named_buffers(recurse=False):
            local = name in non_persistent_buffers(part) or not buffer.is_floating_point()
            if not local and id(buffer) not in seen:
                seen.add(id(buffer))
                found[f"{path}.{name}" if path else name] = buffer
    return found


def _check(name: str, tensor: Tensor) -> None:
    if isinstance(tensor, (UninitializedParameter, UninitializedBuffer)):
        raise TaskError(f"{name!r} is not initialised: send one sample through the lazy modules in model().")
    if tensor.dtype != torch.float32:
        dtype = str(tensor.dtype).removeprefix("torch.")
        raise TaskError(f"{name!r} is {dtype}, but models are trained in float32: call .float() in model().")
    if not torch.isfinite(tensor).all():
        raise TaskError(f"{name!r} is not finite; initialise it, or register a mask with persistent=False.")
