"""Stores the addresses of all peers, and chooses the peers to which this peer keeps links."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from grapevine.daemon.prometheus_metrics import PeerMetrics
from grapevine.gossip.members import NewRecord
from grapevine.topology import Schedule
from grapevine.transport.base import Transport


class Neighbors:
    """Chooses the peers to which this peer keeps links, and gives their addresses to the transport.

    wanted: the peers to which there should be a link.
    addresses: the address of each peer, by its id. The first addresses come from the user. The addresses that peers publish about
    themselves replace them, because a restarted peer may have another address.
    """

    def __init__(self, peer: int, schedule: Schedule, transport: Transport, metrics: PeerMetrics) -> None:
        self.wanted: set[int] = set()
        self.addresses: dict[int, str] = {}
        self._missing: set[int] = set()  # peers without a link at the last call of `bypass_lost_peers`
        self._peer = peer
        self._schedule = schedule
        self._transport = transport
        self._metrics = metrics

    def add_addresses(self, addresses: Mapping[int, str]) -> None:
        """Store new addresses of peers. Connect to those peers among them to which there should be a link. Empty addresses are ignored."""
        new = {slot: address for slot, address in addresses.items() if address and self.addresses.get(slot) != address}
        self.addresses |= new
        if moved := {slot: new[slot] for slot in self.wanted & new.keys()}:
            self._transport.connect(moved)

    def on_members_changed(self, changes: Iterable[NewRecord]) -> None:
        """Store the addresses in records that other peers have published about themselves."""
        self.add_addresses({change.after.slot: change.after.address for change in changes})

    def connect(self, round: int) -> None:
        """Connect to the neighbours that this peer has in that round. The links to neighbours of earlier rounds stay open."""
        self._add_wanted(self._schedule.links(round, self._peer))

    def bypass_lost_peers(self) -> None:
        """If the link to a peer is lost, connect to the neighbours of that peer, so that the graph of links stays connected.

        Call this every second. A peer counts as lost if there was no link to it at two calls in a row. If one of its neighbours has no
        known address, no process runs there. So the neighbours of that one are added too. This is only for algorithms that work on any
        connected graph."""
        missing = set(self.missing())
        lost = missing & self._missing
        self._missing = missing
        while behind := {j for slot in lost for j in self._schedule.links(0, slot)} - self.wanted - {self._peer}:
            self._add_wanted(behind)
            lost = behind - self.addresses.keys()

    def _add_wanted(self, peers: Iterable[int]) -> None:
        new = set(peers) - self.wanted
        if new:
            self.wanted |= new
            for peer in new:
                self._metrics.neighbor(peer)
            self._transport.connect({peer: self.addresses[peer] for peer in sorted(new) if peer in self.addresses})

    def missing(self) -> list[int]:
        """Return the peers to which there should be a link, but is none."""
        return sorted(self.wanted - set(self._transport.linked()))
