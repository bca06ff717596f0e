"""Makes random operators deterministic while a check compares a batch with its parts, so that a sample has one output in any batch.

The replacement still depends on the distribution's parameters, so the check detects if those mix samples. An unknown operator stays
random, which makes the check fail.
"""

from collections.abc import Mapping
from typing import Any, Final

import torch
from torch import Tensor

#: The distributions of these operators have no tensor parameters.
UNIFORM: Final = ("rand", "rand_like", "uniform")
CONTINUOUS: Final = {*UNIFORM, "randn", "randn_like", "exponential", "cauchy", "log_normal"}
INTEGER: Final = {"randint", "randint_like", "random", "geometric"}
#: The first argument of these operators approximates the mean of their result.
AROUND_ARGUMENT: Final = ("poisson", "binomial", "standard_gamma", "sample_dirichlet")
#: Mixup and CutMix draw each sample's partner and its weight with these operators.
MIXING: Final = ("randperm", "_sample_dirichlet")


def replace_mixing(name: str, result: Tensor) -> None:
    """Overwrite the result of an operator in `MIXING`, so that each sample stays as it is."""
    places = torch.arange(result.shape[-1], device=result.device)
    result.copy_(places if name == "randperm" else places == 0)


def replace_draw(name: str, named: Mapping[str, Any], result: Any, value: float) -> None:
    """Overwrite the result of a random operator with deterministic values.

    Args:
        name: The operator's name.
        named: Its arguments, by name.
        result: Its result, which is changed in place.
        value: The number between 0 and 1 that replaces a uniform random number.
    """
    if name in CONTINUOUS:
        result.fill_(value)
    elif name in INTEGER:
        result.fill_(named["high"] - 1 if value > 0.5 and "high" in named else named.get("low", named.get("from", 0)))
    elif name == "normal":
        result.fill_(value).mul_(named.get("std", 1.0)).add_(named.get("mean", 0.0))
    elif name == "bernoulli":
        probabilities = named.get("p", None if result is named["self"] else named["self"])
        if isinstance(probabilities, Tensor):
            result.copy_(probabilities)
        else:
            result.fill_(int(value >= 0.5))
    elif name == "native_dropout":
        result[0].copy_(named["input"])
        result[1].fill_(True)
    elif name == "multinomial":
        order = named["self"].argsort(dim=-1, descending=True, stable=True)
        result.copy_(order[..., torch.arange(result.shape[-1], device=order.device) % order.shape[-1]])
    elif name == "randperm":  # not the identity, because the check must detect that it mixes samples
        result.copy_(torch.arange(len(result), device=result.device).roll(1))
    elif name.lstrip("_") in AROUND_ARGUMENT:
        result.copy_(next(iter(named.values())))
