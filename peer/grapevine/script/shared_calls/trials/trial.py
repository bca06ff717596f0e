"""The shardability check: tests whether a forward pass can be sharded, and finds out how to merge the outputs of the shards.

It tries each candidate batch dimension (comparison.py), without side effects on the script (sandbox.py).
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from grapevine.script.shared_calls.profile import counts
from grapevine.script.shared_calls.profile.recipe import (
    ARGUMENTS,
    HOOKS,
    IMPURE,
    KEEPS,
    ONE_ROW,
    SCRIPTED,
    Contradicted,
    Recipe,
    raising,
)
from grapevine.script.shared_calls.tensors.call_context import has_hooks
from grapevine.script.shared_calls.tensors.trees import Tree
from grapevine.script.shared_calls.trials.comparison import Comparison
from grapevine.script.shared_calls.trials.sandbox import How, Run, Sandbox
from grapevine.system.torch_internals import SCRIPT_MODULE


class Trial:
    """The shardability check of one forward pass.

    Args:
        module: The module to check.
        arguments: Its flattened arguments.
        compute: Calls the module with `(args, kwargs)`.
        min_batch_norm: The minimum number of samples per shard if the module uses BatchNorm.
    """

    def __init__(
        self, module: nn.Module, arguments: Tree, compute: Callable[[Any], Any], min_batch_norm: int = 1
    ) -> None:
        self._arguments = arguments
        self._min_batch_norm = min_batch_norm
        self._sandbox = Sandbox(module, arguments, compute)

    def run(self, before: Recipe | None = None, first_rows: Sequence[int] = ()) -> Recipe:
        """Run the check.

        Args:
            before: The outcome of the previous check, which this one refines.
            first_rows: Samples that the gradient comparison must include.

        Returns:
            How to shard the forward pass. If it is not shardable, `obstacle` gives the reason.
        """
        sandbox = self._sandbox
        found: list[Recipe] = []
        if has_hooks(sandbox.layers, sandbox.parameters):
            return Recipe(HOOKS)
        if any(isinstance(layer, SCRIPT_MODULE) for layer in sandbox.layers):
            return Recipe(SCRIPTED)
        with warnings.catch_warnings(action="ignore"), sandbox.opened():
            for cuts, size in self._candidates(before):
                rules = before.counts if before is not None and before.cuts == cuts else {}
                recipe = self._check_candidate(
                    Comparison(self._run, self._arguments.leaves, cuts, size, first_rows), rules
                )
                if recipe.obstacle in ("", ONE_ROW, *IMPURE):
                    return recipe._replace(counters=frozenset(sandbox.counters))
                found.append(recipe)
        return found[0] if found else Recipe(ARGUMENTS)

    def _run(self, leaves: Sequence[Any], options: How) -> Run:
        return self._sandbox.run(leaves, options)

    def _candidates(self, before: Recipe | None) -> Iterator[tuple[dict[int, int], int]]:
        """Yield each candidate as (batch dimension by leaf index, batch size). The choice of the previous check comes first."""
        tensors = {
            place: leaf for place, leaf in enumerate(self._arguments.leaves) if isinstance(leaf, Tensor) and leaf.dim()
        }
        if not tensors or any(leaf.layout is not torch.strided or leaf.is_nested for leaf in tensors.values()):
            return
        found = []
        for dim, size in enumerate(next(iter(tensors.values())).shape[:2]):
            if size > 0 and (size == 1 or size not in self._arguments.lengths):
                fitting = {place: leaf.shape[:2] for place, leaf in tensors.items() if size in leaf.shape[:2]}
                # An argument with this size in two dimensions can be a mask that all samples share.
                dims = (dim if shape[dim : dim + 1] == (size,) else shape.index(size) for shape in fitting.values())
                found.append((dict(zip(fitting, dims, strict=True)), size))
        # A batch of one can be the second dimension of a sequence.
        yield from sorted(found, key=lambda each: before is None or each[0] != before.cuts)

    def _check_candidate(self, comparison: Comparison, rules: counts.Counts) -> Recipe:
        """Check one candidate. `rules` holds the rules for weighting samples in a mean that earlier checks did not rule out."""
        recipe = Recipe(ARGUMENTS)
        is_cpu = self._sandbox.parameters[0].is_cpu
        try:
            run = comparison.begin()
            on_host = frozenset(number for number, each in enumerate(run.results) if each.is_cpu and not is_cpu)
            recipe = Recipe("", run.form, run.seen.draws, run.seen.normalizes, comparison.cuts, counts=rules)
            recipe = recipe._replace(fills=run.fills, on_host=on_host, depends=run.depends, twins=run.twins)
            if self._sandbox.counters and not comparison.repeats_results():
                return recipe.refused(KEEPS)
            if comparison.size < 2:
                return recipe.refused(ONE_ROW)
            if recipe.normalizes and comparison.size < 2 * self._min_batch_norm:
                return recipe  # too small to shard; a larger batch triggers another check
            return comparison.complete(recipe)
        except Contradicted as error:
            return recipe.refused(error.args[0])
        except Exception as error:
            return recipe.refused(raising(error))
