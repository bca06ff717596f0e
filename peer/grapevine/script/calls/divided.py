"""A divided call of a module, as one node in the script's autograd graph.

The forward pass computes this machine's shards, each with a graph of its own. The backward pass gets the gradients of the whole results,
which are the same on all machines, and goes back through these graphs. Any other shard can be computed again at any time, because the
call keeps its whole arguments and its random seed."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from grapevine.calls.fingerprints import Fingerprint
from grapevine.calls.messages import Division
from grapevine.script.calls.exchanges import Exchanges, Sum
from grapevine.script.calls.gradient_layout import Gradients
from grapevine.script.calls.gradients import Backward, PendingGradients, add_zeros, captured
from grapevine.script.calls.kinds import Kind
from grapevine.script.calls.shards import Shard, Shards
from grapevine.script.calls.surroundings import has_hooks
from grapevine.script.calls.trial import backward, narrow


class Output(NamedTuple):
    """A result of a divided call, or a function of one. select: returns it for a shard. dim: that of its rows; negative: the shards are
    added up with `weights`, or with 1 if they are not in there."""

    select: Callable[[Shard], Tensor]
    dim: int
    weights: Mapping[range, float] = {}


_Seeds = Sequence[tuple[Output, Tensor]]


class DividedCall:
    """sources: the machine that has computed each shard, by its rows; none if the results come from a whole call in the log.
    large_results: each `Later` of this call."""

    def __init__(
        self, exchanges: Exchanges, pending: PendingGradients, kind: Kind, shards: Shards, sources: Mapping[range, int]
    ) -> None:
        self.exchanges, self.kind, self.shards, self.sources = exchanges, kind, shards, sources
        self.seeds: list[tuple[Output, Tensor]] = []
        self.large_results: list[weakref.ref[Any]] = []
        self._pending = pending
        self._rows: Division = {}
        for rows, machine in sorted(sources.items(), key=lambda pair: pair[1]):
            self._rows[machine] = self._rows.get(machine, 0) + len(rows)

    def _shards_of(self, machines: Sequence[int]) -> list[range]:
        return [rows for rows, machine in self.sources.items() if machine in machines]

    def collect(
        self, like: Sequence[Tensor], dims: Sequence[int], values: Callable[[range], Sequence[Tensor | None]]
    ) -> list[Tensor] | None:
        """Return whole tensors from those of the shards. Return None if they are unknown, because this machine fast-forwards.

        like: their shapes, types and devices. dims: as in `Output`. values: returns the tensors of a shard."""
        sizes = [each.numel() for each in like]

        def write(shards: Sequence[range], vector: Tensor) -> None:
            vector.zero_()
            for rows in shards:
                for part, each, dim, value in zip(
                    vector.split_with_sizes(sizes), like, dims, values(rows), strict=True
                ):
                    if value is not None:
                        whole = part.view(each.shape)
                        (whole if dim < 0 else narrow(whole, dim, rows, self.shards.size)).add_(
                            value.detach().as_subclass(Tensor).to("cpu", torch.float32)
                        )

        with self.exchanges.inside("shards"), torch.no_grad():
            if self.sources:
                name = f"{self.kind.number} {[tuple(each.shape) for each in like]} {self._rows}"
                total = self.exchanges.add_up(
                    Sum(
                        name,
                        self.kind.number,
                        Fingerprint(),
                        self._rows,
                        sum(sizes),
                        lambda machines, vector: write(self._shards_of(machines), vector),
                    )
                )
                self.kind.costs.num_exchanges += 1
                self.kind.costs.result_bytes += 4 * sum(sizes)
            elif self.exchanges.is_exact:
                write([range(self.shards.size)], total := torch.empty(sum(sizes), dtype=torch.float32, device="cpu"))
            else:
                total = None
            if total is None:
                return None
            parts = [
                part if each.is_floating_point() else part.round()
                for part, each in zip(total.split_with_sizes(sizes), like, strict=True)
            ]
            return [
                part.view(each.shape).to(each.device, each.dtype, copy=True)
                for part, each in zip(parts, like, strict=True)
            ]

    # the backward pass

    def backward(self, inputs: Sequence[Tensor]) -> list[Tensor | None]:
        """Return the gradients of the differentiable arguments, and then those of the trained parameters. In an ordinary backward pass,
        the latter are None, and reach `.grad` with the next all-reduce."""
        seeds, self.seeds, exchanges, trained = self.seeds, [], self.exchanges, self.shards.trained
        is_ordinary = torch.autograd._is_checkpoint_valid() and not torch.is_grad_enabled()  # type: ignore[no-untyped-call]
        self.kind.is_whole |= not is_ordinary
        if not seeds:
            return [None] * (len(inputs) + len(trained))
        if not (is_ordinary and self.sources) or has_hooks((), trained):  # the script can add hooks after the call
            if exchanges.is_exact:
                with exchanges.inside("shards"):
                    return self._backward_whole(inputs, seeds)
            if is_ordinary:
                add_zeros(trained)
            return [*(0 * each for each in inputs), *(None if is_ordinary else 0 * each for each in trained)]
        # The log of a restarted machine has shards of its earlier process. A fast-forward does not compute them again.
        own, found = self._shards_of([exchanges.slot] * exchanges.is_exact), dict[range, list[Tensor | None]]()

        def compute() -> None:
            found.update({rows: self._back(rows, seeds, self._pending.own) for rows in own})

        def add(machine: int, gradients: Gradients) -> None:
            for rows in self._shards_of([machine]):
                self._back(rows, seeds, gradients)

        num_bytes = self.shards.num_bytes + sum(seed.nbytes for _, seed in seeds)
        whole = Backward(self.kind, trained, self._rows, [seed for _, seed in seeds], num_bytes, add)
        seconds = self._pending.run(whole, compute, self.shards.device, may_stream=len(own) < 2 and not inputs)
        if own:
            self.kind.costs.backward += seconds
            exchanges.gain.add_shard(self.kind, sum(map(len, own)) / self.shards.size, seconds)
        gradients = (
            self.collect(inputs, self.shards.input_dims, lambda rows: found.get(rows) or self._back(rows, seeds, {}))
            if inputs
            else []
        )
        return [*(gradients or map(torch.zeros_like, inputs)), *[None] * len(trained)]

    def _gradients_for(self, shard: Shard, seeds: _Seeds) -> tuple[list[Tensor], list[Tensor | None]]:
        """Return (the results of a shard, their gradients)."""
        gradients: list[Tensor | None] = []
        for output, seed in seeds:
            weight = output.weights.get(shard.rows, 1.0)
            gradients.append(
                narrow(seed, output.dim, shard.rows, self.shards.size)
                if output.dim >= 0
                else seed * weight
                if weight
                else None
            )
        with torch.enable_grad():
            return [output.select(shard) for output, _ in seeds], gradients

    def _back(self, rows: range, seeds: _Seeds, gradients: Gradients) -> list[Tensor | None]:
        """Add the gradients of the parameters for a shard, and return those of its arguments."""
        shard = self.shards.take(rows)
        with captured(self.shards.trained, gradients):
            backward(*self._gradients_for(shard, seeds))
        return [each.grad for each in shard.inputs]

    def _backward_whole(self, inputs: Sequence[Tensor], seeds: _Seeds) -> list[Tensor | None]:
        """Compute all shards on this machine, so that the gradients are whole at once and can be differentiated again."""
        creates_graph, results, gradients = torch.is_grad_enabled(), list[Tensor](), list[Tensor]()
        with torch.enable_grad():
            # The gradients of these aliases contain only the paths through this call.
            aliases = [each.view_as(each) for each in (*inputs, *self.shards.trained)]
            for rows in self.sources or [range(self.shards.size)]:
                shard = self.shards.compute(rows, aliases)
                for result, gradient in zip(*self._gradients_for(shard, seeds), strict=True):
                    if gradient is not None and result.requires_grad:
                        results.append(result)
                        gradients.append(gradient)
        if not results:
            return [None] * len(aliases)
        return list(torch.autograd.grad(results, aliases, gradients, create_graph=creates_graph, allow_unused=True))

    def token(self, inputs: Sequence[Tensor]) -> Tensor | None:
        """Return a tensor that depends on the arguments and parameters, and on which all results depend. None: there is no gradient."""
        return _Call.apply(self, len(inputs), *inputs, *self.shards.trained) if self.shards.records else None  # type: ignore[no-untyped-call]

    def attach(self, token: Tensor | None, output: Output, value: Tensor) -> Tensor:
        """Return a whole result as a tensor of the script's graph."""
        if token is None or not torch.is_grad_enabled() or not value.is_floating_point():
            return value
        return _Result.apply(token, self, output, [value])  # type: ignore[no-untyped-call,no-any-return]


def _call_of(context: Any) -> DividedCall:
    """Return the call of a node. Like torch, release its memory unless the graph is retained."""
    call: DividedCall | None = context.call
    if call is None:
        raise RuntimeError(
            "Trying to backward through the graph a second time; specify retain_graph=True in the first backward pass"
        )
    if not torch._C._autograd._get_current_graph_task_keep_graph():
        context.call = None
    return call


class _Call(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, call: DividedCall, num_inputs: int, *tensors: Tensor | nn.Parameter) -> Tensor:
        context.call, context.inputs = call, tensors[:num_inputs]
        return torch.zeros((), device="cpu")

    @staticmethod
    def backward(context: Any, _: Tensor) -> tuple[Tensor | None, ...]:
        call, inputs = _call_of(context), context.inputs
        if context.call is None:
            context.inputs = ()
        return None, None, *call.backward(inputs)


class _Result(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, token: Tensor, call: DividedCall, output: Output, value: list[Tensor]) -> Tensor:
        context.call, context.output = call, output
        context.set_materialize_grads(False)
        return value.pop()

    @staticmethod
    def backward(context: Any, gradient: Tensor | None) -> tuple[Tensor | None, ...]:
        call, output = _call_of(context), context.output
        if context.call is None:
            context.output = None
        if gradient is not None:
            call.seeds.append((output, gradient))
        return torch.zeros((), device="cpu"), None, None, None
