"""Rebuilds the loss curve of a large cluster for the time in which no page was open, from a coarse history of each peer."""

import math
from bisect import bisect_left
from collections.abc import Collection, Sequence
from itertools import pairwise

from grapevine.members.digest import MAX_HISTORY
from grapevine.members.records import Held
from grapevine.monitoring.report.recent_rounds import Point, loss_point


def own_history(curve: Sequence[Point], seconds: float) -> tuple[float, ...]:
    """Return this peer's loss at the ends of MAX_HISTORY equal intervals of its `seconds` of training."""
    middles = [(one.seconds + other.seconds) / 2 for one, other in pairwise(curve)]
    ends = (seconds * (i + 1) / MAX_HISTORY for i in range(MAX_HISTORY))
    return tuple(curve[bisect_left(middles, end)].own for end in ends) if curve else ()


def completed(curve: Sequence[Point], until: float, own: Held, others: Collection[Held]) -> list[Point]:
    """Return the curve, with the points up to `until` seconds recomputed from the histories of the other peers."""
    if not any(each.member.digest.history for each in others):
        return list(curve)
    began_at = own.published_at - own.member.digest.seconds
    early = [point for point in curve if point.seconds <= until]
    return [
        loss_point(
            point.seconds, point.own, [point.own, *(_loss_at(each, began_at + point.seconds) for each in others)]
        )
        or point
        for point in early[:: math.ceil(len(early) / MAX_HISTORY) or 1]
    ] + list(curve[len(early) :])


def _loss_at(held: Held, time: float) -> float:
    """Return a peer's loss at a time on this peer's clock, or NaN if it had not begun or had left."""
    digest, ago = held.member.digest, held.published_at - time
    if ago < 0:
        return math.nan if held.member.has_left or not digest.history else digest.train_loss
    if not digest.history or ago >= digest.seconds:
        return math.nan
    return digest.history[max(round((1 - ago / digest.seconds) * len(digest.history)) - 1, 0)]
