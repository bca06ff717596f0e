"""Finds losses that couple the samples of a batch, such as contrastive losses and a Dice score of the whole batch.

No weighting of shards gives the gradient of such a loss. The graph does not label its batch dimensions, so they are found by comparing
the shapes at two batch sizes.
"""

import math
from collections import defaultdict
from collections.abc import Hashable
from typing import Any, Final, NamedTuple

from grapevine.scripts.runtime.step_gradients.loss_terms import Shape, inputs_of, reduced_lengths, shape_of
from grapevine.training.torch_internals import SAVED_REDUCTION

#: All operations up to this depth are compared. Below it, only those that reduce or mix values are, because reading shapes is slow.
NEAR: Final = 16
#: Graphs are compared for this many forms of a loss, and at this many batch sizes for each.
MAX_FORMS, MAX_SIZES = 16, 3
PAIRING: Final = ("MmB", "Cdist", "EuclideanDist")
REDUCING: Final = (
    *("Sum", "Mean", "Var", "Std", "Norm", "LinalgVectorNorm", "MaxB", "MinB", "Amax", "Amin", "Median", "Logsumexp"),
    *("Prod", "MmB", "Bmm", "MvB", "Dot", "Topk"),
)
#: Operations that mix the values along one dimension, and keep that dimension.
MIXING: Final = ("Softmax", "LogSoftmax", "Sort", "Topk", "Cumsum", "Logcumsumexp")
COMBINING_SAMPLES: Final = (*PAIRING, *REDUCING, *MIXING, "Pdist")


class Operation(NamedTuple):
    """The shapes of one autograd node. `mixed` has the length of the dimension along which it mixes values, if any."""

    result: Shape
    operand: Shape
    is_reducing: bool
    mixed: Shape


#: The operations below the terms of a loss, by their name and depth.
Graph = dict[tuple[str, int], list[Operation]]


def read_graph(roots: list[Any]) -> Graph:
    """Return the operations that lead to these autograd nodes."""
    graph: Graph = defaultdict(list)
    level, seen, depth = [*dict.fromkeys(roots)], set(roots), 0
    while level:
        below = []
        for node in level:
            name = node.name()
            below += [each for each, _ in node.next_functions if each is not None and each not in seen]
            if (depth < NEAR or name.startswith(COMBINING_SAMPLES)) and (inputs := inputs_of(node)):
                operand = inputs[0][1]
                is_reducing = name.startswith(REDUCING) or bool(getattr(node, SAVED_REDUCTION, 0))
                mixed = reduced_lengths(node, operand) if name.startswith(MIXING) else ()
                graph[name, depth].append(Operation(shape_of(node), operand, is_reducing, mixed))
        level, depth = [*dict.fromkeys(below)], depth + 1
        seen.update(level)
    return graph


class CouplingCheck:
    """Compares the graphs of one optimizer's losses.

    Attributes:
        needs_graph: Whether the next step should pass its graph.
        is_coupled: Whether a loss was seen to couple its samples.
    """

    def __init__(self) -> None:
        self.needs_graph, self.is_coupled = True, False
        self._graphs: dict[Hashable, dict[float, Graph]] = {}

    def record(self, form: Hashable, graph: Graph | None, size: float, *, is_sharded: bool) -> None:
        """Record a step whose batches have `size` samples."""
        self.needs_graph = False
        if form not in self._graphs and len(self._graphs) >= MAX_FORMS:
            return
        graphs = self._graphs.setdefault(form, {})
        if size in graphs or len(graphs) >= MAX_SIZES:
            return
        if graph is None:
            self.needs_graph = True
            return
        for other_size, other in graphs.items():
            # The operations of a loop over samples differ in number.
            pairs = (
                zip(new, other[key], strict=True) for key, new in graph.items() if len(new) == len(other.get(key, ()))
            )
            self.is_coupled |= any(_couples(new, old, size / other_size) for each in pairs for new, old in each)
        if is_sharded and not graphs and size > 1:  # this loss may never get another batch size
            products = (new for (name, depth), new in graph.items() if depth < NEAR and name.startswith(PAIRING))
            results = (each.result for new in products for each in new)
            self.is_coupled |= any(shape in ((size, size), (2 * size, 2 * size)) for shape in results)
        self.is_coupled |= any(name.startswith("Pdist") for name, _ in graph)
        graphs[size] = graph


def _couples(new: Operation, old: Operation, ratio: float) -> bool:
    """Return whether an operation combines different samples, given its shapes at two batch sizes with this ratio."""

    def num_batch_dims(first: Shape, second: Shape) -> int:
        return sum(a > 0 and math.isclose(a, b * ratio) for a, b in zip(first, second, strict=False))

    if new.is_reducing and new.result == old.result and new.operand != old.operand:
        return True
    if num_batch_dims(new.mixed, old.mixed) and num_batch_dims(new.operand, old.operand) == 1:
        return True
    if new.is_reducing and num_batch_dims(new.operand[:2], old.operand) == 2 and new.operand[0] == new.operand[1]:
        return True
    if num_batch_dims(new.result[:2], old.result) < 2:
        return False
    # A padded length can shrink like the batch by chance. So the result must be square, or a product of two matrices.
    return new.result[0] == new.result[1] or (new.is_reducing and len(new.operand) == 2)
