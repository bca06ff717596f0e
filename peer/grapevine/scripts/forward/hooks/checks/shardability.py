"""The shardability check: tests whether a forward pass can be sharded, and finds out how to merge the outputs of the shards.

It tries each candidate batch dimension (comparison.py), without side effects on the script (sandbox.py).
"""

import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.checks.comparison import ShardComparison
from grapevine.scripts.forward.hooks.checks.sandbox import RunResult, Sandbox, SandboxOptions
from grapevine.scripts.forward.hooks.profile import counts
from grapevine.scripts.forward.hooks.profile.sharding_spec import (
    ARGUMENTS,
    HAS_SIDE_EFFECTS,
    HOOKS,
    IMPURE,
    ONE_SAMPLE,
    READS_VALUES,
    NotShardable,
    ShardingSpec,
    raising,
    side_effect,
)
from grapevine.scripts.forward.hooks.tensors.call_context import has_hooks
from grapevine.scripts.forward.hooks.tensors.trees import FlatTree


class ShardabilityCheck:
    """The shardability check of one forward pass.

    Args:
        module: The module to check.
        arguments: Its flattened arguments.
        compute: Calls the module with `(args, kwargs)`.
        min_batch_norm: The minimum number of samples per shard if the module uses BatchNorm.
    """

    def __init__(
        self, module: nn.Module, arguments: FlatTree, compute: Callable[[Any], Any], min_batch_norm: int = 1
    ) -> None:
        self._arguments = arguments
        self._min_batch_norm = min_batch_norm
        self._make_sandbox = partial(Sandbox, module, arguments, compute)
        self._sandbox = self._make_sandbox()

    def run(self, before: ShardingSpec | None = None, required_samples: Sequence[int] = ()) -> ShardingSpec:
        """Run the check.

        Args:
            before: The outcome of the previous check, which this one refines.
            required_samples: Samples that the gradient comparison must include.

        Returns:
            How to shard the forward pass. If it is not shardable, `obstacle` gives the reason.
        """
        first = self._try_candidates(before, required_samples)
        if not (attributes := self._sandbox.assigned):
            return first
        self._sandbox = self._make_sandbox(attributes)
        try:
            second = self._try_candidates(before, required_samples)
        except NotShardable as error:
            return first.refused(error.args[0])
        if not second.obstacle:
            return second._replace(attributes=attributes)
        return first.refused(second.obstacle) if second.obstacle.startswith((HAS_SIDE_EFFECTS, READS_VALUES)) else first

    def _try_candidates(self, before: ShardingSpec | None, required_samples: Sequence[int]) -> ShardingSpec:
        """Check the candidates in the current sandbox. Raises `NotShardable` if the module reads an attribute that should be an output."""
        sandbox = self._sandbox
        found: list[ShardingSpec] = []
        if has_hooks(sandbox.layers, sandbox.parameters):
            return ShardingSpec(HOOKS)
        with warnings.catch_warnings(action="ignore"), sandbox.opened():
            for batch_dims, size in self._candidates(before):
                rules = before.counts if before is not None and before.batch_dims == batch_dims else {}
                sharding_spec = self._check_candidate(
                    ShardComparison(self._run, self._arguments.leaves, batch_dims, size, required_samples), rules
                )
                if sharding_spec.obstacle in ("", ONE_SAMPLE) or sharding_spec.obstacle.startswith(IMPURE):
                    return sharding_spec._replace(counters=frozenset(sandbox.counters))
                found.append(sharding_spec)
        return found[0] if found else ShardingSpec(ARGUMENTS)

    def _run(self, leaves: Sequence[Any], options: SandboxOptions) -> RunResult:
        return self._sandbox.run(leaves, options)

    def _candidates(self, before: ShardingSpec | None) -> Iterator[tuple[dict[int, int], int]]:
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
        yield from sorted(found, key=lambda each: before is None or each[0] != before.batch_dims)

    def _check_candidate(self, comparison: ShardComparison, rules: counts.CountingRules) -> ShardingSpec:
        """Check one candidate. `rules` holds the rules for weighting samples in a mean that earlier checks did not rule out."""
        sharding_spec = ShardingSpec(ARGUMENTS)
        is_cpu = self._sandbox.parameters[0].is_cpu
        try:
            run = comparison.begin()
            on_host = frozenset(number for number, each in enumerate(run.results) if each.is_cpu and not is_cpu)
            sharding_spec = ShardingSpec(
                "",
                run.structure,
                run.trace.uses_rng,
                run.trace.uses_batch_statistics,
                comparison.batch_dims,
                counts=rules,
            )
            sharding_spec = sharding_spec._replace(
                fills_input_dict=run.fills_input_dict,
                on_host=on_host,
                output_dependencies=run.output_dependencies,
                output_aliases=run.output_aliases,
            )
            if self._sandbox.counters and not comparison.repeats_results():
                return sharding_spec.refused(side_effect(f"reads and changes `{min(self._sandbox.counters)}`"))
            if comparison.size < 2:
                return sharding_spec.refused(ONE_SAMPLE)
            if sharding_spec.uses_batch_statistics and comparison.size < 2 * self._min_batch_norm:
                return sharding_spec  # too small to shard; a larger batch triggers another check
            return comparison.complete(sharding_spec)
        except NotShardable as error:
            return sharding_spec.refused(error.args[0])
        except Exception as error:
            return sharding_spec.refused(raising(error))
