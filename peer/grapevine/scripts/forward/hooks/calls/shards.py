"""Computes any shard of a forward pass, immediately or later, with reproducible random numbers and without changing the module."""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Final

import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.calls.rng_history import CallSeeds
from grapevine.scripts.forward.hooks.checks.contents import versions_of
from grapevine.scripts.forward.hooks.checks.output_attributes import OutputAttributes
from grapevine.scripts.forward.hooks.checks.watch import StateWatcher
from grapevine.scripts.forward.hooks.profile.profiler import Profiler
from grapevine.scripts.forward.hooks.profile.sharding_spec import (
    RESULTS,
    NotShardable,
    ShardingSpec,
    raising,
    side_effect,
)
from grapevine.scripts.forward.hooks.tensors.call_context import Precision, running_statistics, seeded_rng
from grapevine.scripts.forward.hooks.tensors.digests import number_of
from grapevine.scripts.forward.hooks.tensors.flat_buffers import FlatBuffers
from grapevine.scripts.forward.hooks.tensors.graphs import duplicate_outputs
from grapevine.scripts.forward.hooks.tensors.inventory import ModuleInventory
from grapevine.scripts.forward.hooks.tensors.packing import PackedResult, describe, on_host
from grapevine.scripts.forward.hooks.tensors.rows import Rows, slice_arguments, slice_samples
from grapevine.scripts.forward.hooks.tensors.trees import (
    FlatTree,
    OpaqueValue,
    OutputStructure,
    flatten_tree,
    has_changed,
    returns_input_dict,
    tensors_of,
)
from grapevine.scripts.system.torch_internals import call_module, with_torch_function
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.system.exit_codes import ExitCode
from grapevine.training.devices import synchronize
from grapevine.training.torch_internals import next_node_number

WEIGHTS_CHANGED: Final = (
    "this peer must recompute a shard, but the script changed the weights after the forward pass; read the model's outputs and "
    "gradients before you change the weights, or use --split loader"
)


class WeightsChanged(ClusterError):
    """Raised if a shard must be recomputed, but the weights of its forward pass no longer exist."""


class Shard:
    """The outcome of a forward pass on some of the batch's samples.

    Attributes:
        rows: Its sample range.
        inputs: Its differentiable arguments.
        results: Its output tensors.
        statistics: The running statistics of the normalization layers after this shard, as flat copies.
        derived: A cache of tensors that were computed from the outputs, such as a loss.
        keeps_all: Whether `derived` caches all such tensors, including large ones.
        num_nodes: The size of its autograd graph.
    """

    def __init__(self, rows: range, inputs: list[Tensor], results: list[Tensor], statistics: list[Tensor]) -> None:
        self.rows = rows
        self.inputs = inputs
        self.results = results
        self.statistics = statistics
        self.derived: dict[object, Tensor] = {}
        self.keeps_all = False
        self.num_nodes = 0


class ShardRunner:
    """Computes the shards of one forward pass, and keeps what is needed to recompute them if a peer fails or is late.

    With BatchNorm, a shard is a range in a random permutation of the batch, because a sorted batch would bias the shard's statistics.

    Attributes:
        size: The batch size.
        is_grad_enabled: Whether gradients are enabled.
        trained: The parameters that get gradients.
        kept: The shards that await their backward pass, by sample range.
        old_weights: The previous values of parameters that changed since the forward pass, by id.
        is_outdated: Whether an optimizer stepped without such a copy. The version counters don't show that for all optimizers.
        seeds: The random seeds.
        attributes: The attributes that are outputs.
        has_snapshot: Whether the arguments and the module's state were copied. False only while this peer is far behind in a fast-forward.
    """

    def __init__(
        self,
        module: nn.Module,
        inventory: ModuleInventory,
        arguments: FlatTree,
        sharding_spec: ShardingSpec,
        size: int,
        seeds: CallSeeds,
        profiler: Profiler,
        *,
        has_snapshot: bool,
    ) -> None:
        self.size = size
        self._profiler = profiler
        self.layers = inventory.layers
        self.parameters = inventory.parameters
        self.is_grad_enabled = torch.is_grad_enabled()
        self.trained = inventory.trained if self.is_grad_enabled else []
        self.device = self.parameters[0].device
        self.kept: dict[range, Shard] = {}
        self.old_weights: dict[int, Tensor] = {}
        self.is_outdated = False
        self._module = module
        self._spec = sharding_spec
        self.seeds = seeds
        self.attributes = OutputAttributes(module, sharding_spec.attributes)
        self._differentiable_indices = [
            place
            for place, leaf in enumerate(arguments.leaves)
            if self.is_grad_enabled and getattr(leaf, "requires_grad", False)
        ]
        self._precision = Precision(self.device)
        self.has_snapshot = has_snapshot
        leaves = [leaf.detach() if isinstance(leaf, Tensor) else leaf for leaf in arguments.leaves]
        if has_snapshot:  # the script may reuse the memory of its batch
            leaves = [leaf.clone() if isinstance(leaf, Tensor) else leaf for leaf in leaves]
            _ = self.watch  # take the snapshot now
        self._arguments = arguments._replace(leaves=leaves)
        self._watched: Sequence[Tensor] = self.parameters if has_snapshot else tensors_of(self._arguments)
        self._versions = versions_of(self._watched)
        self._were_trained = inventory.requires_grad

    @cached_property
    def statistics(self) -> FlatBuffers:
        return FlatBuffers(running_statistics(self.layers))

    @cached_property
    def watch(self) -> StateWatcher:
        with self.attributes.hidden():  # otherwise each step's outputs would keep those of the previous step alive
            return StateWatcher(self.layers, self.statistics.tensors)

    def undo(self) -> None:
        """Undo the side effects of a shard. Raises ClusterError if that is impossible."""
        with self.attributes.hidden():
            self.watch.undo_shard()

    def sample_indices(self, rows: range) -> Rows:
        """Return the batch indices of a shard's samples. They are ascending, because the batch may be sorted by sequence length."""
        if self.seeds.shuffle is None or len(rows) == self.size:
            return rows
        order = torch.randperm(self.size, generator=torch.Generator().manual_seed(self.seeds.shuffle), device="cpu")
        return order[rows.start : rows.stop].sort().values

    def slice_of(self, whole: Tensor, dim: int, rows: range) -> Tensor:
        """Return a shard's slice of a full-batch tensor."""
        return slice_samples(whole, dim, self.sample_indices(rows), self.size)

    def in_batch_order(self, joined: Tensor, dim: int, shard_ranges: Sequence[range]) -> Tensor:
        """Restore the batch order of concatenated shard outputs."""
        if self.seeds.shuffle is None or len(shard_ranges) < 2 or dim < 0:
            return joined
        numbers = torch.cat([torch.as_tensor(self.sample_indices(rows), device="cpu") for rows in shard_ranges])
        return slice_samples(joined, dim, numbers.argsort(), self.size).clone(memory_format=torch.contiguous_format)

    @property
    def input_dims(self) -> list[int]:
        """The batch dimension of each differentiable argument, or -1 if it has none."""
        return [self._spec.batch_dims.get(place, -1) for place in self._differentiable_indices]

    @property
    def num_bytes(self) -> int:
        return sum(each.nbytes for each in tensors_of(self._arguments))

    def compute_and_keep(self, rows: range) -> Shard:
        """Compute a shard during the script's forward pass, and keep it for the backward pass.

        Raises:
            NotShardable: If the shard raises an error, has side effects or returns unexpected outputs.
        """
        try:
            with self.attributes.hidden():
                shard = self._run(rows, None, self.watch)
        except NotShardable, torch.OutOfMemoryError:
            self.undo()
            raise
        except Exception as error:  # if this is a bug in the script, the replicated pass raises it again
            self.undo()
            raise NotShardable(raising(error)) from None
        self.kept[rows] = shard
        return shard

    def download(self, results: Sequence[PackedResult]) -> list[PackedResult]:
        """Return a shard's outputs on the CPU. The same synchronization shows whether it changed small tensors on the device.

        Raises:
            NotShardable: If it did.
        """
        flags = [describe(each, is_eager=True) for each in self.watch.contents.differences()]
        fetched = [*results, *flags]
        if all(each.value is None or each.value.is_cpu for each in fetched):
            synchronize(self.device)  # the shard's duration must include its kernels
            return fetched
        fetched = on_host(fetched)
        if any(each.value for each in fetched[len(results) :]):
            changed = self.watch.name_of(self.watch.contents.find_change())
            self.undo()
            raise NotShardable(side_effect(f"changes {changed}"))
        return fetched[: len(results)]

    def take(self, rows: range) -> Shard:
        """Return a shard for its backward pass, recomputing it if it was not kept."""
        return self.kept.pop(rows, None) or self.compute(rows)

    def compute(self, rows: range, aliases: Sequence[Tensor] | None = None) -> Shard:
        """Compute a shard after the forward pass returned, with the module temporarily restored to its state at that time.

        Args:
            rows: The sample range.
            aliases: Tensors to use in place of the differentiable arguments and the trainable parameters. They are views of these,
                so their gradients include only this forward pass, and can be differentiated again.

        Raises:
            WeightsChanged: If the weights changed and there is no copy of their previous values.
        """
        versions = zip(self._watched, versions_of(self._watched), self._versions, strict=True)
        if any(
            (now != before or self.is_outdated) and id(each) not in self.old_weights for each, now, before in versions
        ):
            raise WeightsChanged(WEIGHTS_CHANGED, ExitCode.INCOMPLETE)
        with self.attributes.hidden():
            return self._run_in_old_state(rows, aliases)

    def _run_in_old_state(self, rows: range, aliases: Sequence[Tensor] | None) -> Shard:
        # The script may have called `eval` or `requires_grad_` since the forward pass.
        now = StateWatcher(self.layers, self.statistics.tensors)
        pairs = zip(self.parameters, self._were_trained, strict=True)
        toggled = [each for each, was_trained in pairs if each.requires_grad != was_trained]
        self.watch.restore(only_modules=True)
        old_weights = {each: self.old_weights[id(each)] for each in self.parameters if id(each) in self.old_weights}
        current_weights = {each: each.data for each in old_weights}
        try:
            _toggle_requires_grad(toggled)
            _set_data(old_weights)
            with self._profiler.recomputing(len(rows)):
                return self._run(rows, aliases, None)
        finally:
            _set_data(current_weights)
            _toggle_requires_grad(toggled)
            now.restore(only_modules=True)

    def _run(self, rows: range, aliases: Sequence[Tensor] | None, watch: StateWatcher | None) -> Shard:
        """Run the module on one shard, and restore its running statistics. With `watch`, also verify its outputs and side effects."""
        before = self.statistics.read()
        seed = number_of(self.seeds.seed, rows.start)
        try:
            # The backward pass of a tensor subclass turns `__torch_function__` off, but the call had it on.
            with self._precision.restored(), seeded_rng(self.device, seed), with_torch_function():
                leaves = list(self._arguments.leaves)
                for place, alias in zip(self._differentiable_indices, aliases or (), strict=False):
                    leaves[place] = alias
                if len(rows) != self.size:
                    leaves = slice_arguments(leaves, self._spec.batch_dims, self.sample_indices(rows))
                if aliases is None:
                    for place in self._differentiable_indices:
                        leaves[place] = leaves[place].detach().requires_grad_()
                arguments = self._arguments.build(leaves)
                given = flatten_tree(arguments)
                first = next_node_number()
                result = self._call(arguments, aliases)
                num_nodes = next_node_number() - first
            after = self.statistics.read()
        finally:
            self.statistics.write(before)
        try:
            tree = flatten_tree(self.attributes.take_output(result), objects=True)
            structure = OutputStructure.of(tree, given)
        except OpaqueValue:
            raise NotShardable(RESULTS) from None
        if watch is not None:
            if changed := watch.find_change(may_synchronize=False):
                raise NotShardable(side_effect(f"changes {changed}"))
            has_side_effect = (
                not returns_input_dict(arguments, result)
                if self._spec.fills_input_dict
                else has_changed(given, arguments)
            )
            if has_side_effect:
                raise NotShardable(side_effect("changes its arguments"))
            has_same_structure = self._spec.structure is not None and structure.matches(self._spec.structure)
            if not has_same_structure or duplicate_outputs(tensors_of(tree)) != self._spec.output_aliases:
                raise NotShardable(RESULTS)
        shard = Shard(rows, [leaves[place] for place in self._differentiable_indices], tensors_of(tree), after)
        shard.keeps_all = aliases is not None
        shard.num_nodes = num_nodes
        return shard

    def _call(self, arguments: Any, aliases: Sequence[Tensor] | None) -> Any:
        """Call the module, with the aliases in place of its trainable parameters if there are any."""
        args, options = arguments
        if aliases is None:
            return call_module(self._module, *args, **options)
        names = {id(each): name for name, each in self._module.named_parameters()}
        replaced = {
            names[id(each)]: alias
            for each, alias in zip(self.trained, aliases[len(self._differentiable_indices) :], strict=True)
        }
        return torch.func.functional_call(self._module, replaced, args, options)


def _set_data(values: Mapping[nn.Parameter, Tensor]) -> None:
    for parameter, value in values.items():
        parameter.data = value


def _toggle_requires_grad(parameters: Sequence[Tensor]) -> None:
    for each in parameters:
        each.requires_grad_(not each.requires_grad)
