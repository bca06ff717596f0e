"""`grapevine top`: show the table of the peers of any running cluster."""

from __future__ import annotations

import asyncio
import math
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress

from rich.console import Console
from rich.live import Live
from rich.text import Text

from grapevine.cluster.crawl import Crawl
from grapevine.cluster.live import Screen
from grapevine.cluster.table import RECENT, PeersTable, format_loss, on_topology, shares_batches, what_trains
from grapevine.config import SCRIPT
from grapevine.event_loop import Interrupted, add_signal_handler, unless_stopped
from grapevine.exit_codes import ExitCode, Fatal
from grapevine.keyring import Keyring
from grapevine.transport.client import PeerUnreachable

#: The command ends when no peer has answered for so many seconds.
SILENT_SECONDS = 10.0
#: The width of a table that is written to a file or a pipe.
PLAIN_WIDTH = 140


async def show_top(
    address: str, keyrings: Sequence[Keyring], console: Console, *, once: bool, every: float, timeout: float
) -> None:
    """Show the table until ctrl-C, or until no peer answers any more. Raise Fatal if no peer answers at the start.

    address: the address of any peer of the cluster. keyrings: the secrets and certificates to try. once: print the table only once. every:
    seconds between two updates. timeout: seconds to wait for the answer of a peer."""
    stop = asyncio.Event()
    for sign in (signal.SIGINT, signal.SIGTERM):
        add_signal_handler(sign, stop.set)
    crawl = Crawl(address, keyrings, timeout)
    try:
        if await _refresh(crawl, stop):
            if once:
                # Rates of the last seconds need two statuses of each peer, but there is only one.
                _print(crawl, console, span="since the start")
                return
            watch = _show_table if console.is_interactive else _print_lines
            if await watch(crawl, console, stop, every):
                console.print(
                    f"no peer has answered for {SILENT_SECONDS:g} s: the run has ended, or the network is broken",
                    soft_wrap=True,
                )
    finally:
        await crawl.close()


async def _refresh(crawl: Crawl, stop: asyncio.Event) -> bool:
    """Request the status of all peers. Return False if `stop` is set before all have answered. Raise Fatal if no peer has ever answered."""
    try:
        await unless_stopped(stop, crawl.refresh())
    except Interrupted:
        return False
    except PeerUnreachable as error:
        raise Fatal(ExitCode.ABSENT, str(error)) from None
    return True


async def _show_table(crawl: Crawl, console: Console, stop: asyncio.Event, every: float) -> bool:
    """Show the table on the alternate screen of the terminal. At the end, print the last table to the normal screen. Return the result of
    `_repeat`."""
    try:
        with Live(_frame(crawl), console=console, screen=True, refresh_per_second=4) as live:
            return await _repeat(crawl, stop, every, lambda: live.update(_frame(crawl)))
    finally:
        _print(crawl, console)


async def _print_lines(crawl: Crawl, console: Console, stop: asyncio.Event, every: float) -> bool:
    """Print a line with the totals of the cluster for each update. Use this instead of the table if the output is a file or a pipe. Return
    the result of `_repeat`."""
    return await _repeat(crawl, stop, every, lambda: console.print(_totals(crawl), soft_wrap=True))


async def _repeat(crawl: Crawl, stop: asyncio.Event, every: float, show: Callable[[], None]) -> bool:
    """Show the state of the cluster, wait, and request the status of all peers again, in a loop.

    Return True when no peer has answered for SILENT_SECONDS, and False if `stop` is set."""
    loop = asyncio.get_running_loop()
    answered_at = loop.time()
    while True:
        show()
        with suppress(TimeoutError):
            async with asyncio.timeout(every):
                await stop.wait()
        if stop.is_set() or not await _refresh(crawl, stop):
            return False
        if crawl.answering:
            answered_at = loop.time()
        elif loop.time() - answered_at >= SILENT_SECONDS:
            return True


def _print(crawl: Crawl, console: Console, span: str = RECENT) -> None:
    """Print the current table."""
    table = PeersTable(crawl.rows.values(), span=span)
    if console.is_terminal:
        console.print(_header(crawl))
        console.print(table)
    else:
        for part in (_header(crawl), table):
            console.print(part, width=PLAIN_WIDTH, crop=False)


def _frame(crawl: Crawl) -> Screen:
    return Screen(_header(crawl), crawl.rows.values())


def _header(crawl: Crawl) -> Text:
    """Return a line with the options of the run, and a line with its totals."""
    first = crawl.first
    assert first is not None, "no peer has answered yet"
    run, algorithm, topology, what = map(printable, (first.run, first.algorithm, first.topology, what_trains(first)))
    how = " share each batch" if shares_batches(first) else f", {algorithm} {on_topology(topology)}"
    text = Text(f"run {run!r}: {_num_peers(crawl)} peers{how}, {what}\n", style="dim")
    return text.append_text(_totals(crawl))


def _totals(crawl: Crawl) -> Text:
    """Return a line about the whole cluster: time, rounds, mean loss, samples per second, and how many peers answer."""
    assert crawl.first is not None, "no peer has answered yet"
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
        between = str(rounds[0]) if len(set(rounds)) == 1 else f"{min(rounds)} to {max(rounds)}"
        text.append(f"{max(status.seconds for status in answering):.1f} s  ", style="bold")
        text.append(f"{'step' if shares_batches(crawl.first) else 'round'} {between}  ")
        if losses:
            text.append(f"batch loss {format_loss(sum(losses) / len(losses))}  ")
        text.append(f"{samples:.0f} samples/s  ")
    all_answer = len(answering) == _num_peers(crawl)
    return text.append(f"{len(answering)} of {_num_peers(crawl)} peers answer", style="" if all_answer else "red")


def _num_peers(crawl: Crawl) -> int:
    """Return the planned number of peers. Any number of machines can join a run of scripts, so there it is the number of found ones."""
    assert crawl.first is not None, "no peer has answered yet"
    return len(crawl.rows) if crawl.first.task == SCRIPT else crawl.first.num_peers


def printable(text: str) -> str:
    """Return text from a peer without control characters, at most 64 characters."""
    return "".join(c if c.isprintable() else "?" for c in text[:64])
