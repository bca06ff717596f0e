"""Lets matchings take turns: determines which of them are active in a round, given the frequency p_j of each.

With M matchings whose frequencies sum to S:

- Each round has floor(S) or ceil(S) active matchings. So no round is idle if S >= 1.
- After n rounds, matching j has had n p_j turns, with an error below 1 + ceil(log2 M). This also bounds the gap between two turns.

The matchings are the leaves of a balanced binary tree. Each node deals its turns to its two halves in the ratio of their frequencies, such
that the first rule also holds for each half. The number of turns before a round has a closed form in integers. So any round costs O(M), and
has the same result on every platform.
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Final

from grapevine_topology.randomness import stable_seed

#: The frequency 1 as an integer. MATCHA's frequencies have at most 15 decimals.
_ONE: Final = 10**15
#: The most that a frequency loses when it is rounded to six decimals.
_ROUNDING: Final = _ONE // 10**6


@lru_cache(maxsize=64)  # a simulator calls this for each of its peers
def in_turn(frequencies: tuple[float, ...], seed: int, round: int) -> tuple[int, ...]:
    """Return the indices of the matchings that are active in a round. The seed shifts the turns."""
    rates = _rates(frequencies)
    before, after = (_deal(rates, (n * sum(rates) + _phase(seed)) // _ONE, n, seed) for n in (round, round + 1))
    return tuple(j for j, (old, new) in enumerate(zip(before, after, strict=True)) if new > old)


def busy_rounds(frequencies: tuple[float, ...], seed: int, count: int) -> list[int]:
    """Return the first `count` rounds that have an active matching. There are none if all frequencies are 0."""
    rate, phase = min(sum(_rates(frequencies)), _ONE), _phase(seed)
    return [(turn * _ONE - phase - 1) // rate for turn in range(1, count + 1)] if rate else []


def _phase(seed: int) -> int:
    return stable_seed(seed, "turns") % _ONE


@lru_cache(maxsize=64)
def _rates(frequencies: tuple[float, ...]) -> tuple[int, ...]:
    """Return the frequencies as integers. If only their rounding keeps the sum below 1, as in 3 * 0.333333, the largest gets the rest."""
    rates = [round(p * _ONE) for p in frequencies]
    if 0 < (rest := _ONE - sum(rates)) <= len(rates) * _ROUNDING:
        rates[rates.index(max(rates))] += rest
    return tuple(rates)


def _deal(rates: Sequence[int], turns: int, rounds: int, seed: int, first: int = 0) -> Iterator[int]:
    """Yield the share of each matching in the turns that these matchings have had together.

    Args:
        rounds: The number of rounds in which they have had these turns.
        first: The index of the first of these matchings.
    """
    if len(rates) < 2:
        yield from (turns for _ in rates)
        return
    middle = len(rates) // 2
    # A half has the integer part of its frequency in every round, and one extra turn in a fraction of the rounds.
    (whole, left), (other_whole, right) = divmod(sum(rates[:middle]), _ONE), divmod(sum(rates[middle:]), _ONE)
    extra, phase = turns - rounds * (whole + other_whole), stable_seed(seed, "turns", first + middle)
    if left + right <= _ONE:  # at most one half has an extra turn in a round
        share = _portion(extra, left, right, phase)
    else:  # at most one half has none, so the pauses are dealt instead
        share = rounds - _portion(2 * rounds - extra, _ONE - left, _ONE - right, phase)
    share += rounds * whole
    yield from _deal(rates[:middle], share, rounds, seed, first)
    yield from _deal(rates[middle:], turns - share, rounds, seed, first + middle)


def _portion(count: int, own: int, other: int, phase: int) -> int:
    """Return the first of two shares of `count` in the ratio own : other. If the count grows by 1, exactly one share does."""
    return (count * own + phase % (own + other)) // (own + other) if own else 0
