"""Tests the exchange rate and the staleness of edges against closed forms."""

import math

import pytest

from grapevine.monitoring.report.edge_rates import MAX_LABELS, OTHER, EdgeRates


@pytest.mark.parametrize("seconds", [0.01, 1.0, 7.0, 300.0])
def test_a_steady_edge_has_its_exact_rate_between_exchanges(seconds: float) -> None:
    rates = EdgeRates()
    rates.add({1: 4}, 0.0)
    assert rates.recent(1, 0.0) == pytest.approx((math.nan, 4), nan_ok=True)
    for number in range(1, 200):
        rates.add({1: 4}, number * seconds)
        assert rates.recent(1, (number + 0.9) * seconds) == pytest.approx((1 / seconds, 4))


def test_recent_values_follow_an_edge_that_slows_down_and_stalls() -> None:
    rates = EdgeRates()
    for now in range(100):
        rates.add({1: 0}, now)
    for now in (119, 139):
        rates.add({1: 19}, now)
    assert rates.recent(1, 140) == (1 / 20, 19)
    assert rates.recent(1, 1119)[0] == 2 / 1000


def test_an_edge_without_exchanges_counts_zero_if_the_algorithm_has_exchanges() -> None:
    rates = EdgeRates()
    assert not rates.totals([1, 2])
    rates.add({1: 3}, 0.0)
    assert rates.totals([1, 2]) == {"1": (3, 1), "2": (0, 0)}


def test_changing_neighbours_have_bounded_labels_and_lose_no_exchange() -> None:
    rates, labels = EdgeRates(), set[str]()
    for round in range(1000):
        rates.add({round % 500: 2}, round)
        labels.update(totals := rates.totals([round + 1]))
    assert labels == {*map(str, range(MAX_LABELS)), OTHER}
    assert totals["0"] == (4, 2)
    assert sum(count for _, count in totals.values()) == 1000
