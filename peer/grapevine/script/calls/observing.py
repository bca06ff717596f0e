"""Runs a call for a trial: without random numbers, without the statistics of the batch, and without leaving a trace in a tensor."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache
from typing import Any, Final, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

#: The value of the argument `reduction` that means "mean".
MEAN: Final = 1
#: The arguments with the probability of dropout in fused operators.
DROPOUT: Final = ("dropout_p", "dropout")


class Keeps(Exception):
    """A call has done more than to compute its results."""


class _Facts(NamedTuple):
    """What the schema of an operator says. written: the arguments that it changes. draws: whether it uses a random generator."""

    name: str
    arguments: list[str]
    defaults: dict[str, Any]
    written: list[str]
    draws: bool


@cache
def _facts_of(operator: Any) -> _Facts:
    declared = operator._schema.arguments
    return _Facts(
        operator.overloadpacket.__name__.rstrip("_"),
        [each.name for each in declared],
        {each.name: each.default_value for each in declared if each.name in ("reduction", "ignore_index")},
        [each.name for each in declared if each.alias_info is not None and each.alias_info.is_write],
        torch.Tag.nondeterministic_seeded in operator.tags,
    )


def _tensors(values: Iterable[Any]) -> Iterator[Tensor]:
    for value in values:
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, list | tuple):
            yield from _tensors(value)


class Observer(TorchDispatchMode):
    """statistics: the running statistics of normalization layers, which may change. inputs: the tensors with the rows.

    denominators: the numbers by which the call has divided, also inside a mean. compared: the whole numbers with which it has compared
    tensors. draws: whether it has drawn random numbers. normalizes: whether it has used BatchNorm on its batch. has_written: whether it has
    changed a tensor that it has not made. is_half: whether it has computed with 16 bits."""

    def __init__(self, statistics: Sequence[Tensor], inputs: Sequence[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.denominators: list[float] = []
        self.compared: set[int] = set()
        self.num_operators = 0
        self.draws = self.normalizes = self.has_written = self.is_half = False
        self._statistics = {_memory(each) for each in statistics}
        self._saved = [(each, each.clone()) for each in statistics]
        self._made: set[int] = set()
        self._of_rows = {_memory(each) for each in inputs}  # the tensors that depend on the inputs

    def has_made(self, tensor: Tensor) -> bool:
        return _memory(tensor) in self._made

    @contextmanager
    def active(self) -> Iterator[None]:
        """Undo the writes to other tensors after a `with` block. Compiled code runs as Python there."""
        stance: Any = getattr(torch.compiler, "set_stance", None)
        try:
            with stance("force_eager") if stance else nullcontext():
                yield
        finally:
            for tensor, old in reversed(self._saved):
                tensor.data.copy_(old)

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Observe each operator inside a `with` block, which makes it much slower."""
        with _WithoutBatchNorm(self), self:
            yield

    def normalize(self, running: Sequence[Tensor | None]) -> None:
        # If a checkpoint repeats the layer in the backward pass, each machine would update the running statistics with its own shard.
        self.has_written |= torch._C._current_graph_task_id() >= 0
        self.normalizes = True
        self.has_written |= any(each is not None and _memory(each) not in self._statistics for each in running)

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        facts, args, options = _facts_of(operator), list(args), dict(options or {})
        named = facts.defaults | dict(zip(facts.arguments, args, strict=False)) | options
        given = set(map(_memory, _tensors(named.values())))
        self.num_operators += 1
        is_of_rows = not self._of_rows.isdisjoint(given)
        if facts.name == "_local_scalar_dense" and is_of_rows and args[0].is_floating_point():
            raise Keeps  # such a number usually goes to a log, and nothing could take it out again
        for name in facts.written:
            self._before_write(named.get(name))
        result = self._without_chance(operator, args, options, named) if facts.draws else operator(*args, **options)
        for each in _tensors([result]):
            memory = _memory(each)
            (self._of_rows.add if is_of_rows else self._of_rows.discard)(memory)
            self.is_half |= each.is_floating_point() and each.itemsize < 4
            if memory not in given or facts.name == "lift_fresh":
                self._made.add(memory)
        self._note_division(facts.name, args, named, result)
        return result

    def _before_write(self, written: Any) -> None:
        for each in _tensors([written]):
            if each.numel() and not self.has_made(each) and _memory(each) not in self._statistics:
                self.has_written = True
                self._saved.append((each, each.clone()))

    def _without_chance(self, operator: Any, args: list[Any], options: dict[str, Any], named: dict[str, Any]) -> Any:
        """Run a random operator so that each row gets the same result in any batch."""
        name, names = operator.overloadpacket.__name__, [each.name for each in operator._schema.arguments]
        if (generator := named.get("generator")) is not None and generator is not torch.default_generator:
            self.has_written = True
            options["generator"] = None
        if name == "native_dropout":
            self.draws = True
            return args[0].clone(), torch.ones_like(args[0], dtype=torch.bool)
        if (dropout := next((each for each in DROPOUT if each in names), None)) is not None:
            if named.get(dropout):
                self.draws = True
                if dropout in options:
                    options[dropout] = 0.0
                else:
                    args[names.index(dropout)] = 0.0
            return operator(*args, **options)
        self.draws, result = True, operator(*args, **options)
        if isinstance(result, Tensor) and name != "randperm":  # a permutation mixes the rows, which the trial then sees
            result.fill_(1 if "bernoulli" in name else 0.5 if result.is_floating_point() else named.get("low", 0))
        elif name == "randperm":
            result.copy_(torch.arange(len(result)).roll(1))
        return result

    def _note_division(self, name: str, args: list[Any], named: dict[str, Any], result: Any) -> None:
        if name in ("nll_loss_forward", "nll_loss2d_forward"):
            self.compared.add(named["ignore_index"])
            if named["reduction"] == MEAN:
                self.denominators.append(float(result[1]) if named["weight"] is None else float("nan"))
        elif name in ("eq", "ne", "gt", "ge", "lt", "le") and type(args[1]) is int:
            self.compared.add(args[1])
        elif name in ("div", "reciprocal"):
            divisor = args[name == "div"]
            if isinstance(divisor, int | float) or (isinstance(divisor, Tensor) and not divisor.dim()):
                self.denominators.append(float(divisor.detach() if isinstance(divisor, Tensor) else divisor))
        elif (name == "mean" or named.get("reduction") == MEAN) and isinstance(result, Tensor) and not result.dim():
            self.denominators.append(float(args[0].numel()))


class _WithoutBatchNorm(TorchFunctionMode):
    """Normalizes each row by itself instead."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer

    def __torch_function__(self, function: Callable[..., Any], types: Any, args: Any = (), options: Any = None) -> Any:
        options = options or {}
        if function is not F.batch_norm or not options.get("training"):
            return function(*args, **options)
        self._observer.normalize(args[1:3])
        x, shape = args[0], (-1, *[1] * (args[0].dim() - 2))
        x = x * (x.square().flatten(1).mean(1) + 1).rsqrt().view(-1, *[1] * (x.dim() - 1)).to(x.dtype)
        if options.get("weight") is not None:
            x = x * options["weight"].view(shape).to(x.dtype)
        return x if options.get("bias") is None else x + options["bias"].view(shape).to(x.dtype)


def _memory(tensor: Tensor) -> int:
    """Return a number that views of the same memory have in common."""
    return tensor.untyped_storage()._cdata if torch._C._has_storage(tensor) else id(tensor)
