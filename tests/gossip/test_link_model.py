"""Tests the model of a link, and the advice that follows from it."""

import math

import pytest

from grapevine.balancing.gossip_advice import edge_advice
from grapevine.gossip.core.algorithm import Bottleneck
from grapevine.gossip.core.link_model import WINDOW, LinkModel
from grapevine.gossip.core.round import RoundReport, Timing
from grapevine.monitoring.report.totals import Totals


def test_less_bandwidth_is_not_mistaken_for_latency() -> None:
    link = LinkModel()
    link.round_trip = 0.08
    for bandwidth in (5e6, 1e6):
        for _ in range(WINDOW):
            link.observe(1_000_000, 0.08 + 1e6 / bandwidth)
        assert link.seconds(1e8) == pytest.approx(0.08 + 1e8 / bandwidth)


@pytest.mark.parametrize(
    ("round_trip", "is_loopback", "slices", "cause"),
    [
        (0.1, False, 20, "the bandwidth"),
        (0.9, False, 2, "the latency"),
        (0.9, False, 0, "the latency"),
        (0.0, True, 20, "their busy host"),
        (0.0, True, 0, "their busy host"),
    ],
)
def test_the_advice_names_what_takes_the_time(round_trip: float, is_loopback: bool, slices: int, cause: str) -> None:
    link, totals = LinkModel(), Totals(1)
    link.round_trip, link.is_loopback = round_trip, is_loopback
    link.observe(1000, 1.0)
    report = RoundReport(0, 0, "quota", 0, (), 1, 1, 0.0, (), 1, {}, None, (), Timing(0, 1, 1, 1, 0, 0))
    bottleneck = Bottleneck(1, slices, "link") if slices else None
    for round in range(5):
        totals.add(report._replace(round=round, mixed={1: 10}, links={1: link}, bottleneck=bottleneck))
    totals.add(report._replace(bottleneck=bottleneck and Bottleneck(1, 500, "cpu")))  # one delay of the host
    assert f"limited by {cause};" in edge_advice(totals.slow_edge(0), {"algorithm": "dpsgd"})


def test_the_time_of_a_transfer_is_that_of_the_slowest_measured_link() -> None:
    links, totals = {j: LinkModel() for j in range(3)}, Totals(1)
    assert totals.transfer_seconds(1000) == 0
    totals.add(RoundReport(0, 0, "quota", 0, (), 1, 1, 0.0, (), 1, {}, None, (), Timing(0, 1, 1, 1, 0, 0), links=links))
    assert totals.transfer_seconds(1000) == math.inf
    links[0].observe(100, 1.0)
    links[1].observe(100, 2.0)
    assert totals.transfer_seconds(1000) == 20
