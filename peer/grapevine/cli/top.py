"""`grapevine top`: show the table of the peers of any running cluster."""

import asyncio
import math
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from rich.console import Console
from rich.live import Live
from rich.text import Text

from grapevine.members.links import ROUTES, by_pair, describe, format_round_trip
from grapevine.members.script_status import MAX_TEXT
from grapevine.monitoring.terminal.crawl import Crawl
from grapevine.monitoring.terminal.numbers import format_loss
from grapevine.monitoring.terminal.table import (
    RECENT,
    Screen,
    format_gain,
    format_progress,
    on_topology,
    printable,
    script_of_run,
    shares_batches,
    warnings_in,
    what_trains,
)
from grapevine.options.config import SCRIPT, peers_text
from grapevine.options.run_names import name_of
from grapevine.security.keyring import Keyring
from grapevine.system.event_loop import Interrupted, add_signal_handler, unless_stopped
from grapevine.system.limits import MAX_PEERS
from grapevine.transport.records import decode_link

#: The command ends when no peer has answered for this many seconds.
SILENT_SECONDS = 10.0
#: The width of a table that is written to a file or a pipe.
PLAIN_WIDTH = 140


async def show_top(
    address: str, keyrings: Sequence[Keyring], console: Console, *, once: bool, every: float, timeout: float
) -> None:
    """Show the table until ctrl-C, or until no peer answers any more. Raise PeerUnreachable if no peer answers at the start."""
    stop = asyncio.Event()
    for sign in (signal.SIGINT, signal.SIGTERM):
        add_signal_handler(sign, stop.set)
    crawl = Crawl(address, keyrings, timeout)
    try:
        with suppress(Interrupted):
            await unless_stopped(stop, crawl.refresh())
            if once:
                # Rates of the last seconds need two statuses of each peer, but there is only one.
                _print(crawl, console, span="since the start")
                return
            await unless_stopped(stop, _watch(crawl, console, every))
            ended = f"no peer has answered for {SILENT_SECONDS:g} s: the run has ended, or the network is broken"
            console.print(ended, soft_wrap=True)
    finally:
        await crawl.close()


async def _watch(crawl: Crawl, console: Console, every: float) -> None:
    """Show the table on the alternate screen of the terminal, and at the end on the normal one. A file or a pipe gets only the totals."""
    if not console.is_interactive:
        await _repeat(
            crawl,
            every,
            lambda: console.print(
                _totals(crawl),
                *_about_faults(crawl),
                *_about_scripts(crawl),
                *_about_links(crawl),
                sep="; ",
                soft_wrap=True,
            ),
        )
        return
    try:
        with Live(console=console, screen=True, refresh_per_second=4) as live:
            await _repeat(crawl, every, lambda: live.update(Screen(_header(crawl), crawl.rows.values()), refresh=True))
    finally:
        _print(crawl, console)


async def _repeat(crawl: Crawl, every: float, show: Callable[[], None]) -> None:
    """Call `show` after each request for the statuses, until no peer has answered for SILENT_SECONDS."""
    answered_at = time.monotonic()
    while time.monotonic() - answered_at < SILENT_SECONDS:
        show()
        await asyncio.sleep(every)
        await crawl.refresh()
        if crawl.answering:
            answered_at = time.monotonic()


def _print(crawl: Crawl, console: Console, span: str = RECENT) -> None:
    """Print the current table with all peers."""
    screen = Screen(_header(crawl), crawl.rows.values(), spare=None, span=span)
    console.print(screen, width=None if console.is_terminal else PLAIN_WIDTH, crop=console.is_terminal)


def _header(crawl: Crawl) -> Text:
    """Return a line with the options of the run, a line with its totals, and those about its scripts and links."""
    first = crawl.first
    run, algorithm, topology, what = map(
        printable, (name_of(first.run), first.algorithm, first.topology, what_trains(first))
    )
    how = " share each batch" if shares_batches(first) else f", {algorithm} {on_topology(topology)}"
    if first.task == SCRIPT:
        num_hosts = len({script.host for row in crawl.rows.values() if (script := row.script) is not None})
        how = (f" on {num_hosts} hosts" if num_hosts > 1 else " on one host") + ("" if shares_batches(first) else how)
    text = Text(f"run {run!r}: {peers_text(_num_peers(crawl))}{how}, {what}\n", style="dim")
    text.append_text(_totals(crawl))
    for line in (*_about_faults(crawl), *_about_scripts(crawl), *_about_links(crawl)):
        text.append("\n").append_text(line)
    return text


def _about_faults(crawl: Crawl) -> Iterator[Text]:
    return (Text(warning, style="red not dim") for warning in warnings_in(crawl.answering))


def _about_scripts(crawl: Crawl) -> Iterator[Text]:
    """Yield lines with the progress, the speedup and the problems of a script's run."""
    if (script := script_of_run(crawl.answering)) is None:
        return
    if script.counter:
        yield Text(f"progress {format_progress(script)}", style="bold not dim")
    if len(crawl.rows) > 1:
        yield Text(f"speedup {format_gain(script)}", style="not dim")
    for absence in script.missing:
        if absence.is_valid(MAX_PEERS):
            yield Text(printable(absence.message(has_ended=script.state == "ended"), MAX_TEXT), style="red not dim")
    for peer, row in sorted(crawl.rows.items()):
        if row.answers and (own := row.script) is not None and own.problem:
            yield Text(f"peer {peer} {printable(own.problem, MAX_TEXT)}", style="red not dim")


def _about_links(crawl: Crawl) -> Iterator[Text]:
    """Yield a line for each route that links have. Direct links are only counted."""
    reports = {
        status.peer: [link for link in map(decode_link, status.neighbors) if link.is_valid(MAX_PEERS)]
        for status in crawl.answering
    }
    links = by_pair(reports)
    if direct := [link for link in links.values() if link.route == "direct"]:
        times = sorted(link.round_trip_seconds for link in direct if link.answers)
        span = " to ".join(dict.fromkeys(map(format_round_trip, times[:1] + times[-1:])))
        yield Text(f"direct links: {len(direct)}{span and f', round trip {span}'}")
    for route in ROUTES:
        if route != "direct" and (message := describe(links, route)):
            yield Text(message, style="red not dim" if route == "missing" else "not dim")


def _totals(crawl: Crawl) -> Text:
    """Return a line about the whole cluster: time, rounds, mean loss, samples per second, and how many peers answer."""
    answering = crawl.answering
    text = Text(style="not dim")
    if answering:
        rounds = [status.round for status in answering]
        losses = [status.train_loss for status in answering if math.isfinite(status.train_loss)]
        samples = sum(row.rates.samples for row in crawl.rows.values() if row.answers)
        of_server = [
            row.status.round for row in crawl.rows.values() if row.answers and row.is_parameter_server and row.status
        ]
        rounds = of_server or rounds  # only the rounds of the parameter server are steps of the model
        if crawl.first.task == SCRIPT:  # the table shows which peers lag
            rounds = [max(rounds)]
        between = str(rounds[0]) if len(set(rounds)) == 1 else f"{min(rounds)} to {max(rounds)}"
        text.append(f"{max(status.seconds for status in answering):.1f} s  ", style="bold")
        text.append(f"{'step' if shares_batches(crawl.first) else 'round'} {between}  ")
        if losses:
            text.append(f"batch loss {format_loss(sum(losses) / len(losses))}  ")
        text.append(f"{samples:.0f} samples/s  ")
    all_answer = len(answering) == _num_peers(crawl)
    return text.append(f"{len(answering)} of {_num_peers(crawl)} peers answer", style="" if all_answer else "red")


def _num_peers(crawl: Crawl) -> int:
    """Return the configured number of peers. A cluster of scripts is elastic, so for it return the number of discovered peers."""
    return len(crawl.rows) if crawl.first.task == SCRIPT else crawl.num_slots
