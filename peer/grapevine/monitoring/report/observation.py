"""Compute the mean model of a cluster and the distance between its models, and compare loss curves."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

#: `mean_model` converts this many elements to float64 at a time. This copy fits into the cache of the processor.
ELEMENTS = 1 << 15


@dataclass(frozen=True, slots=True)
class Observation:
    """One point of a cluster's loss curve.

    Attributes:
        seconds: When the models were fetched, counted from when the last peer was ready.
        rounds: Mean number of rounds per peer, or the rounds of the parameter server.
        loss: Loss of the mean model, or of the parameter server's model.
        consensus_distance: sqrt(mean_i ||x_i - x_mean||^2) over the peers' models x_i.
        samples: Applied samples of all peers.
    """

    seconds: float
    rounds: float
    loss: float
    consensus_distance: float
    samples: int


def mean_model(models: Tensor, weights: Sequence[float] = ()) -> Tensor:
    """Return the mean [d] of n models [n, d]. It is computed in float64, so that the mean of equal models is exactly equal to them."""
    mean = torch.empty(models.shape[1], device="cpu")
    shares = torch.tensor(weights or [1.0] * len(models), dtype=torch.float64, device="cpu").unsqueeze(1)
    width = max(ELEMENTS // len(models), 512)
    for start in range(0, models.shape[1], width):
        columns = slice(start, start + width)
        mean[columns] = (models[:, columns] * shares).sum(dim=0) / shares.sum()
    return mean


def model_of(models: Tensor, weights: Mapping[int, float], server: int | None) -> Tensor:
    """Return the result [d] of a run from the models [n, d] of some peers: that of the parameter server if it is there, else the mean.

    Args:
        weights: The `weight_in_mean` of each of these peers, in the order of the models.
    """
    if server is not None and server in weights:
        return models[list(weights).index(server)]
    return mean_model(models, list(weights.values()))


def consensus_distance(models: Tensor, mean: Tensor) -> float:
    """Return sqrt(mean_i ||x_i - mean||^2) for the models x [n, d], without a copy of all of them. It is exactly 0.0 if they are equal."""
    difference = torch.empty_like(mean)
    squares = 0.0
    for model in models:
        torch.sub(model, mean, out=difference)
        squares += float(torch.dot(difference, difference))
    return math.sqrt(squares / len(models))


def root_mean_square(distances: Collection[float]) -> float:
    """Return the consensus distance, given the distance of each model from the mean."""
    return math.sqrt(sum(each * each for each in distances) / len(distances))


def time_at_loss(before: Observation | None, seen: Observation, target: float) -> float:
    """Return when the loss reached the target. Interpolate linearly, because evaluations can be many rounds apart.

    Args:
        before: The last point above the target, if any.
        seen: The first point at or below the target.
    """
    if before is None or not before.loss > seen.loss:
        return seen.seconds
    passed = (before.loss - target) / (before.loss - seen.loss)
    return before.seconds + passed * (seen.seconds - before.seconds)


def compare(
    cluster: Sequence[Observation], alone: Sequence[Observation], target: float
) -> tuple[float, float, float] | None:
    """Compare how fast a cluster and one machine alone reach the same loss. This is the lowest loss that both reach, or the target if it is
    higher.

    Return (this loss, the seconds until the cluster reaches it, the seconds until the single machine reaches it). Return None if one of
    them never reaches it. The points of the curves at 0 s do not count, because they belong to the untrained model."""
    lowest = [
        min((seen.loss for seen in curve if math.isfinite(seen.loss)), default=math.inf) for curve in (cluster, alone)
    ]
    loss = max(*lowest, target)
    seconds = []
    for curve in (cluster, alone):
        at = next((i for i, seen in enumerate(curve) if seen.loss <= loss and seen.seconds > 0), None)
        if at is None:
            return None
        seconds.append(time_at_loss(curve[at - 1] if at else None, curve[at], loss))
    return loss, seconds[0], seconds[1]
