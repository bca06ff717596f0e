"""Intercepts every operator during a shardability check.

The check runs a module on a full batch and on its shards. The tracer removes randomness and batch statistics so that these runs are
comparable, and aborts a run before it modifies one of the script's tensors.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, Final, NamedTuple, NoReturn

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from grapevine.scripts.forward.hooks.checks.rounding import jitter, roundoff_of
from grapevine.scripts.forward.hooks.profile.sharding_spec import (
    HAS_SIDE_EFFECTS,
    HOOKS,
    MIXES_SAMPLES,
    READS_VALUES,
    NotShardable,
    side_effect,
)
from grapevine.scripts.forward.hooks.tensors.trees import tensors_in
from grapevine.scripts.system.torch_internals import ITEM_OPERATOR, AccumulateGrad, is_view, running_node
from grapevine.system.torch_internals import as_plain_tensors
from grapevine.training.fixed_random import UNIFORM, replace_draw
from grapevine.training.torch_internals import TorchDispatchMode, backward_pass_id, has_storage, schema_of, storage_id

#: The seed of the default generators during a check. A generator with another seed belongs to the script.
SEED: Final = 0x6772_6170
#: The value of the argument `reduction` that means "mean".
MEAN: Final = 1
#: The arguments with the probability of dropout in fused operators and their backward operators.
DROPOUT: Final = ("dropout_p", "dropout")
#: The order of the sums in these operators can depend on the shape.
SUMMING: Final = re.compile(r"mm$|mv$|matmul|linear|conv(?!ert)|attention|attn|rnn|transformer")
COMPARING: Final = ("eq", "ne", "gt", "ge", "lt", "le")
T: Final[Any] = Tensor


class _OperatorInfo(NamedTuple):
    """The properties of an operator, derived from its schema.

    Attributes:
        name: Its name, without trailing underscores.
        arguments: The names of its arguments.
        defaults: The defaults of `reduction` and `ignore_index`, if it has these arguments.
        written: The arguments that it modifies.
        uses_rng: Whether it uses a random generator.
        dropout: The argument that holds its dropout probability, if any.
        sums: Whether its summation order, and thus its rounding, can depend on the shape.
        is_view: Whether it only returns a view.
        is_usual: Whether it needs no special handling.
        reduces: Whether it reduces its first argument, as `max` and `sum` do.
    """

    name: str
    arguments: Sequence[str] = ()
    defaults: dict[str, Any] = {}  # noqa: RUF012
    written: Sequence[str] = ()
    uses_rng: bool = False
    dropout: str | None = None
    sums: bool = True
    is_view: bool = False
    is_usual: bool = True
    reduces: bool = False


@cache
def _operator_info(operator: Any) -> _OperatorInfo:
    """Read an operator's properties from its schema."""
    if not hasattr(operator, "overloadpacket"):  # it takes functions, as flex_attention does
        return _OperatorInfo(operator.name())
    name = operator.overloadpacket.__name__.rstrip("_")
    declared = schema_of(operator).arguments
    arguments = [each.name for each in declared]
    uses_rng = torch.Tag.nondeterministic_seeded in operator.tags
    written = [each.name for each in declared if each.alias_info is not None and each.alias_info.is_write]
    defaults = {each.name: each.default_value for each in declared if each.name in ("reduction", "ignore_index")}
    dropout = next((each for each in DROPOUT if each in arguments), None)
    is_named = name in (*COMPARING, "div", "reciprocal", "mean", "sort", "embedding", ITEM_OPERATOR)
    is_usual = not (written or uses_rng or dropout or defaults or is_named or "running_mean" in arguments)
    is_view = operator.is_view and name.partition("_")[0] not in ("lift", "to", "reshape", "contiguous", "flatten")
    sums, reduces = bool(SUMMING.search(name)), torch.Tag.reduction in operator.tags or "median" in name
    return _OperatorInfo(name, arguments, defaults, written, uses_rng, dropout, sums, is_view, is_usual, reduces)


class OperatorTrace:
    """A summary of the operators that one run executed.

    Attributes:
        denominators: The scalars that it divided by, including those inside means.
        compared: The integers that it compared tensors with, such as a padding index.
        uses_rng: Whether it drew random numbers.
        may_branch_randomly: Whether it drew a single random number or uniform ones. Models often branch on these, as in LayerDrop.
        uses_batch_statistics: Whether it used BatchNorm with batch statistics.
        path: A hash of its operators and their output shapes.
        roundoff: The relative rounding error of its least precise summation.
        scalar_roundoff: The relative rounding error of its least precise scalar.
    """

    def __init__(self) -> None:
        self.denominators: list[float] = []
        self.compared: set[int] = set()
        self.uses_rng = self.may_branch_randomly = self.uses_batch_statistics = False
        self.path = 0
        self.roundoff = self.scalar_roundoff = 0.0


class OperatorTracer(TorchDispatchMode):
    """A dispatch mode that traces one run and prevents side effects on tensors.

    Args:
        statistics: Copies of the running statistics, which the run may modify.
        inputs: The tensors that hold the samples.
        random_value: The value that replaces random numbers that the model may branch on.
        jitters: Whether to inject rounding errors.

    Attributes:
        trace: The trace so far.
        obstacle: Why the run was aborted, or empty. It is stored because the model may catch the exception.
    """

    supports_higher_order_operators = True

    def __init__(
        self, statistics: Sequence[Tensor], inputs: Sequence[Tensor], random_value: float, jitters: bool
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.trace = OperatorTrace()
        self.obstacle = ""
        self.refused_write: Tensor | None = None  # the script's tensor that the run tried to modify
        self._random_value = random_value
        self._jitters = jitters
        self._created = set(map(_memory, statistics))
        # The tensors that depend on the inputs, each with the lengths of the reductions on the way.
        self._sample_dependent = dict.fromkeys(map(_memory, inputs), frozenset[int]())

    def reductions_of(self, tensor: Tensor) -> frozenset[int]:
        """Return how many elements each reduction between the samples and this tensor has combined into one."""
        return self._sample_dependent.get(_memory(tensor), frozenset())

    def owns_memory(self, tensor: Tensor) -> bool:
        """Return whether a tensor's memory belongs to this run, so that the run may modify it."""
        return _memory(tensor) in self._created

    @contextmanager
    def tracing(self) -> Iterator[None]:
        """Trace functions and operators inside a `with` block."""
        with _FunctionTracer(self), self:
            yield

    def stop(self, obstacle: str) -> NoReturn:
        """Abort the run, with the reason why it is not shardable."""
        self.obstacle = obstacle
        raise NotShardable(obstacle)

    def before_write(self, *written: Any) -> None:
        """Abort the run if it is about to modify a tensor that it did not create."""
        for tensor in tensors_in(written):
            if not self.owns_memory(tensor):
                self.refused_write = tensor
                self.stop(HAS_SIDE_EFFECTS)

    def before_read(self, tensor: Tensor) -> None:
        """Abort the run if it reads a sample-dependent float, as with `.item()`. The model may log that value, which can't be undone."""
        if tensor.is_floating_point() and _memory(tensor) in self._sample_dependent:
            self.stop(READS_VALUES)

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        with as_plain_tensors():  # a subclass has already seen the function that calls this operator
            return self._dispatch(operator, args, options)

    def _dispatch(self, operator: Any, args: Any, options: Any) -> Any:
        """Run an operator, and track which tensors are new and which depend on the samples."""
        info = _operator_info(operator)
        options = options or {}
        trace = self.trace
        if info.is_view and type(args[0]) in (Tensor, torch.nn.Parameter):
            return operator(*args, **options)
        given = set(map(_memory, tensors_in((args, options))))
        sources = [self._sample_dependent[each] for each in given if each in self._sample_dependent]
        result = (
            operator(*args, **options) if info.is_usual else self._run_special(operator, info, [*args], {**options})
        )
        results = tensors_in(result)
        is_forward = backward_pass_id() < 0
        takes_only_shape = info.name.endswith("_like") or info.name.startswith("new_")
        reductions = frozenset[int]().union(*(() if takes_only_shape else sources))
        if info.reduces and results and results[0].numel():
            reductions |= {args[0].numel() // results[0].numel()}
        for each in results:
            memory = _memory(each)
            if sources:
                self._sample_dependent[memory] = reductions
            else:
                self._sample_dependent.pop(memory, None)
            # Storage that can't be resized comes from a numpy array, which may belong to the script.
            if memory not in given or (info.name == "lift_fresh" and each.untyped_storage().resizable()):
                self._created.add(memory)
        if not (sources and results):
            return result
        first = results[0]
        if first.is_floating_point() and not first.is_nested:
            if is_forward:
                trace.path = hash((trace.path, info.name, *[each.shape for each in results]))
            if not first.dim():
                trace.scalar_roundoff = max(trace.scalar_roundoff, torch.finfo(first.dtype).eps / 2)
            if info.sums and first.layout is torch.strided:
                roundoff = roundoff_of(info.name, first)
                trace.roundoff = max(trace.roundoff, roundoff)
                if self._jitters and self.owns_memory(first):
                    jitter(first, roundoff)
        return result

    def _run_special(self, operator: Any, info: _OperatorInfo, args: list[Any], options: dict[str, Any]) -> Any:
        """Run an operator that needs special handling: check its side effects, disable its dropout and replace its random numbers."""
        name = info.name
        named = info.defaults | dict(zip(info.arguments, args, strict=False)) | options
        if name == ITEM_OPERATOR:
            self.before_read(args[0])
        if name == "fill" and _is_ddp_usage_flag(args[0]):
            return args[0]
        self.before_write(*map(named.get, info.written))
        if named.get("training") or named.get("use_input_stats"):  # their schemas hide this write
            self.before_write(named.get("running_mean"), named.get("running_var"))
        generator = named.get("generator")
        if generator is not None and generator.initial_seed() != SEED:
            self.stop(side_effect("draws from its own `torch.Generator`"))
        if named.get("scale_grad_by_freq"):  # it couples the samples, which a small batch would rarely reveal
            self.stop(MIXES_SAMPLES)
        if info.dropout and named.get(info.dropout):
            self.trace.uses_rng |= named.get("train", True)
            if info.dropout in options:
                options[info.dropout] = 0.0
            else:
                args[info.arguments.index(info.dropout)] = 0.0
        result = operator(*args, **options)
        if info.uses_rng and not info.dropout and named.get("train", named.get("training")) is not False:
            may_branch_randomly = name in UNIFORM or (
                isinstance(result, Tensor) and result.numel() == 1 and result.dim() < 2
            )
            self.trace.uses_rng = True
            self.trace.may_branch_randomly = self.trace.may_branch_randomly or may_branch_randomly
            replace_draw(name, named, result, self._random_value if may_branch_randomly else 0.5)
        elif name == "sort" and self.trace.uses_rng and _memory(args[0]) not in self._sample_dependent:
            # Sorting random numbers makes a permutation. Their constant replacements would give the identity, which hides any mixing.
            result[1].copy_(result[1].roll(1, named.get("dim", -1)))
        elif backward_pass_id() < 0:
            self._note_division(name, args, named, result)
        return result

    def _note_division(self, name: str, args: list[Any], named: dict[str, Any], result: Any) -> None:
        """Record denominators and compared integers, from which the check infers how a mean weights its samples."""
        trace = self.trace
        if name in ("nll_loss_forward", "nll_loss2d_forward"):
            trace.compared.add(named["ignore_index"])
            if named["reduction"] == MEAN:
                trace.denominators.append(float(result[1]) if named["weight"] is None else float("nan"))
        elif name in COMPARING and type(args[1]) is int:
            trace.compared.add(args[1])
        elif name in ("div", "reciprocal"):
            divisor = args[1] if name == "div" else args[0]
            if isinstance(divisor, int | float) or (isinstance(divisor, Tensor) and not divisor.dim()):
                trace.denominators.append(float(divisor.detach() if isinstance(divisor, Tensor) else divisor))
        elif (name == "mean" or named.get("reduction") == MEAN) and isinstance(result, Tensor) and not result.dim():
            trace.denominators.append(float(args[0].numel()))


class _FunctionTracer(TorchFunctionMode):
    """Intercepts what operators don't show: conversions, hooks and assignments. It also replaces BatchNorm with a per-sample norm."""

    # These are matched by name, because scripts/runtime/state/read_hooks.py replaces the methods.
    _READING = frozenset({"tolist", "numpy", "__array__", "__repr__"})
    _HOOKING = frozenset({T.register_hook, T.register_post_accumulate_grad_hook})
    _ASSIGNING = frozenset({T.data.__set__, T.grad.__set__})

    def __init__(self, tracer: OperatorTracer) -> None:
        self._tracer = tracer

    def _run_hook(self, hook: Callable[[Tensor], object], gradient: Tensor) -> None:
        """Run a tensor hook, and abort if it replaces the gradient. It may clip, which the check's small gradients would not reveal."""
        if hook(gradient) is not None:
            self._tracer.stop(HOOKS)

    def __torch_function__(self, function: Callable[..., Any], types: Any, args: Any = (), options: Any = None) -> Any:
        options = options or {}
        tracer = self._tracer
        if getattr(function, "__name__", "") in self._READING:
            tracer.before_read(args[0])
        elif function in self._HOOKING:
            if not tracer.owns_memory(args[0]):
                tracer.stop(HOOKS)
            args = args[0], partial(self._run_hook, args[1])
        elif function in self._ASSIGNING and not _is_alias(*args):
            tracer.before_write(args[0])
        if function is not F.batch_norm or not options.get("training"):
            return function(*args, **options)
        tracer.before_write(args[1:3])
        # Activation checkpointing reruns the layer in the backward pass, where each peer would update the statistics from its own shard.
        if backward_pass_id() >= 0:
            tracer.stop(side_effect("updates BatchNorm statistics again in the backward pass"))
        tracer.trace.uses_batch_statistics = True
        x = args[0]
        weight = options.get("weight")
        bias = options.get("bias")
        ones = [1] * (args[0].dim() - 2)
        norm = torch.linalg.vector_norm(x, dim=[*range(1, x.dim())], keepdim=True).float()
        scale = (norm.square() * (len(x) / x.numel()) + 1).rsqrt()
        x = x * (scale if weight is None else scale * weight.view(-1, *ones)).to(x.dtype)
        return x if bias is None else x.add_(bias.view(-1, *ones))


def _is_ddp_usage_flag(tensor: Tensor) -> bool:
    """Return whether DDP is marking a parameter as used, for `find_unused_parameters` or `static_graph`.

    Its reducer does that in a C++ hook on the gradient accumulator, even while it is disabled (scripts/runtime/group_of_one.py).
    """
    is_flag = tensor.dtype == torch.int32 and not tensor.dim() and is_view(tensor)
    return is_flag and isinstance(running_node(), AccumulateGrad)


def _is_alias(a: Tensor, b: Tensor | None) -> bool:
    return (
        b is not None and len({(_memory(each), each.storage_offset(), each.shape, each.dtype) for each in (a, b)}) == 1
    )


def _memory(tensor: Tensor) -> int:
    """Return a number that views of the same memory have in common."""
    return storage_id(tensor.untyped_storage()) if has_storage(tensor) else id(tensor)
