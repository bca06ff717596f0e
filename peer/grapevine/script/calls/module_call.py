"""One call of a module, as `Work`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn

from grapevine.calls.fingerprints import Fingerprint
from grapevine.calls.messages import Entry, split
from grapevine.script.calls import counts
from grapevine.script.calls.digests import fingerprint, number_of
from grapevine.script.calls.divided import DividedCall, Output
from grapevine.script.calls.exchanges import Exchanges
from grapevine.script.calls.gradients import PendingGradients
from grapevine.script.calls.kinds import Kind
from grapevine.script.calls.later import Later
from grapevine.script.calls.packing import ADDED, SAME, Packed, describe, on_host, pack, travelling, unpack
from grapevine.script.calls.recipe import HOOKS, ONE_ROW, RESULTS, UNCLEAR, Recipe
from grapevine.script.calls.shards import Shard, Shards
from grapevine.script.calls.surroundings import has_hooks, own_random
from grapevine.script.calls.transfers import synchronize, upload
from grapevine.script.calls.trees import Form, Opaque, Tree, take_apart, tensors_of
from grapevine.script.calls.trial import Trial, weight_of
from grapevine.script.calls.unread import UnreadCalls
from grapevine.script.calls.work import MISSING, Contradicted, Work, rows_of, size_of

#: The ways to count agree if no row differs by more.
AGREEMENT: Final = 1e-9
#: Options that have had so many combinations are data, and cause no further trials.
MAX_SWITCHES: Final = 16


def _call(module: nn.Module, arguments: Any) -> Any:
    return nn.Module._wrapped_call_impl(module, *arguments[0], **arguments[1])  # type: ignore[no-untyped-call]


class ModuleCall(Work):
    """given: (args, kwargs). arguments: their tree; None if they contain other objects than tensors and plain values."""

    def __init__(
        self,
        exchanges: Exchanges,
        pending: PendingGradients,
        unread: UnreadCalls,
        kind: Kind,
        module: nn.Module,
        given: Any,
        arguments: Tree | None,
        *,
        is_training: bool,
    ) -> None:
        self._inputs = [] if arguments is None else tensors_of(arguments)
        name = f"{kind.number} {[tuple(each.shape) for each in self._inputs if not each.is_nested]}"
        super().__init__(exchanges, kind, name, 1, max(size_of(self._inputs), 1), is_training=is_training)
        self._pending, self._module, self._given, self._arguments = pending, module, given, arguments
        self._unread = unread
        self._shards: Shards | None = None
        self._weights = torch.zeros(0)  # of each row in a mean
        self._find_rows()

    def _find_rows(self) -> None:
        if self._arguments is not None and self.kind.recipe is not None and self.kind.recipe.cuts:
            place, dim = next(iter(self.kind.recipe.cuts.items()))
            self.rows = self._arguments.leaves[place].shape[dim]

    @property
    def _recipe(self) -> Recipe:
        assert self.kind.recipe is not None
        return self.kind.recipe

    def run_trial(self, first_rows: Sequence[int] = ()) -> None:
        assert self._arguments is not None
        with self.exchanges.inside("trials"):
            recipe = Trial(self._module, self._arguments, lambda arguments: _call(self._module, arguments)).run(
                self.kind.recipe, first_rows
            )
        self.kind.learn(recipe)
        self._shards = None
        self._find_rows()

    def _fingerprint(self) -> Fingerprint:
        parameters = self._shards.parameters if self._shards else list(self._module.parameters())
        return fingerprint(self.exchanges.settings, parameters, self._inputs)

    def wait_for_device(self) -> None:
        if self._recipe.cuts:  # otherwise its time is of no use
            synchronize(next(self._module.parameters()).device)

    @property
    def is_pure(self) -> bool:
        # Activation checkpointing repeats a call without gradients, and needs the script's own generator to get the same noise.
        return self._recipe.form is not None and (self.is_training or not self._recipe.draws)

    @property
    def has_parts(self) -> bool:
        is_generating = self._arguments is None and not self.is_training  # with a cache, in many short calls
        is_divisible = self._recipe.obstacle in ("", ONE_ROW, UNCLEAR)
        return bool(self._module._modules) and not (
            is_generating or is_divisible or (self._recipe.draws and not self.is_training)
        )

    @property
    def _seed(self) -> int:
        return number_of(torch.initial_seed(), self.position)

    def plain(self) -> Any:
        return _call(self._module, self._given)

    def whole(self) -> tuple[Any, bytes]:
        if self.is_training:
            with own_random(next(self._module.parameters()).device, number_of(self._seed, 0)):
                result = self.plain()
        else:
            result = self.plain()
        try:
            tree = take_apart(result, objects=True)
        except Opaque:
            return result, pack([], False)
        tensors, form = tensors_of(tree), Form.of(tree)
        chosen = self._travelling(form, [each.nbytes for each in tensors])
        if not self.kind.costs.num_shared:
            self.kind.costs.result_bytes = float(
                sum(each.nbytes for each, travels in zip(tensors, chosen, strict=True) if travels)
            )
        is_usual = self._recipe.form is not None and form.matches(self._recipe.form)
        return result, pack(
            [describe(each, travels=travels) for each, travels in zip(tensors, chosen, strict=True)], is_usual
        )

    def _travelling(self, form: Form, sizes: Sequence[int]) -> list[bool]:
        in_objects = {number for number, place in enumerate(form.places) if place in form.tree.in_objects}
        return travelling(sizes, in_objects, is_training=self.is_training)

    # shards

    def _make_shards(self) -> Shards | None:
        assert self._arguments is not None
        if self._shards is None:
            shards = Shards(self._module, self._arguments, self._recipe, self.rows, self._seed)
            if has_hooks(shards.layers, shards.parameters):
                self.kind.refuse(HOOKS)
            elif all(isinstance(each, nn.Parameter) for each in shards.parameters):  # `functional_call` replaces them
                self._shards = shards
        return self._shards

    def prepare(self) -> bool:
        assert self._arguments is not None
        leaves = self._arguments.leaves
        if self.rows in self._arguments.lengths:
            return False
        if (shards := self._make_shards()) is None:
            return False
        if shards.switches not in self._recipe.switches and len(self._recipe.switches) < MAX_SWITCHES:
            self.run_trial()
            if self._recipe.obstacle:
                return False
        for is_last in (False, True) if "mean" in self._recipe.joins else ():
            self._weights, disagreement = counts.weights_of(self._recipe.counts, leaves, self._recipe.cuts)
            if float(disagreement.max()) <= AGREEMENT:
                break
            if is_last or not self._weights.any():
                return False
            order = disagreement.argsort(stable=True).tolist()
            self.run_trial([order[-1], order[0], order[-2]])
            if self._recipe.obstacle:
                return False
        return self.rows == shards.size and self._make_shards() is not None

    def shard(self, rows: range) -> tuple[bytes, bool]:
        recipe = self._recipe
        assert self._shards is not None
        assert recipe.form is not None
        shard, fraction = self._shards.first(rows), len(rows) / self.rows
        pairs = list(zip(shard.results, recipe.joins, strict=True))
        if any(
            isinstance(join, int) and (result.dim() <= join or result.shape[join] % len(rows)) for result, join in pairs
        ):
            raise Contradicted(RESULTS)
        sizes = [
            result.nbytes // len(rows) * self.rows if isinstance(join, int) else result.nbytes for result, join in pairs
        ]
        share, results = float(self._weights[rows.start : rows.stop].sum()), []
        for (result, join), travels in zip(pairs, self._travelling(recipe.form, sizes), strict=True):
            if (
                not (travels or result.dtype in (torch.float32, torch.bfloat16, torch.float16, torch.bool))
                or result.is_complex()
            ):
                raise Contradicted("it has large results that float32 can't hold")
            dim = join if isinstance(join, int) else SAME if join == "same" else ADDED
            results.append(describe(result, travels=travels, dim=dim, weight=weight_of(join, share, fraction)))
        if shard.statistics:
            flat = [each.flatten().to(torch.promote_types(each.dtype, torch.float32)) for each in shard.statistics]
            vector = torch.cat([each.to(self._shards.device) for each in flat])
            results.append(describe(vector, travels=True, dim=ADDED, weight=fraction))
        if all(each.value is None or each.value.is_cpu for each in results):
            self.wait_for_device()
        results = on_host(results)
        checked = (each.value for each in results if each.weight and each.dtype.is_floating_point)
        return pack(results, True), not any(each is not None and each.isnan().any() for each in checked)

    def take(self, entry: Entry) -> Any:
        form, is_exact = self._recipe.form, self.exchanges.is_exact
        try:
            unpacked = [unpack(each) for each in split(entry.data)]
        except ValueError:
            return MISSING
        all_rows = list(rows_of(entry.division).values()) or [range(self.rows)]
        if (
            form is None
            or len(unpacked) != len(all_rows)
            or not all(is_usual for _, is_usual in unpacked)
            or (shards := self._make_shards()) is None
        ):
            return MISSING
        count = len(form.places) + bool(shards.statistics and entry.division)
        if any(len(results) != count for results, _ in unpacked):
            return MISSING
        columns = list(zip(*(results for results, _ in unpacked), strict=True))
        if is_exact and any(each.travels and each.value is None for column in columns for each in column):
            return MISSING
        if not all(_fit(column, all_rows) for column in columns):
            self.kind.refuse(RESULTS)
            return MISSING
        sources = {rows: entry.sources[shard] for shard, rows in rows_of(entry.division).items()}
        shards.kept = {rows: shard for rows, shard in shards.kept.items() if sources.get(rows) == self.exchanges.slot}
        call = DividedCall(self.exchanges, self._pending, self.kind, shards, sources)
        token = call.token([each for each in self._inputs if each.requires_grad])
        if count > len(form.places):
            vector = upload(_join(columns.pop()), shards.device)
            values = vector.split_with_sizes([each.numel() for each in shards.statistics])
            for statistic, value in zip(shards.statistics, values, strict=True):
                statistic.data.copy_((value if statistic.is_floating_point() else value.round()).view(statistic.shape))
        result = form.build([self._result(call, token, *each, all_rows) for each in enumerate(columns)])
        if not self._recipe.fills:
            return result
        filled = self._given[0][0]
        for key in filled.keys() - result.keys():
            del filled[key]
        filled.update(result)
        return filled

    def _result(
        self, call: DividedCall, token: Tensor | None, number: int, column: Sequence[Packed], all_rows: Sequence[range]
    ) -> Tensor:
        first = column[0]
        device, token = (
            torch.device("cpu") if number in self._recipe.on_host else call.shards.device,
            token if first.requires_grad else None,
        )

        def select(shard: Shard) -> Tensor:
            return shard.results[number]

        output = Output(select, first.dim, {rows: each.weight for rows, each in zip(all_rows, column, strict=True)})
        if first.travels:
            return call.attach(token, output, upload(_join(column), device))
        self._unread.add(call)
        return Later.make(call, token, output, torch.empty(_shape(column), dtype=first.dtype, device="meta"), device)


def _shape(column: Sequence[Packed]) -> list[int]:
    shape, dim = list(column[0].shape), column[0].dim
    if dim >= 0:
        shape[dim] = sum(each.shape[dim] for each in column)
    return shape


def _fit(column: Sequence[Packed], all_rows: Sequence[range]) -> bool:
    """Return whether one result of all shards can be joined."""
    first, dim = column[0], column[0].dim
    for each, rows in zip(column, all_rows, strict=True):
        if (each.dtype, each.dim, each.travels, each.requires_grad, len(each.shape)) != (
            first.dtype,
            dim,
            first.travels,
            first.requires_grad,
            len(first.shape),
        ):
            return False
        if any(
            a * (len(all_rows[0]) if number == dim else 1) != b * (len(rows) if number == dim else 1)
            for number, (a, b) in enumerate(zip(each.shape, first.shape, strict=True))
        ):
            return False
        if (
            dim == SAME
            and each.value is not None
            and first.value is not None
            and each is not first
            and not torch.equal(each.value, first.value)
        ):
            return False
    return True


def _join(column: Sequence[Packed]) -> Tensor:
    """Return one result of all shards as a whole one. It is zero if the log has forgotten its values."""
    first, values = column[0], [each.value for each in column if each.value is not None]
    if len(values) < len(column):
        return torch.zeros(_shape(column), dtype=first.dtype, device="cpu")
    if first.dim != ADDED:
        return torch.cat(values, first.dim) if first.dim >= 0 else values[0].clone()
    total = torch.zeros(first.shape, dtype=torch.float64, device="cpu")
    for each, value in zip(column, values, strict=True):
        if each.weight:  # the mean of a shard without tokens is NaN
            total += each.weight * value.double()
    return total.to(first.dtype)
