"""The table of a running cluster, with one row per peer. The commands `up`, `compare` and `top` show it.

The table shows rates, such as samples per second, and for which share of its time a peer computes or waits. Both are for the last SECONDS
of the training. They are computed from two statuses of a peer, because a status contains only totals.
"""

import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from rich import filesize
from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Table
from rich.text import Text

from grapevine.members.digest import ALONE_ROUNDS
from grapevine.members.findings import MAX_FINDING, Finding
from grapevine.members.health import MAX_PROBLEM
from grapevine.members.script_status import (
    MAX_TEXT,
    PROBLEMS,
    STATES,
    ScriptStatus,
    recomputed_samples,
    representative,
)
from grapevine.monitoring.report.figures import CLOSE_REASONS
from grapevine.monitoring.terminal.numbers import format_loss
from grapevine.options.config import SCRIPT
from grapevine.transport.records import decode_script, state_name
from grapevine.wire.gossip_pb2 import State, StatusReply

SECONDS = 5.0
#: Legend text for the time window of the rates and time fractions.
RECENT = f"of the last {SECONDS:g} s"
#: The largest number of statuses of a peer that are kept.
MAX_STATUSES = 64


class Activity(NamedTuple):
    """A segment of a peer's time bar.

    Attributes:
        name: Selects the status field `seconds_NAME`.
        glyph: The block character.
        plain: The ASCII fallback.
    """

    name: str
    glyph: str
    plain: str
    style: str


#: The activities in the bar of a peer's time. Their characters differ, so that the bar is readable without colours.
SHARES = (
    Activity("computing", "█", "#", "green"),
    Activity("mixing", "▓", "%", "magenta"),
    Activity("exchanging", "▒", "=", "cyan"),
    Activity("waiting", "░", ".", "yellow"),
)
#: A script only reports how long it computes.
SCRIPT_SHARES = (SHARES[0], SHARES[2]._replace(name="waiting for peers"))


class Rates(NamedTuple):
    """The current rates of a peer.

    Attributes:
        samples: Samples per second.
        shares: Fraction of time for each activity in SHARES. They sum to 1, or to 0 before training.
        rounds: Rounds per second.
    """

    samples: float
    shares: tuple[float, ...]
    rounds: float = 0.0


NO_RATES = Rates(0.0, (0.0,) * len(SHARES))


@dataclass(slots=True)
class Row:
    """One peer's row in the cluster table.

    Attributes:
        status: The latest status, or None if the peer never responded.
        answers: Whether it responded to the last request.
        problem: Why it did not respond.
    """

    peer: int
    status: StatusReply | None = None
    answers: bool = False
    problem: str = "no answer"
    rates: Rates = NO_RATES
    _past: deque[StatusReply] = field(default_factory=lambda: deque(maxlen=MAX_STATUSES))

    def update(self, status: StatusReply | None) -> None:
        """Update the row with the latest status, or with None if the peer did not respond."""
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
        """Return the peer's rates over the SECONDS before the status `new`."""
        old = self._past[0] if len(self._past) > 1 else StatusReply()
        seconds = new.seconds - old.seconds
        if seconds <= 0:  # training has ended, so return the rates of the whole run
            old, seconds = StatusReply(), new.seconds
        names = [f"seconds_{share.name}" for share in SHARES]
        spent = [max(getattr(new, name) - getattr(old, name), 0.0) for name in names]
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
    def script(self) -> ScriptStatus | None:
        return None if self.status is None else decode_script(self.status)

    @property
    def is_parameter_server(self) -> bool:
        status = self.status
        return status is not None and status.HasField("head") and status.head == self.peer

    @property
    def computes_nothing(self) -> bool:
        """Whether this peer is a parameter server that computes no gradients."""
        return self.is_parameter_server and self.status is not None and not self.status.samples_started


def update_rows(rows: dict[int, Row], answers: Mapping[int, StatusReply | None]) -> None:
    """Update or add each peer's row. A status of None means that the peer did not respond."""
    for peer, status in answers.items():
        rows.setdefault(peer, Row(peer)).update(status)


#: The widths of the terminal at which the table gets more columns. There is room for 999,999 rounds and 99,999 samples per second.
NARROW, MEDIUM, WIDE = 52, 80, 110
#: The header of each column, and the width of the terminal that it needs.
COLUMNS = {
    "peer": ("peer", 0),
    "round": ("round", 0),
    "loss": ("batch\nloss", 0),
    "rate": ("samples\nper s", NARROW),
    "completed": ("batch\ncompleted", WIDE),
    "time": ("time", 0),
    "age": ("staleness\n(updates)", MEDIUM),
    "sent": ("sent", WIDE),
    "neighbours": ("neighbours", MEDIUM),
}
#: The same for scripts.
SCRIPT_COLUMNS = {
    "peer": ("peer", 0),
    "host": ("host", NARROW),
    "device": ("device", MEDIUM),
    "round": ("step", 0),
    "part": ("shard\nsize", NARROW),
    "rate": ("samples\nper s", WIDE),
    "again": ("samples\nredone", MEDIUM),
    "time": ("time", 0),
    "sent": ("sent", WIDE),
}
#: These columns do not apply to sharded batches: every peer completes its shard, and a shard's loss says little about the model.
_NOT_SHARED = ("loss", "completed", "age")
HEADER_LINES = 2
#: The text before the id of the parameter server, and the width of the terminal that it needs.
SERVER_MARK, MIN_MARKED_WIDTH = "server ", 47


class Screen:
    """A header above the table of peers, with as many columns as fit the terminal.

    Args:
        spare: Lines to leave free in an interactive terminal. None shows all peers.
        span: Legend text for the time window of the rates.
    """

    def __init__(self, header: Text, rows: Iterable[Row], spare: int | None = 1, span: str = RECENT) -> None:
        self._header = header
        self._rows = sorted(rows, key=lambda row: row.peer)
        self._spare = spare
        self._span = span

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        shown = self._rows
        if console.is_interactive and self._spare is not None:
            height = console.height - len(self._header.wrap(console, options.max_width)) - self._spare
            room = max(height - HEADER_LINES - 1, 1)  # the legend needs one line
            if len(shown) > room:
                shown = shown[: max(room - 1, 1)]
        yield self._header
        scripts = [script for row in self._rows if (script := row.script) is not None]
        yield _table(shown, options.max_width, scripts, plain=options.ascii_only)
        if len(shown) < len(self._rows):
            yield Text(f" and {len(self._rows) - len(shown)} more peers", style="dim", no_wrap=True)
        yield _legend(SCRIPT_SHARES if scripts else SHARES, self._span, plain=options.ascii_only)


def _table(rows: Sequence[Row], width: int, scripts: Sequence[ScriptStatus], *, plain: bool) -> Table:
    """Build the table for `rows`. `scripts` has the statuses of all scripts, including those that are not shown."""
    columns, again = SCRIPT_COLUMNS if scripts else COLUMNS, recomputed_samples(scripts)
    mark = SERVER_MARK if width >= MIN_MARKED_WIDTH and any(row.is_parameter_server for row in rows) else ""
    width -= len(mark)
    headers = {name: header for name, (header, min_width) in columns.items() if width >= min_width}
    if width >= NARROW:
        headers["time"] = "time, % computing"
    if any(row.status is not None and shares_batches(row.status) for row in rows):
        headers = {name: header for name, header in headers.items() if name not in _NOT_SHARED} | {"round": "step"}
    table = Table(box=None, padding=(0, 1), header_style="dim")
    for name, header in headers.items():
        is_text = name in ("time", "neighbours", "host", "device")
        table.add_column(header, justify="left" if is_text else "right", vertical="bottom", no_wrap=True)
    for row in rows:
        cells = _cells(row, mark, width, plain=plain)
        if (script := row.script) is not None:
            cells |= _script_cells(script if row.answers else script._replace(part=0.0), again[row.peer], width)
        table.add_row(*(cells.get(name, "-") for name in headers), style="" if row.answers else "dim")
    return table


def _cells(row: Row, mark: str, width: int, *, plain: bool) -> dict[str, str | Text]:
    """Return the known cells of a row by column name. `width` is the table width without the mark."""
    bar = 20 if width >= WIDE else 12 if width >= NARROW else 6
    peer = f"{mark if row.is_parameter_server else ''}{row.peer}"
    cells: dict[str, str | Text] = {"peer": peer, "time": _time(row, bar, plain=plain)}
    if (status := row.status) is not None:
        cells |= {
            "round": str(status.round),
            "loss": format_loss(status.train_loss),
            "age": str(status.max_staleness),
            "sent": filesize.decimal(status.bytes_sent),
            "neighbours": _neighbors(status, 14 + width - WIDE if width >= WIDE else 12 + width - MEDIUM),
        }
        if not row.computes_nothing:
            cells |= {"rate": _rate(row.rates.samples), "completed": f"{status.finished_fraction:.0%}"}
    return cells


def _script_cells(script: ScriptStatus, num_again: int, width: int) -> dict[str, str | Text]:
    """Return the additional cells of a script. `num_again` counts its samples that other peers recomputed."""
    spare = width - (WIDE - 4 if width >= WIDE else MEDIUM - 4 if width >= MEDIUM else NARROW)
    host, device = Text(printable(script.host)), Text(printable(script.processes) or "-")
    host.truncate(7 + spare // 2, overflow="ellipsis")
    device.truncate(7 + spare // 2, overflow="ellipsis")
    return {
        "host": host,
        "device": device,
        "part": f"{script.part:.0%}" if script.part else "-",
        "again": str(num_again),
    }


def _time(row: Row, width: int, *, plain: bool) -> Text:
    """Return the bar of a peer's activities. If the peer does not train, return its state or problem."""
    if not row.answers or row.status is None:
        return Text(row.problem, style="red not dim")
    if any(each.peer == row.peer and each.verdict == "quarantined" for each in row.status.findings):
        return Text("quarantined", style="red")
    if "trainer_hung" in row.status.problems:
        return Text("hung", style="red")
    if (script := row.script) is not None and script.state != "training":
        return Text(script_state(script), style="red" if script.state in PROBLEMS else "yellow")
    if not row.trains:
        return Text(state_name(row.status.state), style="dim")
    if row.computes_nothing:
        return Text(f"{_rate(row.rates.rounds)} steps/s" if width >= 12 else "steps", style="green")
    bar, shares = Text(), row.rates.shares
    activities, shares = (SHARES, shares) if script is None else (SCRIPT_SHARES, (shares[0], sum(shares[1:])))
    for share, cells in zip(activities, _parts(shares, width), strict=True):
        bar.append((share.plain if plain else share.glyph) * cells, style=share.style)
    bar.append(" " * (width - len(bar)) + f" {row.rates.shares[0]:4.0%}", style="dim")
    return bar


def _parts(shares: Sequence[float], width: int) -> list[int]:
    """Divide a bar of `width` characters by these shares. Return the number of characters of each part. The sum of `shares` is 1."""
    ends = [round(width * sum(shares[: i + 1])) for i in range(len(shares))]
    return [end - before for before, end in zip([0, *ends], ends, strict=False)]


def _legend(activities: Sequence[Activity], span: str, *, plain: bool) -> Text:
    text = Text(" ", no_wrap=True, overflow="ellipsis")
    for share in activities:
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
    """Return whether each batch is sharded across the peers, so that all have the same model and step in sync."""
    return status.algorithm == "shared-batch"


def script_of_run(statuses: Iterable[StatusReply]) -> ScriptStatus | None:
    """Return the script status that represents the run's speedup and progress, or None for a task."""
    return representative((each.seconds, script) for each in statuses if (script := decode_script(each)) is not None)


def warnings_in(statuses: Iterable[StatusReply | None]) -> list[str]:
    """Return the sentences about faulty, evicted and unhealthy peers."""
    known = [status for status in statuses if status is not None]
    problems = sorted((status.peer, text) for status in known for text in status.problems.values())
    return [
        *(finding.text for finding in findings_in(known)),
        *(f"peer {peer}: {printable(text, MAX_PROBLEM)}" for peer, text in problems),
    ]


def findings_in(statuses: Iterable[StatusReply | None]) -> list[Finding]:
    """Return one finding for each peer that these statuses report as faulty or evicted."""
    found = {each.peer: each for status in statuses if status is not None for each in status.findings}
    return [Finding(peer, found[peer].verdict, printable(found[peer].text, MAX_FINDING)) for peer in sorted(found)]


def script_state(script: ScriptStatus) -> str:
    return STATES.get(script.state) or printable(script.state)


def format_gain(script: ScriptStatus) -> str:
    limit = script.reason and f"; it is limited because {printable(script.reason, MAX_TEXT)}"
    return f"{script.gain:.1f} over the fastest single machine{limit}"


def format_progress(script: ScriptStatus) -> str:
    """Return for instance "42% (Trainer), 3 min left". Empty if the progress is unknown."""
    if not script.counter:
        return ""
    seconds = script.seconds_left
    left = (
        f"{seconds:.0f} s"
        if seconds < 100
        else f"{seconds / 60:.0f} min"
        if seconds < 7200
        else f"{seconds / 3600:.1f} h"
    )
    done = f"{100 * script.progress // 1:.0f}% ({printable(script.counter)})"
    return done if math.isnan(seconds) else f"{done}, {left} left"


def printable(text: str, limit: int = 64) -> str:
    """Truncate text from a peer to `limit` characters, and replace its control characters."""
    return "".join(c if c.isprintable() else "?" for c in text[:limit])


def what_trains(status: StatusReply) -> str:
    """Return what the peers train, as in "task digits"."""
    return "a script" if status.task == SCRIPT else f"task {status.task}"


def on_topology(topology: str) -> str:
    """Return the topology as part of a sentence, as in "on a ring" or "on topology complete"."""
    return f"on a {topology}" if topology in ("ring", "torus", "star") else f"on topology {topology}"


def _rate(samples: float) -> str:
    return f"{samples:.0f}" if samples >= 10 or not samples else f"{samples:.1f}"


def by_reason(rounds: Mapping[str, int]) -> str:
    """Format the number of rounds that ended for each reason, most frequent first."""
    most = sorted(rounds.items(), key=lambda x: -x[1])
    return ", ".join(f"{number:,} because {CLOSE_REASONS.get(reason, reason)}" for reason, number in most)
