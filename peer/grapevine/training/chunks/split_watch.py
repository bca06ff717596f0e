"""Watches the operators during a split check (split_check.py), and makes the random ones deterministic.

A few batches may contain no sample of a rare class. Equal gradients then prove nothing about a loss that weights this class. So the check
also looks for the operators with which a loss can depend on the composition of its batch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from grapevine.system import torch_internals as internals
from grapevine.training.fixed_random import replace_draw
from grapevine.training.moving import tensors_of

#: The value of an operator's argument `reduction` that means "mean".
MEAN: Final = 1
#: The position of the divisor among the arguments.
DIVISIONS: Final = {"div": 1, "reciprocal": 0}


class SplitWatch(internals.TorchDispatchMode):
    """A dispatch mode for the forward and backward passes of a split check.

    Attributes:
        cause: Why a split changes the gradient, if an operator has shown that.
        suspicion: Why it probably does for some batches.
        has_doubt: Whether other samples could behave differently: the samples have decided a branch, a shape or a divisor.
        rounds_coarsely: Whether an operator may have computed with less precision than float32.
    """

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.cause = self.suspicion = ""
        self._num_samples = 0
        self.has_doubt = self.rounds_coarsely = False
        self._from_samples = WeakTensorKeyDictionary()

    def begin_pass(self, batch: object, num_samples: int) -> None:
        self._num_samples = num_samples
        self._track(tensors_of(batch))

    def _track(self, values: object) -> None:
        """Record that the tensors in these nested values depend on the samples."""
        for tensor in _tensors(values):
            self._from_samples[tensor] = True

    def _dispatch(self, operator: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        args, options = [*args], {**(options or {})}
        if not hasattr(operator, "overloadpacket"):  # it hides the operators of a function, as flex_attention does
            self.has_doubt = True
            return operator(*args, **options)
        name = operator.overloadpacket.__name__.rstrip("_")
        names = [each.name for each in internals.schema_of(operator).arguments]
        named = dict(zip(names, args, strict=False)) | options
        dropout = next((each for each in ("dropout_p", "dropout") if each in names), None)
        if dropout in options:
            options[dropout] = 0.0
        elif dropout in named:
            args[names.index(dropout)] = 0.0
        result = operator(*args, **options)
        is_random = torch.Tag.nondeterministic_seeded in operator.tags and named.get("train") is not False
        if is_random and dropout is None:
            replace_draw(name, named, result, 0.5)
            # A single random number may choose a branch that this check never takes, such as mixup.
            self.has_doubt |= isinstance(result, Tensor) and result.numel() == 1 and result.dim() < 2
        if internals.backward_pass_id() < 0:
            self._inspect(operator, name, named)
            if any(map(self._depends_on_samples, _tensors(named))):
                self._track(result)
        return result

    def _inspect(self, operator: Any, name: str, named: dict[str, Any]) -> None:
        """Examine an operator of the forward pass."""
        tensors = _tensors(named)
        self.rounds_coarsely |= any(not t.is_cpu or t.dtype in (torch.bfloat16, torch.float16) for t in tensors)
        if name.startswith("nll_loss") and named.get("reduction") == MEAN:
            if named.get("weight") is not None:
                self.cause = "the loss divides by the class weights of the samples that it sees"
            self.has_doubt |= named["target"].numel() != self._num_samples  # other sequences may have padding
        elif name in DIVISIONS:
            divisor = [*named.values()][DIVISIONS[name]]
            if self._depends_on_samples(divisor) and divisor.numel() == 1 < self._num_samples:
                self.suspicion = "the task divides by a number that it computes from all samples in a pass"
        elif name in ("topk", "sort") and self._depends_on_samples(named["self"]) and named["self"].dim() == 1:
            self.suspicion = "the task ranks the samples of a pass"
        elif name == "index":
            masks = [index for index in _tensors(named["indices"]) if index.dtype == torch.bool]
            self.has_doubt |= any(map(self._depends_on_samples, masks))
        elif {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & {*operator.tags}:
            self.has_doubt |= any(map(self._depends_on_samples, tensors))

    def _depends_on_samples(self, value: object) -> bool:
        return isinstance(value, Tensor) and value in self._from_samples


# torch would wrap a method with this name in a function that imports the compiler, which takes seconds.
SplitWatch.__torch_dispatch__ = SplitWatch._dispatch  # type: ignore[method-assign,assignment]


def _tensors(value: object) -> list[Tensor]:
    if isinstance(value, Mapping):
        value = [*value.values()]
    if isinstance(value, list | tuple):
        return [tensor for part in value for tensor in _tensors(part)]
    return [value] if isinstance(value, Tensor) else []
