"""Watches the operators during a split check (split_check.py), and makes the random ones deterministic.

A few batches may contain no sample of a rare class. Equal gradients then prove nothing about a loss that weights this class. So the check
also looks for the operators with which a loss can depend on the composition of its batch.

Branches inside the model are trusted if the gradients are equal. Transformers have many that only save work, as for a mask without padding.
"""

import inspect
import math
from collections.abc import Iterator, Mapping, Sequence
from types import FrameType
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakTensorKeyDictionary

from grapevine.training.chunks.counting import MEAN
from grapevine.training.fixed_random import MIXING, UNIFORM, replace_draw, replace_mixing
from grapevine.training.moving import tensors_of
from grapevine.training.torch_internals import TorchDispatchMode, backward_pass_id, calls_compiled_code, schema_of

#: The position of the divisor among the arguments.
DIVISIONS: Final = {"div": 1, "reciprocal": 0}
#: Rounding may change a gradient by this fraction of its norm: in float32, in TF32 or float16, and in bfloat16.
FINE, COARSE, COARSEST = 1e-4, 1e-2, 5e-2
#: At most this many `special_values` are kept.
MAX_VALUES: Final = 16
HIDDEN_COUNT: Final = "torch.compile hides the number by which the loss divides; compute the loss outside of it"


class SplitWatch(TorchDispatchMode):
    """A dispatch mode for the forward and backward passes of a split check.

    Attributes:
        cause: Why a split changes the gradient, if an operator has shown that.
        suspicion: Why it probably does for some batches.
        doubt: Why other samples could behave differently.
        rounding: The fraction of its norm by which rounding may change the gradient.
        draws_low: Whether uniform random numbers are replaced by a small one, instead of 0.5.
        has_mixed: Whether a pass has drawn numbers that can mix samples.
        may_mix: If False, these numbers leave each sample as it is.
        is_loss_compiled: Whether `torch.compile` would have hidden a mean or a division of the loss.
        has_float16: Whether a backward pass has used float16, also in a function that the autograd graph hides.
        counted_tensors: The places in `tensors_of(batch)` of the tensors on which the loss's count depends.
        special_values: The values that may mark padding: each `ignore_index`, and then those with which the task compares its samples.
    """

    supports_higher_order_operators = True

    def __init__(self, module: nn.Module) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.cause = self.suspicion = self.doubt = ""
        self.rounding = FINE
        self.draws_low = self.is_loss_compiled = self.has_float16 = self.has_mixed = False
        self.may_mix = True
        self.counted_tensors: set[int] = set()
        self.special_values: list[float] = []
        self._layers = {*map(id, module.modules())}
        self._origins: Any = WeakTensorKeyDictionary()  # the places of the batch's tensors on which a tensor depends
        self.begin_pass((), 0)

    def begin_pass(self, batch: object, num_samples: int) -> None:
        self._num_samples = num_samples
        self._divisors: list[tuple[float, frozenset[int]]] = []  # those from the samples, with their origins
        self._plain_divisors: list[float] = []  # without those inside a loss function
        self._class_totals: list[float] = []
        self._numbers_read: list[float] = []
        self._has_selection = False
        for place, tensor in enumerate(tensors_of(batch)):
            self._origins[tensor] = frozenset([place])

    def end_pass(self, loss: float, factors: Sequence[float], num_terms: int) -> None:
        """Judge the numbers that a pass has computed from all its samples. The `factors` of the loss's count are harmless."""
        for value, origins in self._divisors:
            if value in factors:
                self.counted_tensors |= origins
        if any(total not in factors for total in self._class_totals):
            self.cause = "a term of the loss divides by the class weights of the samples that it sees"
        if self._class_totals and self.is_loss_compiled:  # no `BatchRule` has weights
            self.suspicion = HIDDEN_COUNT
        if self._num_samples > 1 and any(value not in factors for value in self._plain_divisors):
            self.suspicion = "the task divides by a number that it computes from all samples in a pass"
        if any(value not in (*factors, loss) for value in self._numbers_read if not math.isnan(value)):
            self.doubt = "the samples decide a branch in the loss"
        if self._has_selection and num_terms != 1:
            self.doubt = "a term of the loss selects some samples"

    def _origins_of(self, values: object) -> frozenset[int]:
        return frozenset().union(*(self._origins.get(tensor, ()) for tensor in _tensors(values)))

    def _dispatch(self, operator: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        args, options = [*args], {**(options or {})}
        if not hasattr(operator, "overloadpacket"):  # it hides the operators of a function, as flex_attention does
            self._doubt_outside_model("the loss uses a higher-order operator")
            return self._track(operator(*args, **options), [args, options])
        name = operator.overloadpacket.__name__.rstrip("_")
        names = [each.name for each in schema_of(operator).arguments]
        named = dict(zip(names, args, strict=False)) | options
        dropout = next((each for each in ("dropout_p", "dropout") if each in names), None)
        if dropout in options:
            options[dropout] = 0.0
        elif dropout in named:
            args[names.index(dropout)] = 0.0
        result = operator(*args, **options)
        is_random = torch.Tag.nondeterministic_seeded in operator.tags and named.get("train") is not False
        if is_random and dropout is None:
            replace_draw(name, named, result, 0.01 if self.draws_low and name in UNIFORM else 0.5)
            self.has_mixed |= name in MIXING
            if name in MIXING and not self.may_mix:
                replace_mixing(name, result)
            if isinstance(result, Tensor) and result.numel() == 1 and result.dim() < 2:
                self._doubt_outside_model("a random number may choose a branch in the loss, as with mixup")
        if backward_pass_id() < 0:
            self._inspect(operator, name, named, result)
            self._track(result, named)
        else:
            self.has_float16 |= any(each.dtype == torch.float16 for each in _tensors(result))
        return result

    def _track(self, result: Any, arguments: object) -> Any:
        """Record on which tensors of the batch the result of an operator depends, and return it."""
        if origins := self._origins_of(arguments):
            for tensor in _tensors(result):
                self._origins[tensor] = origins
        return result

    def _inspect(self, operator: Any, name: str, named: dict[str, Any], result: Any) -> None:
        """Examine an operator of the forward pass."""
        self.rounding = max([self.rounding, *map(_rounding_of, _tensors(named))])
        if not self._origins_of(named):
            return
        if name.startswith(("nll_loss", "mean", "div")) and _tensors(result)[0].dim() == 0:
            self.is_loss_compiled |= any(map(calls_compiled_code, _frames()))
        if name.startswith("nll_loss") and named.get("reduction") == MEAN:
            self._divisors.append((total := float(result[1]), self._origins_of(named["target"])))
            self._class_totals += [] if named.get("weight") is None else [total]
            self._add_special_value(named["ignore_index"], place=0)
        elif name in DIVISIONS:
            divisor = [*named.values()][DIVISIONS[name]]
            if (origins := self._origins_of(divisor)) and divisor.numel() == 1:
                self._divisors.append((float(divisor), origins))
                self._plain_divisors.append(float(divisor))
        elif name in ("eq", "ne") and isinstance(named["other"], int):
            self._add_special_value(named["other"], place=len(self.special_values))
        elif name in ("topk", "sort") and named["self"].dim() == 1 and named["self"].is_floating_point():
            # A mixture of experts sorts integers, only to group its tokens.
            self.suspicion = "the task ranks the samples of a pass"
        elif name == "index":
            masks = [index for index in _tensors(named["indices"]) if index.dtype == torch.bool]
            self._has_selection |= bool(self._origins_of(masks)) and not self._is_in_model()
        elif torch.Tag.dynamic_output_shape in operator.tags:
            self._has_selection |= not self._is_in_model()
        elif torch.Tag.data_dependent_output in operator.tags and not self._is_in_model():
            self._numbers_read.append(math.inf if isinstance(result, bool) else result)

    def _add_special_value(self, value: int, place: int) -> None:
        if value not in self.special_values and len(self.special_values) < MAX_VALUES:
            self.special_values.insert(place, value)

    def _doubt_outside_model(self, doubt: str) -> None:
        if not self._is_in_model():
            self.doubt = doubt

    def _is_in_model(self) -> bool:
        return any(id(frame.f_locals.get("self")) in self._layers for frame in _frames())


# torch would wrap a method with this name in a function that imports the compiler, which takes seconds.
SplitWatch.__torch_dispatch__ = SplitWatch._dispatch  # type: ignore[method-assign,assignment]


def _frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        yield frame


def _rounding_of(tensor: Tensor) -> float:
    if tensor.dtype == torch.bfloat16:
        return COARSEST
    return FINE if tensor.is_cpu and tensor.dtype != torch.float16 else COARSE


def _tensors(value: object) -> list[Tensor]:
    if isinstance(value, Mapping):
        value = [*value.values()]
    if isinstance(value, list | tuple):
        return [tensor for part in value for tensor in _tensors(part)]
    return [value] if isinstance(value, Tensor) else []
