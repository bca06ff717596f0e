"""The trial: finds out by experiment whether a kind of call can be divided, and how the results of the shards give the whole ones.

It computes a few rows at once and in two unequal pieces, and compares results and gradients. It leaves no trace."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import nullcontext
from typing import Any, Final, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn

from grapevine.script.calls import counts
from grapevine.script.calls.gradients import captured
from grapevine.script.calls.observing import Keeps, Observer
from grapevine.script.calls.recipe import ARGUMENTS, HOOKS, KEEPS, MIXES, ONE_ROW, RESULTS, UNCLEAR, Join, Recipe
from grapevine.script.calls.surroundings import Precision, has_hooks, own_random, statistics_of
from grapevine.script.calls.trees import Form, Opaque, Tree, take_apart, tensors_of
from grapevine.script.calls.watch import Watch

NUM_ROWS: Final = 5
#: The relative errors that rounding may cause in results and in gradients, with 32 bits and with 16 bits.
TOLERANCES: Final = {False: (1e-4, 2e-3), True: (2e-2, 5e-2)}
#: So many elements of each gradient are compared.
NUM_COMPARED: Final = 256


class _Run(NamedTuple):
    results: list[Tensor]
    form: Form
    seen: Observer
    gradients: list[Tensor]
    fills: bool


#: Returns the gradient of each result of a run.
_Seeds: TypeAlias = Callable[[list[Tensor]], Sequence[Tensor | None]]


class Trial:
    """The trial of one call. compute: calls the module with (args, kwargs)."""

    def __init__(self, module: nn.Module, arguments: Tree, compute: Callable[[Any], Any]) -> None:
        self._layers = list(module.modules())
        self._parameters = list(module.parameters())
        self._arguments = arguments
        self._compute = compute
        self._precision = Precision(self._parameters[0].device)
        # Without autocast, smaller errors can be seen.
        self._autocast = any(
            each.is_floating_point() and each.itemsize < 4 for each in (*tensors_of(arguments), *self._parameters)
        )

    def run(self, before: Recipe | None = None, first_rows: Sequence[int] = ()) -> Recipe:
        """Return what this trial and the one before show. first_rows: rows that it must use."""
        if has_hooks(self._layers, self._parameters):
            return Recipe(HOOKS)
        found = Recipe(ARGUMENTS)
        for cuts, size in self._candidates(before):
            spread = (number * (size - 1) // (NUM_ROWS - 1) for number in range(NUM_ROWS))
            rows = torch.tensor([*dict.fromkeys([*first_rows, *spread])][:NUM_ROWS])
            leaves = [
                leaf.index_select(cuts[place], rows.to(leaf.device)) if place in cuts else leaf
                for place, leaf in enumerate(self._arguments.leaves)
            ]
            try:
                with warnings.catch_warnings(action="ignore"):
                    recipe = self._try(leaves, cuts, len(rows), before)
            except Keeps:
                return Recipe(KEEPS)
            except Opaque:
                return Recipe(RESULTS)
            except Exception:  # the module does not accept these rows
                continue
            if recipe.obstacle in ("", ONE_ROW):
                is_same = before is not None and (before.cuts, before.joins) == (recipe.cuts, recipe.joins)
                switches = Watch(self._layers).switches(self._arguments.leaves)
                return recipe._replace(switches=frozenset({switches, *(before.switches if before and is_same else ())}))
            found = recipe if found.obstacle == ARGUMENTS else found
        return found

    def _candidates(self, before: Recipe | None) -> Iterator[tuple[dict[int, int], int]]:
        """Yield the ways to cut the arguments, each with its number of rows."""
        tensors = {
            place: leaf for place, leaf in enumerate(self._arguments.leaves) if isinstance(leaf, Tensor) and leaf.dim()
        }
        if not tensors or any(leaf.layout is not torch.strided or leaf.is_nested for leaf in tensors.values()):
            return
        found = []
        for dim, size in enumerate(next(iter(tensors.values())).shape[:2]):
            if size > 0 and (size == 1 or size not in self._arguments.lengths):
                fitting = {place: leaf.shape[:2] for place, leaf in tensors.items() if size in leaf.shape[:2]}
                # An argument with this size in two dimensions can be a mask for all rows.
                found.append(
                    (
                        {
                            place: dim if shape[dim : dim + 1] == (size,) else shape.index(size)
                            for place, shape in fitting.items()
                        },
                        size,
                    )
                )
        # A batch of one can be the second dimension of a sequence.
        yield from sorted(found, key=lambda each: before is None or each[0] != before.cuts)

    def _try(self, leaves: list[Any], cuts: dict[int, int], size: int, before: Recipe | None) -> Recipe:
        whole = self._run(leaves)
        recipe = Recipe(ONE_ROW if size < 2 else MIXES, whole.form, whole.seen.draws, whole.seen.normalizes, cuts)
        on_host = (number for number, each in enumerate(whole.results) if each.is_cpu > self._parameters[0].is_cpu)
        recipe = recipe._replace(fills=whole.fills, on_host=frozenset(on_host), num_operators=whole.seen.num_operators)
        for split in range(1, min(size // 2, 2) + 1):
            halves = range(split), range(split, size)
            try:
                pieces = [self._run(cut_rows(leaves, cuts, rows)) for rows in halves]
            except (Keeps, Opaque):
                raise
            except Exception:
                continue
            if not all(piece.form.matches(whole.form) for piece in pieces):
                return Recipe(RESULTS)
            found = self._join(recipe._replace(min_rows=split), leaves, halves, whole, pieces, before)
            if found.obstacle != MIXES:
                return found
        return recipe

    def _join(
        self,
        recipe: Recipe,
        leaves: list[Any],
        halves: Sequence[range],
        whole: _Run,
        pieces: Sequence[_Run],
        before: Recipe | None,
    ) -> Recipe:
        """Return the recipe with the joins, or with the obstacle."""
        runs, cuts = (whole, *pieces), recipe.cuts
        ways = counts.explain(
            leaves, cuts, len(halves[0]), [run.seen.denominators for run in runs], whole.seen.compared
        )
        if ways is not None and before is not None and before.cuts == cuts:
            ways = counts.narrow(before.counts, ways)
        shares = None
        if ways is not None:
            weights, _ = counts.weights_of(ways, leaves, cuts)
            shares = [float(weights[rows.start : rows.stop].sum()) for rows in halves]
        tolerance, gradient_tolerance = TOLERANCES[whole.seen.is_half]
        columns = list(zip(*(run.results for run in runs), strict=True))
        joins = [_find_join(result, parts, halves, shares, tolerance) for result, *parts in columns]
        if None in joins:
            return recipe
        if not any(_is_telling(column[0], join) for column, join in zip(columns, joins, strict=True)):
            return recipe._replace(obstacle=UNCLEAR)
        found = recipe._replace(
            obstacle="",
            joins=tuple(each for each in joins if each is not None),
            counts=(ways or {}) if "mean" in joins else {},
        )
        if self._precision.records and not self._has_same_gradients(
            found, leaves, halves, shares, whole, gradient_tolerance
        ):
            return recipe
        return found

    def _has_same_gradients(
        self,
        recipe: Recipe,
        leaves: list[Any],
        halves: Sequence[range],
        shares: Sequence[float] | None,
        whole: _Run,
        tolerance: float,
    ) -> bool:
        """This also shows a dependence that the results hide, for instance behind a layer that begins with zeros."""
        seeds = [
            torch.arange(1, each.numel() + 1, device=each.device).sin().view(each.shape).to(each.dtype)
            for each in whole.results
        ]
        expected, found = self._run(leaves, lambda _: seeds).gradients, []
        for number, rows in enumerate(halves):
            weights = [
                weight_of(join, shares[number] if shares else 0.0, len(rows) / halves[-1].stop) for join in recipe.joins
            ]
            own = [
                narrow(seed, join, rows, halves[-1].stop)
                if isinstance(join, int)
                else seed * weight
                if weight
                else None
                for seed, join, weight in zip(seeds, recipe.joins, weights, strict=True)
            ]
            found.append(self._run(cut_rows(leaves, recipe.cuts, rows), lambda _, own=own: own).gradients)  # type: ignore[misc]
        largest = max((float(each.norm()) for each in expected), default=0.0)
        return all(
            float((a + b - each).norm()) <= tolerance * (float(each.norm()) + 0.01 * largest)
            for each, a, b in zip(expected, *found, strict=True)
        )

    def _run(self, leaves: list[Any], seeds: _Seeds | None = None) -> _Run:
        """Compute the call once, and undo all that it has changed. Raises Keeps, Opaque, and the errors of the module."""
        inputs = [
            leaf.detach().clone().requires_grad_(leaf.requires_grad) if isinstance(leaf, Tensor) else leaf
            for leaf in leaves
        ]
        statistics, trained = statistics_of(self._layers), [each for each in self._parameters if each.requires_grad]
        watch, gradients = Watch(self._layers, statistics), dict[Tensor, Tensor]()
        arguments = self._arguments.build([leaf.clone() if isinstance(leaf, Tensor) else leaf for leaf in inputs])
        given, unfilled = take_apart(arguments), take_apart(unfilled_of(arguments))
        first = torch._C._autograd._get_sequence_nr()
        seen = Observer(statistics, [each for each in tensors_of(given) if each.dim()])
        try:
            with captured(trained, gradients), own_random(self._parameters[0].device, 0), seen.active():
                with self._precision.restored(autocast=self._autocast), seen.observing():
                    result = self._compute(arguments)
                tree, fills = take_apart(result, objects=True), is_filled(arguments, result)
                results = tensors_of(tree)
                if seen.has_written or watch.has_changed():
                    raise Keeps
                if has_changed(unfilled, unfilled_of(arguments)) if fills else has_changed(given, arguments):
                    raise Keeps
                if any(each.layout is not torch.strided or each.is_nested or each.is_quantized for each in results):
                    raise Opaque
                if _uses_foreign(results, [*trained, *tensors_of(given)], first, seen):
                    raise Keeps
                if seeds is not None:
                    # Scripts go back outside of autocast too. Activation checkpointing repeats parts of the call there.
                    repeating = seen.observing() if seen.draws or seen.normalizes else nullcontext()
                    with self._precision.restored(autocast=False), repeating:
                        backward(results, seeds(results))
                    if seen.normalizes and seen.has_written:
                        raise Keeps
        finally:
            watch.restore()
        if (gradients and seeds is None) or any(each.is_sparse or each.is_complex() for each in gradients.values()):
            raise Keeps
        samples = [_sample(gradients.get(each), each) for each in trained] if seeds is not None else []
        return _Run([each.detach().as_subclass(Tensor) for each in results], Form.of(tree), seen, samples, fills)


def cut_rows(leaves: Sequence[Any], cuts: Mapping[int, int], rows: range) -> list[Any]:
    """Return the arguments for some rows. Those of the first dimension keep their memory format."""
    cut = list(leaves)
    for place, dim in cuts.items():
        part = leaves[place].narrow(dim, rows.start, len(rows))
        cut[place] = part.contiguous() if dim else part
    return cut


def narrow(tensor: Tensor, dim: int, rows: range, size: int) -> Tensor:
    """Return the part of a result that belongs to some of `size` rows. Each row can have several elements in this dimension."""
    each = tensor.shape[dim] // size
    return tensor.narrow(dim, rows.start * each, len(rows) * each)


def weight_of(join: Join, share: float, fraction: float) -> float:
    """Return the weight of a shard's result. share: its weight in a mean. fraction: of the rows."""
    return share if join == "mean" else fraction if join == "same" else 1.0


def backward(results: Sequence[Tensor], gradients: Sequence[Tensor | None]) -> None:
    pairs = [
        (result, each)
        for result, each in zip(results, gradients, strict=True)
        if each is not None and result.requires_grad
    ]
    if pairs:
        torch.autograd.backward(
            [result.as_subclass(Tensor) if type(result) is not Tensor else result for result, _ in pairs],
            [each for _, each in pairs],
        )


def is_filled(arguments: Any, result: Any) -> bool:
    """Return whether a call has returned the dict that is its first argument, as the modules of sentence-transformers do."""
    return isinstance(result, MutableMapping) and bool(arguments[0]) and result is arguments[0][0]


def unfilled_of(arguments: Any) -> Any:
    """Return the arguments that even such a call must not change."""
    return arguments[0][1:], arguments[1]


def has_changed(given: Tree, arguments: Any) -> bool:
    """Return whether a call has changed the containers of its arguments."""
    try:
        now = take_apart(arguments)
    except Opaque:
        return True
    return now.shape != given.shape or any(a is not b for a, b in zip(now.leaves, given.leaves, strict=False))


def _uses_foreign(results: Sequence[Tensor], own: Sequence[Tensor], first: int, seen: Observer) -> bool:
    """Return whether gradients would flow to a tensor that is neither a parameter of the module nor an argument. first: the number of the
    first node of autograd in the call."""
    known, ends = {id(each) for each in own}, {each.grad_fn for each in own}
    nodes = list({each.grad_fn for each in results} - ends - {None})
    found = set(nodes)
    for node in nodes:
        if (variable := getattr(node, "variable", None)) is not None:
            if id(variable) not in known and not seen.has_made(variable):
                return True
        elif node._sequence_nr() < first:  # type: ignore[union-attr]
            return True
        following = {each for each, _ in node.next_functions} - found - ends - {None}  # type: ignore[union-attr]
        found |= following
        nodes += following
    return False


def _sample(gradient: Tensor | None, parameter: Tensor) -> Tensor:
    """Return sums over the elements of a gradient."""
    count = min(parameter.numel(), NUM_COMPARED)
    if gradient is None or not count:
        return torch.zeros(count, device="cpu")
    flat = gradient.reshape(-1)
    return flat[: len(flat) // count * count].view(-1, count).sum(0, dtype=torch.float32).cpu()


def _is_close(found: Tensor, expected: Tensor, tolerance: float) -> bool:
    if found.shape != expected.shape or not (expected.is_floating_point() or expected.is_complex()):
        return found.shape == expected.shape and torch.equal(found.to(expected.dtype), expected)
    # Masks make logits very small or infinite.
    is_usual = expected.abs() < torch.finfo(expected.dtype).max / 4
    error = torch.where(is_usual, found - expected, 0).norm()
    return bool(
        torch.equal(found.abs() < torch.finfo(expected.dtype).max / 4, is_usual)
        and error <= tolerance * torch.where(is_usual, expected, 0).norm()
        and not expected.isnan().any()
    )


def _find_join(
    whole: Tensor, parts: Sequence[Tensor], halves: Sequence[range], shares: Sequence[float] | None, tolerance: float
) -> Join | None:
    if any(part.dim() != whole.dim() or part.dtype != whole.dtype for part in parts):
        return None
    dims = {dim for part in parts for dim in range(whole.dim()) if part.shape[dim] != whole.shape[dim]}
    if dims:
        dim, size = min(dims), halves[-1].stop
        fits = len(dims) == 1 and not whole.shape[dim] % size
        return (
            dim
            if fits
            and all(
                _is_close(part, narrow(whole, dim, rows, size), tolerance)
                for part, rows in zip(parts, halves, strict=True)
            )
            else None
        )
    if all(torch.equal(part, whole) for part in parts) and (
        not whole.any() or (not whole.requires_grad and whole.dim())
    ):
        return "same"
    if whole.dtype is not torch.bool and _is_close(parts[0] + parts[1], whole, tolerance):
        return "sum"
    if shares and whole.is_floating_point():
        mean = sum((share * part for share, part in zip(shares, parts, strict=True) if share), torch.zeros_like(whole))
        if _is_close(mean, whole, tolerance):
            return "mean"
    return "same" if all(torch.equal(part, whole) for part in parts) else None


def _is_telling(result: Tensor, join: Join | None) -> bool:
    """Return whether a result would have shown that rows depend on each other."""
    if isinstance(join, int):
        return bool((result != result.narrow(join, 0, 1)).any()) if result.numel() else False
    return join != "same"
