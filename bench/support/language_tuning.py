"""Searches the settings of a contender of bench/language_model.py with a fixed number of trials."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

type Trial = tuple[dict[str, Any], float]


def tune(
    loss_of: Callable[[dict[str, Any]], float], variants: Sequence[Mapping[str, Any]], lr: float, count: int
) -> list[Trial]:
    """Return `count` trials as (settings, loss), the best one first.

    The first trials compare the variants at the learning rate `lr`. The others search the learning rate of the best variant.
    """
    trials = [(each, loss_of(each)) for each in ({"lr": lr, **variant} for variant in variants)]
    best, loss = min(trials, key=lambda trial: trial[1])
    losses = {lr: loss}
    while len(trials) < count:
        settings = {**best, "lr": (rate := next_rate(losses))}
        losses[rate] = loss_of(settings)
        trials.append((settings, losses[rate]))
    return sorted(trials, key=lambda trial: trial[1])


def next_rate(losses: Mapping[float, float]) -> float:
    """Return half or twice the best rate if it is an outermost one. Otherwise bisect the wider gap beside it, on a logarithmic axis."""
    rates = sorted(losses)
    best = min(rates, key=losses.__getitem__)
    if best == rates[0]:
        return best / 2
    if best == rates[-1]:
        return best * 2
    lower, higher = rates[rates.index(best) - 1], rates[rates.index(best) + 1]
    imbalance = best**2 / (lower * higher)
    is_lower = losses[lower] < losses[higher] if abs(imbalance - 1) < 0.05 else imbalance > 1
    return float(f"{(best * (lower if is_lower else higher)) ** 0.5:.3g}")
