"""Tests the table of figures: a new figure needs only a declaration there."""

import json
from dataclasses import dataclass

import pytest

from grapevine.cli.status import to_json
from grapevine.members import digest
from grapevine.monitoring.metrics import METRICS, metrics_of
from grapevine.monitoring.report.figures import PeerSummary, figure
from grapevine.monitoring.web import page
from tests.daemon.rig import Rig, config
from tests.daemon.test_cluster_monitor import page_of, running, until
from tests.daemon.test_metrics import scrape

pytestmark = pytest.mark.slow


@dataclass(frozen=True, slots=True)
class WithCakes(PeerSummary):
    cakes: int = figure(
        "Cakes that the peer has baked",
        lambda of: 2 * of.totals.rounds,
        status="cakes",
        state="cakes",
        metric="grapevine_cakes",
    )


async def test_a_new_figure_is_shown_everywhere(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new figure changes three files: figures.py, and two pages of the documentation, which `bench/pages/metrics_page.py`
    writes. It is then in
    `grapevine status --json`, in the `/state` of all peers, on the web page, in the metrics and in the report."""
    monkeypatch.setattr("grapevine.daemon.base_peer.PeerSummary", WithCakes)
    monkeypatch.setattr("grapevine.monitoring.prometheus_metrics.METRICS", (*METRICS, metrics_of(WithCakes)[-1]))
    monkeypatch.setattr(digest, "PUBLISH_SECONDS", 0.05)
    async with running(Rig(config(peers=2, max_rounds=None, chunk_seconds=0.002))) as rig:
        one, two = rig.peers
        await until(lambda: page_of(one)["peers"][1].get("cakes", 0) > 0)
        assert json.loads(to_json(two.status()))["cakes"] > 0
        assert scrape(two.metrics)["grapevine_cakes"][()] > 0
    assert two.summary().as_dict()["cakes"] == 2 * two.runner.totals.rounds
    monkeypatch.setattr(page, "PeerSummary", WithCakes)
    assert b'"FURTHER": ["cakes"]' in page.load_page.__wrapped__().html
