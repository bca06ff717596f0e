"""What `grapevine peer` does beside the training if it is the host of an open run."""

from __future__ import annotations

import asyncio
import sys
from typing import Final

from grapevine.assembly.elasticity import growth_obstacle
from grapevine.cli.invitations import files_to_copy, join_command, named_classes
from grapevine.daemon.joining import FORMER_SECONDS
from grapevine.launch.addresses import address_here, is_here
from grapevine.launch.slots.open_run import OpenRun
from grapevine.members.records import State
from grapevine.monitoring.terminal.console import Reporter
from grapevine.options.config import joined
from grapevine.security.keyring import is_local
from grapevine.system.address import Address, host_of
from grapevine.system.exit_codes import ConfigError
from grapevine.tasks.peer import TaskPeer

CHECK_SECONDS: Final = 0.5


def check_growth(peer: TaskPeer) -> None:
    """Raise ConfigError if no other host could join."""
    if obstacle := growth_obstacle(peer.config, peer.schedule):
        raise ConfigError(
            f"--address: an open run must be able to grow, but {obstacle}; for a fixed cluster, set --peers and --peer"
        )


def print_invitation(run: OpenRun, reporter: Reporter) -> None:
    """Print how to join and how to end the run. Only a terminal gets the secret."""
    config, address = run.slot.config, run.slot.addresses[0]
    host, port = host_of(address), Address.parse(config.listen).port
    near = address if is_here(host) else address_here(config.listen)  # a router may not forward from the inside
    classes, is_seen = named_classes(config), sys.stdout.isatty() and not reporter.as_json
    files = f"copy {joined(files_to_copy(classes))} there and " if classes else ""
    how = "to join from this host, " if is_local(address) else f"to join from another host, {files}"
    if not run.has_own_secret:
        keys = "--certificates FOLDER" if config.certificates else "--secret-file FILE"
        text = f"{how}run:\n  {join_command(address, classes)} {keys}"
    elif is_seen:
        command = join_command(f"{address}/{run.slot.keyring.secrets[0]}", classes)
        text = f"{how}run this line, which contains the secret:\n  {command}"
    else:
        text = f"a log does not get the secret; to see the line with which others join, run on this host: grapevine invite {near}"
    reporter.emit(text, "invitation", address=address)
    reporter.emit(f"to end the run for everyone, run on this host: grapevine evict {near} --all", "said", style="dim")
    if near != address:
        reporter.emit(
            f"{host} is not an address of this host, so a router must forward {address} to port {port} here",
            "said",
            style="dim",
        )
    if former := len(run.slot.addresses) - 1:
        who = f"the {former} peers that" if former > 1 else "the peer that"
        seconds = config.start_timeout if config.checkpoint else FORMER_SECONDS
        reporter.emit(f"waiting up to {seconds:g} s for {who} had joined and may have a newer model", "said")


async def follow_members(run: OpenRun, peer: TaskPeer, reporter: Reporter) -> None:
    """Store the addresses of the other peers, and print when one begins to train. Never returns."""
    known = {*run.slot.addresses}
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        records = {slot: held.member for slot, held in peer.control.coordination.members.held.items()}
        addresses = {slot: each.address for slot, each in records.items() if each.address}
        await asyncio.to_thread(run.remember, {**run.slot.addresses, **addresses})
        for slot in sorted(records.keys() - known):
            if records[slot].state is State.TRAINING:
                known.add(slot)
                reporter.emit(f"peer {slot} has joined", "said")
