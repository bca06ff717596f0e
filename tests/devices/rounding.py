"""Computes operators on the CPU with the rounding of a GPU. The fake device uses `compute`; `Rounding` applies it to tensors of the CPU.

- TF32 keeps 10 bits of each operand. It follows torch's flags for CUDA, so by default convolutions use it, and matrix products do not.
- The order of a sum depends on the shapes, because a GPU chooses its kernels by them. Sums of 16 bits accumulate in float32.
- The backward pass has noise in the last bit, as from atomic additions. No seed repeats it, but `torch.use_deterministic_algorithms`
  switches it off. Matrix products have it too, in place of the fused attention of a GPU."""

import random
from collections.abc import Callable
from typing import Any, Final

import numpy
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

aten: Final = torch.ops.aten
_backends: Final[Any] = torch.backends
#: It has no state, so forked processes differ too.
_chance: Final = random.SystemRandom()


def compute(operator: Any, *args: Any, **options: Any) -> Any:
    """Return the result of any operator for tensors of the CPU."""
    kernel = _KERNELS.get(operator.overloadpacket)
    if kernel is None or not all(each.layout is torch.strided for each in args if isinstance(each, Tensor)):
        return operator(*args, **options)
    is_rounded = args[0].is_floating_point() and args[0].numel()
    return kernel(operator, *args, **options) if is_rounded else operator(*args, **options)


class Rounding(TorchDispatchMode):
    """Rounds like a GPU inside a `with` block. A trial works there, but Grapevine shares no call inside any dispatch mode."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        if operator.overloadpacket in _COMPOSITE:
            with self:
                if (result := operator.decompose(*args, **options or {})) is not NotImplemented:
                    return result
        return compute(operator, *args, **options or {})


def _is_noisy() -> bool:
    return torch._C._current_graph_task_id() >= 0 and not torch.are_deterministic_algorithms_enabled()


def _start(length: int, *operands: Tensor) -> int:
    """Return the term with which a sum of this length begins."""
    return hash(tuple(each.shape for each in operands)) % max(length, 1)


def _widened(tensor: Tensor) -> Tensor:
    return tensor.float() if tensor.is_floating_point() and tensor.itemsize < 4 else tensor


def _operand(tensor: Tensor, flags: Any) -> Tensor:
    """Return the values that a kernel multiplies. flags: of its library in `torch.backends`."""
    if tensor.dtype is not torch.float32 or flags.fp32_precision != "tf32":
        return _widened(tensor)
    unit = 1 << 13  # float32 has 23 bits
    rounded = (tensor.view(torch.int32) + unit // 2).bitwise_and_(-unit).view(torch.float32)
    return rounded.where(tensor.isfinite(), tensor)


def _product(operator: Any, *args: Tensor, beta: float = 1, alpha: float = 1, out: Tensor | None = None) -> Tensor:
    *bias, left, right = args
    dtype, length = left.dtype, left.shape[-1]
    if right.dtype is not dtype or right.shape[-2] != length:
        raise RuntimeError(f"{operator} can't multiply {dtype} {left.shape} by {right.dtype} {right.shape}")
    start = _chance.randrange(length) if _is_noisy() else _start(length, left, right)
    left, right = (_operand(each, _backends.cuda.matmul) for each in (left, right))
    total = (left[..., start:] @ right[..., start:, :]).add_(left[..., :start] @ right[..., :start, :]).mul_(alpha)
    if bias and beta:
        total.add_(bias[0], alpha=beta)
    return total.to(dtype) if out is None else out.resize_(total.shape).copy_(total)


def _convolution(operator: Any, x: Tensor, weight: Tensor, bias: Tensor | None, *geometry: Any) -> Any:
    dtype, (is_transposed, _, groups) = x.dtype, geometry[-3:]
    if weight.dtype is not dtype:
        raise RuntimeError(f"{operator} got an input of {dtype} and weights of {weight.dtype}")
    x, weight = (_operand(each, _backends.cudnn.conv) for each in (x, weight))
    if groups == 1:
        start = _start(x.shape[1], x, weight)
        x, weight = _rolled(x, start, 1), _rolled(weight, start, 0 if is_transposed else 1)
    return operator(x, weight, None if bias is None else _widened(bias), *geometry).to(dtype)


def _rolled(tensor: Tensor, start: int, dim: int) -> Tensor:
    """Like `roll`, but the result keeps the memory format."""
    return torch.empty_like(tensor).copy_(tensor.roll(start, dim))


def _convolution_backward(operator: Any, *args: Any) -> Any:
    gradients = operator(*(_operand(each, _backends.cudnn.conv) for each in args[:3]), *args[3:])
    if not _backends.cudnn.deterministic:
        tree_map_only(Tensor, _add_noise, gradients)
    return tree_map_only(Tensor, lambda each: each.to(args[0].dtype), gradients)


def _reduction(operator: Any, x: Tensor, *args: Any, **options: Any) -> Any:
    if x.dim():
        dim = args[0][-1] if args and args[0] else -1
        x = _rolled(x, _start(x.shape[dim], x), dim)
    return operator(x, *args, **options)


def _scattering(operator: Any, *args: Any, **options: Any) -> Tensor:
    return _add_noise(operator(*args, **options))


def _add_noise(tensor: Tensor) -> Tensor:
    """Change the last bit of some elements, in a backward pass. Rounding to 16 bits hides such a change."""
    if _is_noisy() and tensor.itemsize >= 4:
        signs = torch.from_numpy(
            numpy.random.default_rng(_chance.getrandbits(64)).integers(-1, 2, tensor.shape, numpy.int8)
        )
        tensor.mul_(signs.to(tensor.dtype).mul_(torch.finfo(tensor.dtype).eps).add_(1))
    return tensor


_KERNELS: Final[dict[Any, Callable[..., Any]]] = {
    **dict.fromkeys([aten.mm, aten.addmm, aten.bmm, aten.baddbmm], _product),
    **dict.fromkeys([aten.sum, aten.mean], _reduction),
    **dict.fromkeys([aten.embedding_dense_backward, aten.index_add, aten.scatter_add], _scattering),
    aten.convolution: _convolution,
    aten.convolution_backward: _convolution_backward,
}
#: Under `inference_mode`, a dispatch mode sees these instead of their parts.
_COMPOSITE: Final = {aten.linear, aten.matmul, aten.einsum, aten.conv1d, aten.conv2d, aten.conv3d}
