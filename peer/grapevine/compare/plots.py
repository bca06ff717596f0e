"""Draw the plots of a comparison. All have the same width, so that the page can show them side by side."""

import math
import re
import statistics
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Rectangle
from matplotlib.ticker import FuncFormatter, LogLocator, MaxNLocator, NullFormatter
from rich import filesize

from grapevine.compare import drawing
from grapevine.compare.cells import ALONE, CellResult, short_name
from grapevine.compare.drawing import (
    DASHES,
    FONT_SIZE,
    GRID,
    HATCH,
    INK,
    MARKERS,
    MUTED,
    OKABE_ITO,
    PAPER,
    WAITING,
    WIDTH_POINTS,
    Method,
)
from grapevine.compare.tables import format_number, grouped, median_run, median_seconds, seconds_text, seconds_to_target

# Sizes are in points. ROW: the height of a label. LEFT, RIGHT: the margins of a figure. GUTTER: the width of the column with the names of
# the methods. WIDTH: the width of the axes beside this column, if there is another column with numbers.
ROW = 14.0
LEFT, RIGHT = 44.0, 12.0
GUTTER = 130.0
WIDTH = WIDTH_POINTS - GUTTER - 62
#: A curve is drawn with at most this number of points. More would not be visible.
MAX_POINTS = 600
MAX_BARS = 8
#: A run has diverged if its last loss is more than this many times its first one, or is not finite.
DIVERGED = 2.0
#: The width of the sample of a curve beside its label.
KEY = 30.0


@dataclass(frozen=True, slots=True)
class Plot:
    """A saved plot.

    Attributes:
        kind: A key of `DRAW`, or "time".
        scenario: The heading of the scenario that it shows, or None for all.
    """

    kind: str
    name: str
    scenario: str | None
    paths: list[Path]
    svg: str


def write_plots(results: Sequence[CellResult], folder: Path) -> list[Plot]:
    """Write all plots for which there is data to SVG and PNG files, and return them. Raise OSError."""
    folder.mkdir(parents=True, exist_ok=True)
    algorithms = list(dict.fromkeys(result.cell.algorithm for result in results))
    algorithm_slugs = _slugs([short_name(algorithm) for algorithm in algorithms])
    scenarios = {
        scenario: [_method(runs, algorithms.index(algorithm)) for (algorithm, _), runs in methods.items()]
        for scenario, methods in grouped(results).items()
    }
    titles = drawing.headings(scenarios)
    written: list[Plot] = []

    def write(kind: str, name: str, scenario: str | None, draw: Callable[[], Figure | None]) -> None:
        with drawing.style(name):
            if (figure := draw()) is not None:
                written.append(Plot(kind, name, scenario, *drawing.save(figure, name, folder)))

    write("time", "time-to-target", None, partial(time_to_target, [(titles[s], m) for s, m in scenarios.items()]))
    slugs = _slugs(list(scenarios))
    for kind, draw in DRAW.items():
        for scenario, methods in scenarios.items():
            name, title = f"{kind}-{slugs[scenario]}", titles[scenario]
            if kind != "gantt":
                write(kind, name, title, partial(draw, title, methods))
                continue
            for algorithm in dict.fromkeys(method.algorithm for method in methods):  # each has its own chart
                part = [method for method in methods if method.algorithm == algorithm]
                write(kind, f"{name}-{algorithm_slugs[algorithm]}", title, partial(draw, title, part))
    return written


def _method(runs: Sequence[CellResult], number: int) -> Method:
    """Return the runs of a method with their plot style. The algorithm's index, `number`, selects the colour and marker."""
    cell = runs[0].cell
    return Method(
        label=drawing.clean(cell.label, 26),
        algorithm=short_name(cell.algorithm),
        runs=runs,
        typical=median_run(runs),
        color=OKABE_ITO[number % len(OKABE_ITO)],
        marker=MARKERS[number % len(MARKERS)],
        dashes=DASHES.get(cell.closing, "-"),
    )


def _slug(text: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", Path(text).stem.lower()).strip("-")[:40] or "scenario"


def _slugs(names: Sequence[str]) -> dict[str, str]:
    """Return a short, unique file-name part for each name."""
    found: dict[str, str] = {}
    for name in names:
        slug, n = _slug(name), 2
        while slug in found.values():
            slug, n = f"{_slug(name)}-{n}", n + 1
        found[name] = slug
    return found


# Plots with a curve for each run. The labels of the curves are below the axes, and a vertical line connects each label with the end of its
# curve.


def _until_target(result: CellResult) -> list[Mapping[str, Any]]:
    """Return a run's evaluations up to its time to the target. If that time is between two evaluations, the last point is interpolated."""
    curve, end = result.report.get("curve") or [], seconds_to_target(result)
    kept = [seen for seen in curve if seen["seconds"] <= end]
    if not kept or len(kept) == len(curve):
        return kept
    before, after = kept[-1], curve[len(kept)]
    passed = (end - before["seconds"]) / (after["seconds"] - before["seconds"])
    known = [name for name in before if all(isinstance(seen.get(name), int | float) for seen in (before, after))]
    return [*kept, {name: before[name] + passed * (after[name] - before[name]) for name in known}]


def _points(result: CellResult, x: str, y: str) -> list[tuple[float, float]]:
    """Return the points of a run's curve, at most about MAX_POINTS. Points with NaN or infinite values are left out."""
    points = [
        (float(seen[x]), float(seen[y]))
        for seen in _until_target(result)
        if seen.get(x) is not None and seen.get(y) is not None and math.isfinite(seen[x]) and math.isfinite(seen[y])
    ]
    step = math.ceil(len(points) / MAX_POINTS) or 1
    return points[:-1:step] + points[-1:]


def _has_diverged(run: CellResult) -> bool:
    if not (curve := _until_target(run)):
        return False
    first, last = curve[0].get("loss"), curve[-1].get("loss")
    return first is None or last is None or not last <= DIVERGED * abs(first)


def _below(line: list[tuple[float, float]], top: float) -> list[tuple[float, float]]:
    """Return a curve up to the place where it first rises above `top`."""
    end = next((i for i, (_, y) in enumerate(line) if y > top), None)
    return line if end is None else [*line[:end], (line[end][0], top)]


def curves(x: str, y: str, x_title: str, y_title: str, scenario: str, methods: Sequence[Method]) -> Figure | None:
    """Plot the report field `y` against `x` for each run, for example "loss" against "seconds"."""
    runs = [run for method in methods for run in method.runs]
    points, diverged = {id(run): _points(run, x, y) for run in runs}, {id(run) for run in runs if _has_diverged(run)}
    if (highest := max((v for run in points.keys() - diverged for _, v in points[run]), default=0.0)) > 0:
        points |= {run: _below(points[run], DIVERGED * highest) for run in diverged}  # or they flatten the others
    drawn = [method for method in methods if points[id(method.typical)]]
    if not drawn:
        return None
    labels_height = ROW * len(drawn) + 8
    figure = drawing.make_figure(40 + 190 + labels_height + 38)
    drawing.heading(figure, scenario)
    target = methods[0].typical.report["config"].get("target_loss") if y == "loss" else None
    drawing.heading(
        figure, y_title if target is None else f"{y_title}; the line is the target, {target:g}", 21, bold=False
    )
    axes = drawing.place(figure, LEFT, 40, WIDTH_POINTS - LEFT - RIGHT, 190)
    labels = drawing.place(figure, LEFT, 230, WIDTH_POINTS - LEFT - RIGHT, labels_height)
    for method in drawn:
        _curve(axes, method, points)
    furthest = max(line[-1][0] for line in points.values() if line) or 1.0
    for each in (axes, labels):
        each.set_xlim(0, furthest * 1.03)
    _loss_axis(axes, target) if y == "loss" else axes.set_ylim(bottom=0)
    axes.grid(axis="y")
    axes.spines["bottom"].set_visible(False)
    axes.tick_params(bottom=False, labelbottom=False)
    ends = {method: points[id(method.typical)][-1] for method in drawn}
    texts = {m: f"{m.label}, diverged" if id(m.typical) in diverged else _label(m, x, y, ends[m]) for m in drawn}
    _draw_labels(axes, labels, ends, texts)
    _x_axis(labels, x_title)
    return figure


def _curve(axes: Axes, method: Method, points: Mapping[int, list[tuple[float, float]]]) -> None:
    """Draw the curves of a method: a thick one for the run with the median time to the target, and thin ones for its other runs."""
    for run in sorted(method.runs, key=lambda run: run is method.typical):
        style: dict[str, Any] = {"linewidth": 1.9} if run is method.typical else {"linewidth": 0.7, "alpha": 0.55}
        if points[id(run)]:
            axes.plot(*zip(*points[id(run)], strict=True), color=method.color, linestyle=method.dashes, **style)
    end = points[id(method.typical)][-1]
    axes.plot(*end, color=method.color, marker=method.marker, markersize=5.5, clip_on=False, zorder=5)


def _label(method: Method, x: str, y: str, end: tuple[float, float]) -> str:
    """Return the label of a method's curve: the name of the method, and when it reached the target or with which value it ended."""
    if y != "loss":
        return f"{method.label}, ends at {end[1]:.3g}"
    if not math.isfinite(seconds := median_seconds(method.runs)):
        return f"{method.label}, {end[1]:.3g} at the end"
    return f"{method.label}, {seconds_text(seconds) if x == 'seconds' else f'{end[0]:,.0f}'}"


def _loss_axis(axes: Axes, target: float | None) -> None:
    """Scale and label the axis, so that it has a few numbers for any range of losses."""
    if target is not None:
        axes.axhline(target, color=INK, linewidth=0.8)
    low, high = map(float, axes.dataLim.intervaly)
    if low > 0 and high > 5 * low:
        axes.set_ylim(0.85 * low, 1.15 * high)
        axes.set_yscale("log")
        axes.yaxis.set_major_locator(LogLocator(subs=(1.0, 2.0, 5.0) if high < 1000 * low else (1.0,), numticks=8))
    else:
        axes.yaxis.set_major_locator(MaxNLocator(5))
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
    axes.yaxis.set_minor_formatter(NullFormatter())
    axes.minorticks_off()


def _draw_labels(
    axes: Axes, labels: Axes, ends: Mapping[Method, tuple[float, float]], texts: Mapping[Method, str]
) -> None:
    """Draw the labels below the curves, each in its own row, and a vertical line from each label to the end of its curve.

    Each label has a sample of its curve, because curves that end at the same limit share the vertical line.
    The upper rows have the labels that fit to the right of their lines, from the longest curve on. The others follow, from the shortest
    on."""
    furthest = labels.get_xlim()[1]
    width = WIDTH_POINTS - LEFT - RIGHT

    def fits(method: Method) -> bool:
        return ends[method][0] / furthest * width + len(texts[method]) * FONT_SIZE * 0.56 + KEY + 8 < width

    ordered = sorted(ends, key=lambda method: ends[method][0])
    rows = [m for m in reversed(ordered) if fits(m)] + [m for m in ordered if not fits(m)]
    labels.set_ylim(-len(rows), 0.5)
    for row, method in enumerate(rows):
        x, y = ends[method]
        line: dict[str, Any] = {"color": method.color, "linewidth": 0.8, "zorder": 1.5}
        axes.plot([x, x], [axes.get_ylim()[0], y], **line)
        labels.plot([x, x], [0.5, -row - 0.4], clip_on=False, **line)
        side = 1 if fits(method) else -1
        sample = [x + side * part * KEY * furthest / width for part in (0.2, 1.0)]
        style: dict[str, Any] = {"linestyle": method.dashes, "marker": method.marker, "markersize": 5, "markevery": [0]}
        labels.plot(sample, [-row - 0.4] * 2, color=method.color, linewidth=1.6, clip_on=False, **style)
        labels.annotate(
            texts[method],
            (x, -row - 0.4),
            xytext=(side * (KEY + 4), 0),
            textcoords="offset points",
            ha="left" if fits(method) else "right",
            va="center",
            fontsize=FONT_SIZE - 0.5,
            color=INK,
            bbox={"facecolor": PAPER, "edgecolor": "none", "pad": 0.6},
        )


# Plots with one row for each method, and the name of the method at the left.


def _x_axis(axes: Axes, title: str) -> None:
    axes.yaxis.set_visible(False)
    axes.spines["left"].set_visible(False)
    drawing.number_axis(axes)
    axes.set_xlabel(title)


def _marks(axes: Axes, method: Method, x: Sequence[float], y: float, **style: Any) -> None:
    axes.plot(
        x, [y] * len(x), **{"marker": method.marker, "linestyle": "", "color": method.color, "markersize": 5, **style}
    )


def time_to_target(scenarios: Sequence[tuple[str, list[Method]]]) -> Figure | None:
    """Draw how many seconds each run needed to reach the target loss, and the median of each method, grouped by scenario."""
    times = [seconds_to_target(run) for _, methods in scenarios for m in methods for run in m.runs]
    longest = max(filter(math.isfinite, times), default=None)
    if longest is None:
        return None
    height = sum(24.0 + 17.0 * len(methods) for _, methods in scenarios)
    figure = drawing.make_figure(8 + height + 40)
    axes = drawing.place(figure, GUTTER, 8, WIDTH, height)
    axes.set_ylim(height, 0)
    axes.set_xlim(0, longest * 1.04)
    y = 0.0
    for scenario, methods in scenarios:
        drawing.beside(axes, 2 - GUTTER, y + 15, scenario, fontweight="bold", fontsize=FONT_SIZE)
        y += 24
        for method in methods:
            _time_row(axes, y + 8, method)
            y += 17
    axes.grid(axis="x")
    _x_axis(axes, "seconds to target, lower is better")
    return figure


def _time_row(axes: Axes, y: float, method: Method) -> None:
    times = [seconds_to_target(run) for run in method.runs]
    known = [seconds for seconds in times if math.isfinite(seconds)]
    median = statistics.median(times)
    _marks(axes, method, known, y, alpha=0.8)
    if math.isfinite(median):
        axes.plot([median] * 2, [y - 7, y + 7], color=INK, linewidth=1.6, zorder=1.5)
    drawing.beside(axes, 10 - GUTTER, y, method.label)
    text = f"{format_number(median)} s" if math.isfinite(median) else f"{len(known)} of {len(times)}"
    drawing.beside(axes, WIDTH + 58, y, text, ha="right")


def bytes_per_peer(scenario: str, methods: Sequence[Method]) -> Figure | None:
    """Draw how many bytes each peer sent (a filled mark) and received (an empty mark), in the typical run of each method."""
    methods = [method for method in methods if method.algorithm != ALONE]
    peers = [method.peers for method in methods]
    most = max((row[n] for rows in peers for row in rows for n in ("bytes_sent", "bytes_received")), default=0)
    if not most:
        return None
    height = 28.0 * len(methods)
    figure = drawing.make_figure(42 + height + 40)
    drawing.heading(figure, scenario)
    drawing.heading(figure, "filled: sent, empty: received; right: mean of the bytes sent", 21, bold=False)
    axes = drawing.place(figure, GUTTER, 42, WIDTH, height)
    axes.set_ylim(height, 0)
    axes.set_xlim(0, most / 1e6 * 1.04)
    for i, (method, rows) in enumerate(zip(methods, peers, strict=True)):
        y = 28.0 * i + 14
        axes.axhline(y, color=GRID, linewidth=0.7)
        _marks(axes, method, [row["bytes_sent"] / 1e6 for row in rows], y - 5)
        _marks(axes, method, [row["bytes_received"] / 1e6 for row in rows], y + 5, markerfacecolor=PAPER)
        drawing.beside(axes, 2 - GUTTER, y, method.label)
        mean = filesize.decimal(round(statistics.fmean(row["bytes_sent"] for row in rows))) if rows else "unknown"
        drawing.beside(axes, WIDTH + 58, y, mean, ha="right")
    _x_axis(axes, "MB per peer, whole run")
    return figure


def staleness(scenario: str, methods: Sequence[Method]) -> Figure | None:
    """Draw a bar for each staleness, with the share of the gradients that had it when they were applied."""
    drawn = [(method, counts) for method in methods if (counts := _staleness(method))]
    if not drawn:
        return None
    last = max(max(counts) for _, counts in drawn)
    bars = min(max(last, 1), MAX_BARS - 1)
    figure = drawing.make_figure(42 + 42.0 * len(drawn) + 38)
    drawing.heading(figure, scenario)
    drawing.heading(figure, "share of chunks", 21, bold=False)
    for i, (method, counts) in enumerate(drawn):
        axes = drawing.place(figure, GUTTER, 42 + 42.0 * i + 14, WIDTH_POINTS - GUTTER - RIGHT, 26)
        _bars(axes, method, counts, bars)
    axes.tick_params(labelbottom=True)
    names = [str(s) for s in range(bars)] + [f"{bars}+" if last > bars else str(bars)]
    axes.set_xticks(range(bars + 1), names)
    axes.set_xlabel("staleness, updates")
    return figure


def _staleness(method: Method) -> Counter[int]:
    counts: Counter[int] = Counter()
    for row in method.peers:
        for stale, chunks in (row.get("staleness") or {}).items():
            counts[int(stale)] += int(chunks)
    return +counts


def _bars(axes: Axes, method: Method, counts: Counter[int], bars: int) -> None:
    shares = [counts[s] / counts.total() for s in range(bars)]
    shares.append(max(1.0 - sum(shares), 0.0))
    axes.bar(range(bars + 1), shares, width=0.7, color=method.color)
    axes.set_xlim(-0.5, bars + 0.5)
    axes.set_ylim(0, 1)
    axes.set_xticks(range(bars + 1))
    axes.tick_params(labelbottom=False, bottom=False)
    axes.yaxis.set_visible(False)
    axes.spines["left"].set_visible(False)
    for s, share in enumerate(shares):
        text = "" if share < 1e-9 else f"{share:.0%}" if share >= 0.1 else f"{share:.1%}" if share >= 0.001 else "<0.1%"
        axes.annotate(
            text, (s, share), xytext=(0, 1.5), textcoords="offset points", ha="center", fontsize=FONT_SIZE - 1.5
        )
    drawing.beside(axes, 2 - GUTTER, 0.3, method.label)


# Plots with the activities of each peer over time: computing, waiting and exchanging.


#: The number of rounds that a figure shows.
ROUNDS = 4
#: A panel shows at most this number of peers.
MAX_PEERS = 8
#: The height of the row of a peer, in points.
STRIP = 13.0
#: The margins of the panels.
GANTT_LEFT, GANTT_RIGHT = 48.0, 46.0
_ACTIVITIES = (("computing", OKABE_ITO[0], ""), ("waiting", WAITING, "/////"), ("exchanging", INK, ""))


def gantt(scenario: str, methods: Sequence[Method]) -> Figure | None:
    """Draw the activities of the peers in the typical run of each method of one algorithm, in panels with the same time axis."""
    timed = [(method.label, [row for row in method.peers if row.get("timeline")]) for method in methods]
    strips = [(label, peers[:MAX_PEERS]) for label, peers in timed if peers]
    if not strips:
        return None
    begin, end = _window([peers for _, peers in strips])
    heights = [STRIP * len(peers) for _, peers in strips]
    figure = drawing.make_figure(44 + sum(heights) + 24 * len(strips) + 34)
    title = f"{scenario}, {drawing.clean(methods[0].algorithm)}"
    most = max(len(method.peers) for method in methods)
    drawing.heading(figure, title if most <= MAX_PEERS else f"{title}, {MAX_PEERS} of {most} peers")
    _draw_legend(figure)
    top = 44.0
    for (label, peers), height in zip(strips, heights, strict=True):
        drawing.heading(figure, label, top + 4, GANTT_LEFT, bold=False)
        axes = drawing.place(figure, GANTT_LEFT, top + 20, WIDTH_POINTS - GANTT_LEFT - GANTT_RIGHT, height)
        _panel(axes, peers, begin, end)
        top += height + 24
    axes.tick_params(labelbottom=True, bottom=True)
    axes.set_xlabel("seconds since the start")
    drawing.heading(figure, "idle", 48, WIDTH_POINTS - 29, bold=False)
    return figure


def _window(runs: Sequence[Sequence[Mapping[str, Any]]]) -> tuple[float, float]:
    """Return when the time axis begins and ends: it has ROUNDS rounds of the run with the longest ones, from its third round on."""

    def length(peers: Sequence[Mapping[str, Any]]) -> float:
        return statistics.median(float(end - begin) for row in peers for begin, _, _, end in row["timeline"])

    slowest = max(runs, key=length)
    rounds = slowest[0]["timeline"]
    begin = rounds[2][0] if len(rounds) > ROUNDS + 2 else rounds[0][0]
    return begin, begin + max(ROUNDS * length(slowest), 1e-9)


def _panel(axes: Axes, peers: Sequence[Mapping[str, Any]], begin: float, end: float) -> None:
    for i, row in enumerate(peers):
        y, half = STRIP * (i + 0.5), STRIP * 0.38
        for times in row["timeline"]:  # when each activity begins, and when the round ends
            if times[-1] < begin or times[0] > end:
                continue
            for (_, color, hatch), start, stop in zip(_ACTIVITIES, times, times[1:], strict=False):
                if stop > start:
                    axes.add_patch(_box(start, y - half, stop - start, 2 * half, color, hatch))
            axes.plot([times[0]] * 2, [y - half, y + half], color=PAPER, linewidth=0.9, solid_capstyle="butt")
        idle = row.get("idle_fraction")
        text = "–" if idle is None else f"{idle:.0%}"
        drawing.beside(axes, WIDTH_POINTS - GANTT_LEFT - 8, y, text, ha="right", fontsize=FONT_SIZE - 1, color=MUTED)
    axes.set_xlim(begin, end)
    axes.set_ylim(STRIP * len(peers), 0)
    axes.set_yticks([STRIP * (i + 0.5) for i in range(len(peers))], [f"peer {row['peer']}" for row in peers])
    drawing.number_axis(axes)
    axes.tick_params(left=False, bottom=False, labelbottom=False)
    axes.spines[:].set_visible(False)


def _box(x: float, y: float, width: float, height: float, color: str, hatch: str, **more: Any) -> Rectangle:
    edge = HATCH if hatch else "none"
    return Rectangle((x, y), width, height, facecolor=color, edgecolor=edge, hatch=hatch, linewidth=0, **more)


def _draw_legend(figure: Figure) -> None:
    full = figure.get_figheight() * 72
    for i, (name, color, hatch) in enumerate(_ACTIVITIES):
        left = GANTT_LEFT + 96 * i
        size = (14 / WIDTH_POINTS, 9 / full)
        figure.add_artist(_box(left / WIDTH_POINTS, 1 - 34 / full, *size, color, hatch, transform=figure.transFigure))
        drawing.heading(figure, name, 24, left + 18, bold=False)


#: Functions that draw a plot for one scenario with these methods, by the kind of the plot. They return None if the runs have no data.
DRAW: Mapping[str, Callable[[str, Sequence[Method]], Figure | None]] = {
    "loss-seconds": partial(curves, "seconds", "loss", "seconds", "training loss"),
    "loss-samples": partial(curves, "samples", "loss", "samples in updates", "training loss"),
    "gantt": gantt,
    "consensus": partial(curves, "seconds", "consensus_distance", "seconds", "consensus distance"),
    "bytes": bytes_per_peer,
    "staleness": staleness,
}
