"""The experiments of a shardability check, for one choice of batch dimensions.

1. A probe batch of a few samples runs forward and backward. This reveals side effects and the structure of the outputs.
2. The real batch runs once in full and once as two shards, without gradients.
3. The probe batch also runs as two shards, with gradients. These reveal dependencies between samples that the outputs hide,
   for example behind a zero-initialized layer.

If the probe batch is the full batch, experiments 2 and 3 use the same shards. The comparison also finds each output's merge rule:
whether the shards' values are concatenated, summed, averaged or identical.

Kernels round differently for different shapes, so the outputs may differ slightly. They must then pass two more tests. At a fixed
batch shape, a sample's outputs must not depend on the other samples. And the difference must not exceed the measured effect of
rounding (rounding.py).
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.checks.merge_rules import (
    EQUAL,
    ShardSplit,
    possible_merge_rules,
    varies_with_samples,
    weight_of,
)
from grapevine.scripts.forward.hooks.checks.operator_trace import OperatorTrace
from grapevine.scripts.forward.hooks.checks.rounding import SMALL_COUNT, error_of
from grapevine.scripts.forward.hooks.checks.sandbox import RunResult, SandboxOptions
from grapevine.scripts.forward.hooks.profile import counts
from grapevine.scripts.forward.hooks.profile.sharding_spec import (
    CONSTANT_OUTPUTS,
    MIXES_SAMPLES,
    RESULTS,
    SHAPES,
    MergeRule,
    NotShardable,
    ShardingSpec,
)
from grapevine.scripts.forward.hooks.tensors.rows import slice_arguments, slice_samples

#: An error may exceed the measured rounding error by this factor.
MARGIN: Final = 3.0
#: A larger relative error of an output is never attributed to rounding.
LARGEST_ERROR: Final = 0.5
#: Gradients with a smaller relative error are equal.
EQUAL_GRADIENTS: Final = 1e-3
#: Rounding can flip a ReLU, which changes the gradient of a small batch a lot. So the check fails only if this many probe batches differ.
NUM_PROBES: Final = 3
#: A model that branches on random numbers is also checked with these values in their place.
EXTREMES: Final = (1e-4, 1 - 1e-4)


class ShardComparison:
    """Compares the outputs and gradients of a full batch with those of its shards.

    Its methods raise `NotShardable` if they differ, and propagate the module's own errors.

    Args:
        run: Runs the module in a sandbox.
        leaves: The flattened arguments.
        batch_dims: The batch dimension of each argument that has one, by leaf index.
        size: The batch size.
        required_samples: Samples that the probe batch must include.
    """

    def __init__(
        self,
        run: Callable[[Sequence[Any], SandboxOptions], RunResult],
        leaves: list[Any],
        batch_dims: Mapping[int, int],
        size: int,
        required_samples: Sequence[int],
    ) -> None:
        self.batch_dims = batch_dims
        self.size = size
        self._compute = run
        self._leaves = leaves
        self._required_samples = required_samples
        self._random_value = SandboxOptions().random_value
        self._spec = ShardingSpec("")
        self._noise: list[float] = []  # the measured rounding error of each output
        self._gradient_noise: Tensor | None = None
        self._independent: set[int] = set()  # the outputs that passed the independence test
        self._varying: set[int] = set()  # the means that differed between a batch and its shards
        # The shards of the full batch, if the gradient comparison can reuse them.
        self._shard_runs: list[RunResult] = []

    def _run(self, leaves: Sequence[Any], options: SandboxOptions) -> RunResult:
        return self._compute(leaves, options._replace(random_value=self._random_value))

    def begin(self, count: int = 0, shift: int = 0) -> RunResult:
        """Choose a probe batch, and run it forward and backward.

        Args:
            count: Its number of samples. With 0, it has up to three.
            shift: Different values select different samples.
        """
        count = min(count or (3 if self.size >= 8 else 2), self.size)
        spread = ((number * (self.size - 1) // max(count - 1, 1) + 2 * shift) % self.size for number in range(count))
        rows = sorted([*dict.fromkeys([*self._required_samples, *spread])][:count])
        self._probe = slice_arguments(self._leaves, self.batch_dims, torch.tensor(rows, device="cpu"))
        self._probe_size = count
        self._probe_run = self._run(self._probe, SandboxOptions(grad_outputs_fn=_grad_outputs))
        return self._probe_run

    def complete(self, sharding_spec: ShardingSpec) -> ShardingSpec:
        """Run the remaining experiments, and return the sharding spec with a merge rule for each output."""
        self._spec = sharding_spec._replace(num_rows=self.size)
        size = self.size
        while True:
            try:
                self._compare_batch(size)
                break
            except torch.OutOfMemoryError, MemoryError:
                if size <= self._probe_size:
                    raise
                size = max(size // 2, self._probe_size)
        try:
            self._compare_probe(1)
        except Exception as error:  # `squeeze` and others treat a single sample differently
            if self.size < 4 or (isinstance(error, NotShardable) and error.args[0] != SHAPES):
                raise
            self.begin(5)
            self._compare_probe(2)
        means = frozenset(number for number, rule in enumerate(self._spec.merge_rules) if rule == "mean")
        return self._spec._replace(counts=self._spec.counts if means else {}, constant_means=means - self._varying)

    def _compare_batch(self, size: int) -> None:
        """Compare the outputs of the first `size` samples with those of two shards."""
        leaves = slice_arguments(self._leaves, self.batch_dims, range(size))
        whole = self._probe_run if self._probe_size == self.size else self._run(leaves, SandboxOptions())
        # An odd split point cuts through groups of related samples, such as pairs.
        split = size // 2 if size < 7 else max(3 * size // 8, 2) | 1
        halves = range(split), range(split, size)
        if whole.gradients:
            self._compare_with_gradients(halves)
        else:
            self._compare(leaves, whole, [SandboxOptions(self.batch_dims, rows) for rows in halves])
        if not any(map(varies_with_samples, whole.results, self._spec.merge_rules, strict=False)):
            raise NotShardable(CONSTANT_OUTPUTS)

    def _compare_with_gradients(self, halves: Sequence[range]) -> None:
        """Compare the outputs if the probe batch is the full batch, and compute the shards' gradients in the same runs.

        The backward passes need the merge rules, which are known only after both shards ran. So each shard guesses them, and the
        gradients are reused if the guesses were right.
        """
        whole = self._probe_run
        guesses: dict[range, tuple[tuple[MergeRule, ...], float]] = {}

        def guess_grad_outputs(rows: range, results: list[Tensor], trace: OperatorTrace) -> list[Tensor | None]:
            if len(results) != len(whole.results):
                raise NotShardable(RESULTS)
            merge_rules = tuple(
                possible_merge_rules(each, [part])[0] for each, part in zip(whole.results, results, strict=True)
            )
            pairs = zip(trace.denominators, whole.trace.denominators, strict=False)
            share = next((own / total for own, total in pairs if total and own != total), len(rows) / self.size)
            found = self._weighted_grad_outputs(rows, merge_rules, share)
            if any(
                grad_output is not None and grad_output.shape != part.shape
                for grad_output, part in zip(found, results, strict=True)
            ):
                return [None] * len(results)
            guesses[rows] = merge_rules, share
            return found

        def is_right(rows: range) -> bool:
            merge_rules, share = guesses.get(rows, ((), 0.0))
            sharding_spec = self._spec
            return merge_rules == sharding_spec.merge_rules and (
                "mean" not in merge_rules
                or math.isclose(share, self._weight_in_mean(sharding_spec.counts, self._probe, rows), rel_tol=EQUAL)
            )

        runs = self._compare(
            self._probe,
            whole,
            [SandboxOptions(self.batch_dims, rows, partial(guess_grad_outputs, rows)) for rows in halves],
        )
        self._shard_runs = runs if all(map(is_right, halves)) else []

    def _compare_probe(self, split: int) -> None:
        """Compare the gradients of the probe batch with those of two shards, the first of which has `split` samples."""
        halves = range(split), range(split, self._probe_size)
        self._spec = self._spec._replace(min_rows=split)
        if self._probe_size == self.size and not (
            self._probe_run.gradients or self._probe_run.trace.may_branch_randomly
        ):
            return
        for number in range(1, NUM_PROBES + 1):
            shard_options = [
                SandboxOptions(self.batch_dims, rows, partial(self._grad_outputs_of, rows)) for rows in halves
            ]
            shard_runs = self._shard_runs or self._compare(self._probe, self._probe_run, shard_options)
            self._shard_runs = []
            if self._has_same_gradients(shard_runs):
                break
            if number == NUM_PROBES:
                raise NotShardable(MIXES_SAMPLES)
            self.begin(self._probe_size, number)
        if self._probe_run.trace.may_branch_randomly:
            self._compare_branches(halves)

    def _compare_branches(self, halves: Sequence[range]) -> None:
        """Repeat the comparison with extreme random numbers, to cover the branches that the model takes at random."""
        usual = self._probe_run.results
        for random_value in EXTREMES:
            self._random_value = random_value
            self._probe_run = run = self._run(self._probe, SandboxOptions())
            if not (_has_nan(run) or all(map(torch.equal, run.results, usual, strict=False))):
                self._independent.clear()
                self._compare(self._probe, run, [SandboxOptions(self.batch_dims, rows) for rows in halves])

    def repeats_results(self) -> bool:
        """Return whether a second consecutive forward pass has the same outputs as the first."""
        again = self._run(self._probe, SandboxOptions(repeats=True)).results
        return max(map(error_of, again, self._probe_run.results, strict=False), default=0.0) <= EQUAL

    def _compare(self, leaves: list[Any], whole: RunResult, shard_options: Sequence[SandboxOptions]) -> list[RunResult]:
        """Run two shards, and compare their merged outputs with those of the full batch. The first comparison chooses the merge rules.

        Returns:
            The runs of the shards, without their outputs to save memory.
        """
        if _has_nan(whole):
            raise NotShardable(CONSTANT_OUTPUTS)
        runs = [self._run(leaves, options) for options in shard_options]
        sharding_spec = self._spec
        halves = [options.rows for options in shard_options if isinstance(options.rows, range)]
        if not all(
            sharding_spec.structure and run.structure.matches(sharding_spec.structure) for run in (whole, *runs)
        ):
            raise NotShardable(RESULTS)
        denominators = [run.trace.denominators for run in (whole, *runs)]
        rules = counts.explain(leaves, self.batch_dims, len(halves[0]), denominators, whole.trace.compared)
        rules = None if rules is None else counts.narrow(sharding_spec.counts, rules)
        shard_split = ShardSplit(
            halves, None if rules is None else [self._weight_in_mean(rules, leaves, rows) for rows in halves]
        )
        columns = [(each, [run.results[number] for run in runs]) for number, each in enumerate(whole.results)]
        if any(part.dim() != each.dim() for each, parts in columns for part in parts):
            raise NotShardable(SHAPES)
        merge_rules = sharding_spec.merge_rules or tuple(shard_split.best_merge_rule(*column) for column in columns)
        self._spec = sharding_spec._replace(
            merge_rules=merge_rules, counts=sharding_spec.counts if rules is None else rules
        )
        # A reduction that no shard has runs over the batch. A clamp or a mask can hide its effect in all but rare batches.
        for number, merge_rule in enumerate(merge_rules):
            over_batch = whole.reductions[number].difference(*(run.reductions[number] for run in runs))
            if over_batch and isinstance(merge_rule, int):
                raise NotShardable(MIXES_SAMPLES)
        errors = [
            shard_split.error(merge_rule, *column) for merge_rule, column in zip(merge_rules, columns, strict=True)
        ]
        self._varying.update(
            number
            for number, (each, parts) in enumerate(columns)
            if merge_rules[number] == "mean" and any(error_of(part, each) > EQUAL for part in parts)
        )
        del columns
        runs = [run._replace(results=[]) for run in runs]
        unequal = {number: error for number, error in enumerate(errors) if error > EQUAL}
        if unequal:
            is_rounding = (
                max(errors) < LARGEST_ERROR
                and self._are_independent(unequal.keys() - self._independent, leaves, whole, halves[1].stop)
                and self._is_rounding_error(unequal, leaves, whole)
            )
            if not is_rounding:
                raise NotShardable(MIXES_SAMPLES)
        return runs

    def _weight_in_mean(self, rules: counts.CountingRules, leaves: list[Any], rows: range) -> float:
        """Return the weight of these samples in a mean over the batch."""
        return float(counts.weights_of(rules, leaves, self.batch_dims)[0][rows.start : rows.stop].sum())

    # Independence tests, which keep the batch shape fixed

    def _are_independent(self, numbers: set[int], leaves: list[Any], whole: RunResult, size: int) -> bool:
        """Return whether the outputs with these indices treat samples independently. Each test covers all outputs that it applies to."""
        merge_rules = self._spec.merge_rules
        errors: dict[int, float] = {}
        if any(isinstance(merge_rules[number], int) for number in numbers):
            errors |= self._errors_of_kept_rows(leaves, whole, size)
        if not all(isinstance(merge_rules[number], int) for number in numbers):
            errors |= self._errors_of_pairs()
        self._independent |= errors.keys()
        if max(errors.values(), default=0.0) <= EQUAL:
            return True
        # A kernel that uses atomic additions is nondeterministic. Then the limit is the difference between two identical runs.
        again = self._run(leaves, SandboxOptions()).results
        return max(errors.values()) <= MARGIN**2 * max(map(error_of, again, whole.results, strict=False))

    def _errors_of_kept_rows(self, leaves: list[Any], whole: RunResult, size: int) -> dict[int, float]:
        """Return how much the per-sample outputs of the first quarter of the batch change when the other samples are replaced.

        The replacement is the last kept sample, so a batch that is sorted by length stays sorted.
        """
        kept = range(-(-size // 4))
        run = self._run(leaves, SandboxOptions(self.batch_dims, torch.arange(size, device="cpu").clamp(max=kept[-1])))
        # If inner shapes depend on the data, as in a mixture of experts, the two runs round differently and can't be compared.
        errors = {}
        for number, merge_rule in enumerate(self._spec.merge_rules):
            if isinstance(merge_rule, int):
                found, expected = (slice_samples(each.results[number], merge_rule, kept, size) for each in (run, whole))
                errors[number] = error_of(found, expected) if run.trace.path == whole.trace.path else 0.0
        return errors

    def _errors_of_pairs(self) -> dict[int, float]:
        """Return how much each output without a batch dimension, such as a loss, violates f(a, b) + f(b, a) = f(a, a) + f(b, b).

        f(a, b) is the output for a batch of the samples a and b. The equation holds if samples are independent.
        """
        numbers = [
            number for number, merge_rule in enumerate(self._spec.merge_rules) if not isinstance(merge_rule, int)
        ]
        shares = counts.weights_of(self._spec.counts, self._probe, self.batch_dims)[0]
        terms = {number: list[Tensor]() for number in numbers}
        paths = set()
        for pair in torch.tensor([[0, 1], [1, 0], [0, 0], [1, 1]], device="cpu"):
            run = self._run(self._probe, SandboxOptions(self.batch_dims, pair))
            paths.add(run.trace.path)
            for number in numbers:
                weight = weight_of(self._spec.merge_rules[number], float(shares[pair].sum()), 1.0)
                terms[number].append(weight * run.results[number].float().nan_to_num())
            del run
        errors = dict.fromkeys(numbers, 0.0)
        if len(paths) != 1:
            return errors
        for number, (ab, ba, aa, bb) in terms.items():
            result = self._probe_run.results[number]
            roundoff = self._probe_run.trace.scalar_roundoff
            roundoff = max(roundoff, torch.finfo(result.dtype).eps if result.is_floating_point() else 0.0)
            errors[number] = error_of(ab + ba, aa + bb, float(aa.norm() + bb.norm())) - MARGIN * roundoff
        return errors

    # Rounding errors

    def _is_rounding_error(self, errors: Mapping[int, float], leaves: list[Any], whole: RunResult) -> bool:
        """Return whether rounding explains these errors. Its effect is measured on the probe batch, and if necessary on `leaves`."""

        def explains() -> bool:
            floors = [whole.trace.roundoff if each.is_floating_point() else 0.0 for each in whole.results]
            if max(self._noise) > EQUAL:  # rounding can also change an integer output, such as an argmax
                floors = [floor or 1 / SMALL_COUNT / MARGIN for floor in floors]
            return all(error <= MARGIN * max(self._noise[number], floors[number]) for number, error in errors.items())

        if not self._noise:
            self._measure_rounding(self._probe, self._probe_run)
        for _ in range(2):  # one measurement of a single number can be small by chance
            if not explains():
                self._measure_rounding(leaves, whole)
        return explains()

    def _measure_rounding(self, leaves: list[Any], plain: RunResult) -> None:
        """Repeat the run `plain` with injected rounding errors, and record how much its outputs and gradients change."""
        run = self._run(
            leaves, SandboxOptions(grad_outputs_fn=_grad_outputs if plain.gradients else None, jitters=True)
        )
        noise = [each if each < math.inf else 0.0 for each in map(error_of, run.results, plain.results, strict=False)]
        self._noise = [*map(max, noise, self._noise or noise, strict=False)]
        if plain.gradients:
            errors = _gradient_errors(torch.stack(run.gradients), torch.stack(plain.gradients))
            # The error of a gradient with few elements can be small by chance.
            errors = errors.clamp(min=max(float(errors.mean()), plain.trace.roundoff))
            self._gradient_noise = errors if self._gradient_noise is None else errors.maximum(self._gradient_noise)

    # Gradients

    def _grad_outputs_of(self, rows: range, *_: object) -> list[Tensor | None]:
        return self._weighted_grad_outputs(
            rows, self._spec.merge_rules, self._weight_in_mean(self._spec.counts, self._probe, rows)
        )

    def _weighted_grad_outputs(
        self, rows: range, merge_rules: Sequence[MergeRule], share: float
    ) -> list[Tensor | None]:
        """Return a shard's share of the probe batch's `grad_outputs`. `share` is the shard's weight in a mean."""
        grad_outputs: list[Tensor | None] = []
        for grad_output, merge_rule in zip(_grad_outputs(self._probe_run.results), merge_rules, strict=True):
            weight = weight_of(merge_rule, share, len(rows) / self._probe_size)
            if grad_output is None or not weight:
                grad_outputs.append(None)
            else:
                grad_outputs.append(
                    slice_samples(grad_output, merge_rule, rows, self._probe_size)
                    if isinstance(merge_rule, int)
                    else weight * grad_output
                )
        return grad_outputs

    def _has_same_gradients(self, shard_runs: Sequence[RunResult]) -> bool:
        """Return whether the gradients of the two shards sum to those of the probe batch, up to rounding."""
        if not self._probe_run.gradients:
            return True
        expected, first, second = (torch.stack(run.gradients) for run in (self._probe_run, *shard_runs))
        if not expected.isfinite().all():
            raise NotShardable(CONSTANT_OUTPUTS)
        errors = _gradient_errors(first + second, expected)

        def explains() -> bool:
            noise = 0.0 if self._gradient_noise is None else self._gradient_noise
            return bool((errors <= EQUAL_GRADIENTS + MARGIN * noise).all())

        if not explains():
            self._measure_rounding(self._probe, self._probe_run)
        return explains()


def _has_nan(run: RunResult) -> bool:
    return any(each.is_floating_point() and each.numel() and each.max().isnan() for each in run.results)


def _grad_outputs(results: list[Tensor], *_: object) -> list[Tensor | None]:
    """Return deterministic, irregular `grad_outputs` with about the same norm for all outputs."""
    grad_outputs: list[Tensor | None] = []
    for number, each in enumerate(results):
        count = each.numel()
        grad_output = None
        if count and each.is_floating_point():
            pattern = torch.arange(min(count, 1021), device=each.device).add(number + 1).square().sin() / count**0.5
            grad_output = pattern.to(each.dtype).repeat(-(-count // len(pattern)))[:count].view(each.shape)
        grad_outputs.append(grad_output)
    return grad_outputs


def _gradient_errors(found: Tensor, expected: Tensor) -> Tensor:
    """Return the relative error of each gradient. For a gradient near zero, it is relative to 1% of the largest norm."""
    norms = expected.norm(dim=1)
    return (found - expected).norm(dim=1) / (norms + 0.01 * norms.max() + 1e-30)  # type: ignore[no-any-return]
