"""Finds the slots that this host held earlier in a script's run, so that it can reclaim them after a restart.

Only the run's record of each peer's host name and address is needed, so this also works in a container that lost its files.
"""

import socket

from grapevine.launch.addresses import is_here, is_used
from grapevine.system.address import Address, host_of
from grapevine.wire.gossip_pb2 import Invitation


def former_slots(invitation: Invitation, port: int, free: str | None = None) -> list[int]:
    """Return the slots of this host's dead processes, best match first. A paused process still listens, and keeps its slot.

    Args:
        port: The run's port, which the first process of a host uses.
        free: An address that leads to this host, where no process listens.
    """
    name, lost = socket.gethostname(), set(invitation.lost_slots)
    addresses = {slot: Address.parse(each) for slot, each in enumerate(invitation.addresses) if host_of(each)}
    named = {slot for slot, hostname in enumerate(invitation.hostnames) if hostname == name} & addresses.keys()
    hosts = {host for host in {addresses[slot].host for slot in (named | lost) & addresses.keys()} if is_here(host)}
    # Hosts behind different routers can have the same IP address, so the address alone proves nothing.
    here = {slot for slot, (host, _) in addresses.items() if host in hosts and slot in named | lost}
    certain = {slot for slot in addresses if invitation.addresses[slot] == free}
    ended = {slot for slot in here if not is_used(invitation.addresses[slot])}
    # A host can restart with another IP address. Its name identifies it, unless a running host has the same one.
    moved = named - here if named - here <= lost else set()
    return sorted(
        certain | ended | moved,
        key=lambda slot: (slot not in certain, slot not in named, slot in moved, addresses[slot].port != port, slot),
    )
