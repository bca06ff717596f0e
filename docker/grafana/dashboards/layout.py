"""Creates the parts that all dashboards have in common: rows of panels, variables, links to the other dashboards, and the time range."""

from collections.abc import Sequence
from dataclasses import dataclass

from grafana_foundation_sdk.builders.dashboard import (
    Dashboard,
    DashboardLink,
    DatasourceVariable,
    QueryVariable,
    Row,
    TimePicker,
)
from grafana_foundation_sdk.cog.builder import Builder
from grafana_foundation_sdk.models import dashboard as models

from dashboards.panels import SOURCE, AnyPanel

TAG = "grapevine"
REFRESH = "5s"


@dataclass(frozen=True, slots=True)
class Section:
    """A row of a dashboard: a title and its panels."""

    title: str
    panels: Sequence[AnyPanel]


@dataclass(frozen=True, slots=True)
class Variable:
    """A drop-down at the top of a dashboard, for example to select a run.

    Attributes:
        name: Plural for a multi-select. Links between dashboards pass variables by name, so "All" never reaches a single-select.
        query: Returns the choices.
        several: Whether this is a multi-select. All values are selected initially.
    """

    name: str
    description: str
    query: str
    several: bool

    def build(self) -> Builder[models.VariableModel]:
        variable = (
            QueryVariable(self.name)
            .label(self.name)
            .description(self.description)
            .datasource(SOURCE)
            .query(self.query)
            .refresh(models.VariableRefresh.ON_TIME_RANGE_CHANGED)
            .sort(models.VariableSort.NATURAL_ASC)
            .multi(self.several)
            .include_all(self.several)
        )
        if self.several:
            all_values = models.VariableOption(selected=True, text=["All"], value=["$__all"])
            variable = variable.all_value(".*").current(all_values)
        return variable


def make_dashboard(
    uid: str, title: str, description: str, variables: Sequence[Variable], sections: Sequence[Section]
) -> models.Dashboard:
    """Return a dashboard. It shows the sections one below the other, and the panels of each section from left to right."""
    builder = (
        Dashboard(title)
        .uid(uid)
        .description(description)
        .tags([TAG])
        .timezone("browser")
        .tooltip(models.DashboardCursorSync.CROSSHAIR)
        .time("now-15m", "now")
        .refresh(REFRESH)
        .timepicker(TimePicker().refresh_intervals([REFRESH, "10s", "30s", "1m", "5m"]))
        .editable()
        .with_variable(DatasourceVariable("datasource").label("Prometheus").type("prometheus"))
        .link(
            DashboardLink("Grapevine")
            .type(models.DashboardLinkType.DASHBOARDS)
            .tags([TAG])
            .include_vars(True)
            .keep_time(True)
        )
    )
    for variable in variables:
        builder = builder.with_variable(variable.build())
    for section in sections:
        builder = builder.with_row(Row(section.title))
        for panel in section.panels:
            builder = builder.with_panel(panel)
    dashboard = builder.build()
    for number, panel_or_row in enumerate(dashboard.panels or [], start=1):
        panel_or_row.id_val = number
    return dashboard
