"""Large outputs of a sharded forward pass, which are all-gathered only if the script needs their full values.

Views, casts, per-sample reductions and `cross_entropy` run on the shards, so the logits of a language model are usually never sent.
"""

import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, Final

import numpy
import torch
import torch.nn.functional as F
from torch import Tensor

from grapevine.checkpoints.tensor_values import Deferred
from grapevine.scripts.forward.hooks.calls.sharded_call import ShardedCall, ShardedOutput
from grapevine.scripts.forward.hooks.calls.shards import Shard
from grapevine.scripts.forward.hooks.tensors.call_context import Precision
from grapevine.scripts.system.torch_internals import is_view, make_wrapper_subclass, untraced
from grapevine.system.own_process import print_warning
from grapevine.system.torch_internals import as_plain_tensors, tree_leaves
from grapevine.training.torch_internals import tree_map_only

T: Final[Any] = Tensor
#: These functions read only a tensor's metadata.
METADATA_FUNCTIONS: Final = {
    *(T.size, T.dim, T.numel, T.__len__, T.is_floating_point, T.element_size, T.__hash__, T.is_contiguous),
    *(
        getattr(T, name).__get__
        for name in (
            "shape",
            "dtype",
            "device",
            "ndim",
            "requires_grad",
            "is_cpu",
            "is_cuda",
            "layout",
            "is_leaf",
            "is_nested",
            "nbytes",
        )
    ),
}
#: These functions can run on any shard.
ELEMENTWISE: Final = {T.float, T.contiguous, T.detach, T.to, T.mul, T.div, T.__mul__, T.__rmul__, T.__truediv__}
#: These functions can run on a shard unless their arguments name the batch dimension.
DIMENSION_FUNCTIONS: Final = {
    T.transpose,
    T.argmax,
    torch.argmax,
    T.softmax,
    T.log_softmax,
    F.softmax,
    F.log_softmax,
    T.mean,
    T.sum,
    T.squeeze,
}
RESHAPING: Final = {T.view, T.reshape, T.flatten, torch.flatten}
#: All other attributes of a `LazyResult` belong to the script.
OWN_ATTRIBUTES: Final = {"call", "output", "tokens", "_plain", "_kept", "_materialized", "_gathered", "_origin"}
#: A tensor derived from a lazy output is gathered immediately if it has at most this many bytes.
SMALL_BYTES: Final = 1 << 17
OLD_WEIGHTS: Final = (
    "the script reads a large model output from the last step that this peer fast-forwarded through, "
    "so its metrics for this one batch may be wrong"
)


def _zeros_like(like: Tensor) -> Tensor:
    """Return contiguous zeros. Unlike torch, numpy gets large ones from the operating system without writing them."""
    if not like.is_cpu or like.nbytes <= SMALL_BYTES:
        return like.new_zeros(like.shape)
    return torch.from_numpy(numpy.zeros(like.nbytes, numpy.uint8)).view(like.dtype).view(like.shape)


class _Alias(torch.autograd.Function):
    """Gives a second tensor the place of the first one in the graph."""

    @staticmethod
    def forward(context: Any, plain: Tensor, value: list[Tensor]) -> Tensor:
        return value.pop()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient, None


class LazyResult(Deferred):
    """A tensor whose samples are spread over several peers until an operation needs all of them.

    Attributes:
        call: The forward pass that produced it.
        output: How to get its values from a shard.
        tokens: Dummy scalars that connect tensors derived from it to the script's autograd graph.
    """

    call: ShardedCall
    output: ShardedOutput
    tokens: list[Tensor]
    _plain: Tensor  # the placeholder in the autograd graph, which receives the values when they are gathered
    _kept: Mapping[range, Shard]  # the shards that this peer computed
    _materialized: Tensor | None  # the ordinary tensor that replaces this one
    _gathered: Tensor | None  # its values, without a graph
    _origin: tuple[LazyResult, Callable[[Tensor], Tensor]] | None  # for a view: its base and the view function

    @staticmethod
    def make(
        call: ShardedCall,
        tokens: Sequence[Tensor],
        output: ShardedOutput,
        like: Tensor,
        device: torch.device,
        parent: LazyResult | None = None,
    ) -> LazyResult:
        """Create a lazy output without allocating its memory.

        Args:
            call: The forward pass that produced it.
            tokens: The dummy scalars on which it depends in the autograd graph.
            output: How to get its values from a shard.
            like: A tensor with its full-batch shape and its dtype.
            device: Its device.
            parent: The lazy output from which it is derived, if any.
        """
        empty = make_wrapper_subclass(LazyResult, like.shape, dtype=like.dtype, device=device)
        with as_plain_tensors():
            plain = torch.empty_strided(like.shape, [0] * like.dim(), dtype=like.dtype, device=device)
            plain = call.attach(tokens, output, plain)
            lazy: Any = _Alias.apply(plain, [empty]) if plain.requires_grad else empty
        lazy.call = call
        lazy.output = output
        lazy._plain = plain
        lazy.tokens = [*tokens[:1], *call.dependency_token(tokens, output, plain)]
        lazy._kept = dict(call.shards.kept) if parent is None else parent._kept
        call.large_results.append(weakref.ref(lazy))
        lazy._materialized = lazy._gathered = lazy._origin = None
        return lazy  # type: ignore[no-any-return]

    def gathered_values(self) -> Tensor:
        """Gather the values if necessary, and return them without an autograd graph."""
        if self._gathered is None:
            self._gathered = self._gather(self.output, self)
        return self._gathered

    def _gather(self, output: ShardedOutput, like: Tensor, device: torch.device | None = None) -> Tensor:
        """All-gather this output or a tensor derived from it. Return placeholder values if a fast-forward can't provide the real ones."""

        def values_of(rows: range) -> list[Tensor | None]:
            if not self.call.was_exact:
                self.call.was_exact = True  # warn only once
                print_warning(OLD_WEIGHTS)
            weight = output.weights.get(rows, 1.0)
            value = output.select(self._kept.get(rows) or self.call.shards.compute(rows))
            if output.dim >= 0:
                return [value]
            return [value * weight if weight else None]

        empty = torch.zeros((), dtype=like.dtype, device=device or like.device).expand(like.shape)
        found = self.call.collect([empty], [output.dim], values_of)
        if found is not None:
            return found[0]
        self.call.communicator.has_zeros = True
        return empty.new_full(empty.shape, output.fill) if output.fill else _zeros_like(empty)

    def materialize(self) -> Tensor:
        """Gather the values, and return an ordinary tensor that replaces this one from now on."""
        if self._materialized is None:
            with torch.inference_mode(self._plain.is_inference()), torch.set_grad_enabled(self.requires_grad):
                if self._origin is not None and self._origin[0].is_gathered:
                    self._materialized = self._origin[1](self._origin[0].materialize())
                else:
                    self._plain.data = self.gathered_values()
                    self._materialized = self._plain
        vars(self._materialized).update(
            {name: value for name, value in vars(self).items() if name not in OWN_ATTRIBUTES}
        )
        return self._materialized

    @property
    def is_gathered(self) -> bool:
        return self._materialized is not None or (self._origin is not None and self._origin[0].is_gathered)

    def present_values(self) -> Tensor | None:
        return self.materialize() if self.is_gathered else self._gathered

    def _before_change(self) -> None:
        """Gather the base of a view before an in-place operation, so that the change reaches the base too."""
        if self._origin is not None and self._materialized is None:
            self._origin[0]._before_change()
            self._origin[0].materialize()

    def _apply(
        self,
        function: Callable[[Tensor], Tensor],
        on_shard: Callable[[Tensor], Tensor] | None = None,
        fill: float = 0.0,
    ) -> Tensor | None:
        """Apply a per-sample function to each shard.

        Args:
            function: The function, as it applies to the full batch.
            on_shard: Its variant for one shard, if that differs.
            fill: The placeholder value of the result's elements during a fast-forward.

        Returns:
            The result, which is lazy if it is large or a view. None if the function does not preserve the batch dimension.
        """
        size = self.call.shards.size
        source = torch.empty(self.shape, dtype=self.dtype, device="meta", requires_grad=self.requires_grad)
        like = function(source)
        precision = Precision(self.device)
        select = self.output.select
        if not like.dim() or like.shape[0] % size or not like.numel():
            return None

        if like is source:
            return self
        key = object()

        def apply(shard: Shard) -> Tensor:
            with precision.restored():
                value = shard.derived[key] if key in shard.derived else (on_shard or function)(select(shard))
            return shard.derived.setdefault(key, value) if shard.keeps_all else value

        output = ShardedOutput(apply, 0, fill=fill or self.output.fill)
        tokens = self.tokens if like.requires_grad else []
        shares_memory = is_view(like)
        if like.nbytes <= SMALL_BYTES and not shares_memory:
            return self.call.attach(tokens, output, self._gather(output, like, self.device))
        lazy = LazyResult.make(self.call, tokens, output, like, self.device, self)
        lazy._origin = (self, function) if shares_memory else None
        return lazy

    def _cross_entropy(self, target: Tensor, options: dict[str, Any]) -> Tensor:
        """Compute `F.cross_entropy` on each shard, and gather only the losses."""
        shards = self.call.shards
        precision = Precision(self.device)
        select = self.output.select
        key = object()
        target = target.detach().clone()
        is_mean = options["reduction"] == "mean"
        options = options | {"reduction": "sum"} if is_mean else options

        def apply(shard: Shard) -> Tensor:
            if key not in shard.derived:
                with precision.restored():
                    shard.derived[key] = F.cross_entropy(
                        select(shard), shards.slice_of(target, 0, shard.rows), **options
                    )
            return shard.derived[key]

        is_unreduced = options["reduction"] == "none"
        dtype = torch.float32 if precision.casts else self.dtype
        output = ShardedOutput(apply, 0 if is_unreduced else -1)
        like = torch.empty(target.shape if is_unreduced else (), dtype=dtype, device="meta")
        loss = self.call.attach(self.tokens, output, self._gather(output, like, self.device))
        return loss / (target != options["ignore_index"]).sum() if is_mean else loss

    def _on_shards(self, function: Any, args: tuple[Any, ...], options: dict[str, Any]) -> Tensor | None:
        """Return `function(self, *args, **options)` if the shards can compute it separately, and otherwise None."""
        rest = tree_leaves((args, options))
        if function is F.cross_entropy:
            has_defaults = options["weight"] is options["size_average"] is options["reduce"] is None
            min_itemsize = 2 if Precision(self.device).casts else 4  # autocast computes this loss in float32
            is_usual = has_defaults and self.dtype.itemsize >= min_itemsize
            is_labels = (
                type(args[0]) is Tensor
                and not args[0].is_floating_point()
                and args[0].shape == (self.shape[0], *self.shape[2:])
            )
            return self._cross_entropy(args[0], options) if is_usual and is_labels else None
        if any(isinstance(each, Tensor | torch.device | str) for each in rest):
            return None
        if function in RESHAPING:
            if any(isinstance(each, torch.dtype) for each in rest):
                return None
            tail = function(torch.empty(self.shape, device="meta"), *args, **options).shape[1:]
            return self._apply(lambda each: function(each, *args, **options), lambda each: each.reshape(-1, *tail))
        dims = [each % self.dim() for each in rest if type(each) is int]
        index = args[0] if function is T.__getitem__ and isinstance(args[0], tuple) and args[0] else (0,)
        keeps_rows = index[0] == slice(None) or (index[0] is Ellipsis and len(index) <= self.dim())
        is_per_sample_index = keeps_rows and all(isinstance(each, int | slice) or each is Ellipsis for each in index)
        # `F.softmax` and `F.log_softmax` also pass `_stacklevel`, which is not a dimension.
        used_dims = dims[:1] if function in (F.softmax, F.log_softmax) else dims
        is_within_sample = function in DIMENSION_FUNCTIONS and bool(used_dims) and 0 not in used_dims
        # Autocast changes the result dtype of such a function, but not on the meta device.
        if function in ELEMENTWISE or is_per_sample_index or (is_within_sample and not Precision(self.device).casts):
            # The script may sample from a softmax, so its placeholder must be a valid distribution.
            fill = 1 / self.shape[dims[0]] if function in (T.softmax, F.softmax) else 0.0
            return self._apply(lambda each: function(each, *args, **options), fill=fill)
        return None

    @classmethod
    @untraced
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        """Run a function on the shards if possible. Otherwise gather its lazy arguments first."""
        options = options or {}
        first = args[0] if args else None
        if function in METADATA_FUNCTIONS:
            with as_plain_tensors():
                return function(*args, **options)
        if isinstance(first, LazyResult):
            if first.output.dim == 0 and not first.is_gathered:
                result = first._on_shards(function, args[1:], options)
                if result is not None:
                    return result
            name = getattr(function, "__name__", "")
            is_inplace_method = name.endswith("_") and not name.endswith("__")
            if options.get("inplace") or name.startswith(("__setitem", "__i")) or is_inplace_method:
                first._before_change()
        # Another subclass among the arguments must still handle the function, unless the lazy results are out of reach.
        has_subclass = len(types) > 1 and any(isinstance(each, LazyResult) for each in tree_leaves((args, options)))
        args, options = tree_map_only(LazyResult, LazyResult.materialize, (args, options))
        with nullcontext() if has_subclass else as_plain_tensors():
            return function(*args, **options)

    @classmethod
    @untraced
    def __torch_dispatch__(cls, operator: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        """Handle code that bypasses `__torch_function__`. Autograd has recorded the operation already."""
        args, options = tree_map_only(LazyResult, LazyResult.gathered_values, (args, options or {}))
        return operator(*args, **options)
