"""One forward pass of an `nn.Module`: when to check it, how to compute a shard, and how to merge the outputs of all shards."""

import time
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final

import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.calls.dispatch import MISSING, ShardableCall, rows_of, size_of
from grapevine.scripts.forward.hooks.calls.lazy_result import LazyResult
from grapevine.scripts.forward.hooks.calls.rng_history import (
    CallSeeds,
    RngHistory,
    RngRecord,
    advance,
    rng_state_hash,
    seed_from_generator,
)
from grapevine.scripts.forward.hooks.calls.sharded_call import ShardedCall, ShardedOutput
from grapevine.scripts.forward.hooks.calls.shards import Shard, ShardRunner
from grapevine.scripts.forward.hooks.calls.unread import UnreadCalls
from grapevine.scripts.forward.hooks.checks.merge_rules import weight_of
from grapevine.scripts.forward.hooks.checks.output_attributes import OutputAttributes
from grapevine.scripts.forward.hooks.checks.scheduler import CheckScheduler
from grapevine.scripts.forward.hooks.checks.shardability import ShardabilityCheck
from grapevine.scripts.forward.hooks.checks.watch import StateWatcher
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.positions import OUTPUTS_INDEX
from grapevine.scripts.forward.hooks.profile import counts
from grapevine.scripts.forward.hooks.profile.sharding_spec import (
    CONSTANT_OUTPUTS,
    HOOKS,
    MIXES_SAMPLES,
    ONE_SAMPLE,
    RESULTS,
    UNCHECKED,
    UNKNOWN_MEAN_WEIGHTS,
    NotShardable,
    ShardingSpec,
)
from grapevine.scripts.forward.hooks.profile.signatures import CallSignature
from grapevine.scripts.forward.hooks.reduction.gradients import PendingGradients
from grapevine.scripts.forward.hooks.tensors.call_context import has_hooks, seeded_rng
from grapevine.scripts.forward.hooks.tensors.digests import number_of, start_fingerprint
from grapevine.scripts.forward.hooks.tensors.inventory import ModuleInventory
from grapevine.scripts.forward.hooks.tensors.packing import (
    ADDED,
    SAME,
    PackedResult,
    describe,
    pack,
    select_eager_outputs,
    unpack,
)
from grapevine.scripts.forward.hooks.tensors.trees import (
    FlatTree,
    OpaqueValue,
    OutputStructure,
    flatten_tree,
    tensors_of,
)
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.messages import LogEntry, split
from grapevine.scripts.runtime.devices.timing import Stopwatch
from grapevine.scripts.system.torch_internals import call_module
from grapevine.sites.core.deferred_exit import set_exit_code
from grapevine.sites.core.device_copies import upload
from grapevine.system.exit_codes import ExitCode
from grapevine.training.devices import synchronize
from grapevine.training.torch_internals import next_node_number, own_children

#: Two candidate weightings of a mean agree if no sample's weight differs by more than this.
AGREEMENT: Final = 1e-9
#: The shardability check is repeated if the batch grows by more than this factor.
GROWTH: Final = 1.25
RECHECK_FAILED: Final = (
    "warning: the forward pass of {} is replicated from now on, because {}. "
    "Since step {}, the result may differ from that of a single machine"
)


def _call(module: nn.Module, arguments: Any) -> Any:
    return call_module(module, *arguments[0], **arguments[1])


class ModuleCall(ShardableCall):
    """A forward pass of a module, which can be sharded along the batch dimension.

    Args:
        communicator: The interface to the other peers.
        pending: The gradients that await the next all-reduce.
        unread: Tracks large outputs that are not gathered yet.
        rng_history: The random seeds of recent forward passes.
        signature: The call signature.
        module: The module that the script calls.
        device: The device of its first parameter.
        given: The script's `(args, kwargs)`.
        arguments: The flattened arguments, or None if they contain anything but tensors and plain values.
        is_training: Whether the pass records an autograd graph.

    Attributes:
        is_far_behind: Whether this peer is fast-forwarding and will not load the current weights soon.
    """

    def __init__(
        self,
        communicator: Communicator,
        pending: PendingGradients,
        unread: UnreadCalls,
        rng_history: RngHistory,
        signature: CallSignature,
        module: nn.Module,
        device: torch.device,
        given: Any,
        arguments: FlatTree | None,
        *,
        is_training: bool,
    ) -> None:
        self._inputs = [] if arguments is None else tensors_of(arguments)
        name = f"{signature.number} {[tuple(each.shape) for each in self._inputs if not each.is_nested]}"
        super().__init__(communicator, signature, name, 1, max(size_of(self._inputs), 1), is_training=is_training)
        self._pending = pending
        self._module = module
        self._given = given
        self._arguments = arguments
        self._unread = unread
        self._rng_history = rng_history
        self._device = device
        self._is_checked = self.is_far_behind = False
        self._shards: ShardRunner | None = None
        self._sample_weights = torch.zeros(0, device="cpu")  # the weight of each sample in outputs that are means
        self._find_batch_size()

    def _find_batch_size(self) -> None:
        """Read the batch size from the arguments, if their batch dimension is known."""
        if (
            self._arguments is not None
            and self.signature.sharding_spec is not None
            and self.signature.sharding_spec.batch_dims
        ):
            place, dim = next(iter(self.signature.sharding_spec.batch_dims.items()))
            self.rows = self._arguments.leaves[place].shape[dim]

    @property
    def num_samples(self) -> int:
        if self._spec.batch_dims:
            return self.rows
        given = *self._given[0], *self._given[1].values(), *self._inputs
        return next((each.size(0) for each in given if isinstance(each, Tensor) and each.dim()), 1)

    @property
    def _spec(self) -> ShardingSpec:
        assert self.signature.sharding_spec is not None
        return self.signature.sharding_spec

    # Shardability checks

    @property
    def is_check_due(self) -> bool:
        """Whether a scheduled shardability check is due. A peer that is far behind only needs to know that it may skip the pass."""
        signature = self.signature
        if self.is_far_behind and signature.sharding_spec is not None and signature.sharding_spec.structure is not None:
            return False
        return signature.costs.num_calls >= signature.due and not signature.must_replicate

    def run_due_check(self, scheduler: CheckScheduler) -> None:
        """Run the check that `is_check_due` asks for, or postpone it on all peers."""
        signature = self.signature
        module = self._module
        is_training = self.is_training
        if scheduler.is_free(signature, module, is_training=is_training):
            self._run_check(is_free=True)
        elif self._repeats_shards or scheduler.admits(self.communicator, signature, module, is_training=is_training):
            self._run_check()
        else:
            signature.postpone()

    @property
    def _repeats_shards(self) -> bool:
        """Whether the script restored the generator to repeat a checked pass. Only a checked pass can do that, so the check can't wait."""
        rng_record = None if self.signature.uses_rng is False else self._rng_history.find(self._rng_state)
        return rng_record is not None and rng_record.seeds is not None

    def _recheck(self, required_samples: Sequence[int] = ()) -> bool:
        """Run a check that must precede the next shard, and return whether it passed."""
        if self._is_over_budget:
            return False
        self._run_check(required_samples)
        return not self._spec.obstacle

    @property
    def _is_over_budget(self) -> bool:
        """Whether the time budget for checks is overdrawn. This peer then vetoes a pass that needs one, so all peers replicate it."""
        return self.communicator.is_up_to_date and not (
            self.communicator.budget.allows(time.monotonic()) or self._repeats_shards
        )

    def _run_check(self, required_samples: Sequence[int] = (), *, is_free: bool = False) -> None:
        """Run a shardability check, and store its outcome in the call signature.

        Args:
            required_samples: Samples that the gradient comparison must include.
            is_free: Whether the check is exempt from the time budget.
        """
        assert self._arguments is not None
        signature = self.signature
        before = self.signature.sharding_spec
        profiler = self.communicator.profiler
        began = time.monotonic()
        # Another check precedes the first pass with a changed model or batch, so its failure says little about earlier passes.
        is_routine = before is not None and not before.obstacle and self.rows <= GROWTH * before.num_rows
        is_routine &= not (is_free or required_samples or signature.recheck_policy.is_urgent)
        with self.communicator.inside("trials"):
            check = ShardabilityCheck(
                self._module, self._arguments, lambda given: _call(self._module, given), profiler.min_batch_norm
            )
            sharding_spec = check.run(before, required_samples)
            with OutputAttributes(self._module, sharding_spec.attributes).hidden():
                watch = None if sharding_spec.obstacle else StateWatcher(self._inventory.layers)
        seconds = time.monotonic() - began
        costs = signature.costs
        if self.communicator.is_up_to_date and not is_free:  # a fast-forward runs the checks of many steps in a burst
            self.communicator.budget.spend(seconds)
        is_same = sharding_spec.shards_like(before)
        if is_same and before is not None:
            sharding_spec = sharding_spec._replace(num_rows=max(sharding_spec.num_rows, before.num_rows))
        if sharding_spec.obstacle != CONSTANT_OUTPUTS:
            if sharding_spec.obstacle and signature.first_unchecked_step is not None:
                message = RECHECK_FAILED.format(signature.label, sharding_spec.obstacle, signature.first_unchecked_step)
                if is_routine and sharding_spec.obstacle == MIXES_SAMPLES:
                    set_exit_code(ExitCode.INCOMPLETE)  # an exception would keep the script from saving its model
                    message += ", so the exit code will be 9. Combine samples in the loop, outside of the model"
                self.communicator.announce(message)
            signature.first_unchecked_step = None
        signature.learn(sharding_spec)
        signature.was_checked_on_zeros = self.communicator.has_zeros
        switches = None if watch is None else watch.switches(self._arguments.leaves, sharding_spec.counters)
        signature.recheck_policy.record_check(
            costs.num_calls, costs.forward + costs.backward, seconds, switches, is_same=is_same
        )
        if watch is not None:
            signature.recheck_policy.observe_values(costs.num_calls, self._watched_scalars(watch))
        if not is_same:
            self._shards = None
        self._is_checked = True
        self._find_batch_size()

    def _watched_scalars(self, watch: StateWatcher) -> dict[Hashable, object]:
        """Return the scalars that the model could branch on: its attributes, outer variables and scalar arguments."""
        assert self._arguments is not None
        numbers = watch.numbers(self._spec.counters)
        # Hugging Face's Trainer passes the number of tokens, which differs between batches and only scales the loss.
        num_tokens = self._given[1].get("num_items_in_batch")
        for place, leaf in enumerate(self._arguments.leaves):
            if type(leaf) is Tensor and leaf.is_cpu and not leaf.dim() and leaf is not num_tokens:
                numbers[place] = leaf.item()
            elif isinstance(leaf, int | float):
                numbers[place] = leaf
        return numbers

    def _needs_recheck(self, watch: StateWatcher) -> bool:
        """Return whether the check must be repeated, because a flag changed, the batch grew, or a periodic check is due."""
        assert self._arguments is not None
        recheck_policy = self.signature.recheck_policy
        costs = self.signature.costs
        sharding_spec = self._spec
        recheck_policy.observe_options(watch.switches(self._arguments.leaves, sharding_spec.counters))
        recheck_policy.observe_values(costs.num_calls, self._watched_scalars(watch))
        if recheck_policy.is_urgent or self.rows > GROWTH * sharding_spec.num_rows:
            return True
        is_due = recheck_policy.is_due(costs.num_calls, costs.forward + costs.backward)
        return is_due and self.communicator.budget.allows(time.monotonic(), recheck_policy.last_check_seconds)

    def _check_graph(self, shard: Shard) -> None:
        """Repeat the check if the size of the shard's autograd graph suggests that the model took another branch.

        Raises:
            NotShardable: If the shard is unusable, and the forward pass must be replicated.
        """
        before = self._spec
        shards = self._shards
        self.signature.recheck_policy.observe_graph(self.signature.costs.num_calls, shard.num_nodes, len(shard.rows))
        if self.signature.recheck_policy.is_urgent and shards is not None:
            if self._is_over_budget:
                shards.undo()
                raise NotShardable("")  # no obstacle, so only this call is replicated
            self._run_check()
            if not self._spec.shards_like(before) or self._spec.counts.keys() != before.counts.keys():
                shards.undo()
                raise NotShardable(RESULTS)

    # Replicated forward passes

    def _start_fingerprint(self) -> Callable[[], Fingerprint]:
        return start_fingerprint(self.communicator.settings, self._inventory.parameters, self._inputs)

    @cached_property
    def _inventory(self) -> ModuleInventory:
        return ModuleInventory(self._module)

    def wait_for_device(self) -> None:
        if self._spec.batch_dims:  # otherwise it can't be sharded, and the planner does not need its duration
            synchronize(self._device)

    def stopwatch(self) -> Stopwatch:
        return Stopwatch(self._device)

    @property
    def is_pure(self) -> bool:
        # Activation checkpointing repeats a call without gradients, and needs the script's own generator to get the same noise.
        return self._spec.structure is not None and (self.is_training or not self._spec.uses_rng) and not self._repeated

    def ran_unchanged(self, entry: LogEntry) -> bool:
        # In the checkpoints of 0.3.0 and earlier, output attributes are side effects.
        if not self._spec.attributes:
            return False
        if entry.position != self.position:
            return entry.position <= (*self.position, OUTPUTS_INDEX)
        try:
            return unpack(split(entry.data)[0])[1] is None  # `run_replicated` adds a flag
        except ValueError, IndexError:
            return False

    @property
    def can_shard_submodules(self) -> bool:
        is_generating = self._arguments is None and not self.is_training  # with a cache, in many short calls
        may_be_shardable = self._spec.obstacle in ("", ONE_SAMPLE, CONSTANT_OUTPUTS, UNCHECKED)
        needs_generator = self._repeated is not None and self._repeated.seeds is None
        return bool(own_children(self._module)) and not (is_generating or may_be_shardable or needs_generator)

    @cached_property
    def _rng_state(self) -> int:
        """A hash of the random generator's state before the forward pass."""
        return rng_state_hash(self._device)

    @cached_property
    def _repeated(self) -> RngRecord | None:
        """The earlier forward pass that started from the same generator state, and whose random numbers must be repeated."""
        return None if self.signature.uses_rng is False else self._rng_history.find(self._rng_state)

    @property
    def _seeds(self) -> CallSeeds:
        """The random seeds of this forward pass, which are equal on all peers."""
        if self._repeated is not None and self._repeated.seeds is not None:
            return self._repeated.seeds
        seed = seed_from_generator() if self.signature.uses_rng else number_of(torch.initial_seed(), self.position)
        return CallSeeds(seed, self.communicator.profiler.steps if self._spec.uses_batch_statistics else None)

    def _record_rng_use(self, seeds: CallSeeds, shard_ranges: Sequence[range] = ()) -> None:
        """Record the seeds and advance the script's generator, if this forward pass uses random numbers."""
        if self.signature.uses_rng or self._repeated:
            if not self._repeated:
                self._rng_history.add(self._rng_state, RngRecord(seeds, shard_ranges))
            advance(self._device, seeds.seed)

    def run_unchanged(self) -> Any:
        repeated = self._repeated
        if repeated is not None and repeated.seeds is not None and not self.can_shard_submodules:
            return self._repeat(repeated.shard_ranges)
        result = self._run_timed() if self._is_estimated else _call(self._module, self._given)
        may_draw = not (repeated or self.can_shard_submodules or self.signature.uses_rng is False)
        if may_draw and rng_state_hash(self._device) != self._rng_state:
            self._rng_history.add(self._rng_state, RngRecord())
        return result

    @property
    def _is_estimated(self) -> bool:
        """Whether to time this pass, because the next one requests the first check and needs an estimate of its duration."""
        return self.signature.is_unchecked and self.signature.costs.num_calls + 1 >= self.signature.due

    def _run_timed(self) -> Any:
        """Run the forward pass unchanged, and record its duration."""
        synchronize(self._device)
        began = time.monotonic()
        result = _call(self._module, self._given)
        synchronize(self._device)
        self.signature.unchecked_seconds = time.monotonic() - began
        return result

    def _repeat(self, shard_ranges: Sequence[range]) -> Any:
        """Compute all shards of an earlier forward pass on this peer, so that each sample gets the same random numbers again."""
        result = MISSING
        if len(shard_ranges) > 1 and shard_ranges[-1].stop == self.rows and not self._spec.obstacle and self.prepare():
            with suppress(NotShardable):
                result = self._assemble([self.shard(rows)[0] for rows in shard_ranges], shard_ranges, {})
        return self._run_seeded() if result is MISSING else result

    def _run_seeded(self) -> Any:
        """Compute the full batch with a private random seed, so that a peer that skips this pass keeps the same generator state."""
        seeds = self._seeds
        first = next_node_number()
        with seeded_rng(self._device, number_of(seeds.seed, 0)):
            result = _call(self._module, self._given)
        self.signature.recheck_policy.observe_graph(
            self.signature.costs.num_calls, next_node_number() - first, self.rows
        )
        self._record_rng_use(seeds)
        return result

    def run_replicated(self) -> tuple[Any, bytes]:
        attributes = OutputAttributes(self._module, self._spec.attributes)
        before = attributes.values()
        result = self._run_seeded() if self.is_training else _call(self._module, self._given)
        assert self._arguments is not None
        try:
            tree = flatten_tree(attributes.full_output(result, before), objects=True)
            structure = OutputStructure.of(tree, self._arguments)
        except OpaqueValue:
            return result, pack([], False)
        tensors = tensors_of(tree)
        chosen = self._select_eager_outputs(structure, [each.nbytes for each in tensors])
        if not self.signature.costs.num_sharded:
            self.signature.costs.result_bytes = float(
                sum(each.nbytes for each, is_eager in zip(tensors, chosen, strict=True) if is_eager)
            )
        is_usual = self._spec.structure is not None and structure.matches(self._spec.structure)
        return result, pack(
            [describe(each, is_eager=is_eager) for each, is_eager in zip(tensors, chosen, strict=True)], is_usual
        )

    def _select_eager_outputs(self, structure: OutputStructure, sizes: Sequence[int]) -> list[bool]:
        """Return for each output whether it is small enough to be sent immediately."""
        in_objects = {number for number, place in enumerate(structure.places) if place in structure.tree.in_objects}
        return select_eager_outputs(sizes, in_objects, is_training=self.is_training)

    # Sharded forward passes

    def _make_shards(self) -> ShardRunner | None:
        """Return the object that computes shards, or None if the module has hooks or runs under `functional_call`."""
        assert self._arguments is not None
        if self._shards is None:
            shards = ShardRunner(
                self._module,
                self._inventory,
                self._arguments,
                self._spec,
                self.rows,
                self._seeds,
                self.communicator.profiler,
                has_snapshot=not self.is_far_behind,
            )
            if has_hooks(shards.layers, shards.parameters):
                self.signature.refuse(HOOKS)
            elif not self._inventory.is_functional:
                self._shards = shards
        return self._shards

    def prepare(self) -> bool:
        assert self._arguments is not None
        if self.rows in self._arguments.lengths:
            return False
        if (shards := self._make_shards()) is None:
            return False
        may_need_check = not (self._is_checked or self.is_far_behind)
        if may_need_check and self._needs_recheck(shards.watch) and not self._recheck():
            return False
        if "mean" in self._spec.merge_rules and not self._find_sample_weights(self._arguments.leaves):
            return False
        return bool(self._spec.num_rows) and self.rows == shards.size and self._make_shards() is not None

    def _find_sample_weights(self, leaves: list[Any]) -> bool:
        """Determine the weight of each sample in a mean, such as its share of the tokens, and return whether that succeeded.

        If the candidate counting rules disagree on this batch, one more check tries to tell them apart.
        """
        for is_last in (False, True):
            self._sample_weights, disagreement = counts.weights_of(self._spec.counts, leaves, self._spec.batch_dims)
            if float(disagreement.max()) <= AGREEMENT:
                break
            if is_last:  # otherwise every forward pass would trigger a check
                self.signature.refuse(UNKNOWN_MEAN_WEIGHTS)
            if is_last or not self._sample_weights.any():
                return False
            order = disagreement.argsort(stable=True).tolist()
            if not self._recheck([order[-1], order[0], order[-2]]):
                return False
        return True

    def shard(self, rows: range) -> tuple[bytes, bool]:
        sharding_spec = self._spec
        assert self._shards is not None
        assert sharding_spec.structure is not None
        shard = self._shards.compute_and_keep(rows)
        fraction = len(rows) / self.rows
        self._check_graph(shard)
        pairs = list(zip(shard.results, sharding_spec.merge_rules, strict=True))
        if any(
            isinstance(merge_rule, int) and (result.dim() <= merge_rule or result.shape[merge_rule] % len(rows))
            for result, merge_rule in pairs
        ):
            self._shards.undo()
            raise NotShardable(RESULTS)
        sizes = [
            result.nbytes // len(rows) * self.rows if isinstance(merge_rule, int) else result.nbytes
            for result, merge_rule in pairs
        ]
        share = (
            float(self._shards.slice_of(self._sample_weights, 0, rows).sum())
            if "mean" in sharding_spec.merge_rules
            else 0.0
        )
        results: list[PackedResult] = []
        for (result, merge_rule), is_eager in zip(
            pairs, self._select_eager_outputs(sharding_spec.structure, sizes), strict=True
        ):
            fits_float32 = result.dtype in (torch.float32, torch.bfloat16, torch.float16, torch.bool)
            if not (is_eager or fits_float32) or result.is_complex():
                self._shards.undo()
                raise NotShardable("it has large outputs that float32 can't represent")
            if isinstance(merge_rule, int):
                dim = merge_rule
            else:
                dim = SAME if merge_rule == "same" or len(results) in sharding_spec.constant_means else ADDED
            results.append(describe(result, is_eager=is_eager, dim=dim, weight=weight_of(merge_rule, share, fraction)))
        if shard.statistics:
            vector = self._shards.statistics.to_vector(shard.statistics, self._shards.device)
            results.append(describe(vector, is_eager=True, dim=ADDED, weight=fraction))
        results = self._shards.download(results)
        checked = (each.value for each in results if each.weight and each.dtype.is_floating_point)
        data = pack(results, [self._shards.seeds.shuffle])
        has_nan = any(each is not None and each.isnan().any() for each in checked)
        return data, not has_nan

    def take(self, entry: LogEntry) -> Any:
        sources = {rows: entry.sources[shard] for shard, rows in rows_of(entry.shard_sizes).items()}
        try:
            data = split(entry.data)
        except ValueError:
            return MISSING
        return self._assemble(data, [*sources] or [range(self.rows)], sources)

    def _assemble(self, data: Sequence[bytes], shard_ranges: Sequence[range], sources: dict[range, int]) -> Any:
        """Merge the serialized outputs of all shards into the value that the module would have returned.

        Args:
            data: The serialized outputs of each shard.
            shard_ranges: The sample range of each shard.
            sources: The peer that computed each shard. Empty if the pass was not distributed.

        Returns:
            The module's result, or `MISSING` if the outputs are invalid, incomplete or inconsistent.
        """
        structure = self._spec.structure
        is_up_to_date = self.communicator.is_up_to_date
        is_sharded = bool(sources) or len(shard_ranges) > 1
        try:
            unpacked = [unpack(each) for each in data]
        except ValueError:
            return MISSING
        if structure is None or len(unpacked) != len(shard_ranges):
            return MISSING
        # `extra` is [shuffle seed] for a shard. For a replicated pass, it is whether the outputs have the expected structure.
        if not all(extra and extra == unpacked[0][1] for _, extra in unpacked):
            return MISSING
        shards = self._make_shards()
        if shards is None:
            return MISSING
        if self.is_far_behind and is_sharded:  # drop the running statistics, which arrive later with the model state
            unpacked = [(results[: len(structure.places)], extra) for results, extra in unpacked]
        count = len(structure.places)
        if is_sharded and not self.is_far_behind and shards.statistics.tensors:
            count += 1  # the running statistics follow the outputs, as one vector
        if any(len(results) != count for results, _ in unpacked):
            return MISSING
        columns = list(zip(*(results for results, _ in unpacked), strict=True))
        if any(each.is_eager and each.value is None for column in columns for each in column):
            if is_up_to_date:
                return MISSING
            self.communicator.has_zeros = True
        if not all(_can_merge(column, shard_ranges) for column in columns):
            self.signature.refuse(RESULTS)
            return MISSING
        match unpacked[0][1]:
            case [int(shuffle)]:
                shards.seeds = shards.seeds._replace(shuffle=shuffle % (1 << 63))
            case _ if is_sharded:
                shards.seeds = shards.seeds._replace(shuffle=None)
        if sources and self.signature.first_unchecked_step is None and not self._is_checked:
            self.signature.first_unchecked_step = self.communicator.profiler.steps + 1
        self._record_rng_use(shards.seeds, shard_ranges)
        shards.kept = {
            rows: shard for rows, shard in shards.kept.items() if sources.get(rows) == self.communicator.slot
        }
        call = ShardedCall(self.communicator, self._pending, self.signature, shards, sources, shard_ranges)
        if count > len(structure.places):
            shards.statistics.load_vector(_merge(columns.pop()))
        assert self._arguments is not None
        tensors = [  # a `LazyResult` can't take on a tensor subclass, so gather such outputs now
            each.materialize() if isinstance(each, LazyResult) and not structure.is_plain(number) else each
            for number, each in enumerate(self._attach_outputs(call, columns))
        ]
        result = structure.build(tensors, self._arguments)
        if self._spec.attributes:
            result, values = result
            # Code that runs on only one peer, such as a check, can reach an attribute, and could not gather it.
            tree = flatten_tree(values)
            shards.attributes.assign(
                tree.build([each.materialize() if isinstance(each, LazyResult) else each for each in tree.leaves])
            )
        if not self._spec.fills_input_dict:
            return result
        filled = self._given[0][0]
        for key in filled.keys() - result.keys():
            del filled[key]
        filled.update(result)
        return filled

    def _attach_outputs(self, call: ShardedCall, columns: Sequence[Sequence[PackedResult]]) -> list[Tensor]:
        """Return the full-batch outputs as tensors in the script's graph. `columns[i][j]` is output i of shard j."""
        sharding_spec = self._spec
        results: dict[int, Tensor] = {}
        tokens: dict[int, list[Tensor]] = {}
        token = call.token([each for each in self._inputs if each.requires_grad])
        earlier = set().union(*sharding_spec.output_dependencies.values())
        needs = {
            number: sharding_spec.output_dependencies.get(number, ())
            for number in range(len(columns))
            if number not in sharding_spec.output_aliases
        }
        for number in [*(each for each in needs if not needs[each]), *sharding_spec.output_dependencies]:
            column = columns[number]
            first = columns[number][0]
            device = torch.device("cpu") if number in sharding_spec.on_host else call.shards.device
            before = [*token, *(each for other in needs[number] for each in tokens[other])]
            if not first.requires_grad:
                before = []
            weights = {rows: each.weight for rows, each in zip(call.shard_ranges, column, strict=True)}
            output = ShardedOutput(partial(_result_of, number), first.dim, weights)
            if first.is_eager:
                value = upload(call.shards.in_batch_order(_merge(column), first.dim, call.shard_ranges), device)
                results[number] = call.attach(before, output, value)
                tokens[number] = call.dependency_token(token, output, results[number]) if number in earlier else []
            else:
                self._unread.add(call)
                if self.is_far_behind and len(column) == 1 and not first.shape[0] % self.rows:
                    output = output._replace(dim=0)  # so that computing the loss allocates no full-size zeros
                like = torch.empty(_merged_shape(column), dtype=first.dtype, device="meta")
                results[number] = lazy = LazyResult.make(call, before, output, like, device)
                tokens[number] = lazy.tokens[1:]
        return [results[sharding_spec.output_aliases.get(number, number)] for number in range(len(columns))]


def _result_of(number: int, shard: Shard) -> Tensor:
    return shard.results[number]


def _merged_shape(column: Sequence[PackedResult]) -> list[int]:
    """Return the full-batch shape of an output, given its value in each shard."""
    shape = list(column[0].shape)
    dim = column[0].dim
    if dim >= 0:
        shape[dim] = sum(each.shape[dim] for each in column)
    return shape


def _can_merge(column: Sequence[PackedResult], shard_ranges: Sequence[range]) -> bool:
    """Return whether the shards' versions of one output are consistent, so that they can be merged."""
    first = column[0]
    dim = column[0].dim
    layout = first.dtype, dim, first.is_eager, first.requires_grad, len(first.shape)
    for each, rows in zip(column, shard_ranges, strict=True):
        if (each.dtype, each.dim, each.is_eager, each.requires_grad, len(each.shape)) != layout:
            return False
        for axis, (size, first_size) in enumerate(zip(each.shape, first.shape, strict=True)):
            # The batch dimension must be proportional to the number of samples.
            fits = size * len(shard_ranges[0]) == first_size * len(rows) if axis == dim else size == first_size
            if not fits:
                return False
        if dim != SAME or each is first:
            continue
        if each.value is not None and first.value is not None and not torch.equal(each.value, first.value):
            return False
    return True


def _merge(column: Sequence[PackedResult]) -> Tensor:
    """Merge the shards' versions of one output. Return zeros if the log no longer has their values."""
    first = column[0]
    values = [each.value for each in column if each.value is not None]
    if len(values) < len(column):
        return torch.zeros(_merged_shape(column), dtype=first.dtype, device="cpu")
    if first.dim != ADDED:
        return torch.cat(values, first.dim) if first.dim >= 0 else values[0].clone()
    total = torch.zeros(first.shape, dtype=torch.float64, device="cpu")
    for each, value in zip(column, values, strict=True):
        if each.weight:  # the mean of a shard without tokens is NaN
            total += each.weight * value.double()
    return total.to(first.dtype)
