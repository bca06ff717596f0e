"""Tests the weights of unequal peers against their closed forms, and their properties for random paces."""

import math
from collections.abc import Callable, Iterable

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from grapevine.gossip.core.descent import Descent
from grapevine.gossip.core.run_weights import MAX_STEP_WEIGHT, Pace, delay, stale_worth, weigh
from grapevine.gossip.core.sample_clock import _pace
from grapevine.members.digest import MAX_COUNT
from grapevine.members.records import Tally


def ring(size: int) -> Callable[[int], Iterable[int]]:
    return lambda peer: {(peer - 1) % size, (peer + 1) % size} - {peer}


def weights_of(*paces: Pace) -> tuple[list[float], list[float], float]:
    """Return the weight of each peer's usual step, the masses, and the factor of the rate."""
    result = weigh(dict(enumerate(paces)), ring(len(paces)))
    peers = [result.peers[peer] for peer in range(len(paces))]
    steps = [each.per_sample * pace.samples for each, pace in zip(peers, paces, strict=True)]
    return steps, [each.mass for each in peers], result.rate_factor


def test_equal_peers_have_exactly_the_plain_weights_on_any_link() -> None:
    for mixing in (0.0, 0.01, 0.5):
        assert weights_of(*[Pace(16, mixing=mixing)] * 5) == ([1.0] * 5, [1.0] * 5, 1.0)


def test_a_step_has_the_weight_of_its_samples_relative_to_an_average_peer() -> None:
    steps, masses, _ = weights_of(Pace(16), Pace(8), Pace(12))
    assert steps == pytest.approx([16 / 12, 8 / 12, 1])
    assert masses == [1.0] * 3


@pytest.mark.parametrize("num_slow", [3, 6, 199])
def test_with_peers_that_are_ten_times_slower_the_mean_rate_stays_and_each_sample_counts_the_same(
    num_slow: int,
) -> None:
    paces = [Pace(80), *[Pace(8)] * num_slow]
    steps, masses, _ = weights_of(*paces)
    assert max(steps) < 1.01 * MAX_STEP_WEIGHT * (1.01 if num_slow < 100 else 1.2)
    assert sum(map(math.prod, zip(steps, masses, strict=True))) / sum(masses) == pytest.approx(1, abs=0.001)
    assert steps[0] * masses[0] / 80 == pytest.approx(steps[-1] * masses[-1] / 8)


def test_the_delay_in_a_tally_cannot_lower_the_rate_of_the_others() -> None:
    tally = Tally(2, 0, 1, 16, 16.0, delay=MAX_COUNT)
    assert tally.is_valid(3)
    steps, _, _ = weights_of(Pace(16), Pace(16), _pace(tally.rate, tally))
    assert steps[:2] == pytest.approx([1, 1], abs=0.01)


def test_on_a_slow_link_a_slow_peer_follows_the_fast_one() -> None:
    steps, masses, _ = weights_of(Pace(16, mixing=0.005), Pace(4, mixing=0.005))
    assert steps == pytest.approx([1, 0.25], rel=0.02)
    assert masses[1] < 0.03 * masses[0]


def test_one_badly_connected_slow_peer_does_not_lower_the_weights_of_the_others() -> None:
    _, masses, _ = weights_of(Pace(16), Pace(8), Pace(8, mixing=0.005), Pace(8))
    assert masses[1] == masses[3] == 1 > 4 * masses[2]


def test_fast_peers_still_mix_through_a_slow_one_which_counts_little_in_the_mean() -> None:
    fast, slow = Pace(16, mixing=0.005), Pace(2, mixing=0.005)
    result = weigh(dict(enumerate([fast, slow, slow, fast, slow, slow, slow])), ring(7))
    assert [result.mixing_factor(0, 1), result.mixing_factor(1, 2), result.mixing_factor(3, 2)] == [0.5, 1, 0.5]
    assert result.mixing_factor(0, 6) < 0.01
    assert result.peers[1].in_mean < 0.01


def test_a_slow_peer_on_a_slow_link_does_not_count_among_the_averaged_ones() -> None:
    fast, slow = Pace(16, mixing=0.005), Pace(2, mixing=0.005)
    assert weigh({0: fast, 1: fast}, ring(2)).num_averaged == 2
    assert weigh({0: fast, 1: slow}, ring(2)).num_averaged == pytest.approx(1, abs=0.01)


def test_a_peer_without_samples_takes_but_does_not_give() -> None:
    result = weigh({0: Pace(16), 1: Pace(0, steps=0)}, ring(2))
    assert result.mixing_factor(1, 0) == 1
    assert result.mixing_factor(0, 1) < 1e-5


def test_momentum_lowers_the_worth_of_a_stale_gradient() -> None:
    assert stale_worth(delay([0, 1], Descent(0.1))) == 1
    assert stale_worth(delay([4], Descent(0.1))) == 1 / 4
    assert stale_worth(delay([1], Descent(0.1, gain=16))) == 1 / 4


def test_the_factor_follows_the_peers_that_supply_the_samples() -> None:
    assert weights_of(Pace(16, shortening=1.8), *[Pace(4, shortening=1.0)] * 6)[2] == pytest.approx(1 + 0.8 / 1.375)
    assert weights_of(*[Pace(16, shortening=1e9)] * 9)[2] == pytest.approx(3)


NUMBERS = st.floats(0, 2.0**53) | st.floats(0, 2) | st.sampled_from([0.0, 1.0])


@pytest.mark.slow
@given(st.lists(st.builds(Pace, NUMBERS, NUMBERS, NUMBERS, NUMBERS, NUMBERS), min_size=1, max_size=8))
@example([Pace(5e-324)])
def test_any_paces_give_bounded_weights_that_preserve_the_weighted_mean(paces: list[Pace]) -> None:
    result = weigh(dict(enumerate(paces)), ring(len(paces)))
    assert 1 - 1e-9 <= result.rate_factor <= math.sqrt(len(paces)) + 1e-9
    for i, own in result.peers.items():
        assert all(0 <= value < math.inf for value in own)
        for j, other in result.peers.items():
            assert 0 < result.mixing_factor(i, j) <= 1
            assert own.mass * result.mixing_factor(i, j) == pytest.approx(other.mass * result.mixing_factor(j, i))
