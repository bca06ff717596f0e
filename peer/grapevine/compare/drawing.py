"""The common style of all plots of `grapevine compare`: colours, fonts and axes. Also save a figure to files, and convert it to a part of
the HTML page.

Each colour has a role, such as "ink". The SVG files contain the hex values of the colours. For the HTML page, `inline` replaces each value
by a CSS variable with the name of the role, so that dark mode and print can use other colours. The plots are readable without colours: each
algorithm has its own marker, and each closing policy its own line style.
"""

import io
import re
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, MaxNLocator

from grapevine.compare.cells import CellResult

INK, MUTED, GRID, PAPER = "#1b1f24", "#5c6470", "#dfe2e6", "#fefefe"
#: The palette of Okabe & Ito, without yellow, which is too pale for a line, and without black, which is the colour of the text.
OKABE_ITO = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#56b4e9", "#e69f00")
WAITING, HATCH = "#f7c65b", "#4a3500"
MARKERS = "osD^vP"
DASHES: dict[str, str | tuple[int, tuple[float, ...]]] = {
    "first": "-",
    "barrier": (0, (4, 1.6)),
    "quorum": (0, (6, 1.6, 1.2, 1.6)),
    "deadline": (0, (1.2, 1.4)),
}
#: The width of all figures, in points. A phone shows about one pixel per point, a desktop screen 1.3 pixels.
WIDTH_POINTS = 372.0
FONT_SIZE = 10.5
_ROLES = {INK: "ink", MUTED: "muted", GRID: "grid", PAPER: "paper", WAITING: "waiting", HATCH: "hatch"} | {
    color: f"series{i}" for i, color in enumerate(OKABE_ITO)
}
_FONTS = "system-ui, -apple-system, 'Segoe UI', Roboto, 'Helvetica Neue', Arial, sans-serif"
_RC: dict[Any, Any] = {
    "font.size": FONT_SIZE,
    "font.sans-serif": ["DejaVu Sans"],
    "text.color": INK,
    "text.parse_math": False,
    "axes.labelcolor": MUTED,
    "axes.labelsize": FONT_SIZE,
    "axes.edgecolor": MUTED,
    "axes.linewidth": 0.7,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.formatter.useoffset": False,
    "xtick.color": MUTED,
    "ytick.color": MUTED,
    "xtick.labelsize": FONT_SIZE - 0.5,
    "ytick.labelsize": FONT_SIZE - 0.5,
    "grid.color": GRID,
    "grid.linewidth": 0.7,
    "axes.axisbelow": True,
    "hatch.linewidth": 0.7,
    "svg.fonttype": "none",
    "path.simplify_threshold": 0.3,
}


@dataclass(frozen=True, slots=True, eq=False)
class Method:
    """The runs of one algorithm and closing policy in one scenario, with their plot style.

    Attributes:
        typical: The run with the median time to the target. Some plots show only this run.
    """

    label: str
    algorithm: str
    runs: Sequence[CellResult]
    typical: CellResult
    color: str
    marker: str
    dashes: Any

    @property
    def peers(self) -> Sequence[Mapping[str, Any]]:
        return self.typical.report.get("peers") or ()


@contextmanager
def style(name: str) -> Iterator[None]:
    """Create and save each figure in this context. matplotlib derives the ids in the SVG file from `name`, so they are repeatable."""
    with matplotlib.rc_context({**_RC, "svg.hashsalt": name}), warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="Glyph .* missing")
        yield


def make_figure(height_points: float) -> Figure:
    """Return an empty figure with the common width and the given height in points (1/72 inch)."""
    figure = Figure(figsize=(WIDTH_POINTS / 72, height_points / 72))
    FigureCanvasAgg(figure)
    return figure


def place(figure: Figure, left: float, top: float, width: float, height: float) -> Axes:
    """Add axes to a figure. All sizes are in points, measured from the figure's top left corner."""
    full = figure.get_figheight() * 72
    return figure.add_axes((left / WIDTH_POINTS, 1 - (top + height) / full, width / WIDTH_POINTS, height / full))


def heading(figure: Figure, text: str, top: float = 4.0, left: float = 2.0, *, bold: bool = True) -> None:
    """Add a line of text, at a position in points from the figure's top left corner."""
    full = figure.get_figheight() * 72
    figure.text(
        left / WIDTH_POINTS,
        1 - top / full,
        clean(text),
        va="top",
        fontweight="bold" if bold else "normal",
        fontsize=FONT_SIZE + 1 if bold else FONT_SIZE - 0.5,
        color=INK if bold else MUTED,
    )


def beside(axes: Axes, left: float, y: float, text: str, **style: Any) -> None:
    """Add text beside the axes, `left` points from their left edge and at `y` in data coordinates."""
    where: dict[str, Any] = {"xycoords": ("axes fraction", "data"), "textcoords": "offset points", "va": "center"}
    axes.annotate(text, (0, y), (left, 0), **where, **{"fontsize": FONT_SIZE - 0.5, **style})


def number_axis(axes: Axes) -> None:
    """Label the x axis with a few round numbers."""
    axes.xaxis.set_major_locator(MaxNLocator(5))
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,g}"))


def headings(scenarios: Iterable[str]) -> dict[str, str]:
    """Return a different heading for each scenario, given its name or path: the file's stem, or the part of the path that differs."""
    stems = {scenario: clean(Path(scenario).stem or scenario, 40) for scenario in scenarios}
    found = {}
    for scenario, stem in stems.items():
        alike = [other for other in stems if stems[other] == stem]
        num_common = next(
            (i for i in range(len(scenario)) if len({each[: i + 1] for each in alike}) > 1), len(scenario)
        )
        # The heading begins with a whole name of a folder or file, unless the difference would then be cut off.
        start = max(scenario.rfind("/", 0, num_common) + 1, num_common - 20)
        found[scenario] = stem if len(alike) == 1 else clean(scenario[start:], 40)
    return found


def clean(text: str, longest: int = 60) -> str:
    """Return the text without control characters and invalid Unicode, and with at most `longest` characters."""
    text = re.sub(r"[\x00-\x1f\x7f]", " ", text).encode("utf-8", "replace").decode()
    return text if len(text) <= longest else text[: longest - 1] + "…"


def save(figure: Figure, name: str, folder: Path) -> tuple[list[Path], str]:
    """Write a figure to NAME.svg and NAME.png. Return the paths and the content of the SVG file. Raise OSError."""
    svg = io.StringIO()
    figure.savefig(svg, format="svg", facecolor="white", metadata=dict.fromkeys(("Date", "Creator", "Format", "Type")))
    text = re.sub(r"font-family: [^;\"]+", lambda _: f"font-family: {_FONTS}", svg.getvalue())
    paths = [folder / f"{name}.svg", folder / f"{name}.png"]
    paths[0].write_text(text, encoding="utf-8")
    figure.savefig(paths[1], format="png", dpi=200, facecolor="white")
    return paths, text


def inline(svg: str, name: str, description: str) -> str:
    """Convert an SVG file to inline HTML, with CSS variables for its colours, and without a fixed size or background.

    Args:
        name: The prefix for its element ids.
        description: The text for screen readers, already escaped.
    """
    svg = svg[svg.index("<svg") :]
    svg = re.sub(r"<style.*?</style>", "", svg, flags=re.DOTALL)
    svg = re.sub(r'\bid="', f'id="{name}-', svg)
    svg = re.sub(r'(url\(#|href="#)', rf"\g<1>{name}-", svg)
    svg = re.sub(
        r'(<svg[^>]*?) width="[^"]*" height="[^"]*"', rf'\1 role="img" aria-label="{description}"', svg, count=1
    )
    svg = re.sub(r"font-family: [^;\"]+; ?", "", svg)
    for color, role in _ROLES.items():
        svg = svg.replace(color, f"var(--{role})")
    return re.sub(r'style="fill: #ffffff', 'style="fill: none', svg)
