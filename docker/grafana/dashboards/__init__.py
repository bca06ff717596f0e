"""The source of the Grafana dashboards, written with Grafana's SDK.

`make dashboards` writes the JSON files in docker/grafana/provisioning/dashboards. Change the dashboards here, not there. The tests in
tests/docker/monitoring check that the files are up to date, that every query returns data, and that every metric has a panel or an entry in
WITHOUT_PANEL.
"""

import json
from pathlib import Path

from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.cluster import cluster_overview
from dashboards.laboratory import algorithm_laboratory
from dashboards.one_peer import one_peer
from dashboards.script import script_overview

FOLDER = Path(__file__).parents[1] / "provisioning" / "dashboards"

#: Metrics without a panel, with the reason. The figures of a peer (peer/grapevine/monitoring/report/figures.py) need no panel.
WITHOUT_PANEL: dict[str, str] = {}


def all_dashboards() -> dict[str, Dashboard]:
    """Return all dashboards. The keys are the names of their JSON files."""
    return {
        "cluster.json": cluster_overview(),
        "peer.json": one_peer(),
        "laboratory.json": algorithm_laboratory(),
        "script.json": script_overview(),
    }


def rendered() -> dict[str, str]:
    """Return the content of the JSON file of each dashboard. The keys are the names of the files."""
    return {
        name: json.dumps(dashboard, cls=JSONEncoder, indent=2, sort_keys=True) + "\n"
        for name, dashboard in all_dashboards().items()
    }
