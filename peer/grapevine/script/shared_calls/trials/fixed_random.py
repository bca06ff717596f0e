"""Replaces the random operators in a trial, so that a row gets the same result in any batch.

A result still depends on the tensors that describe its distribution, so the trial sees if these mix the rows. An unknown operator draws
its numbers as usual, and the trial then refuses the call."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import torch
from torch import Tensor

#: The distributions of these operators have no tensor parameters.
UNIFORM: Final = ("rand", "rand_like", "uniform")
CONTINUOUS: Final = {*UNIFORM, "randn", "randn_like", "exponential", "cauchy", "log_normal"}
WHOLE: Final = {"randint", "randint_like", "random", "geometric"}
#: The first argument of these operators approximates the mean of their result.
AROUND_ARGUMENT: Final = ("poisson", "binomial", "standard_gamma", "sample_dirichlet")


def replace_draw(name: str, named: Mapping[str, Any], result: Any, value: float) -> None:
    """Overwrite the result of a random operator. named: its arguments. value: what a uniform distribution gives."""
    if name in CONTINUOUS:
        result.fill_(value)
    elif name in WHOLE:
        result.fill_(named["high"] - 1 if value > 0.5 and "high" in named else named.get("low", named.get("from", 0)))
    elif name == "normal":
        result.fill_(value).mul_(named.get("std", 1.0)).add_(named.get("mean", 0.0))
    elif name == "bernoulli":
        chances = named.get("p", None if result is named["self"] else named["self"])
        if isinstance(chances, Tensor):
            result.copy_(chances)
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
