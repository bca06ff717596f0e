"""Compares a site of `grapevine.Gossip` with the others, from the progress that they publish.

Each site computes whole batches of its own size. So a small site has noisy gradients, and they must count less.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from grapevine.members.loop_progress import LoopProgress


def batch_sizes(loops: Mapping[int, LoopProgress]) -> dict[int, int]:
    """Return the samples in a step of each site. If one of them does not know these, the ranks of all sites count instead."""
    sites = {j: each for j, each in loops.items() if each.ranks}
    are_known = all(each.batch_size for each in sites.values())
    return {j: each.batch_size if are_known else each.ranks for j, each in sites.items()}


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
    The round would be no such bound, because a timeout can close it.
    """
    return max((each.steps for each in others if each.num_left == own.num_left and not each.is_skipping), default=0)


def has_same_batches(own: LoopProgress, others: Collection[LoopProgress]) -> bool:
    """Return whether at least half of the others began with the sample of this site. In a large run, a few do so by chance."""
    samples = [each.first_sample for each in others if each.first_sample]
    return own.first_sample in samples and 2 * samples.count(own.first_sample) >= len(samples)
