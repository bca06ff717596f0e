"""The gradient of an optimizer as one vector, in memory that the training loop shares with its daemon."""

import hashlib
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import torch
from torch import Tensor

from grapevine.allreduce.contribution import Reducer
from grapevine.scripts.runtime.step_gradients.agreement import NUM_MARKS
from grapevine.scripts.runtime.step_gradients.factors import Factors
from grapevine.scripts.runtime.step_gradients.mean_buffers import ROUNDING, MeanBuffers
from grapevine.scripts.system.torch_internals import storage_use_count
from grapevine.sites.core.device_copies import Pair, copy_from_host, copy_to_host
from grapevine.training.torch_internals import storage_id

#: The attribute of a gradient which shows that it is the mean of all peers.
IS_MEAN: Final = "_is_mean_of_peers"
#: Gradients up to this size are sent uncompressed, even with `--compress`.
WHOLE_BYTES: Final = 1 << 17
#: torch uses several threads only for more elements than this.
PARALLEL: Final = 1 << 15


class GradientVector:
    """The flat all-reduce buffer of one optimizer.

    It holds the gradients, the float buffers of their modules, the fingerprints of `Agreement`, the density (losses.py), and the loss.
    After an all-reduce, contiguous float32 CPU gradients are views of it. Others are copied (sites/core/device_copies.py).

    Attributes:
        kind: Identifies the shapes of the parameters and buffers.
        num_exact: The number of elements in `tail`, after the gradients.
        marks: The elements for `Agreement`.
        real_shapes: The shapes of the gradients, where a complex number has two elements.
        flat: All gradients.
        flat_parts: A view of each gradient.
        factors: With `--compress`, the factors that are sent instead. The vector then holds only the gradients, on their device.
    """

    def __init__(
        self, parameters: Sequence[Tensor], buffers: MeanBuffers, adder: Reducer, is_sparse: bool, ratio: float = 0.0
    ) -> None:
        """Lay out the vector.

        Args:
            is_sparse: Whether a parameter without a local gradient receives a sparse one.
            ratio: The compression ratio of `--compress`, or 0.
        """
        self.parameters = parameters
        self.shapes = [parameter.shape for parameter in parameters]
        self.real_shapes = tuple((*p.shape, 2) if p.is_complex() else (*p.shape,) for p in parameters)
        self._ids = [*map(id, parameters)]
        self._adder = adder
        self._is_sparse = [is_sparse] * len(parameters)
        self.buffers = buffers
        self._sizes = [p.numel() * (2 if p.is_complex() else 1) for p in parameters]
        self.num_exact = buffers.size + NUM_MARKS + 2
        text = f"{[[*shape] for shape in self.shapes]} {buffers.size}"
        self.kind = hashlib.sha256(text.encode()).hexdigest()[:16]
        self._num_references: int | None = (
            None  # references to the storage, excluding `.grad` views; unknown until the first all-reduce
        )
        self._num_shared = 0  # how many gradients were in the vector before the last all-reduce
        is_compressed = ratio and 4 * sum(self._sizes) > WHOLE_BYTES
        self.factors = Factors(self.real_shapes, self.num_exact, ratio, adder) if is_compressed else None
        self._allocate()

    def fits(self, parameters: Sequence[Tensor]) -> bool:
        """Return whether the vector is for these parameters, and their shapes and the buffers that are sent are still the same."""
        if self.buffers.is_outdated:
            return False
        return [*map(id, parameters)] == self._ids and [parameter.shape for parameter in parameters] == self.shapes

    def write(self, scale: float, density: float, loss: float, *, is_skipped: bool = False) -> tuple[int, bool]:
        """Copy the gradients, the buffers and the loss into the vector.

        Args:
            scale: Multiplies the gradients.
            density: The weight of each sample, such as its mean number of tokens. The all-reduce weights only by samples, so gradients
                and loss are multiplied by the density here, and `read` divides them by its mean over all peers.
            loss: This peer's estimate of the loss.
            is_skipped: Whether nothing will use the gradients. They are then not copied, so their memory need not become resident.

        Returns:
            A bit mask of the parameters that have a gradient, and whether all gradients are finite.
        """
        present, pairs = self._prepare()
        if is_skipped and not self._num_shared:
            self.tail[-2], self.tail[-1] = 1.0, loss
            return 0, True
        copy_to_host([*pairs, *self.buffers.outgoing()])
        if not density:  # a mean of no tokens is NaN
            self.flat.zero_()
        elif scale * density != 1:
            self.flat.mul_(scale * density)
        if self.buffers.size:
            self.buffers.write(self._exact)
        self.tail[-2], self.tail[-1] = density, loss * density
        is_finite = math.isfinite(self.flat.sum().item()) or bool(self.flat.isfinite().all())
        if not is_finite:
            self.flat.zero_()
        return present, is_finite

    def read(self, present: int, is_finite: bool, scale: float) -> float:
        """Assign the mean gradient, multiplied by `scale`, to the parameters. Return the mean loss.

        If any peer's gradient was not finite, all gradients become NaN, so the script reacts as it would on the full batch.
        """
        self._num_references = self._count_references() - self._num_shared
        density, loss = map(float, self.tail[-2:].tolist())
        density = density if density > 0 and abs(density - 1) > ROUNDING else 1.0
        if not is_finite:
            self.flat.fill_(math.nan)
        elif scale != density:
            self.flat.mul_(scale / density)
        pairs: list[Pair] = []
        for number, (parameter, part) in enumerate(zip(self.parameters, self._parts, strict=True)):
            if present >> number & 1:
                pairs += self._set_gradient(number, parameter, part)
            elif parameter.grad is not None:  # this step is skipped, so the gradient does not need another all-reduce
                setattr(parameter.grad, IS_MEAN, True)
        if is_finite and present and self.buffers.size:
            pairs += self.buffers.take_mean(self._exact)
        copy_from_host(pairs)
        return loss / density

    def take_density(self) -> float:
        """Undo the multiplication by the density, and return it. This is for a reducer that weights the gradients itself."""
        if (density := float(self.tail[-2])) not in (0, 1):
            self.flat.div_(density)
            self.tail[-2:].div_(density)
        return density

    def mark(self) -> None:
        """Treat the current gradients as the mean of all peers."""
        for parameter in self.parameters:
            if parameter.grad is not None:
                setattr(parameter.grad, IS_MEAN, True)

    def has_other_gradients(self) -> bool:
        """Return whether the script has replaced a gradient after the last all-reduce."""
        return any(p.grad is not None and not hasattr(p.grad, IS_MEAN) for p in self.parameters)

    def _allocate(self) -> None:
        num_gradient = sum(self._sizes)
        if self.factors is None:
            self.vector = self._adder.allocate(num_gradient + self.num_exact)
            self.tail = self.vector[num_gradient:].zero_()
        else:
            self.vector = torch.empty(num_gradient, dtype=torch.float32, device=self.parameters[0].device)
            self.tail = torch.zeros(self.num_exact, dtype=torch.float32, device="cpu")
        self.flat = self.vector[:num_gradient]
        self._exact, self.marks = self.tail[:-2].split([self.buffers.size, NUM_MARKS])  # type: ignore[no-untyped-call]
        self.flat_parts = self.flat.split_with_sizes(self._sizes)
        parts = zip(self.flat_parts, self.parameters, strict=True)
        self._parts = [_shape(part, parameter) for part, parameter in parts]
        self._addresses = [part.data_ptr() for part in self._parts]
        self._storage = self.vector.untyped_storage()
        self._address = self.vector.data_ptr()
        self._num_references = None

    def _count_references(self) -> int:
        return storage_use_count(storage_id(self._storage))

    def _prepare(self) -> tuple[int, list[Pair]]:
        """Zero the slices of missing gradients.

        Returns:
            A bit mask of the parameters that have a gradient, and the gradients that must still be copied into the vector. A gradient is
            already there if a backward pass accumulated into the last mean.
        """
        missing, pairs = [], []
        present = self._num_shared = 0
        for number, parameter in enumerate(self.parameters):
            if (gradient := parameter.grad) is None:
                missing.append(self._parts[number])
                continue
            present |= 1 << number
            if gradient.is_sparse:
                self._is_sparse[number] = True
                gradient = gradient.to_dense()
            if gradient.is_cpu and gradient.data_ptr() == self._addresses[number]:
                self._num_shared += 1
            else:
                pairs.append(Pair(self._parts[number], gradient))
        if self._is_kept():
            self._allocate()
            return self._prepare()
        for part in missing:
            part.zero_()
        return present, pairs

    def _is_kept(self) -> bool:
        """Return whether the vector must be reallocated.

        The script may still hold old gradients, which are views of it, or may have moved its storage with `Module.share_memory`.
        """
        if self._num_references is None:
            return False
        is_moved = self.vector.data_ptr() != self._address
        return is_moved or self._count_references() != self._num_references + self._num_shared

    def _set_gradient(self, number: int, parameter: Tensor, part: Tensor) -> list[Pair]:
        """Set a parameter's `.grad`. Return the pending copy into it, unless it is a view of the vector.

        A new gradient has the strides of its parameter, because fused optimizers pair their elements by position in memory."""
        gradient, pairs = parameter.grad, []
        like = parameter if gradient is None else gradient
        if self._is_sparse[number]:
            parameter.grad = gradient = _to_sparse(part).to(parameter.device, parameter.dtype)
        elif not (like.dtype == part.dtype and like.is_cpu and part.is_cpu and like.is_contiguous()):
            if gradient is None:
                parameter.grad = gradient = torch.empty_like(parameter, requires_grad=False)
            pairs.append(Pair(part, gradient))
        elif gradient is None:
            parameter.grad = gradient = part.detach()
        else:
            gradient.data = part  # the same object, because the script may already have a list of gradients
        setattr(gradient, IS_MEAN, True)
        return pairs


@contextmanager
def one_thread(vector: Tensor) -> Iterator[None]:
    """Use one thread for a large vector. The work is memory-bound, and torch's waiting threads waste CPU time."""
    threads = torch.get_num_threads() if vector.numel() > PARALLEL else 1
    if threads == 1:
        yield
        return
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)


def _shape(part: Tensor, parameter: Tensor) -> Tensor:
    """Return a part of the vector in the shape of its parameter."""
    if parameter.is_complex():
        return torch.view_as_complex(part.view(*parameter.shape, 2))
    return part.view(parameter.shape)


def _to_sparse(part: Tensor) -> Tensor:
    """Return a sparse gradient with the rows that are not zero, as `nn.Embedding` makes it."""
    rows = part.flatten(1).any(1).nonzero().flatten()
    return torch.sparse_coo_tensor(
        rows[None], part[rows], part.shape, device=part.device, is_coalesced=True, check_invariants=False
    )
