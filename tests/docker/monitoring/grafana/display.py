"""Compute what Grafana's panels display for the data of a Prometheus server. display.cjs says which parts are Grafana's own code."""

import json
import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.docker.monitoring.panel_queries import boards, panels, with_variables
from tests.docker.monitoring.prometheus import TIMEOUT_SECONDS, Prometheus

HERE = Path(__file__).parent
INSTALLED = HERE.parents[3] / "build" / "grafana"
needs_grafana = pytest.mark.skipif(
    not (all(map(shutil.which, ("node", "prometheus", "promtool"))) and (INSTALLED / "ready").exists()),
    reason="needs Prometheus, Node.js and `make grafana-packages`",
)


class Item(NamedTuple):
    """A displayed value. Its name is that of its series, column, node or edge."""

    name: str
    text: str
    color: str


#: The items of each panel, by names such as "cluster stat: Alerts".
Screen = dict[str, list[Item]]


def display(prometheus: Prometheus, variables: Mapping[str, str], start: float, *ends: float) -> list[Screen]:
    """Return all panels except heatmaps, once for each end of the time range."""

    def query(target: Mapping[str, Any], end: float) -> Any:
        expr = with_variables(target["expr"], variables)
        if target.get("instant"):
            return prometheus.get("query", query=expr, time=str(end))["result"]
        return prometheus.get("query_range", query=expr, start=str(start), end=str(end), step="1")["result"]

    named = {
        f"{name.removesuffix('.json')} {panel['type']}: {panel['title']}": panel
        for name, board in boards().items()
        for panel in panels(board)
        if panel["type"] != "heatmap"
    }
    queried = [
        {"panel": panel, "results": [query(target, end) for target in panel["targets"]]}
        for end in ends
        for panel in named.values()
    ]
    output = subprocess.check_output(
        ["node", HERE / "display.cjs"],
        input=json.dumps(queried).encode(),
        env={**os.environ, "NODE_PATH": str(INSTALLED / "node_modules")},
        timeout=TIMEOUT_SECONDS,
    )
    shown = iter(json.loads(output))
    return [{name: [Item(*each) for each in next(shown)] for name in named} for _ in ends]
