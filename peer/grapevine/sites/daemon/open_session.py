"""The sessions of `grapevine.Gossip` in an open run. Its host and its guests find their slots as those of a task do."""

import asyncio
import os
import sys
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import cached_property

from grapevine.checkpoints.notes import limits_of
from grapevine.daemon.base_peer import BasePeer
from grapevine.launch.slots.open_run import OpenRun, check_growth
from grapevine.launch.slots.sleepers import keep_out_sleepers, remember_sleepers
from grapevine.launch.slots.start import Slot, SlotSearch
from grapevine.launch.slots.tickets import Ticket
from grapevine.options.config import Config, validated
from grapevine.options.run_names import run_id
from grapevine.security.keyring import is_local, shared_with_user
from grapevine.sites.channel.messages import PROGRAM, LeftCluster
from grapevine.sites.daemon.arrival import FINISHED_BY, Arrival, guest_search
from grapevine.sites.daemon.gossip_peer import GossipPeer
from grapevine.sites.daemon.gossip_session import GossipSession
from grapevine.system.event_loop import cancel_and_wait
from grapevine.system.exit_codes import Fatal
from grapevine.system.own_process import print_notice

Serve = Callable[[Slot], Awaitable[LeftCluster | Fatal]]


def session_of(arrival: Arrival) -> GossipSession:
    if arrival.role == "member":
        return GossipSession(arrival.request, keyring=arrival.keyring)
    return (HostSession if arrival.role == "host" else GuestSession)(arrival)


class OpenSession(GossipSession):
    def __init__(self, arrival: Arrival) -> None:
        super().__init__(arrival.request, keyring=arrival.keyring)
        self._tickets, self._wait_seconds = arrival.tickets, arrival.wait_seconds

    def _options(self, number: int) -> Mapping[str, object]:
        listen = self._request.listen
        return {**super()._options(number), **({} if listen is None else {"listen": listen})}

    def _keep_graph(self, config: Config) -> None:
        """An open run has always had the same default."""

    def _on_caller(self, slot: Slot, peer: BasePeer, address: str, run: str) -> None:
        """The host has one name for all its runs, and waits for its former guests instead."""

    @asynccontextmanager
    async def _remembering(self, number: int, slot: Slot, peer: BasePeer) -> AsyncIterator[None]:
        assert isinstance(peer, GossipPeer)
        keep_out_sleepers(peer.identity.run_id)
        with shared_with_user(slot.keyring):
            yield
        if peer.has_finished_run:
            remember_sleepers(peer.sleepers_at_end)


class HostSession(OpenSession):
    async def _with_slot(self, options: Mapping[str, object], serve: Serve) -> LeftCluster | Fatal:
        request = self._request
        run = run_id(request.run, request.script, zlib.crc32(request.addresses[0].encode()))
        config = validated({**options, "run": run, "addresses": request.addresses})
        self._hosted = OpenRun(config, os.environ.get(PROGRAM, ""))
        self._former = self._hosted.slot.addresses.keys() - {0}
        return await serve(self._hosted.slot)

    def _on_listening(self, slot: Slot, addresses: Mapping[int, str]) -> None:
        hosted, address = self._hosted, addresses[0]
        how = f"to join from {'this' if is_local(address) else 'another'} host, pass"
        if not hosted.has_own_secret:
            keys = "certificates" if slot.config.certificates else "the same secret"
            print_notice(f"{how} {address} as the address of grapevine.Gossip, with {keys}")
        elif sys.stderr.isatty():
            invitation = f"{address}/{slot.keyring.secrets[0]}"
            print_notice(f"{how} this invitation, which contains the secret, as the address:\n  {invitation}")
        else:
            print_notice(hosted.how_to_invite)
        for notice in hosted.notices():
            print_notice(notice)

    @asynccontextmanager
    async def _remembering(self, number: int, slot: Slot, peer: BasePeer) -> AsyncIterator[None]:
        assert isinstance(peer, GossipPeer)
        check_growth(peer.config, peer.schedule, "pass peers=N at all sites")
        async with super()._remembering(number, slot, peer):
            self._hosted.keep_id(peer.identity.run_id, is_resumed=True)
            following = asyncio.create_task(self._hosted.follow(peer.control.coordination.members, print_notice))
            try:
                yield
            finally:
                await cancel_and_wait([following])
        if peer.has_finished_run:
            self._hosted.forget(goes_on=peer.control.evictions.end is None)


class GuestSession(OpenSession):
    @cached_property
    def search(self) -> SlotSearch:
        assert self._tickets is not None
        request = self._request
        search = guest_search(request.addresses[0], self._keyring, self._tickets, self._wait_seconds)
        search.announce = request.announce
        return search

    def _on_listening(self, slot: Slot, addresses: Mapping[int, str]) -> None:
        assert self._tickets is not None
        self._ticket = Ticket(slot=slot.number, addresses=dict(addresses), limits=limits_of(slot.config))
        self._tickets.store(self._ticket)

    @asynccontextmanager
    async def _remembering(self, number: int, slot: Slot, peer: BasePeer) -> AsyncIterator[None]:
        assert isinstance(peer, GossipPeer)
        async with super()._remembering(number, slot, peer):
            yield
        if peer.has_finished_run and self._tickets is not None:
            self._ticket.limits[FINISHED_BY] = os.environ.get(PROGRAM, "")
            self._tickets.store(self._ticket)
