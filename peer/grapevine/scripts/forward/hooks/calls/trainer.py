"""Distributes the micro-batches of a Hugging Face `Trainer` step among the peers.

With gradient accumulation, this gives a speedup even at batch size 1. The patched `training_step` only collects the micro-batches.
After the last one, the step runs as one `ShardableCall` whose samples are the micro-batches. Every peer loads all of them, so `Trainer`
counts their tokens as it does on a single machine.
"""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.calls.dispatch import MISSING, ShardableCall, rows_of, size_of
from grapevine.scripts.forward.hooks.checks.watch import StateWatcher
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.profile.sharding_spec import HOOKS, NotShardable, ShardingSpec, side_effect
from grapevine.scripts.forward.hooks.profile.signatures import CallSignature
from grapevine.scripts.forward.hooks.reduction.gradient_layout import Gradients
from grapevine.scripts.forward.hooks.reduction.gradients import BackwardPass, PendingGradients, captured
from grapevine.scripts.forward.hooks.tensors.call_context import has_hooks, seeded_rng
from grapevine.scripts.forward.hooks.tensors.digests import number_of, start_fingerprint
from grapevine.scripts.forward.hooks.tensors.inventory import ModuleInventory
from grapevine.scripts.forward.hooks.tensors.packing import describe, on_host, pack, unpack
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.messages import LogEntry, split
from grapevine.scripts.runtime.devices.timing import Stopwatch
from grapevine.system.torch_internals import tensor_leaves
from grapevine.training.devices import synchronize

#: A trainer accumulates metrics in attributes whose names contain one of these words. Their changes are sent with the loss.
METRIC_WORDS: Final = ("metric", "total_train_tokens")
#: With this many micro-batches per step, they are always distributed among the peers instead of being sharded one by one.
MANY_MICRO_BATCHES: Final = 8

#: The first step often fills a cache, so the second one is a shardability check too.
CHECKED_STEPS: Final = 2

#: A change of a metric: (key path, operation, value). The operations are "add", "extend", "set" and "mirror".
#: "mirror" sets the metric to a one-element list that holds a counter. Its value is the key path of that counter.
Change = tuple[list[str], str, Any]


def should_distribute_micro_batches(trainer: Any) -> bool:
    """Return whether to distribute entire micro-batches, rather than shard each of them."""
    count = trainer.args.gradient_accumulation_steps
    return bool(count >= 2 and count >= min(trainer.args.per_device_train_batch_size, MANY_MICRO_BATCHES))


def _flatten_metrics(values: Mapping[str, Any], keys: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the key path and the value of each leaf in nested dicts."""
    for key, value in values.items():
        if isinstance(value, dict):
            yield from _flatten_metrics(value, (*keys, key))
        else:
            yield (*keys, key), value


def _is_metric(value: Any) -> bool:
    """Return whether a value consists only of numbers, lists and dicts with string keys."""
    if isinstance(value, dict):
        return all(isinstance(key, str) for key in value) and all(map(_is_metric, value.values()))
    if isinstance(value, list):
        return all(map(_is_metric, value))
    return type(value) in (int, float)


class TrainerStep(ShardableCall):
    """The forward and backward passes of one `Trainer` step, sharded by micro-batch.

    Args:
        communicator: The interface to the other peers.
        pending: The gradients that await the next all-reduce.
        signature: The call signature of this trainer's steps.
        trainer: The `Trainer`.
        step: Its original `training_step`.
        batches: The arguments of `training_step` for each micro-batch.
    """

    def __init__(
        self,
        communicator: Communicator,
        pending: PendingGradients,
        signature: CallSignature,
        trainer: Any,
        step: Callable[..., Tensor],
        batches: Sequence[tuple[Any, ...]],
    ) -> None:
        self._inputs = tensor_leaves([dict(each[1]) if isinstance(each[1], Mapping) else each[1] for each in batches])
        name = f"{signature.number} {number_of([tuple(each.shape) for each in self._inputs])}"
        super().__init__(communicator, signature, name, len(batches), max(size_of(self._inputs), 1), is_training=True)
        self._pending = pending
        self._trainer = trainer
        self._step = step
        self._batches = batches
        self._model: nn.Module = batches[0][0]
        self._parameters = list(self._model.parameters())
        self._trained = [each for each in self._parameters if each.requires_grad]
        self._metric_names = [
            name
            for name, value in vars(trainer).items()
            if any(word in name for word in METRIC_WORDS) and _is_metric(value)
        ]
        self._own: dict[range, Gradients] = {}
        self._is_check_due = signature.costs.num_calls >= signature.due
        self._model.train()

    def _start_fingerprint(self) -> Callable[[], Fingerprint]:
        return start_fingerprint(self.communicator.settings, self._parameters, self._inputs)

    def wait_for_device(self) -> None:
        synchronize(self._parameters[0].device)

    def stopwatch(self) -> Stopwatch:
        return Stopwatch(self._parameters[0].device)

    @property
    def is_pure(self) -> bool:
        return self.signature.sharding_spec is not None and not self.signature.sharding_spec.obstacle

    @property
    def can_shard_submodules(self) -> bool:
        # The forward passes inside need no check if the first steps show that micro-batches can be distributed.
        return not self.is_pure and self.signature.costs.num_calls > CHECKED_STEPS

    def _watch(self) -> StateWatcher:
        """Take a snapshot of the model and the trainer, except for the trainer's metrics."""
        return StateWatcher(ModuleInventory(self._model).layers, objects=[self._trainer], ignored=self._metric_names)

    def _run(self, number: int) -> Tensor:
        """Run one micro-batch, and return its loss."""
        model, inputs, *rest = self._batches[number]
        return self._step(model, copy.copy(inputs), *rest)  # a trainer may take the labels out

    def run_unchanged(self) -> Tensor:
        """Run all micro-batches on this peer. If a shardability check is due, verify that they change only gradients and metrics."""
        if not self._is_check_due:
            return sum(map(self._run, range(1, self.rows)), self._run(0))
        watch = self._watch()
        buffers = [(each, each.clone()) for each in self._model.buffers()]
        loss = sum(map(self._run, range(1, self.rows)), self._run(0))
        changed = self._find_change(watch) or ("" if all(torch.equal(*pair) for pair in buffers) else "a buffer")
        if has_hooks(ModuleInventory(self._model).layers, self._parameters):
            self.signature.learn(ShardingSpec(HOOKS))
        else:
            self.signature.learn(ShardingSpec(side_effect(f"changes {changed}") if changed else ""))
        return loss

    def _find_change(self, watch: StateWatcher) -> str:
        """Return the name of something besides gradients and plain metrics that the micro-batches changed, or an empty string."""
        return watch.find_change(may_renew=True) or ("" if self._has_plain_metrics() else "the trainer's metrics")

    def _has_plain_metrics(self) -> bool:
        return all(_is_metric(getattr(self._trainer, name)) for name in self._metric_names)

    def _compute(self, rows: range) -> tuple[Tensor, list[Change]]:
        """Run these micro-batches. Return their total loss, and their changes to the trainer's metrics."""
        losses = []
        changes: list[Change] = []
        for number in rows:
            before = copy.deepcopy(
                dict(_flatten_metrics({name: getattr(self._trainer, name) for name in self._metric_names}))
            )
            with seeded_rng(self._parameters[0].device, number_of(torch.initial_seed(), self.position, number)):
                losses.append(self._run(number))
            if self._has_plain_metrics():
                changes += _changes(
                    before, dict(_flatten_metrics({name: getattr(self._trainer, name) for name in self._metric_names}))
                )
        return sum(losses[1:], losses[0]), changes

    def run_replicated(self) -> tuple[Tensor, bytes]:
        loss, changes = self._compute(range(self.rows))
        return loss, pack([describe(loss, is_eager=True)], changes)

    def prepare(self) -> bool:
        return not has_hooks(ModuleInventory(self._model).layers, self._parameters)

    @contextmanager
    def _isolated(self, gradients: Gradients) -> Iterator[None]:
        """Redirect gradients from `.grad` to `gradients` inside a `with` block, and restore the trainer's metrics afterwards."""
        metrics = {name: copy.deepcopy(getattr(self._trainer, name)) for name in self._metric_names}
        try:
            with captured(self._trained, gradients), torch.enable_grad():
                yield
        finally:
            vars(self._trainer).update(metrics)

    def shard(self, rows: range) -> tuple[bytes, bool]:
        watch = self._watch()
        with self._isolated(self._own.setdefault(rows, {})):
            loss, changes = self._compute(rows)
            changed = self._find_change(watch)
        if changed:
            watch.undo_shard()
            raise NotShardable(side_effect(f"changes {changed}"))
        (packed,) = on_host([describe(loss, is_eager=True)])
        return pack([packed], changes), packed.value is not None and not packed.value.isnan()

    def take(self, entry: LogEntry) -> Any:
        """Apply the metric changes of all shards, queue the gradients for the all-reduce, and return the total loss or `MISSING`."""
        try:
            unpacked = [unpack(each) for each in split(entry.data)]
            losses = [results[0].value for results, _ in unpacked if results[0].value is not None]
        except ValueError, IndexError:
            return MISSING
        if not losses or len(losses) < len(unpacked):
            return MISSING
        for _, changes in unpacked:
            _apply_changes(self._metric_names, vars(self._trainer), changes)
        sources = {rows: entry.sources[shard] for shard, rows in rows_of(entry.shard_sizes).items()}

        def add(peer: int, gradients: Gradients) -> None:
            for rows in (rows for rows, source in sources.items() if source == peer):
                if (computed := self._own.pop(rows, None)) is None:
                    with self._isolated(gradients):
                        self._compute(rows)
                for key, gradient in (computed or {}).items():
                    gradients[key] = gradients[key].add_(gradient) if key in gradients else gradient

        if sources:
            if self.communicator.is_up_to_date:
                add(self.communicator.slot, self._pending.own)
            counts = {
                peer: sum(len(rows) for rows in sources if sources[rows] == peer) for peer in sorted(sources.values())
            }
            self._pending.add(BackwardPass(self.signature, self._trained, counts, (), 0, add))
        else:
            self._pending.add_zeros(self._trained)
        return sum(losses[1:], losses[0]).to(self._trainer.args.device)


def _changes(before: Mapping[tuple[str, ...], Any], after: Mapping[tuple[str, ...], Any]) -> list[Change]:
    """Return the operations that turn the metrics `before` into those `after`."""
    counters = {
        keys: value for keys, value in after.items() if not isinstance(value, list) and value != before.get(keys, 0)
    }
    changes: list[Change] = [(list(keys), "add", value - before.get(keys, 0)) for keys, value in counters.items()]
    for keys, value in after.items():
        old = before.get(keys, [])
        if not isinstance(value, list) or value == old:
            continue
        counter = next((each for each in counters if value == [counters[each]]), None)
        if counter:
            changes.append((list(keys), "mirror", list(counter)))
        elif value[: len(old)] == old:
            changes.append((list(keys), "extend", value[len(old) :]))
        else:
            changes.append((list(keys), "set", value))
    return changes


def _apply_changes(names: Sequence[str], attributes: dict[str, Any], changes: Sequence[Change]) -> None:
    """Apply metric changes to a trainer's attributes. Changes to attributes outside `names` are ignored."""

    def place(keys: Sequence[str]) -> dict[str, Any]:
        found = attributes
        for key in keys[:-1]:
            found = found[key] if hasattr(found, "default_factory") else found.setdefault(key, {})
        return found

    for keys, how, value in changes:
        if keys[0] not in names or (how == "mirror" and value[0] not in names):
            continue
        owner = place(keys)
        key = keys[-1]
        if how == "mirror":
            owner[key] = [place(value)[value[-1]]]
        elif how == "set":
            owner[key] = value
        else:
            owner[key] = owner.get(key, 0 if how == "add" else []) + value
