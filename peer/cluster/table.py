"""The table of a running cluster, with one row per peer. The commands `up`, `compare` and `top` show it.

The table shows rates, such as samples per second, and for which share of its time a peer computes or waits. Both are for the last SECONDS
of the training. They are computed from two statuses of a peer, because a status contains only totals.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Table
from rich.text import Text

from grapevine.config import SCRIPT
from grapevine.gossip.digest import ALONE_ROUNDS
from grapevine.transport.records import state_name
from grapevine.wire.gossip_pb2 import State, StatusReply

SECONDS = 5.0
#: The legend of the table contains this text: the time span to which rates and shares of time refer.
RECENT = f"of the last {SECONDS:g} s"
#: The largest number of statuses of a peer that are kept.
MAX_STATUSES = 64


class Activity(NamedTuple):
    """An activity of a peer, such as computing. The table has a bar for each peer, in which characters show the share of each activity in
    the peer's time.

    glyph: the block character of this activity. plain: its character in terminals without block characters."""

    name: str
    glyph: str
    plain: str
    style: str

    @property
    def field(self) -> str:
        """The name of the field in a peer's status that has the seconds of this activity."""
        return f"seconds_{self.name}"


#: The activities in the bar of a peer's time. Their characters differ, so that the bar is readable without colours.
SHARES = (
    Activity("computing", "█", "#", "green"),
    Activity("mixing", "▓", "%", "magenta"),
    Activity("exchanging", "▒", "=", "cyan"),
    Activity("waiting", "░", ".", "yellow"),
)


class Rates(NamedTuple):
    """The current rates of a peer. samples, rounds: their numbers per second. shares: the share of each activity of SHARES in the peer's
    time. The sum of the shares is 1, or 0 before the peer trains."""

    samples: float
    shares: tuple[float, ...]
    rounds: float = 0.0


NO_RATES = Rates(0.0, (0.0,) * len(SHARES))


@dataclass(slots=True)
class Row:
    """The row of one peer in the table of a cluster.

    status: the newest status of the peer, None if the peer has never answered. answers: whether the peer answered the last request.
    problem: why it did not answer."""

    peer: int
    status: StatusReply | None = None
    answers: bool = False
    problem: str = "no answer"
    rates: Rates = NO_RATES
    _past: deque[StatusReply] = field(default_factory=lambda: deque(maxlen=MAX_STATUSES))

    def update(self, status: StatusReply | None) -> None:
        """Update the row with the answer to the last request. status: None if the peer did not answer."""
        self.answers = status is not None
        if status is None:
            return
        if self.status is not None and (status.pid != self.status.pid or status.seconds < self.status.seconds):
            self._past.clear()  # the peer was restarted
        if self._past and status.seconds == self._past[-1].seconds:
            self._past.pop()
        while len(self._past) > 1 and status.seconds - self._past[1].seconds >= SECONDS:
            self._past.popleft()
        self._past.append(status)
        self.status, self.rates = status, self._rates(status)

    def _rates(self, new: StatusReply) -> Rates:
        """Return the rates of the peer over the last SECONDS of its training. new: its newest status."""
        old = self._past[0] if len(self._past) > 1 else StatusReply()
        seconds = new.seconds - old.seconds
        if seconds <= 0:  # training has ended, so return the rates of the whole run
            old, seconds = StatusReply(), new.seconds
        spent = [max(getattr(new, share.field) - getattr(old, share.field), 0.0) for share in SHARES]
        total = sum(spent)
        return Rates(
            (new.samples - old.samples) / seconds if seconds > 0 else 0.0,
            tuple(part / total if total else 0.0 for part in spent),
            (new.round - old.round) / seconds if seconds > 0 else 0.0,
        )

    @property
    def trains(self) -> bool:
        return self.answers and self.status is not None and self.status.state == State.STATE_TRAINING

    @property
    def is_parameter_server(self) -> bool:
        """Whether this peer is the parameter server."""
        status = self.status
        return status is not None and status.HasField("head") and status.head == self.peer

    @property
    def computes_nothing(self) -> bool:
        """Whether this peer is a parameter server that computes no gradients."""
        return self.is_parameter_server and self.status is not None and not self.status.samples_started


def update_rows(rows: dict[int, Row], answers: Mapping[int, StatusReply | None]) -> None:
    """Update the row of each peer with its answer, and add missing rows. answers: None for a peer that did not answer."""
    for peer, status in answers.items():
        rows.setdefault(peer, Row(peer)).update(status)


class PeersTable:
    """The table of the peers of a cluster. It has only the columns for which the terminal is wide enough.

    height: the largest number of lines, 0 for no limit. span: the time span to which rates and shares of time refer, as text for the
    legend."""

    def __init__(self, rows: Iterable[Row], height: int = 0, span: str = RECENT) -> None:
        self._rows = sorted(rows, key=lambda row: row.peer)
        self._height = height
        self._span = span

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        plain = options.ascii_only
        shown = self._rows
        others = HEADER_LINES + 1  # the lines that the headers and the legend need
        if self._height and len(shown) + others > self._height:
            shown = shown[: max(self._height - others - 1, 1)]
        yield _table(
            shown, _layout(options.max_width, marked=any(row.is_parameter_server for row in shown)), plain=plain
        )
        if len(shown) < len(self._rows):
            yield Text(f" and {len(self._rows) - len(shown)} more peers", style="dim", no_wrap=True)
        yield _legend(self._span, plain=plain)


class Columns(NamedTuple):
    """The columns of the table for one width of the terminal. bar, neighbors: the widths of the bar of a peer's time and of the column with
    the neighbours, in characters."""

    columns: Sequence[str]
    bar: int
    neighbors: int
    mark: str = ""  # the text before the id of the parameter server


_ALL = ("peer", "round", "batch loss", "samples/s", "batch completed", "time", "gradient age", "sent", "neighbours")
_LEFT = ("time", "neighbours")
#: These columns mean nothing if the peers share each batch: each one finishes its part, and the loss of a part is no measure of the model.
_NOT_SHARED = ("batch loss", "batch completed", "gradient age")
#: The column headers that need two lines.
HEADERS = {
    "batch loss": "batch\nloss",
    "samples/s": "samples\nper s",
    "batch completed": "batch\ncompleted",
    "gradient age": "gradient age\n(updates)",
}
#: The number of lines of the column headers.
HEADER_LINES = 2
#: The layout for each width of the terminal. Each key is the smallest width that a layout needs. There is room for 999,999 rounds and
#: 99,999 samples per second.
LAYOUTS = {
    110: Columns(_ALL, 20, 14),
    80: Columns(("peer", "round", "batch loss", "samples/s", "time", "gradient age", "neighbours"), 12, 12),
    52: Columns(("peer", "round", "batch loss", "samples/s", "time"), 12, 0),
    0: Columns(("peer", "round", "batch loss", "time"), 6, 0),
}


def _layout(width: int, *, marked: bool) -> Columns:
    """Return the layout of the table for a width of the terminal. marked: whether the table has a parameter server. Its row has a mark,
    which needs space too."""
    mark = SERVER_MARK if marked and width >= MIN_MARKED_WIDTH else ""
    width -= len(mark)
    min_width = next(min_width for min_width in LAYOUTS if width >= min_width)
    layout = LAYOUTS[min_width]
    return layout._replace(neighbors=layout.neighbors + width - min_width, mark=mark)


#: The text before the id of the parameter server.
SERVER_MARK = "server "
#: In a terminal that is narrower than this, the parameter server has no mark.
MIN_MARKED_WIDTH = 47


def _table(rows: Sequence[Row], layout: Columns, *, plain: bool) -> Table:
    shared = any(row.status is not None and shares_batches(row.status) for row in rows)
    columns = [name for name in layout.columns if not (shared and name in _NOT_SHARED)]
    table = Table(box=None, padding=(0, 1), header_style="dim")
    for name in columns:
        header = "time, % computing" if name == "time" and layout.bar >= 12 else HEADERS.get(name, name)
        if shared and name == "round":
            header = "step"
        table.add_column(header, justify="left" if name in _LEFT else "right", vertical="bottom", no_wrap=True)
    for row in rows:
        cells = _cells(row, layout, plain=plain)
        table.add_row(*(cells.get(name, "-") for name in columns), style="" if row.answers else "dim")
    return table


def _cells(row: Row, layout: Columns, *, plain: bool) -> dict[str, str | Text]:
    """Return the contents of a row of the table, by the name of the column. Columns whose value is not known are missing."""
    mark = layout.mark if row.is_parameter_server else ""
    cells: dict[str, str | Text] = {"peer": f"{mark}{row.peer}", "time": _time(row, layout.bar, plain=plain)}
    status = row.status
    if status is not None:
        cells |= {
            "round": str(status.round),
            "batch loss": format_loss(status.train_loss),
            "samples/s": "-" if row.computes_nothing else _rate(row.rates.samples),
            "batch completed": "-" if row.computes_nothing else f"{status.finished_fraction:.0%}",
            "gradient age": str(status.max_staleness),
            "sent": format_bytes(status.bytes_sent),
            "neighbours": _neighbors(status, layout.neighbors),
        }
    return cells


def _time(row: Row, width: int, *, plain: bool) -> Text:
    """Return a bar that shows how the peer divides its time between its activities. If the peer does not train, return its state or problem
    as text."""
    if not row.answers or row.status is None:
        return Text(row.problem, style="red not dim")
    if not row.trains:
        return Text(state_name(row.status.state), style="dim")
    if row.computes_nothing:
        return Text(f"{_rate(row.rates.rounds)} steps/s" if width >= 12 else "steps", style="green")
    bar = Text()
    for share, cells in zip(SHARES, _parts(row.rates.shares, width), strict=True):
        bar.append((share.plain if plain else share.glyph) * cells, style=share.style)
    bar.append(" " * (width - len(bar)) + f" {row.rates.shares[0]:4.0%}", style="dim")
    return bar


def _parts(shares: Sequence[float], width: int) -> list[int]:
    """Divide a bar of `width` characters by these shares. Return the number of characters of each part. The sum of `shares` is 1."""
    ends = [round(width * sum(shares[: i + 1])) for i in range(len(shares))]
    return [end - before for before, end in zip([0, *ends], ends, strict=False)]


def _legend(span: str, *, plain: bool) -> Text:
    text = Text(" ", no_wrap=True, overflow="ellipsis")
    for share in SHARES:
        text.append(share.plain if plain else share.glyph, style=share.style)
        text.append(f" {share.name}   ", style="dim")
    text.append(span, style="dim")
    return text


def _neighbors(status: StatusReply, room: int) -> Text:
    """Return the ids of a peer's neighbours, as many as fit into `room` characters. The ids of neighbours that may be lost or have left are
    struck out."""
    if status.rounds_alone >= ALONE_ROUNDS:
        return Text("no exchanges", style="red")
    text = Text()
    for i, neighbor in enumerate(status.neighbors):
        rest = f"+{len(status.neighbors) - i}"
        if len(text) + len(str(neighbor.peer)) + 1 + len(rest) > room:
            return text.append(rest, style="dim")
        text.append(f"{neighbor.peer}", style="" if neighbor.state == "alive" else "red strike")
        text.append(" ")
    return text


def shares_batches(status: StatusReply) -> bool:
    """Return whether the peers share each batch. Then all have the same model, and make the same steps."""
    return status.algorithm == "shared-batch"


def what_trains(status: StatusReply) -> str:
    """Return what the peers train, as in "task digits"."""
    return "a script" if status.task == SCRIPT else f"task {status.task}"


def on_topology(topology: str) -> str:
    """Return the topology as part of a sentence, as in "on a ring" or "on topology complete"."""
    return f"on a {topology}" if topology in ("ring", "torus", "star") else f"on topology {topology}"


def format_loss(value: float) -> str:
    """Return a loss as text; a dash for NaN."""
    if math.isnan(value):
        return "-"
    return f"{value:.4f}" if abs(value) < 1000 else f"{value:.3g}"


def _rate(samples: float) -> str:
    return f"{samples:.0f}" if samples >= 10 or not samples else f"{samples:.1f}"


def format_bytes(num_bytes: float) -> str:
    """Return a number of bytes as text with a unit, as in "1.23 kB"."""
    for unit in ("B", "kB", "MB", "GB"):
        if num_bytes < 1000:
            return f"{num_bytes:.3g} {unit}"
        num_bytes /= 1000
    return f"{num_bytes:.3g} TB"
