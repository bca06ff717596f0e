"""Tests the table that `grapevine up` and `grapevine top` show in the terminal, with one row for each peer."""

import io
import math
import re

import pytest
from rich.console import Console
from rich.text import Text

from grapevine.members.script_status import ScriptStatus
from grapevine.monitoring.terminal.numbers import format_loss
from grapevine.monitoring.terminal.table import (
    COLUMNS,
    HEADER_LINES,
    MIN_MARKED_WIDTH,
    SECONDS,
    SERVER_MARK,
    SHARES,
    Row,
    Screen,
    update_rows,
)
from grapevine.transport.records import encode_script
from grapevine.wire.gossip_pb2 import Neighbor, State, StatusReply


def status(peer: int = 0, seconds: float = 10.0, **values: object) -> StatusReply:
    """Return the status of a peer that has computed for 50 % of the time, waited for 30 % and exchanged data for 20 %. seconds: how long it
    has trained. values: fields of the status that differ from this example."""
    reply = StatusReply(peer=peer, state=State.STATE_TRAINING, pid=7, seconds=seconds, samples=int(100 * seconds))
    reply.seconds_computing, reply.seconds_waiting, reply.seconds_exchanging = (
        part * seconds for part in (0.5, 0.3, 0.2)
    )
    reply.round, reply.train_loss, reply.bytes_sent = int(10 * seconds), 0.25, int(1e6 * seconds)
    for name, value in values.items():
        setattr(reply, name, value)
    return reply


def lines_of(rows: dict[int, Row], width: int, height: int = 0, encoding: str = "utf-8") -> list[str]:
    file = io.TextIOWrapper(io.BytesIO(), encoding=encoding)
    console = Console(width=width, height=height + 1, file=file, force_terminal=True, color_system=None)
    console.print(Screen(Text("header"), rows.values(), spare=0 if height else None))
    file.seek(0)
    return file.read().splitlines()[1:]


@pytest.mark.parametrize("width", [40, 52, 60, 80, 100, 110, 160])
def test_the_table_of_scripts_shortens_only_names(width: int) -> None:
    host, device = "a-host-with-a-long-name", "cuda:3 NVIDIA A100-SXM4-80GB"
    scripts = [
        ScriptStatus(host, device, "training", part=1.0, recomputed={1: 123_456}),
        ScriptStatus("[b]\x1b", device, "fast_forwarding"),
    ]
    rows: dict[int, Row] = {}
    for peer, script in enumerate(scripts):
        reply = status(peer, round=999_999)
        reply.MergeFrom(StatusReply(script=encode_script(script)))
        update_rows(rows, {peer: reply})
    *header, first, second, legend = lines_of(rows, width)
    assert re.search(r"999999 .*█+▒+ +50%", first), first
    assert "fast-forwarding" in second
    assert ("[b]?" in second, "100%" in first) == (width >= 52,) * 2
    assert ("cuda:3" in first, "123456" in second) == (width >= 80,) * 2
    assert (host in first and device in first) == (width == 160)
    assert not re.search("round|neighbour|mixing|…", " ".join([*header, legend[:35]]))


def test_shares_and_rates_are_those_of_the_last_seconds() -> None:
    row = Row(0)
    row.update(status(seconds=10.0))
    assert row.rates.samples == 100
    assert row.rates.shares == pytest.approx((0.5, 0.0, 0.2, 0.3)), "the first status counts from the start"
    for i in range(1, 41):  # four statuses per second, in which the peer only waits
        waiting = status(0, 10 + i / 4, samples=1000, seconds_computing=5.0, seconds_exchanging=2.0)
        waiting.seconds_waiting = 3.0 + i / 4
        row.update(waiting)
        row.update(row.status)  # the same status again has no effect
    assert row.rates.samples == 0
    assert row.rates.shares == pytest.approx((0.0, 0.0, 0.0, 1.0))
    assert len(row._past) <= 4 * SECONDS + 2


def test_a_restarted_peer_is_not_compared_with_its_earlier_statuses() -> None:
    for restarted in (status(seconds=2.0, pid=8), status(seconds=2.0), status(seconds=20.0, samples=40, pid=8)):
        row = Row(0)
        row.update(status(seconds=10.0))
        row.update(status(seconds=11.0))
        row.update(restarted)
        assert row.rates.samples == restarted.samples / restarted.seconds
        assert sum(row.rates.shares) == pytest.approx(1.0)


def test_a_peer_that_does_not_answer_keeps_its_last_values() -> None:
    rows: dict[int, Row] = {}
    update_rows(rows, {0: status(0), 1: status(1), 2: None})
    update_rows(rows, {0: status(0, 11.0), 1: None, 2: None})
    zero, one, two = lines_of(rows, 140)[HEADER_LINES:][:3]
    assert "no answer" in one
    assert "no answer" in two
    assert "no answer" not in zero
    assert one.split()[:4] == ["1", "100", "0.2500", "100"]
    assert two.split()[:4] == ["2", "-", "-", "-"]


def test_the_parameter_server_is_marked_and_shows_its_steps() -> None:
    """Peer 1 is the parameter server. It only applies the gradients of the others, in 25 steps per second, and computes none itself. So the
    table shows its steps per second, and no share of computing time."""
    rows: dict[int, Row] = {}
    for seconds in (10.0, 14.0):
        server = StatusReply(peer=1, head=1, pid=7, state=State.STATE_TRAINING, seconds=seconds, train_loss=math.nan)
        server.round = int(25 * seconds)
        update_rows(rows, {0: status(0, seconds, head=1), 1: server})
    for width in (65, 87, 117):
        worker, marked = lines_of(rows, width)[HEADER_LINES:][:2]
        assert marked.split()[:5] == ["server", "1", "350", "-", "-"]
        assert "25 steps/s" in marked
        assert "0%" not in marked
        assert worker.split()[:2] == ["0", "140"]
    computing = {0: Row(0)}
    computing[0].update(status(0, head=0, samples_started=1000))
    assert lines_of(computing, 80)[HEADER_LINES].split()[:2] == ["server", "0"]
    assert "50%" in lines_of(computing, 80)[HEADER_LINES]
    without_server = {0: Row(0)}
    without_server[0].update(status(0))
    assert "server" not in "".join(lines_of(without_server, 110))


@pytest.mark.slow
@pytest.mark.parametrize("head", [None, 101])
@pytest.mark.parametrize("width", [40, 45, 52, 58, 79, 80, 109, 110, 140])
def test_the_table_fits_the_terminal(width: int, head: int | None) -> None:
    rows: dict[int, Row] = {}
    big = {"round": 999_999, "train_loss": 0.1234, "max_staleness": 99, "bytes_sent": 123_456_789_000}
    for peer in range(100, 104):
        reply = status(peer, 1000.0, samples=99_999_000, finished_fraction=1.0, **big)
        if head is not None:
            reply.head = head
        reply.neighbors.extend(Neighbor(peer=j, state="alive") for j in range(100, 120))
        update_rows(rows, {peer: reply})
    lines = lines_of(rows, width)
    assert all(len(text.rstrip()) <= width for text in lines)
    assert "…" not in "".join(lines[:-1]), "no cell may be shortened"
    room = width - len(SERVER_MARK) * (head is not None and width >= MIN_MARKED_WIDTH)
    for header, min_width in COLUMNS.values():
        assert room < min_width or all(line in "".join(lines[:HEADER_LINES]) for line in header.split("\n"))
    assert ("server 101" in lines[HEADER_LINES + 1]) == (head is not None and width >= MIN_MARKED_WIDTH)
    assert ("neighbours" in lines[HEADER_LINES - 1]) == (room >= 80)


def test_a_bar_is_readable_without_colours_and_in_ascii() -> None:
    rows = {0: Row(0)}
    rows[0].update(status(seconds_computing=5.0, seconds_mixing=1.0, seconds_exchanging=2.0, seconds_waiting=2.0))
    bar = "".join(share.glyph * n for share, n in zip(SHARES, (10, 2, 4, 4), strict=True))
    assert f"{bar}  50%" in lines_of(rows, 140)[HEADER_LINES]
    plain = lines_of(rows, 140, encoding="ascii")
    assert "##########%%====....  50%" in plain[HEADER_LINES]
    assert "# computing" in plain[-1]


@pytest.mark.parametrize("state", ["STARTING", "FINISHED", "DRAINING"])
def test_the_state_of_a_peer_that_does_not_train_is_shown(state: str) -> None:
    rows = {0: Row(0)}
    rows[0].update(status(state=State.Value(f"STATE_{state}")))
    assert state.lower() in lines_of(rows, 80)[HEADER_LINES]


def test_peers_that_do_not_fit_are_counted() -> None:
    rows = {peer: Row(peer, status(peer), True) for peer in range(64)}
    assert len(lines_of(rows, 80)) == 64 + HEADER_LINES + 1
    lines = lines_of(rows, 80, height=24)
    assert len(lines) == 24
    assert lines[-2] == " and 44 more peers"
    assert len(lines_of(dict(list(rows.items())[:21]), 80, height=24)) == 24, "21 peers fit exactly"
    assert len(lines_of(rows, 80, height=1)) == 5, "a terminal with one line"
    terminal = Console(width=80, height=10, file=io.StringIO(), force_terminal=True, color_system=None)
    terminal.print(Screen(Text("what is run\n1.0 s"), rows.values()))
    output = terminal.file.getvalue()  # type: ignore[attr-defined]
    assert len(output.splitlines()) == 9, "the last line is for the cursor"


def test_the_format_of_losses_and_bytes() -> None:
    assert [format_loss(x) for x in (0.12345, 12.3, 1e6, math.nan, math.inf)] == [
        "0.1235",
        "12.3000",
        "1e+06",
        "-",
        "inf",
    ]


def test_a_state_of_a_later_version_is_unknown() -> None:
    row = Row(0)
    row.update(status(state=17))
    assert "unknown" in lines_of({0: row}, 110)[HEADER_LINES]


def test_a_peer_without_exchanges_has_a_warning_instead_of_its_neighbours() -> None:
    row = Row(0)
    row.update(status(rounds_alone=12))
    assert "no exchanges" in "".join(lines_of({0: row}, 120))


def test_peers_that_share_each_batch_have_steps_and_may_rest() -> None:
    """The first status already shows that peer 1 rests."""
    resting = status(1, algorithm="shared-batch", state=State.STATE_RESTING, round=10)
    rows: dict[int, Row] = {}
    update_rows(rows, {0: status(0, algorithm="shared-batch"), 1: resting})
    lines = lines_of(rows, 140)
    header = " ".join(lines[:HEADER_LINES])
    assert "step" in header
    assert not [name for name in ("round", "loss", "completed", "staleness") if name in header]
    assert lines[HEADER_LINES].split()[:2] == ["0", "100"]
    assert lines[HEADER_LINES + 1].split()[:4] == ["1", "10", "100", "resting"]
