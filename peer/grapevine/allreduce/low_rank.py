"""PowerSGD with error feedback (Vogels et al. 2019, arXiv 1905.13727), as a codec in front of two all-reduces.

For each matrix, with this peer's gradient g and its residual e:

    M = g + e;   P = orthonormal(sum(M Q));   Q = sum(M' P);   the gradient is P Q';   e = M - P P' M

The gradient depends only on the results of the two all-reduces. All peers therefore get the same gradient, even if their residuals
and previous Q differ, and neither has to be checkpointed. The first all-reduce only selects a subspace, so its participants may differ
from those of the second."""

import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.allreduce.rounding import FINE_BLOCK

#: Tensors with fewer elements are sent uncompressed, as are one-dimensional tensors.
MIN_ELEMENTS: Final = 2048
#: A matrix whose shorter side is at most this long, such as a LoRA matrix, is already low-rank. It is only quantized to int8.
LOW_RANK: Final = 64
#: This ridge term makes the orthonormalization smooth, so heterogeneous devices compute the same P even if it is rank-deficient.
RIDGE: Final = 1e-8
#: A peer drops its residuals after this many all-reduces to which it did not contribute.
MAX_IDLE: Final = 8


def rank_of(shape: Sequence[int], ratio: float) -> int | None:
    """Choose the rank that compresses a tensor to 1 / ratio of its float32 size.

    Returns:
        The rank, 0 if the tensor is only quantized to int8, or None if it is sent uncompressed.
    """
    size = math.prod(shape)
    if len(shape) < 2 or size < MIN_ELEMENTS:
        return None
    sides = shape[0] + size // shape[0]
    rank = max(round(4 * size / sides / ratio), 1)
    int8_suffices = ratio <= 4
    factors_save_nothing = rank * sides >= size
    is_low_rank = len(shape) == 2 and min(shape) <= LOW_RANK
    return 0 if int8_suffices or factors_save_nothing or is_low_rank else rank


def _padded(count: int) -> int:
    """Round up to full quantization blocks. A block has one scale, so tensors of different magnitudes must not share it."""
    return -(-count // FINE_BLOCK) * FINE_BLOCK


class _Matrix:
    """The PowerSGD state of one gradient matrix.

    Both factors are stored transposed, as [rank, side], so that a quantization block lies within one column.

    Attributes:
        first: The position of P in the vector of the first all-reduce.
        residual: The error-feedback buffer. During a step, it includes the gradient.
        p: The orthonormal factor P of the current step.
        own_q: This peer's contribution to Q.
    """

    def __init__(self, shape: Sequence[int], rank: int, start: int) -> None:
        self.shape = (shape[0], math.prod(shape[1:]))
        self.rank = rank
        self.first = slice(start, start + rank * shape[0])
        self.residual: Tensor | None = None
        self._q: Tensor | None = None
        self.p = self.own_q = torch.zeros(0, device="cpu")
        self._noise: Tensor | None = None

    def directions(self, device: torch.device) -> Tensor:
        """Return Q with unit-norm columns. The power iteration starts from random noise."""
        return self._noise_on(device) if self._q is None else self._q.to(device)

    def follow(self, q: Tensor) -> None:
        """Keep the all-reduced Q as the warm start for the next step. A little noise revives columns that became zero."""
        self._q = _normalized(q).add_(self._noise_on(q.device), alpha=1e-4)

    def _noise_on(self, device: torch.device) -> Tensor:
        """Return a random Q that is the same on all peers."""
        if self._noise is None or self._noise.device != device:
            seeded = torch.Generator().manual_seed(self.first.start)
            noise = torch.randn(self.rank, self.shape[1], generator=seeded, dtype=torch.float32, device="cpu")
            self._noise = _normalized(noise).to(device)
        return self._noise


class LowRankCodec:
    """The PowerSGD codec for a list of gradients.

    Each step calls `load`, `write_first`, `read_first`, `write_second` and `read_second`, with an all-reduce after each write. Disable
    autograd and autocast around these calls. The vectors are float32, and can be on any device.

    Attributes:
        sizes: The lengths of the two all-reduced vectors. The first can be 0.
        num_exact: The number of trailing elements of the second vector that must not be quantized.
    """

    def __init__(self, shapes: Sequence[Sequence[int]], ratio: float) -> None:
        ranks = [rank_of(shape, ratio) for shape in shapes]
        first = second = 0
        self._matrices: dict[int, _Matrix] = {}
        self._places: dict[int, slice] = {}  # the position of each tensor in the second vector
        for number in sorted(range(len(shapes)), key=lambda number: ranks[number] is None):
            count = math.prod(shapes[number])
            if rank := ranks[number]:
                matrix = self._matrices[number] = _Matrix(shapes[number], rank, first)
                first = _padded(matrix.first.stop)
                count = rank * matrix.shape[1]
            self._places[number] = slice(second, second + count)
            second += count if rank is None else _padded(count)
        self.sizes = first, second
        self.num_exact = sum(math.prod(shape) for shape, rank in zip(shapes, ranks, strict=True) if rank is None)
        self._loaded: dict[int, Tensor] = {}
        self._scale = 1.0
        self._num_idle = 0

    @property
    def num_bytes(self) -> int:
        """The size of both vectors after int8 quantization."""
        return sum(self.sizes) + 3 * self.num_exact

    def load(self, gradients: Sequence[Tensor | None], scale: float = 1.0) -> None:
        """Add this peer's gradients to the residuals.

        Args:
            gradients: One for each tensor, or None. They must not change until `unload` or `read_second`.
            scale: The GradScaler's loss scale. The residuals are rescaled when it changes.
        """
        self.unload()
        self._loaded = {number: each for number, each in enumerate(gradients) if each is not None}
        for number, matrix in self._matrices.items():
            if matrix.residual is not None and scale != self._scale:
                matrix.residual.mul_(scale / self._scale if self._scale else 0.0)
            if (gradient := gradients[number]) is not None:
                if matrix.residual is None or matrix.residual.device != gradient.device:
                    matrix.residual = gradient.new_zeros(matrix.shape, dtype=torch.float32)
                matrix.residual.view(gradient.shape).add_(gradient)
        self._scale = scale

    def unload(self) -> None:
        """Undo `load`, because the all-reduce did not include this peer's gradients."""
        for number, _, residual in self._active():
            residual.view(self._loaded[number].shape).sub_(self._loaded[number]).nan_to_num_(0.0, 0.0, 0.0)
        self._loaded = {}

    def _active(self) -> list[tuple[int, _Matrix, Tensor]]:
        """Return (index, state, residual) for each matrix with a loaded gradient."""
        matrices = ((number, each) for number, each in self._matrices.items() if number in self._loaded)
        return [(number, each, each.residual) for number, each in matrices if each.residual is not None]

    def write_first(self, vector: Tensor) -> None:
        """Write the input of the first all-reduce: M Q for each matrix."""
        vector.zero_()
        for _, matrix, residual in self._active():
            vector[matrix.first].view(matrix.rank, -1).copy_(matrix.directions(residual.device) @ residual.T)

    def read_first(
        self, total: Tensor, device: torch.device | None = None, upload: Callable[[Tensor, Any], Tensor] = Tensor.to
    ) -> None:
        """Orthonormalize the result of the first all-reduce into each P, and copy these to the gradients' device.

        This needs float64, which accelerators may lack, so it runs on the device only with CUDA.
        """
        if device is not None and device.type == "cuda":
            total = upload(total, device)
            device = None
        bases = torch.empty_like(total)
        for matrix in self._matrices.values():
            bases[matrix.first].view(matrix.rank, -1).copy_(_orthonormal(total[matrix.first].view(matrix.rank, -1)))
        bases = bases if device is None else upload(bases, device)
        for matrix in self._matrices.values():
            matrix.p = bases[matrix.first].view(matrix.rank, -1)

    def write_second(self, vector: Tensor) -> None:
        """Write the input of the second all-reduce: M' P for each matrix, and the gradients that are not factorized."""
        vector.zero_()
        for _, matrix, residual in self._active():
            matrix.own_q = matrix.p.to(residual.device) @ residual
        for number, gradient in self._loaded.items():
            value = self._matrices[number].own_q if number in self._matrices else gradient
            vector[self._places[number]].view(value.shape).copy_(value)

    def read_second(self, total: Tensor, targets: Sequence[Tensor | None], *, is_finite: bool) -> None:
        """Decompress the result of the second all-reduce, and update the residuals.

        Args:
            total: The all-reduced vector.
            targets: Receive the gradients. They may be the tensors that were passed to `load`.
            is_finite: Whether `total` is finite. If not, the residuals are dropped.
        """
        self._num_idle = 0 if self._loaded else self._num_idle + 1
        for _, matrix, residual in self._active():
            residual.addmm_(matrix.p.to(residual.device).T, matrix.own_q, alpha=-1)
        self._loaded = {}
        if not is_finite or self._num_idle > MAX_IDLE:
            for matrix in self._matrices.values():
                matrix.residual = None
        for number, target in enumerate(targets):
            if target is not None:
                self._expand(number, total[self._places[number]].to(target.device), target, is_finite)

    def _expand(self, number: int, part: Tensor, target: Tensor, is_finite: bool) -> None:
        """Reconstruct one gradient into `target` from its slice of the second vector."""
        if (matrix := self._matrices.get(number)) is None:
            target.copy_(part.view(target.shape))
            return
        q = part.view(matrix.rank, -1)
        if is_finite:
            matrix.follow(q)
        p, q = _precise(matrix.p.to(target.device), q)
        if target.dtype is torch.float32 and target.is_contiguous():
            torch.mm(p.T, q, out=target.view(matrix.shape))
        else:
            target.copy_((p.T @ q).view(target.shape))


@lru_cache(maxsize=16)
def compressed_bytes(shapes: tuple[tuple[int, ...], ...], num_exact: int, ratio: float) -> int:
    """Return the compressed size of gradients with these shapes, plus `num_exact` float32 values."""
    return LowRankCodec(shapes, ratio).num_bytes + 4 * num_exact


def _normalized(rows: Tensor) -> Tensor:
    return rows.div(torch.linalg.vector_norm(rows, dim=1, keepdim=True).clamp_(min=1e-18))


def _orthonormal(rows: Tensor) -> Tensor:
    """Return an orthonormal basis of the rows in float64 (Cholesky QR). Rows that depend on earlier ones become almost zero."""
    exact = rows.double()
    gram = exact @ exact.T
    gram.diagonal().mul_(1 + RIDGE).add_(1e-44)
    # A product with the small inverse is faster than a solve for the long rows.
    identity = torch.eye(len(gram), dtype=gram.dtype, device=gram.device)
    inverse: Tensor = torch.linalg.solve_triangular(torch.linalg.cholesky_ex(gram).L, identity, upper=False)
    return inverse @ exact


def _precise(p: Tensor, q: Tensor) -> tuple[Tensor, Tensor]:
    """Return factors with the same product that are insensitive to TF32, by splitting them into high and low bits.

    Peers with and without TF32 then get the same gradient, and the script's precision settings stay untouched.
    """
    backend: Any = torch.backends.mkldnn if p.is_cpu else torch.backends.cuda
    if backend.matmul.fp32_precision not in ("tf32", "bf16"):
        return p, q
    high_p, high_q = p.bfloat16().float(), q.bfloat16().float()
    return torch.cat([high_p, high_p, p - high_p]), torch.cat([high_q, q - high_q, q])
