"""Store a model as one contiguous vector, which peers send, average and update.

    vector [d] = [trainable parameters [d_params] | persistent float buffers [d_buffers]]

All values are finite and float32. Parameters and buffers of the module become views of the vector. Those that are bfloat16 or not finite
are mirrored instead (mirrors.py), so change the vector with `FlatModel.load`. The vector does not contain integer buffers (BatchNorm's
number of batches) and non-persistent buffers (masks and caches, equal on all peers).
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
from grapevine.training.fake_quantizers import derive_scale, fake_quantizers
from grapevine.training.mirrors import Mirror, NonFiniteMirror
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
        views = self.views(vector)
        return {name: nn.Parameter(views[name]) for name in self.parameter_slices()}

    def parameter_slices(self) -> dict[str, slice]:
        """Return the position of each trainable parameter in the vector, by name."""
        bounds = zip(self.names, itertools.pairwise(itertools.accumulate(self.sizes, initial=0)), strict=True)
        return {name: slice(start, stop) for name, (start, stop) in bounds if start < self.num_params}


class FlatModel:
    """A model whose parameters and float buffers are stored in one flat vector [d], initialized from the given module.

    Args:
        memory: Allocates a zeroed CPU tensor of a given length, for the vector and for its gradient. By default, both are allocated on the
            module's device.

    Raises:
        TaskError: If a tensor has an unsupported dtype or is not initialised, or if no parameter is trainable or one is not finite.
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
        non_finite = {name for name, buffer in buffers.items() if not buffer.isfinite().all()}
        # A model that starts calibrated keeps its scales in the vector, where its checkpoints have them.
        self._quantizers = fake_quantizers(module) if non_finite else []
        derived = {id(quantizer.scale) for quantizer in self._quantizers}
        tensors = {name: tensor for name, tensor in tensors.items() if id(tensor) not in derived}
        self._mirrors = {
            name: NonFiniteMirror(tensor) if name in non_finite else Mirror(tensor)
            for name, tensor in tensors.items()
            if name in non_finite or tensor.dtype != torch.float32
        }
        self._buffer_mirrors = [mirror for name, mirror in self._mirrors.items() if name in buffers]
        stored = tensors | {name: mirror.stored for name, mirror in self._mirrors.items()}
        self.layout = Layout(
            names=tuple(stored),
            shapes=tuple(tuple(t.shape) for t in stored.values()),
            dtypes=tuple("float32" for _ in stored),
            num_params=sum(p.numel() for p in self._parameters.values()),
            num_buffers=sum(t.numel() for name, t in stored.items() if name in buffers),
        )
        flat = torch.cat([t.detach().reshape(-1) for t in stored.values()])
        self.vector = flat if memory is None else memory(flat.numel()).copy_(flat)
        for name, view in self.layout.views(self.vector).items():
            if name in self._mirrors:
                self._mirrors[name].stored = view
            else:
                tensors[name].data = view

    def load(self, vector: Tensor) -> None:
        """Copy these parameters and buffers [d] into the model."""
        self.vector.copy_(vector)
        for mirror in self._mirrors.values():
            mirror.load()
        for quantizer in self._quantizers:
            derive_scale(quantizer)

    def load_buffers(self, buffers: Tensor) -> None:
        """Copy these float buffers [d_buffers] into the model."""
        self.buffers.copy_(buffers)
        for mirror in self._buffer_mirrors:
            mirror.load()

    def store_buffers(self) -> Tensor:
        """Bring `buffers` up to date after a forward pass, and return it."""
        for mirror in self._buffer_mirrors:
            mirror.store()
        return self.buffers

    @cached_property
    def gradient(self) -> Tensor:
        """The memory for the gradient [d], which a gradient worker fills."""
        return torch.zeros_like(self.vector) if self._memory is None else self._memory(self.layout.dim)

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
        """Return the trainable parameters of the module, in the order of `vector`."""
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
    is_parameter = isinstance(tensor, nn.Parameter)
    # The gradients of float16 parameters would underflow without loss scaling.
    if tensor.dtype not in (torch.float32, torch.bfloat16) and (is_parameter or tensor.dtype != torch.float16):
        dtype = str(tensor.dtype).removeprefix("torch.")
        raise TaskError(
            f"{name!r} is {dtype}, but models are trained in float32 or bfloat16: call .float() in model()."
        )
    if is_parameter and not torch.isfinite(tensor).all():
        raise TaskError(f"the parameter {name!r} is not finite; initialise it, or register it as a buffer.")
