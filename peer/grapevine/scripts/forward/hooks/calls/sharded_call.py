"""Represents a sharded forward pass in the script's autograd graph, and runs its backward pass.

Each of this peer's shards has a private autograd graph. The backward pass receives the gradients of the full-batch outputs, which
are equal on all peers, and backpropagates their slices through the private graphs. The full arguments and the random seed are kept,
so this peer can recompute any other shard if its owner fails or is late.

If one output depends on another, as a loss depends on logits, the script's graph has an edge between them. That edge carries no
gradient unless the script inspects the gradient of the earlier output. In that case every peer computes all shards.
"""

import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.all_reduce_request import AllReduceRequest
from grapevine.scripts.forward.hooks.calls.shards import Shard, ShardRunner, WeightsChanged
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.profile.signatures import CallSignature
from grapevine.scripts.forward.hooks.reduction.gradient_layout import Gradients
from grapevine.scripts.forward.hooks.reduction.gradients import BackwardPass, PendingGradients, captured
from grapevine.scripts.forward.hooks.tensors.call_context import has_hooks
from grapevine.scripts.forward.hooks.tensors.graphs import backward
from grapevine.scripts.forward.hooks.tensors.rows import slice_samples
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.messages import ShardSizes
from grapevine.scripts.system.torch_internals import backward_keeps_graph, backward_reaches_all_leaves
from grapevine.system.torch_internals import as_plain_tensors
from grapevine.training.torch_internals import backward_pass_id

#: A peer that can't recompute a shard for `gather_ahead` sends this value, so that all peers discard the sum.
_UNAVAILABLE: Final = 2.0**80


class _IncompleteGather(Exception):
    """Ends `gather_ahead` if a shard is unavailable."""


class ShardedOutput(NamedTuple):
    """Describes how to assemble an output of a sharded forward pass, or a tensor derived from one.

    Attributes:
        select: Returns a shard's contribution.
        dim: The batch dimension, along which the contributions are concatenated. If it is negative, they are summed.
        weights: The weight of each shard in that sum, by sample range. The default is 1.
        fill: The placeholder value of its elements during a fast-forward.
    """

    select: Callable[[Shard], Tensor]
    dim: int
    weights: Mapping[range, float] = {}
    fill: float = 0.0


_GradOutputs = Sequence[tuple[ShardedOutput, Tensor]]


class _BackwardState:
    """The state of one backward pass of the script.

    Attributes:
        number: Autograd's id of the pass.
        grad_outputs: The outputs that received a gradient so far, each with that gradient.
        shards: All shards, if this peer had to recompute them.
        aliases: The views of the differentiable arguments and trainable parameters from which it recomputed them.
    """

    def __init__(self, number: int) -> None:
        self.number = number
        self.grad_outputs: list[tuple[ShardedOutput, Tensor]] = []
        self.shards: list[Shard] = []
        self.aliases: list[Tensor] = []


class ShardedCall:
    """A completed sharded forward pass, which can gather its outputs and run its backward pass.

    Attributes:
        communicator: The interface to the other peers.
        signature: The call signature.
        shards: Computes any shard on this peer.
        sources: The peer that computed each shard, by sample range. Empty if every peer computes all shards.
        shard_ranges: The sample ranges of all shards.
        large_results: Weak references to the outputs that are a `LazyResult`.
        was_exact: Whether this peer had current weights during the forward pass, rather than fast-forwarding.
    """

    def __init__(
        self,
        communicator: Communicator,
        pending: PendingGradients,
        signature: CallSignature,
        shards: ShardRunner,
        sources: Mapping[range, int],
        shard_ranges: Sequence[range],
    ) -> None:
        self.communicator = communicator
        self.signature = signature
        self.shards = shards
        self.sources = sources
        self.shard_ranges = shard_ranges
        self._pass = _BackwardState(-1)
        self.large_results: list[weakref.ref[Any]] = []
        self.was_exact = communicator.is_up_to_date
        self._is_gathering_ahead = False
        self._pending = pending
        self._shard_sizes: ShardSizes = {}
        for rows, peer in sorted(sources.items(), key=lambda pair: pair[1]):
            self._shard_sizes[peer] = self._shard_sizes.get(peer, 0) + len(rows)

    def _shards_of(self, peers: Sequence[int]) -> list[range]:
        """Return the sample ranges that these peers computed."""
        return [rows for rows, peer in self.sources.items() if peer in peers]

    def timed(self) -> AbstractContextManager[None]:
        """Return a context whose duration counts towards this forward pass."""
        return self.communicator.profiler.breakdown.also_record_in(self.signature.costs.call_timer.accounts)

    def gather_ahead(self) -> None:
        """Gather the lazy outputs before the script reads them, and release the old weights.

        If a shard can't be recomputed, they stay lazy. That is no error, because the script may never read them.
        """
        self._is_gathering_ahead = True
        try:
            for result in [each() for each in self.large_results]:
                if result is not None:
                    result.materialize()
            self.shards.old_weights = {}
        except _IncompleteGather:
            pass
        finally:
            self._is_gathering_ahead = False

    def collect(
        self, like: Sequence[Tensor], dims: Sequence[int], values: Callable[[range], Sequence[Tensor | None]]
    ) -> list[Tensor] | None:
        """Assemble full-batch tensors from the shards of all peers, by all-reducing a zero-padded vector.

        Args:
            like: Tensors with the shapes, dtypes and devices of the results.
            dims: The batch dimension of each tensor. If it is negative, the shards are summed.
            values: Returns the tensors of the shard with the given sample range.

        Returns:
            The tensors, or None if they are unavailable because this peer is fast-forwarding.
        """
        sizes = [each.numel() for each in like]

        def write(shards: Sequence[range], vector: Tensor) -> None:
            vector.zero_()
            for rows in shards:
                try:
                    found = values(rows)
                except WeightsChanged:
                    if not self._is_gathering_ahead:
                        raise
                    vector.fill_(_UNAVAILABLE)
                    return
                for part, each, dim, value in zip(vector.split_with_sizes(sizes), like, dims, found, strict=True):
                    if value is not None:
                        target = part.view(each.shape)
                        if dim >= 0:
                            target = slice_samples(target, dim, rows, self.shards.size)
                        target.add_(value.detach().as_subclass(Tensor).to("cpu", torch.float32))

        with self.timed(), self.communicator.inside(), torch.no_grad():
            if self.sources:
                name = f"{self.signature.number} {[tuple(each.shape) for each in like]} {self._shard_sizes}"
                total = self.communicator.all_reduce(
                    AllReduceRequest(
                        name,
                        self.signature.number,
                        Fingerprint,
                        self._shard_sizes,
                        sum(sizes),
                        lambda peers, vector: write(self._shards_of(peers), vector),
                    )
                )
                if self.communicator.is_up_to_date:
                    self.signature.costs.num_exchanges += 1
                    self.signature.costs.result_bytes += 4 * sum(sizes)
            elif self.communicator.is_up_to_date:
                total = torch.empty(sum(sizes), dtype=torch.float32, device="cpu")
                write(self.shard_ranges, total)
            else:
                total = None
            if total is None:
                return None
            if self._is_gathering_ahead and (total.nan_to_num(posinf=0.0) > _UNAVAILABLE / 2).any():
                raise _IncompleteGather
            parts = [
                part if each.is_floating_point() else part.round()
                for part, each in zip(total.split_with_sizes(sizes), like, strict=True)
            ]
            return [
                self.shards.in_batch_order(part.view(each.shape), dim, self.shard_ranges).to(
                    each.device, each.dtype, copy=True
                )
                for part, each, dim in zip(parts, like, dims, strict=True)
            ]

    # The backward pass

    @property
    def current_pass(self) -> _BackwardState:
        """The state of the running backward pass.

        It is reset for each pass, because `autograd.grad` can stop before it reaches this call.
        """
        if self._pass.number != backward_pass_id():
            self._pass = _BackwardState(backward_pass_id())
        return self._pass

    def inner_gradient(self, inputs: Sequence[Tensor], output: ShardedOutput, value: Tensor) -> Tensor | None:
        """Return the gradient that an output receives from the outputs computed from it, or None if the script can't observe it."""
        current_pass = self.current_pass
        if not current_pass.grad_outputs or (
            _is_plain_backward() and not (value.retains_grad or has_hooks((), [value]))
        ):
            return None
        self.signature.must_replicate = True
        if not self.communicator.is_up_to_date:
            return 0 * value
        with self.communicator.inside("shards again"):
            with torch.enable_grad():
                inner = [output.select(shard) for shard in self._recompute_all_shards(inputs, current_pass)]
            found = self._differentiate(current_pass, inner, retain_graph=True)
        parts = [torch.zeros_like(like) if each is None else each for each, like in zip(found, inner, strict=True)]
        if output.dim >= 0:
            gradient = self.shards.in_batch_order(torch.cat(parts, output.dim), output.dim, self.shard_ranges)
        else:
            gradient = torch.stack(parts).sum(0) / sum(output.weights.get(rows, 1.0) for rows in self.shard_ranges)
        # This gradient now flows through the script's graph. Cancel its path inside the shards, or it would count twice.
        current_pass.grad_outputs.append((output, -gradient))
        return gradient

    def backward(self, inputs: Sequence[Tensor]) -> list[Tensor | None]:
        """Backpropagate the output gradients through this peer's shards.

        If the script needs complete gradients immediately (`autograd.grad`, `create_graph`, hooks), this peer recomputes all shards.

        Args:
            inputs: The differentiable arguments of the forward pass.

        Returns:
            The gradients of `inputs`, followed by those of the trainable parameters. The latter are usually None, and reach `.grad`
            with the next all-reduce.
        """
        current_pass = self.current_pass
        self._pass = _BackwardState(-1)
        grad_outputs = current_pass.grad_outputs
        communicator = self.communicator
        trained = self.shards.trained
        is_ordinary = _is_plain_backward()
        if not is_ordinary:
            self.signature.must_replicate = True
        if not grad_outputs:
            return [None] * (len(inputs) + len(trained))
        # The script can register hooks after the forward pass.
        if self.signature.must_replicate or not self.sources or (communicator.is_up_to_date and has_hooks((), trained)):
            if communicator.is_up_to_date:
                with communicator.inside("shards again"):
                    self._recompute_all_shards(inputs, current_pass)
                    return self._differentiate(current_pass, current_pass.aliases, retain_graph=False)
            if not is_ordinary and self.shards.has_snapshot:
                return [0 * each for each in (*inputs, *trained)]
            if backward_reaches_all_leaves():
                self._pending.add_zeros(trained)
            return [*(_expanded_zeros(each) if is_ordinary else 0 * each for each in inputs), *[None] * len(trained)]
        # The log of a restarted peer lists the shards of its previous process. A fast-forward does not recompute them.
        own = self._shards_of([communicator.slot]) if communicator.is_up_to_date else []
        found: dict[range, list[Tensor | None]] = {}

        def compute() -> None:
            found.update({rows: self._backward_shard(rows, grad_outputs, self._pending.own) for rows in own})

        def add(peer: int, gradients: Gradients) -> None:
            for rows in self._shards_of([peer]):
                self._backward_shard(rows, grad_outputs, gradients)

        num_bytes = self.shards.num_bytes + sum(grad_output.nbytes for _, grad_output in grad_outputs)
        backward_pass = BackwardPass(
            self.signature, trained, self._shard_sizes, [grad_output for _, grad_output in grad_outputs], num_bytes, add
        )
        before = communicator.profiler.breakdown.read()["shards again"]
        seconds = self._pending.run(backward_pass, compute, self.shards.device, may_stream=len(own) < 2 and not inputs)
        if own:
            self.signature.costs.backward += seconds
            # Recomputation does not count, because a single machine would have kept its graph.
            recompute_seconds = communicator.profiler.breakdown.read()["shards again"] - before
            fraction = sum(map(len, own)) / self.shards.size
            communicator.profiler.add_shard(self.signature, fraction, max(seconds - recompute_seconds, 0.0))
        gradients = (
            self.collect(
                inputs,
                self.shards.input_dims,
                lambda rows: found.get(rows) or self._backward_shard(rows, grad_outputs, {}),
            )
            if inputs
            else []
        )
        return [*(gradients or map(_expanded_zeros, inputs)), *[None] * len(trained)]

    def _gradients_for(self, shard: Shard, grad_outputs: _GradOutputs) -> tuple[list[Tensor], list[Tensor | None]]:
        """Return a shard's outputs, and its share of their full-batch gradients."""
        gradients: list[Tensor | None] = []
        for output, grad_output in grad_outputs:
            weight = output.weights.get(shard.rows, 1.0)
            if output.dim >= 0:
                gradients.append(self.shards.slice_of(grad_output, output.dim, shard.rows))
            else:
                gradients.append(grad_output * weight if weight else None)
        with torch.enable_grad():
            return [output.select(shard) for output, _ in grad_outputs], gradients

    def _backward_shard(self, rows: range, grad_outputs: _GradOutputs, gradients: Gradients) -> list[Tensor | None]:
        """Backpropagate through one shard. Accumulate its parameter gradients in `gradients`, and return its input gradients."""
        shard = self.shards.take(rows)
        with captured(self.shards.trained, gradients):
            backward(*self._gradients_for(shard, grad_outputs))
        return [each.grad for each in shard.inputs]

    def _recompute_all_shards(self, inputs: Sequence[Tensor], current_pass: _BackwardState) -> list[Shard]:
        """Recompute all shards on this peer, so that the gradients need no all-reduce and can be differentiated again."""
        if not current_pass.shards:
            with torch.enable_grad():
                # The gradients of these aliases contain only the paths through this call.
                current_pass.aliases = [each.view_as(each) for each in (*inputs, *self.shards.trained)]
                current_pass.shards = [self.shards.compute(rows, current_pass.aliases) for rows in self.shard_ranges]
        return current_pass.shards

    def _differentiate(
        self, current_pass: _BackwardState, wanted: Sequence[Tensor], *, retain_graph: bool
    ) -> list[Tensor | None]:
        """Return the gradients of the `wanted` tensors in the graphs that `_recompute_all_shards` built."""
        results: list[Tensor] = []
        gradients: list[Tensor] = []
        create_graph = torch.is_grad_enabled()
        for shard in current_pass.shards:
            for result, gradient in zip(*self._gradients_for(shard, current_pass.grad_outputs), strict=True):
                if gradient is not None and result.requires_grad:
                    results.append(result)
                    gradients.append(gradient)
        if not results:
            return [None] * len(wanted)
        with as_plain_tensors():  # a subclass of the results would pass its type on to the gradients
            return [
                *torch.autograd.grad(
                    results, wanted, gradients, retain_graph or create_graph, create_graph, allow_unused=True
                )
            ]

    # The script's autograd graph

    def token(self, inputs: Sequence[Tensor]) -> list[Tensor]:
        """Add this forward pass to the script's graph.

        Returns:
            A list with one token: a dummy scalar that depends on the arguments and parameters, and on which all outputs depend. The
            list is empty if gradients are disabled.
        """
        if not self.shards.is_grad_enabled:
            return []
        parameters = self.shards.trained
        if not self.shards.has_snapshot:  # an edge per parameter would dominate the time of a fast-forwarded step
            parameters = parameters[:1]
            self._pending.placeholders.is_used = True
        # `Function.apply` only adds support for `torch.func`, under which no pass is sharded, and costs three calls per parameter.
        base: Any = super(torch.autograd.Function, _CallNode)
        return [base.apply(self, len(inputs), *inputs, *parameters)]

    def attach(self, tokens: Sequence[Tensor], output: ShardedOutput, value: Tensor) -> Tensor:
        """Return a full-batch output as a tensor in the script's graph.

        Args:
            tokens: The token of the forward pass, and those of the outputs from which this one was computed.
            output: How the shards contribute to it.
            value: Its values.
        """
        if not tokens or not torch.is_grad_enabled() or not value.is_floating_point():
            return value
        return _OutputNode.apply(self, output, [value], *tokens)  # type: ignore[no-any-return]

    def dependency_token(self, token: Sequence[Tensor], output: ShardedOutput, value: Tensor) -> list[Tensor]:
        """Return a token that links an output to the outputs computed from it, or an empty list if it needs no gradient."""
        if not (token and value.requires_grad):
            return []
        with torch.enable_grad():
            return [_DependencyNode.apply(self, token[0].grad_fn, output, value)]


def _expanded_zeros(like: Tensor) -> Tensor:
    return like.new_zeros(()).expand(like.shape)


def _is_plain_backward() -> bool:
    """Return whether the current backward pass is a plain `backward()`, without `inputs` or `create_graph`."""
    return backward_reaches_all_leaves() and not torch.is_grad_enabled()


def _call_of(context: Any) -> ShardedCall:
    """Return the forward pass of an autograd node. Like torch, release it unless the graph is retained."""
    call: ShardedCall | None = context.call
    if call is None:
        raise RuntimeError(
            "Trying to backward through the graph a second time; specify retain_graph=True in the first backward pass"
        )
    if not backward_keeps_graph():
        context.call = None
    return call


class _CallNode(torch.autograd.Function):
    """The autograd node of the forward pass itself. It runs after all outputs received their gradients."""

    @staticmethod
    def forward(context: Any, call: ShardedCall, num_inputs: int, *tensors: Tensor | nn.Parameter) -> Tensor:
        context.call = call
        context.inputs = tensors[:num_inputs]
        return torch.zeros((), device="cpu")

    @staticmethod
    def backward(context: Any, _: Tensor) -> tuple[Tensor | None, ...]:
        call = _call_of(context)
        inputs = context.inputs
        if context.call is None:
            context.inputs = ()
        with call.timed():
            gradients = call.backward(inputs)
            num_edges = len(context.needs_input_grad) - 2
        if len(gradients) > num_edges and call.communicator.is_up_to_date and backward_reaches_all_leaves():
            # The script built this graph during a fast-forward, so only the first parameter has an edge.
            with torch.enable_grad():
                backward(call.shards.trained[1:], gradients[num_edges:])
        return None, None, *gradients[:num_edges]


class _OutputNode(torch.autograd.Function):
    """The autograd node of one output. It stores the incoming gradient for `_CallNode`."""

    @staticmethod
    def forward(context: Any, call: ShardedCall, output: ShardedOutput, value: list[Tensor], *tokens: Tensor) -> Tensor:
        context.call = call
        context.output = output
        context.set_materialize_grads(False)
        return value.pop()

    @staticmethod
    def backward(context: Any, gradient: Tensor | None) -> tuple[Tensor | None, ...]:
        call = _call_of(context)
        output = context.output
        if context.call is None:
            context.output = None
        if gradient is not None:
            call.current_pass.grad_outputs.append((output, gradient))
        return None, None, None, *[torch.zeros((), device="cpu")] * (len(context.needs_input_grad) - 3)


class _DependencyNode(torch.autograd.Function):
    """The autograd node between an output and the outputs computed from it. Its backward pass runs after all of theirs."""

    @staticmethod
    def forward(context: Any, call: ShardedCall, node: Any, output: ShardedOutput, value: Tensor) -> Tensor:
        context.call = call
        context.held = (node, output, value)
        return torch.zeros((), device="cpu")

    @staticmethod
    def backward(context: Any, _: Tensor) -> tuple[Tensor | None, ...]:
        call = _call_of(context)
        node, output, value = context.held
        if context.call is None:
            context.held = None
        return None, None, None, call.inner_gradient(node.inputs, output, value)
