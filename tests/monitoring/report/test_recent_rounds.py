"""Tests the digest (a short summary of recent rounds that a peer sends to the others), and the loss curve on the web page of a peer."""

import itertools
import math

import pytest

from grapevine.gossip.core.round import RoundReport, Timing
from grapevine.members.digest import MAX_SHARES
from grapevine.monitoring.report.recent_rounds import OVERDUE_ROUNDS, LossCurve, Point, RecentRounds, loss_point
from grapevine.monitoring.report.totals import Exchanges, Totals


def report(round: int, seconds: float = 1.0, chunks: int = 8) -> RoundReport:
    """Return the measurements of a round in which a peer computed for 1/2 of the time, waited for 1/4, exchanged data for 1/8, and mixed
    models for 1/16."""
    timing = Timing(round * seconds, seconds, seconds / 2, 0.75 * seconds, seconds / 8, seconds / 16)
    return RoundReport(
        0,
        round,
        "quota",
        round % 2,
        (1,) if round < 2 else (),
        chunks,
        2 * chunks,
        4.0 * chunks,
        (0,) * chunks,
        2,
        {},
        0.5,
        (),
        timing,
    )


def test_the_loss_of_a_peer_that_returns_is_that_of_its_new_model() -> None:
    totals = Totals(8)
    totals.add(report(0))
    totals.add(report(1)._replace(loss_sum=0.0))
    assert totals.train_loss == 1.0
    totals.add(report(90)._replace(loss_sum=4.0))
    assert totals.train_loss == 0.25


def test_the_loss_of_the_page_does_not_lag_in_a_young_run() -> None:
    totals = Totals(quota=8)
    for round in range(40):
        totals.add(report(round)._replace(loss_sum=16 * 0.95**round))
    assert totals.recent_loss == pytest.approx((0.95**38 + 0.95**39) / 2)
    assert totals.train_loss > 2 * totals.recent_loss
    for round in range(40, 1100):
        totals.add(report(round)._replace(loss_sum=16.0 * (round % 2)))
    assert totals.recent_loss == totals.train_loss == 0.5


def test_a_digest_has_shares_of_the_recent_rounds() -> None:
    recent_rounds, totals = RecentRounds(), Totals(8)
    assert recent_rounds.digest(totals, Exchanges(), 0.0).computing == 0.0
    for round, chunks in enumerate((8, 2)):
        totals.add(report(round, chunks=chunks))
    exchanges = Exchanges(waited={1: 0.25, 4: 0.5})
    digest = recent_rounds.digest(totals, exchanges, 2.0)
    assert (digest.computing, digest.waiting, digest.exchanging, digest.mixing) == (0.5, 0.25, 0.125, 0.0625)
    assert digest.finished_fraction == 10 / 16
    assert digest.samples_per_second == 10.0
    assert digest.waited_for == {1: 0.375, 4: 0.25}, (
        "the waiting time for the close of both rounds, and for the exchanges"
    )
    assert digest.closed_by == {0: 0.5, 1: 0.5}
    assert recent_rounds.digest(totals, exchanges, 4.0) == digest, (
        "without a new round, the recent rounds stay the same"
    )
    totals.add(report(2, chunks=4))
    digest = recent_rounds.digest(totals, exchanges, 3.0)
    assert (digest.finished_fraction, digest.closed_by, digest.waited_for) == (0.5, {0: 1.0}, {})


def test_rates_decrease_while_no_round_ends() -> None:
    recent_rounds, totals, exchanges = RecentRounds(), Totals(8), Exchanges(waited={1: 0.25})
    totals.add(report(0))
    before = recent_rounds.digest(totals, exchanges, 1.0)
    assert recent_rounds.digest(totals, exchanges, 1.0 + OVERDUE_ROUNDS) == before, (
        "the rates stay constant during a long round"
    )
    digest = recent_rounds.digest(totals, exchanges, 10.0)
    assert digest.samples_per_second == pytest.approx(before.samples_per_second / 10)
    assert (digest.computing, digest.waiting) == pytest.approx((0.05, 0.025))
    assert digest.waited_for == pytest.approx({1: before.waited_for[1] / 10})
    assert (digest.finished_fraction, digest.closed_by) == (1.0, {0: 1.0})
    totals.add(report(9))
    assert recent_rounds.digest(totals, exchanges, 10.0).computing == 0.5


def test_a_digest_has_only_the_largest_waiting_times() -> None:
    totals = Totals(8)
    totals.add(report(2))
    exchanges = Exchanges(waited={peer: peer / 1000 for peer in range(100)})
    waited_for = RecentRounds().digest(totals, exchanges, 3.0).waited_for
    assert list(waited_for) == list(range(99, 99 - MAX_SHARES, -1))
    assert waited_for[99] == pytest.approx(0.099)


def test_a_point_of_the_curve_ignores_losses_that_are_not_finite() -> None:
    assert loss_point(1.0, 0.5, [math.nan, math.inf]) is None
    assert loss_point(1.0, math.nan, [0.25, math.nan, 0.75])[:4] == (1.0, 0.5, 0.25, 0.75)  # type: ignore[index]


def test_a_curve_covers_the_whole_run_with_a_limited_number_of_points() -> None:
    curve = LossCurve(capacity=16)
    for second in range(1000):
        curve.add(Point(float(second), 1.0, 1.0, 1.0, 1.0))
        assert len(curve.points) < 16
    times = [at.seconds for at in curve.points]
    assert times[0] == 0.0
    assert times[-1] > 850
    assert len({b - a for a, b in itertools.pairwise(times)}) == 1, "the points must have equal distances"


def test_the_number_of_rounds_alone_restarts_after_an_exchange() -> None:
    """A peer counts the rounds in a row in which all its exchanges were dropped. Rounds without a planned exchange do not change the
    number. Exchanges with neighbours that have left the run are ignored."""
    totals, counted = Totals(quota=8), []
    for received, lost in (
        (2, {}),
        (0, {1: "outlier"}),
        (0, {}),
        (0, {1: "left"}),
        (0, {1: "deadline", 2: "left"}),
        (1, {2: "stale"}),
    ):
        totals.add(report(0)._replace(num_received=received, lost=lost))
        counted.append(totals.rounds_alone)
    assert counted == [0, 1, 1, 1, 2, 0]
