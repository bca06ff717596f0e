"""`grapevine status`: print the state of one running peer."""

import json
import math
from collections.abc import Sequence

from google.protobuf.json_format import MessageToDict
from rich import filesize
from rich.console import Console
from rich.table import Table
from rich.text import Text

from grapevine.members.digest import ALONE_ROUNDS
from grapevine.members.links import format_round_trip
from grapevine.members.script_status import MAX_TEXT, ScriptStatus
from grapevine.monitoring.terminal.table import (
    by_reason,
    format_gain,
    format_progress,
    printable,
    script_state,
    shares_batches,
    warnings_in,
    what_trains,
)
from grapevine.options.config import SCRIPT
from grapevine.options.run_names import name_of
from grapevine.security.keyring import Keyring
from grapevine.transport.client import connect
from grapevine.transport.records import decode_script, state_name
from grapevine.wire.gossip_pb2 import StatusReply


async def show_status(
    address: str, keyrings: Sequence[Keyring], console: Console, *, as_json: bool, timeout: float
) -> None:
    """Print the status of the peer at this address. Raise PeerUnreachable."""
    client, reply = await connect(address, keyrings, timeout)
    await client.close()
    if as_json:
        print(to_json(reply))  # noqa: T201
        return
    console.print(*tables(reply))


def to_json(reply: StatusReply) -> str:
    figures = MessageToDict(reply, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
    return json.dumps(figures.pop("further") | figures | {"run": name_of(reply.run)}, indent=2)


def tables(reply: StatusReply) -> tuple[Table, Table]:
    return _facts(reply), _neighbors(reply)


def _facts(reply: StatusReply) -> Table:
    table = Table(box=None, show_header=False, padding=(0, 1))
    table.add_column(style="dim")
    table.add_column()
    shared = shares_batches(reply)
    num_peers = len(reply.neighbors) + 1 if reply.task == SCRIPT and shared else reply.num_peers + reply.num_added
    script = decode_script(reply)
    state = state_name(reply.state) if script is None else script_state(script)
    table.add_row("peer", f"{reply.peer} of {num_peers}, run {name_of(reply.run)!r}, {state}")
    how = "the peers share each batch" if shared else f"{reply.algorithm} on {reply.topology}"
    if script is None:
        table.add_row("training", f"{how}, {what_trains(reply)}, model {reply.fingerprint[:12]}")
    for name, text in ({} if script is None else _about_script(script)).items():
        table.add_row(name, Text(printable(text, 2 * MAX_TEXT), style="red" if name == "warning" else ""))
    if reply.trainer and script is None:
        table.add_row("trainer", f"in a separate {reply.trainer}")
    reasons = "" if shared or reply.rounds_by_reason.keys() <= {"quota"} else by_reason(reply.rounds_by_reason)
    table.add_row("step" if shared else "round", f"{reply.round}{reasons and f', closed: {reasons}'}")
    redone = "" if shared else f", {reply.samples_redone:,} redone"
    fates = f" in updates{redone}, {reply.samples_nonfinite:,} non-finite" if script is None else " computed here"
    table.add_row("samples", f"{reply.samples:,}{fates}")
    if not math.isnan(reply.train_loss):
        table.add_row("batch loss", f"{reply.train_loss:.4f}")
    age = "" if shared else f"; gradient staleness at most {reply.max_staleness} updates"
    table.add_row("idle", f"{reply.idle_fraction:.1%} of {reply.seconds:.1f} s{age}")
    table.add_row(
        "bytes", f"{filesize.decimal(reply.bytes_sent)} sent, {filesize.decimal(reply.bytes_received)} received"
    )
    if reply.rounds_alone >= ALONE_ROUNDS:
        why = (
            "all other peers are lost"
            if shared
            else f"all exchanges of the last {reply.rounds_alone} rounds were dropped"
        )
        table.add_row("warning", Text(f"{why}; this peer trains alone", style="red"))
    for warning in warnings_in([reply]):
        table.add_row("warning", Text(warning, style="red"))
    if reply.metrics_port:
        table.add_row("metrics", f"port {reply.metrics_port}: /metrics, and the web page at /")
    return table


def _about_script(script: ScriptStatus) -> dict[str, str]:
    """Return the lines that only a script has, by their names."""
    lines = {
        "script": ", ".join(filter(None, (f"on {script.host}", script.processes))),
        "warning": script.problem and f"this peer {script.problem}",
        "progress": format_progress(script),
        "shard": f"{script.part:.0%} of each batch" if script.part else "",
        "speedup": format_gain(script) if script.state == "training" else "",
        "recomputed": ", ".join(
            f"{samples:,} samples of peer {owner}" for owner, samples in sorted(script.recomputed.items())
        ),
    }
    return {name: text for name, text in lines.items() if text}


def _neighbors(reply: StatusReply) -> Table:
    columns = ["neighbour", "address", "state", "link", "round trip", "transport", "sent", "received"]
    exchanges = [] if shares_batches(reply) else ["dropped exchanges"]
    table = Table(*columns, *exchanges, box=None, padding=(0, 1), header_style="dim")
    for column in table.columns:
        column.overflow = "fold"
    for j in reply.neighbors:
        moved = filesize.decimal(j.bytes_sent), filesize.decimal(j.bytes_received)
        route = f"forwarded through {printable(j.forwarder)}" if j.forwarder else printable(j.route) or "-"
        link = Text(route, style="red" if j.route == "missing" else ""), format_round_trip(j.round_trip_seconds)
        table.add_row(str(j.peer), j.address, j.state, *link, j.data_plane, *moved, *(str(j.missed) for _ in exchanges))
    return table
