"""Compares a site of `grapevine.Gossip` with the others, from the progress that they publish.

A small site has noisy gradients, and they must count less. `batch_weight` does that for sites without the weights of
gossip/core/run_weights.py, such as those that wait for each other.
"""

from collections.abc import Collection

from grapevine.members.loop_progress import LoopProgress, packed_positions, positions_in


def batch_weight(own: int, sizes: Collection[int], *, is_global: bool) -> float:
    """Return the factor for the updates of a site whose batch is one of these `sizes`.

    Args:
        is_global: Whether all sites apply one average. Otherwise each applies its own update, and a factor above 1 would raise its
            learning rate.
    """
    return own * len(sizes) / sum(sizes) if is_global else own / max(sizes)


def highest_step(own: LoopProgress, others: Collection[LoopProgress]) -> int:
    """Return the step of the run.

    A site adopts it only between two of its steps. So it is the length of a chain of steps that have really run one after the other.
    The round would be no such bound, because a timeout can close it. A loop that has just reached its total still counts, so a site that
    has paused meanwhile sees the last step.
    """
    finished = [each for each in others if each.num_left == own.num_left + 1 and 0 < each.total <= each.steps]
    training = [each for each in others if each.num_left == own.num_left]
    return max((each.steps for each in (*finished, *training) if not each.is_skipping), default=0)


def scheduled_ahead(own: LoopProgress, others: Collection[LoopProgress]) -> tuple[int, ...]:
    """Return the highest positions of the schedulers. A site behind this one does not count, since its script may have called one twice."""
    ahead = (each for each in others if each.num_left == own.num_left and each.steps >= own.steps)
    return packed_positions(positions_in(position for each in ahead for position in each.scheduled))


def schedule_weight(steps: int, rate: float, others: Collection[LoopProgress], slack: int) -> float:
    """Return the factor for the updates of an unchanged script, given its steps and its learning rate.

    A straggler is early in its schedule, and its large steps would undo the annealing of the peer that is furthest.

    Args:
        slack: Peers that are at most this many steps apart count as being at the same step.
    """
    ahead = [each for each in others if each.steps > steps + slack and not each.is_skipping]
    return min(max(ahead, key=lambda each: each.steps).learning_rate / rate, 1.0) if ahead and rate else 1.0


def has_same_batches(own: LoopProgress, others: Collection[LoopProgress]) -> bool:
    """Return whether at least half of the others began with the batches of this site. With little data, a few do so by chance."""
    samples = [each.first_sample for each in others if each.first_sample]
    return own.first_sample in samples and 2 * samples.count(own.first_sample) >= len(samples)
