"""Read the PromQL queries of the Grafana dashboards from their JSON files."""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from dashboards import FOLDER

#: The types of panels that show how values change over time. Other panels show only current values.
OVER_TIME = {"timeseries", "heatmap", "state-timeline"}


@dataclass(frozen=True, slots=True)
class PanelQuery:
    """A query of a dashboard panel. where: the name of the panel, for error messages. expr: the query. over_time: whether the panel shows
    values over time. labels: the labels that every series of the result must have, because the panel shows them."""

    where: str
    expr: str
    over_time: bool
    labels: frozenset[str]


def boards() -> dict[str, dict[str, Any]]:
    """Return the content of all dashboards, by file name."""
    return {path.name: json.loads(path.read_text()) for path in sorted(FOLDER.glob("*.json"))}


def panels(board: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the panels of a dashboard that show data. The headings between them, which Grafana calls rows, are left out."""
    return [panel for panel in board["panels"] if panel["type"] != "row"]


def queries(name: str, board: Mapping[str, Any]) -> Iterator[PanelQuery]:
    """Yield all queries of a dashboard. name: the file name of the dashboard. board: its content."""
    for panel in panels(board):
        for target in panel["targets"]:
            where = f"{name}: {panel['title']} ({target['refId']})"
            over_time = target.get("range", False)
            assert over_time != target.get("instant", False), where
            yield PanelQuery(where, target["expr"], over_time, frozenset(_needed_labels(panel, target)))


def _needed_labels(panel: Mapping[str, Any], target: Mapping[str, Any]) -> set[str]:
    """Return the labels that the result of a query must have, because the panel shows them: in its legend, as columns of a table, or in a
    node graph."""
    if panel["type"] == "nodeGraph":
        return {"A": {"id", "title"}, "B": {"id", "source", "target"}}[target["refId"]]
    needed = set(re.findall(r"{{(\w+)}}", target.get("legendFormat", "")))
    for step in panel.get("transformations", []):
        options = step["options"]
        if step["id"] == "organize":
            needed |= {column for column in options["indexByName"] if not column.startswith("Value")}
        elif step["id"] == "groupingToMatrix":
            needed |= {options["rowField"], options["columnField"]}
    return needed


def with_variables(expr: str, values: Mapping[str, str]) -> str:
    """Replace the variables in a query, as Grafana does when the user has chosen a run or a peer. $1 is not such a variable: it belongs to
    the function label_replace."""
    return re.sub(r"\$([a-z_]\w*)", lambda match: values[match[1]], expr)
