"""Finds losses that use a statistic of their batch without a gradient, such as normalized advantages or mined negatives.

The autograd graph has only the result of such a computation, as a constant operand. So this module examines the values of the constants
between the model's last layers and the loss.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from grapevine.scripts.runtime.step_gradients.loss_terms import inputs_of, shape_of
from grapevine.scripts.system.torch_internals import (
    SAVED_INDICES,
    SAVED_POS_WEIGHT,
    SAVED_SELF,
    SAVED_TARGET,
    SAVED_WEIGHT,
)
from grapevine.training.torch_internals import SAVED_OTHER

#: This many sharded steps are examined. A constant must look like a statistic in most of them, because some do by chance.
NUM_STEPS, MIN_MATCHES = 12, 8
#: A constant that all samples share counts as a statistic if it takes this many values in these steps.
MIN_VALUES: Final = 4
MAX_NODES: Final = 64
#: The walk ends at these operations. Inside a model, reading a saved tensor could repeat a checkpointed forward pass.
LAYERS: Final = ("Addmm", "MmB", "Bmm", "Linear", "Convolution", "Native", "Cudnn", "Mkldnn", "Embedding", "Compiled")
HALF: Final = torch.zeros((), dtype=torch.float16, device="cpu")


class Constant(NamedTuple):
    """An operand that may be a statistic of the batch.

    Attributes:
        place: Identifies its operation in later steps.
        norm: Its norm if all samples share it, and otherwise 0.
        num_rows: The number of rows that it was normalized over or chooses from, or 0.
    """

    place: Hashable
    norm: float
    num_rows: int


def read_constants(loss: Tensor, backward_pass: int) -> Iterator[Constant]:
    """Yield the possible statistics in a loss. This waits for the device if the loss has constant tensors."""
    for number, node in enumerate(_last_nodes(loss)):
        shared = _shared_constant(node)
        norm = 0.0 if shared is None else float(torch.linalg.vector_norm(shared.float()))
        if (num_rows := _num_mined(node) or max(map(_num_normalized, _constants(node)), default=0)) or norm:
            yield Constant((backward_pass, number, node.name()), norm, num_rows)


class StatisticsCheck:
    """Compares the constants in one optimizer's first sharded steps.

    Attributes:
        is_found: Whether a loss was seen to use a statistic of its batch.
    """

    def __init__(self) -> None:
        self.is_found = False
        self._num_steps = 0
        self._matches = Counter[Hashable]()
        self._norms = defaultdict[Hashable, set[float]](set)

    @property
    def needs_constants(self) -> bool:
        return self._num_steps <= NUM_STEPS

    def record(self, constants: list[Constant], size: float) -> None:
        """Record a sharded step whose batches have `size` samples."""
        self._num_steps += 1
        for place, norm, num_rows in constants:
            self._matches[place] += num_rows == size
            self._norms[place].add(norm)
            self.is_found |= self._matches[place] >= MIN_MATCHES or len(self._norms[place]) >= MIN_VALUES


def _last_nodes(loss: Tensor) -> list[Any]:
    nodes: list[Any] = [loss.grad_fn]
    for node in nodes:  # this list grows
        if len(nodes) < MAX_NODES and not node.name().startswith(LAYERS):
            nodes += [each for each, _ in node.next_functions if each is not None and each not in nodes]
    return nodes[:MAX_NODES]


def _constants(node: Any) -> Iterator[Any]:
    """Yield the factors, weights and targets of an operation."""
    if (name := node.name()).startswith("MulBackward0"):
        for saved, (source, _) in zip((SAVED_SELF, SAVED_OTHER), node.next_functions, strict=True):
            if source is None:
                yield getattr(node, saved)
    elif name.startswith(("MseLoss", "SmoothL1Loss", "HuberLoss")):
        yield getattr(node, SAVED_TARGET)
    elif name.startswith("BinaryCrossEntropy"):
        yield getattr(node, SAVED_WEIGHT, None)


def _shared_constant(node: Any) -> Any:
    """Return the class weights of a loss, or a tensor by which all samples are divided, or None."""
    if (name := node.name()).startswith("NllLoss"):
        return getattr(node, SAVED_WEIGHT, None)
    if name.startswith("BinaryCrossEntropyWithLogits"):
        weights = getattr(node, SAVED_POS_WEIGHT, None)
        is_shared = weights is not None and (weights.numel() == 1 or weights.dim() < len(inputs_of(node)[0][1]))
        return weights if is_shared else None
    if name == "DivBackward0" and node.next_functions[1][0] is None and shape_of(node) not in ((), (1,)):
        divisor = getattr(node, SAVED_OTHER)
        # A Python number, which does not promote a type, is usually a schedule. A whole number is a count.
        is_computed = not divisor.dim() and torch.result_type(divisor, HALF) in (torch.float32, torch.float64)
        return divisor if is_computed and float(divisor) % 1 > 1e-3 else None
    return None


def _num_normalized(values: Any) -> int:
    """Return the number of rows if they differ, but their mean is exactly 0 or 1. Otherwise return 0."""
    if not isinstance(values, Tensor) or values.is_nested or values.layout != torch.strided or values.requires_grad:
        return 0
    if not (values.is_floating_point() and values.dim() and values.numel() and len(values) > 2):
        return 0
    rows = values.reshape(len(values), -1).mean(1, dtype=torch.float32)
    spread, mean = map(float, torch.std_mean(rows))
    is_normalized = spread > 1e-2 and min(abs(mean), abs(mean - 1)) < 1e-5 * spread
    return len(rows) if is_normalized and rows.frac().any() else 0  # balanced labels can have a mean of 0


def _num_mined(node: Any) -> int:
    """Return the number of rows among which an index chooses, unless it keeps their order or only permutes them. Otherwise return 0."""
    if node.name() != "IndexBackward0":
        return 0
    ((source, shape),), (index, *others) = inputs_of(node), getattr(node, SAVED_INDICES)
    if others or not source.next_functions or index.dim() != 1 or index.dtype != torch.int64:
        return 0
    is_permutation = len(index.unique()) == shape[0]
    return shape[0] if not is_permutation and (index.diff() < 0).any() else 0
