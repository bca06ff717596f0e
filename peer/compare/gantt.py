"""Draw the activities of each peer over time: computing, waiting and exchanging.

A figure has one panel for each closing policy (the rule that ends a round). All panels have the same time axis.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Rectangle

from grapevine.compare import drawing
from grapevine.compare.cells import CellResult
from grapevine.compare.drawing import (
    COMPUTING,
    EXCHANGING,
    FONT_SIZE,
    HATCH,
    MUTED,
    PAPER,
    WAITING,
    WIDTH_POINTS,
    Method,
)

#: The number of rounds that a figure shows.
ROUNDS = 4
#: A panel shows at most this number of peers.
MAX_PEERS = 8
#: The height of the row of a peer, in points.
STRIP = 13.0
LEFT, RIGHT = 48.0, 46.0
_ACTIVITIES = (("computing", COMPUTING, ""), ("waiting", WAITING, "/////"), ("exchanging", EXCHANGING, ""))


def gantt(scenario: str, methods: Sequence[Method]) -> Figure | None:
    """Return a figure with the activities of the peers over time, during a few rounds. It has a panel for each of these methods of one
    algorithm, with the run that has the median time to the target. Return None if no run has recorded the times of its rounds.

    The time axis fits the run with the longest rounds: it begins with the third round of this run, and is as long as ROUNDS of its
    rounds."""
    strips = [(method.label, peers) for method in methods if (peers := _with_timeline(method.typical))]
    if not strips:
        return None
    begin, end = _window([peers for _, peers in strips])
    heights = [STRIP * len(peers) for _, peers in strips]
    figure = drawing.make_figure(44 + sum(heights) + 24 * len(strips) + 34)
    title = f"{drawing.short(scenario)}, {drawing.clean(methods[0].algorithm)}"
    most = max(len(method.typical.report.get("peers") or ()) for method in methods)
    drawing.heading(figure, title if most <= MAX_PEERS else f"{title}, {MAX_PEERS} of {most} peers")
    _draw_legend(figure)
    top = 44.0
    for (label, peers), height in zip(strips, heights, strict=True):
        drawing.heading(figure, label, top + 4, LEFT, bold=False)
        axes = drawing.place(figure, LEFT, top + 20, WIDTH_POINTS - LEFT - RIGHT, height)
        _panel(axes, peers, begin, end)
        top += height + 24
    axes.tick_params(labelbottom=True, bottom=True)
    axes.set_xlabel("seconds since the start")
    drawing.heading(figure, "idle", 48, WIDTH_POINTS - 29, bold=False)
    return figure


def _with_timeline(result: CellResult) -> list[Mapping[str, Any]]:
    return [row for row in result.report.get("peers") or () if row.get("timeline")][:MAX_PEERS]


def _window(runs: Sequence[Sequence[Mapping[str, Any]]]) -> tuple[float, float]:
    """Return the times at which the common time axis of all panels begins and ends, in seconds since the start of the training."""

    def length(peers: Sequence[Mapping[str, Any]]) -> float:
        return statistics.median(float(end - begin) for row in peers for begin, _, _, end in row["timeline"])

    slowest = max(runs, key=length)
    rounds = slowest[0]["timeline"]
    begin = rounds[2][0] if len(rounds) > ROUNDS + 2 else rounds[0][0]
    return begin, begin + max(ROUNDS * length(slowest), 1e-9)


def _panel(axes: Axes, peers: Sequence[Mapping[str, Any]], begin: float, end: float) -> None:
    for i, row in enumerate(peers):
        y = STRIP * (i + 0.5)
        for started, computed, closed, ended in row["timeline"]:
            if ended < begin or started > end:
                continue
            _round(axes, y, (started, computed, closed, ended))
        idle = row.get("idle_fraction")
        text = "–" if idle is None else f"{idle:.0%}"
        drawing.beside(axes, WIDTH_POINTS - LEFT - 8, y, text, ha="right", fontsize=FONT_SIZE - 1, color=MUTED)
    axes.set_xlim(begin, end)
    axes.set_ylim(STRIP * len(peers), 0)
    axes.set_yticks([STRIP * (i + 0.5) for i in range(len(peers))], [f"peer {row['peer']}" for row in peers])
    drawing.number_axis(axes)
    axes.tick_params(left=False, bottom=False, labelbottom=False)
    axes.spines[:].set_visible(False)


def _round(axes: Axes, y: float, times: tuple[float, float, float, float]) -> None:
    """Draw the activities of a peer in one round as boxes. times: when each one begins, and when the round ends."""
    for (_, color, hatch), start, stop in zip(_ACTIVITIES, times, times[1:], strict=False):
        if stop > start:
            axes.add_patch(_box(start, y - STRIP * 0.38, stop - start, STRIP * 0.76, color, hatch))
    axes.plot([times[0]] * 2, [y - STRIP * 0.38, y + STRIP * 0.38], color=PAPER, linewidth=0.9, solid_capstyle="butt")


def _box(x: float, y: float, width: float, height: float, color: str, hatch: str, **more: Any) -> Rectangle:
    edge = HATCH if hatch else "none"
    return Rectangle((x, y), width, height, facecolor=color, edgecolor=edge, hatch=hatch, linewidth=0, **more)


def _draw_legend(figure: Figure) -> None:
    full = figure.get_figheight() * 72
    for i, (name, color, hatch) in enumerate(_ACTIVITIES):
        left = LEFT + 96 * i
        size = (14 / WIDTH_POINTS, 9 / full)
        figure.add_artist(_box(left / WIDTH_POINTS, 1 - 34 / full, *size, color, hatch, transform=figure.transFigure))
        drawing.heading(figure, name, 24, left + 18, bold=False)
