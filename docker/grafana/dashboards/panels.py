"""Functions that create the panels of the dashboards: one for each type of panel.

The description of a panel explains to the user what it shows. The legend of a query names labels, as in "peer {{peer}}". The tests check
that every series has these labels.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from grafana_foundation_sdk.builders import (
    bargauge,
    common,
    dashboard,
    heatmap,
    nodegraph,
    stat,
    statetimeline,
    table,
    timeseries,
)
from grafana_foundation_sdk.builders.prometheus import Dataquery
from grafana_foundation_sdk.cog.builder import Builder
from grafana_foundation_sdk.models import common as values
from grafana_foundation_sdk.models.dashboard import (
    DashboardSpecialValueMapOptions,
    DataSourceRef,
    DataTransformerConfig,
    DynamicConfigValue,
    FieldColorModeId,
    Panel,
    SpecialValueMap,
    SpecialValueMatch,
    Threshold,
    ThresholdsMode,
    ValueMap,
    ValueMapping,
    ValueMappingResult,
)
from grafana_foundation_sdk.models.heatmap import HeatmapColorMode
from grafana_foundation_sdk.models.prometheus import PromQueryFormat

#: The data source of all panels. It is a variable of the dashboard, so a dashboard also works in another Grafana.
SOURCE = DataSourceRef(type_val="prometheus", uid="${datasource}")
#: Widths of panels. A dashboard is 24 wide.
FULL, HALF, THIRD, QUARTER, EIGHTH, TWELFTH = 24, 12, 8, 6, 3, 2
#: Heights of panels, in units of about 30 pixels.
LOW, HIGH, TALL = 4, 8, 10

GREEN, YELLOW, RED, BLUE, PURPLE, NEUTRAL = "green", "yellow", "red", "blue", "purple", "text"

type AnyPanel = Builder[Panel]


@dataclass(frozen=True, slots=True)
class Query:
    """A PromQL query of a panel.

    Attributes:
        legend: Series name, in which {{label}} expands to a label's value. In a table, the column header.
        unit: Unit of the column (tables only).
        decimals: Decimal places of the column (tables only).
        thresholds: Colours of the column (tables only).
    """

    expr: str
    legend: str = ""
    unit: str = ""
    decimals: int | None = None
    thresholds: Sequence[Threshold] = ()


def steps(base: str, *further: tuple[float, str]) -> tuple[Threshold, ...]:
    """Return the colour thresholds of a panel.

    Args:
        base: Colour below the first threshold.
        further: Pairs of a threshold and the colour above it.
    """
    return (Threshold(value=None, color=base), *(Threshold(value=value, color=color) for value, color in further))


def time_series(
    title: str,
    description: str,
    *queries: Query,
    unit: str,
    width: int = HALF,
    stacked: bool = False,
    most: float | None = None,
    logarithmic: bool = False,
    from_zero: bool = True,
    limit: float | None = None,
    table_legend: bool = False,
    names: Mapping[str, str] | None = None,
) -> AnyPanel:
    """Return a time series panel with one line per series.

    Args:
        stacked: Whether to draw stacked areas.
        most: Maximum of the y axis.
        from_zero: Whether a linear y axis begins at 0. It then hides negative values.
        limit: Value at which to draw a dashed line.
        names: Display names that override some legends.
    """
    legend = common.VizLegendOptions().show_legend(True).placement(values.LegendPlacement.BOTTOM)
    if table_legend:
        legend = legend.display_mode(values.LegendDisplayMode.TABLE).calcs(["mean", "max", "lastNotNull"])
    else:
        legend = legend.display_mode(values.LegendDisplayMode.LIST)
    tooltip = common.VizTooltipOptions().mode(values.TooltipDisplayMode.MULTI).sort(values.SortOrder.DESCENDING)
    panel = (
        timeseries.Panel()
        .title(title)
        .description(description)
        .datasource(SOURCE)
        .span(width)
        .height(HIGH)
        .unit(unit)
        # The palette by name uses a hash, which often gives two lines the same colour.
        .color_scheme(dashboard.FieldColor().mode(FieldColorModeId.PALETTE_CLASSIC))
        .line_width(1)
        .fill_opacity(60 if stacked else 5)
        .show_points(values.VisibilityMode.NEVER)
        .legend(legend)
        .tooltip(tooltip)
    )
    if stacked:
        panel = panel.stacking(common.StackingConfig().mode(values.StackingMode.NORMAL))
    if most is not None:
        panel = panel.max(most)
    if logarithmic:
        panel = panel.scale_distribution(common.ScaleDistributionConfig().type(values.ScaleDistribution.LOG).log(10))
    elif from_zero:
        panel = panel.min(0)
    if limit is not None:
        dashed = common.GraphThresholdsStyleConfig().mode(values.GraphThresholdsStyleMode.DASHED)
        panel = panel.thresholds(_absolute(steps("transparent", (limit, RED)))).thresholds_style(dashed)
    for legend_text, name in (names or {}).items():
        panel = panel.override_by_name(legend_text, [DynamicConfigValue(id_val="displayName", value=name)])
    return panel.targets([_range(query, at) for at, query in enumerate(queries)])


def stat_panel(
    title: str,
    description: str,
    query: Query,
    *,
    unit: str,
    thresholds: Sequence[Threshold] = (),
    decimals: int | None = None,
    width: int = EIGHTH,
) -> AnyPanel:
    """Return a panel with the current value of a query, and a sparkline."""
    # `max` joins the series of a peer whose address has changed. The padding keeps the last value of a dead run from looking current.
    padded = replace(query, expr=f"max({query.expr}) or vector(NaN)")
    nan_to_null = {"conversions": [{"targetField": "Value", "destinationType": "number"}]}
    absent = DashboardSpecialValueMapOptions(SpecialValueMatch.NULL, ValueMappingResult(text="No data", color=NEUTRAL))
    panel = (
        _stat(title, description, thresholds or steps(BLUE), width)
        .unit(unit)
        .graph_mode(values.BigValueGraphMode.AREA)
        .text_mode(values.BigValueTextMode.VALUE)
        .with_transformation(_transformation("convertFieldType", nan_to_null))
        .mappings([SpecialValueMap(options=absent)])
    )
    if decimals is not None:
        panel = panel.decimals(decimals)
    return panel.targets([_range(padded, 0)])


def name_panel(title: str, description: str, query: Query, names: Mapping[str, str]) -> AnyPanel:
    """Return a panel with the legend of the query's current series. `names` overrides some legends."""
    panel = (
        _stat(title, description, steps(BLUE), EIGHTH)
        .unit("none")
        .graph_mode(values.BigValueGraphMode.NONE)
        .text_mode(values.BigValueTextMode.NAME)
    )
    for legend, name in names.items():
        panel = panel.override_by_name(legend, [DynamicConfigValue(id_val="displayName", value=name)])
    return panel.targets([_instant(query, 0, PromQueryFormat.TIME_SERIES)])


def bar_gauge(
    title: str,
    description: str,
    query: Query,
    *,
    unit: str,
    thresholds: Sequence[Threshold],
) -> AnyPanel:
    """Return a panel with a horizontal bar for each series. The length of the bar shows the current value."""
    return (
        bargauge.Panel()
        .title(title)
        .description(description)
        .datasource(SOURCE)
        .span(HALF)
        .height(HIGH)
        .unit(unit)
        .min(0)
        .decimals(1)
        .orientation(values.VizOrientation.HORIZONTAL)
        .display_mode(values.BarGaugeDisplayMode.GRADIENT)
        .thresholds(_absolute(thresholds))
        .reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
        .targets([_instant(query, 0, PromQueryFormat.TIME_SERIES)])
    )


def histogram(title: str, description: str, bucket_expr: str, *, unit: str, width: int = HALF) -> AnyPanel:
    """Return a heatmap of a histogram over time. `bucket_expr` must give the rate of each bucket, with the label `le`."""
    query = Query(bucket_expr, "{{le}}")
    return (
        heatmap.Panel()
        .title(title)
        .description(description)
        .datasource(SOURCE)
        .span(width)
        .height(HIGH)
        .calculate(False)
        .y_axis(heatmap.YAxisConfig().unit(unit).axis_placement(values.AxisPlacement.LEFT))
        .cell_values(heatmap.CellValues().unit("cps"))
        .color(heatmap.HeatmapColorOptions().mode(HeatmapColorMode.SCHEME).scheme("Blues").steps(64).exponent(0.5))
        .cell_gap(1)
        .show_legend()
        .mode(values.TooltipDisplayMode.SINGLE)
        .targets([_range(query, 0).format(PromQueryFormat.HEATMAP)])
    )


def state_timeline(
    title: str,
    description: str,
    query: Query,
    texts: Mapping[str, tuple[str, str]],
    *,
    width: int = HALF,
) -> AnyPanel:
    """Return a state timeline with one band per series. `texts` maps each value to the name and colour of a state."""
    return (
        statetimeline.Panel()
        .title(title)
        .description(description)
        .datasource(SOURCE)
        .span(width)
        .height(HIGH)
        .mappings([_value_mapping(texts)])
        # With colours by thresholds, this panel would ignore the mappings.
        .color_scheme(dashboard.FieldColor().mode(FieldColorModeId.FIXED).fixed_color(NEUTRAL))
        .show_value(values.VisibilityMode.AUTO)
        .merge_values(True)
        .row_height(0.8)
        .fill_opacity(80)
        .legend(common.VizLegendOptions().show_legend(True).display_mode(values.LegendDisplayMode.LIST))
        .targets([_range(query, 0)])
    )


def value_table(
    title: str,
    description: str,
    key: Sequence[str],
    *columns: Query,
    width: int = FULL,
    height: int = HIGH,
    links: Mapping[str, tuple[str, str]] | None = None,
) -> AnyPanel:
    """Return a table of current values, with one column per query.

    Args:
        key: The labels that identify a row.
        links: The (tooltip, URL) for each label whose values are links.
    """
    renamed = {_value(at, len(columns)): query.legend for at, query in enumerate(columns)}
    order = {name: at for at, name in enumerate([*key, *renamed])}
    panel = (
        _table(title, description, width, height)
        .with_transformation(_transformation("merge", {}))
        .with_transformation(
            _transformation(
                "organize", {"excludeByName": {"Time": True}, "indexByName": order, "renameByName": renamed}
            )
        )
        .targets([_instant(query, at, PromQueryFormat.TABLE) for at, query in enumerate(columns)])
    )
    for query in columns:
        settings = [DynamicConfigValue(id_val="unit", value=query.unit or "short")]
        if query.decimals is not None:
            settings.append(DynamicConfigValue(id_val="decimals", value=query.decimals))
        if query.thresholds:
            settings.append(DynamicConfigValue(id_val="thresholds", value=_absolute(query.thresholds).build()))
            settings.append(DynamicConfigValue(id_val="custom.cellOptions", value={"type": "color-text"}))
        panel = panel.override_by_name(query.legend, settings)
    for label, (tooltip, url) in (links or {}).items():
        panel = panel.override_by_name(
            label, [DynamicConfigValue(id_val="links", value=[{"title": tooltip, "url": url}])]
        )
    return panel


def label_table(
    title: str, description: str, query: Query, *labels: str, width: int = FULL, height: int = LOW
) -> AnyPanel:
    """Return a table for an info metric, with one row per series and one column for each of `labels`."""
    order = {name: at for at, name in enumerate(labels)}
    include = {
        "includeByName": dict.fromkeys(labels, True),
        "excludeByName": {},
        "indexByName": order,
        "renameByName": {},
    }
    return (
        _table(title, description, width, height)
        .with_transformation(_transformation("organize", include))
        .targets([_instant(query, 0, PromQueryFormat.TABLE)])
    )


def matrix(
    title: str,
    description: str,
    query: Query,
    *,
    down: str,
    across: str,
    unit: str,
    thresholds: Sequence[Threshold],
) -> AnyPanel:
    """Return a matrix of current values, coloured by value.

    Args:
        down: The label that indexes the rows.
        across: The label that indexes the columns.
    """
    # As a default of the panel, the unit would also format the labels of the rows.
    cells = [
        DynamicConfigValue(id_val="unit", value=unit),
        DynamicConfigValue(id_val="decimals", value=0),
        DynamicConfigValue(id_val="custom.cellOptions", value={"type": "color-background", "mode": "gradient"}),
    ]
    grouped = {"rowField": down, "columnField": across, "valueField": "Value", "emptyValue": "zero"}
    return (
        _table(title, description, FULL, TALL)
        .thresholds(_absolute(thresholds))
        .with_transformation(_transformation("sortBy", {"sort": [{"field": across}]}))
        .with_transformation(_transformation("groupingToMatrix", grouped))
        .with_transformation(_transformation("sortBy", {"sort": [{"field": f"{down}\\{across}"}]}))
        .override_by_field_type("number", cells)
        .targets([_instant(query, 0, PromQueryFormat.TABLE)])
    )


def node_graph(
    title: str,
    description: str,
    *,
    nodes: Query,
    edges: Query,
) -> AnyPanel:
    """Return a node graph with current values on its nodes and edges. Units are shown verbatim.

    Args:
        nodes: A query with the labels id and title.
        edges: A query with the labels id, source and target.
    """
    # The panel ignores renamed fields, so the value is copied to a new one. `timeSeries` would join the nodes with the edges.
    copied = {"alias": "mainstat", "mode": "reduceRow", "reduce": {"reducer": "last"}, "timeSeries": False}
    node_options = nodegraph.NodeOptions().main_stat_unit(nodes.unit)
    edge_options = nodegraph.EdgeOptions().main_stat_unit(edges.unit)
    return (
        nodegraph.Panel()
        .title(title)
        .description(description)
        .datasource(SOURCE)
        .span(HALF)
        .height(TALL)
        .nodes(node_options)
        .edges(edge_options)
        .with_transformation(_transformation("calculateField", copied))
        # If a query were named "nodes", the panel would fail on its empty result.
        .targets([_instant(nodes, 0, PromQueryFormat.TABLE), _instant(edges, 1, PromQueryFormat.TABLE)])
    )


def _stat(title: str, description: str, thresholds: Sequence[Threshold], width: int) -> stat.Panel:
    panel = stat.Panel().title(title).description(description).datasource(SOURCE).span(width).height(LOW)
    panel = panel.color_mode(values.BigValueColorMode.VALUE).thresholds(_absolute(thresholds))
    return panel.reduce_options(common.ReduceDataOptions().calcs(["last"]))


def _table(title: str, description: str, width: int, height: int) -> table.Panel:
    panel = table.Panel().title(title).description(description).datasource(SOURCE).span(width).height(height)
    return panel.align(values.FieldTextAlignment.AUTO)


def _range(query: Query, at: int) -> Dataquery:
    target = _query(query, at).range().format(PromQueryFormat.TIME_SERIES)
    return target.legend_format(query.legend) if query.legend else target


def _instant(query: Query, at: int, result_format: PromQueryFormat) -> Dataquery:
    target = _query(query, at).instant().format(result_format)
    has_legend = query.legend and result_format is not PromQueryFormat.TABLE
    return target.legend_format(query.legend) if has_legend else target


def _query(query: Query, at: int) -> Dataquery:
    return Dataquery().expr(query.expr).ref_id(_letter(at)).datasource(SOURCE)


def _letter(at: int) -> str:
    return chr(ord("A") + at)


def _value(at: int, of: int) -> str:
    """Return Grafana's name for the value column of query number `at`, in a panel with `of` queries."""
    return f"Value #{_letter(at)}" if of > 1 else "Value"


def _absolute(thresholds: Sequence[Threshold]) -> dashboard.ThresholdsConfig:
    return dashboard.ThresholdsConfig().mode(ThresholdsMode.ABSOLUTE).steps(list(thresholds))


def _value_mapping(texts: Mapping[str, tuple[str, str]]) -> ValueMapping:
    options = {
        value: ValueMappingResult(text=text, color=color, index=at)
        for at, (value, (text, color)) in enumerate(texts.items())
    }
    return ValueMap(options=options)


def _transformation(name: str, options: Mapping[str, object]) -> DataTransformerConfig:
    return DataTransformerConfig(id_val=name, options=options)
