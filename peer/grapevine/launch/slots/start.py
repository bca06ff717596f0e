"""Finds a peer's slot in a run, the equivalent of a DDP rank. process.py then starts the peer in it.

`up` and `peer` take their slots from the options. `join`, `run` and `grapevine.join` request an invitation from any running peer. It
contains the run's options, the peers' addresses and the empty slots.
"""

import asyncio
import json
import math
import os
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from grapevine.launch.addresses import (
    address_here,
    address_to_listen_at,
    can_listen,
    check_address,
    is_here,
    is_used,
    own_host,
    page_port,
    unlisted_address,
)
from grapevine.launch.slots.former_slots import former_slots
from grapevine.launch.slots.known_peers import recall
from grapevine.launch.slots.tickets import Ticket
from grapevine.members.deadlines import notice_pauses
from grapevine.members.records import SLOT_KEPT_SECONDS
from grapevine.options.config import SCRIPT, Config, flag, is_alike, options_of_run, peers_text, validated
from grapevine.options.plug_ins import OPTION_TABLES, check_named_locally
from grapevine.options.run_names import has_name, name_of
from grapevine.security.certificates import names_in, peer_name
from grapevine.security.keyring import Keyring, find_keyring, is_local, keyring_for, keyrings_for
from grapevine.system.address import Address, host_of
from grapevine.system.event_loop import cancel_and_wait
from grapevine.system.exit_codes import CheckpointsInUse, ConfigError, ExitCode, Fatal, SlotTaken
from grapevine.system.limits import MAX_PEERS
from grapevine.transport.client import (
    CONNECT_SECONDS,
    EmptyForwarder,
    NotAdmitted,
    PeerClient,
    PeerUnreachable,
    connect,
)
from grapevine.transport.forwarding.standalone import RETURN_SECONDS, serve_forwarder
from grapevine.transport.handshake import other_release
from grapevine.wire.gossip_pb2 import STATE_DRAINING, Invitation, StatusReply

#: How many seconds the new host waits for the answer of the peer.
ANSWER_SECONDS = 5.0
#: How long a script waits for the host that starts the run, and the pause between two attempts, in seconds.
WAIT_SECONDS, RETRY_SECONDS = 600.0, 0.25
#: After WAIT_SECONDS, the pause between two attempts is this long.
SLOW_RETRY_SECONDS: Final = 2.0
#: If no host has answered after this many seconds, Grapevine prints possible reasons.
SILENT_SECONDS: Final = 10.0
#: The other addresses are asked, all at the same time, if the first one has given no invitation within this many seconds.
HEAD_START_SECONDS: Final = 0.2
#: How long the first host waits before it begins a new run, if a process accepts connections at a known address but does not answer.
PAUSED_SECONDS: Final = 30.0
#: How long a script looks for another slot if the checkpoints of its slot are locked.
LOCKED_SECONDS: Final = 15.0
#: A search takes at most this many addresses from other peers.
MAX_HINTS: Final = 256
#: Among the options in an invitation, the key of what only the sites of `grapevine.Gossip` share.
OF_SITES: Final = "of sites"


class Slot(NamedTuple):
    """The place of a peer in a run, and everything that is needed to start this peer.

    Attributes:
        number: The id of the peer.
        keyring: The keys for the connections to the others.
        addresses: The known addresses of the peers, by id.
        begins: Whether the peer may begin the training together with others; otherwise it waits for peers that already train.
        forwarders: The addresses from the command at which the peer registers, so that others can reach it.
        page_port: The port that the page had in an earlier phase, or 0.
        problem: What the inviting site of `grapevine.Gossip` trains, as JSON; otherwise "".
    """

    number: int
    config: Config
    keyring: Keyring
    addresses: Mapping[int, str]
    begins: bool = True
    forwarders: Sequence[str] = ()
    page_port: int = 0
    problem: str = ""

    def address(self, bound: str) -> str:
        """Return the address at which others reach the peer.

        Args:
            bound: The address that it is bound to. Its port replaces a configured port of 0.
        """
        host, port = Address.parse(self.addresses.get(self.number, bound))
        return str(Address(host, port or Address.parse(bound).port))

    def address_book(self, bound: str) -> Mapping[int, str]:
        """Return the addresses of all peers, by id."""
        return {**self.addresses, self.number: self.address(bound)}


def configured_slot(config: Config) -> Slot:
    """Return the slot that the options of `grapevine peer` describe. Raise ConfigError."""
    if config.peers == 1 and config.peer is None:
        config = config.model_copy(update={"peer": 0})
    peer = config.peer
    if peer is None:
        raise ConfigError("--peer: set the id of this peer, from 0 to peers-1, with --peer, GRAPEVINE_PEER or RANK")
    is_added = config.peers <= peer == len(config.addresses) - 1  # the run grows, as with `grapevine join`
    if (len(config.addresses) > config.peers and not is_added) or (config.peers > 1 and not config.addresses):
        raise ConfigError(
            f"--address: {len(config.addresses)} addresses for {peers_text(config.peers)}; set HOST:PORT of each peer that accepts "
            "connections, in the order of ids from 0"
        )
    for address in config.addresses:
        check_address(address)
        if config.addresses.count(address) > 1:
            raise ConfigError(f"--address: two peers have the address {address}; each needs its own")
    if peer >= config.peers and not is_added:
        raise ConfigError(f"--peer: there is no peer {peer} among {config.peers}; ids go from 0 to {config.peers - 1}")
    addresses, has_listen = dict(enumerate(config.addresses)), "listen" in config.model_fields_set
    keyring = keyring_for(
        [*config.addresses, config.listen], find_keyring(config.certificates, config.secret_file, os.environ)
    )
    if addresses and peer not in addresses:
        addresses[peer], listen = unlisted_address(config.addresses, config.listen if has_listen else None)
        config = config.model_copy(update={"listen": listen})
    elif addresses and not has_listen:
        config = config.model_copy(update={"listen": address_to_listen_at(addresses[peer])})
    return Slot(peer, config, keyring, addresses)


def local_slot(config: Config, peer: int, keyring: Keyring) -> Slot:
    """Return the slot of a peer of `grapevine up`. It listens on any free port, and gets the addresses of the others later. The launcher
    writes the report."""
    own = {
        "peer": peer,
        "listen": str(Address(host_of(config.listen), 0)),
        "metrics_port": page_port(config.metrics_port, peer),
        "report": None,
        "start_timeout": config.start_timeout,  # its peers start together, so none waits for a late host
    }
    # All other defaults stay unset, because a peer refuses or adapts only what the user has not chosen.
    return Slot(peer, config.model_copy(update=own), keyring, {})


@dataclass
class SlotSearch:
    """Finds slots in a run for the peers of this process.

    Attributes:
        addresses: The addresses of peers of the run.
        chosen: The secret or certificates that the user has set.
        notify: Shows a message to the user.
        on_taken: Called if another host has taken a slot first.
        new_run: The options for a new run (scripts only). A script also contacts the peers it knew before a restart. If none responds, the
            host that owns the first address starts a new run, and all others wait. If that address belongs to a standalone forwarder, the
            forwarder chooses the host.
        announce: This host's public address. If only `listen` is set, it defaults to the first address.
        listen: The bind address for connections to the public address.
        name: The required name of the run.
        ticket: The place that this command had before a restart (tasks only).
        client: Identifies this command, so that the run reserves one slot for it (tasks only).
        has_ended: Returns whether the run is known to be over, so that waiting is useless (tasks only).
        wait_seconds: How long to wait for the host that starts the run; None for WAIT_SECONDS.
        is_site: Whether `grapevine.Gossip` joins an open run. It does so like a task.
    """

    addresses: Sequence[str]
    chosen: Keyring | None
    notify: Callable[[str], None] = lambda message: None
    on_taken: Callable[[int], None] = lambda slot: None
    new_run: Mapping[str, object] | None = None
    listen: str | None = None
    name: str | None = None
    announce: str | None = None
    ticket: Ticket | None = None
    client: int = 0
    has_ended: Callable[[], bool] = lambda: False
    wait_seconds: float | None = None
    is_site: bool = False
    _has_forwarder: bool = False  # whether a standalone one has answered
    _public_slot: int | None = None  # the peer of this process that has the public address
    _tried: set[int] = field(default_factory=set)
    _hints: dict[str, str] = field(default_factory=dict)  # address -> the run that a peer had there; "": any run
    _finding: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def run[T](self, own: Mapping[str, object], run_peer: Callable[[Slot], Awaitable[T]]) -> T:
        """Call `run_peer` with a slot, and retry with another if the peer loses it.

        Args:
            own: The options of this host.

        Raises:
            Fatal: No slot was found, or the peer failed.
            ConfigError: An option is invalid.
        """
        if self.announce is not None and ("/" in self.announce or self.announce.startswith(("0.0.0.0:", "[::]:"))):
            raise ConfigError(f"--announce: other hosts can't connect to {self.announce}; write the public HOST:PORT")
        began = math.inf
        while True:
            async with self._finding:
                slot = self._with_routes(await self.find(own), own)
            began = min(began, time.monotonic())
            try:
                return await run_peer(slot)
            except SlotTaken:
                self._free_address(slot)
                self.on_taken(slot.number)
            except Fatal as fatal:
                if self.new_run is None or not _has_run_changed(slot, fatal, time.monotonic() - began):
                    raise
                self.release(slot)
                await asyncio.sleep(RETRY_SECONDS)

    def release(self, slot: Slot) -> None:
        """Let a later search find this slot again."""
        self._tried.discard(slot.number)
        self._free_address(slot)

    def _free_address(self, slot: Slot) -> None:
        if self._public_slot == slot.number:
            self._public_slot = None

    def _with_routes(self, slot: Slot, own: Mapping[str, object]) -> Slot:
        """Add the forwarders to a slot. The first slot of this process also gets the public address."""
        if self.announce not in (None, self.addresses[0]) and self._public_slot is None:
            self._public_slot = slot.number
            listen = str(own.get("listen") or self._public_listen)
            if slot.addresses.get(slot.number) == self.addresses[0]:  # the others join at this address
                listen = self.listen or f"0.0.0.0:{slot.config.listen.rpartition(':')[2]}"
            if not can_listen(listen):
                raise Fatal(ExitCode.PORT, f"--announce: can't listen at {listen}; choose another port with --listen")
            config = slot.config.model_copy(update={"listen": listen})
            slot = slot._replace(config=config, addresses={**slot.addresses, slot.number: str(self.announce)})
        others = [each for each in self.addresses if each != slot.addresses.get(slot.number)]
        forwarders = [each for each in others if self._has_forwarder or self.announce or not is_local(each)]
        if (here := self._first_listen) not in (None, slot.config.listen):  # the router may lack hairpin NAT
            forwarders.append(address_here(str(here)))
        return slot._replace(forwarders=forwarders)

    @property
    def _public_listen(self) -> str | None:
        """The bind address for connections to the public address."""
        if self.listen or self.announce is None:
            return self.listen
        return self.announce if is_local(self.announce) else f"0.0.0.0:{Address.parse(self.announce).port}"

    @property
    def _first_listen(self) -> str | None:
        """The bind address for connections to the first address, if a router forwards them to this host."""
        return self._public_listen if self.announce in (None, self.addresses[0]) else None

    async def is_first(self) -> bool:
        """Return whether this host would begin the run."""
        here = await asyncio.to_thread(lambda: self._first_listen or address_to_listen_at(self.addresses[0]))
        return await self._is_free(here)

    def add_hint(self, address: str) -> bool:
        """Ask the peer at this address too, from now on. Return whether the hint is new."""
        if is_new := self._hints.get(address) != "" and len(self._hints) < MAX_HINTS:
            self._hints[address] = ""
        return is_new

    async def find(self, own: Mapping[str, object]) -> Slot:
        """Return a slot that this process has not tried.

        Args:
            own: The options of this host.
        """
        first = self.addresses[0]
        if self.new_run is None:
            return take_slot(*await self._wait_for_task(), self._tried, own, ticket=self.ticket, is_site=self.is_site)
        known = recall(first)
        self._hints = dict.fromkeys(known.addresses, known.run) | self._hints
        began, limit = time.monotonic(), self.wait_seconds or WAIT_SECONDS
        notice_at, pauses = SILENT_SECONDS, notice_pauses()
        while True:
            here = await asyncio.to_thread(lambda: self._first_listen or address_to_listen_at(first))
            # If a router forwards connections to this host, the host itself may not be able to use the address of the router.
            near = [address_here(here)] if self._first_listen else []
            is_own = await self._is_free(here)
            found = await (self._ask_as_first(here) if is_own else self._ask_all([*near, *self.addresses]))
            if isinstance(found, _Found):
                if is_own and found.address == first != here:
                    is_own = False
                    self.notify(f"--listen has no effect, because {first} leads to another host; add --announce")
                place = Place(first, here if is_own else None)
                return await asyncio.to_thread(take_slot, *found, self._tried, own, place)
            seconds = time.monotonic() - began
            if seconds >= found.patience and found.forwarder is not None:
                if await _claim(first, found.forwarder):
                    listen = str(Address(await asyncio.to_thread(own_host, first), 0))
                    return self._begin(own, found.forwarder, listen, listen)
            elif seconds >= found.patience and is_own:
                return self._begin(own, keyrings_for(first, self.chosen)[0], here, first)
            if seconds > notice_at:
                if notice_at > SILENT_SECONDS:
                    self.notify(f"still waiting for the cluster after {seconds:.0f} s: {found.message}")
                else:
                    self.notify(found.message + ("" if found.patience or found.forwarder else f". {_advice(first)}"))
                notice_at = seconds + next(pauses)
            if seconds > limit:
                raise Fatal(ExitCode.ABSENT, f"no peer of the cluster answered within {limit:g} s: {found.message}")
            await asyncio.sleep(RETRY_SECONDS if seconds < WAIT_SECONDS else SLOW_RETRY_SECONDS)

    async def wait_for_run(self) -> InvitationAnswer:
        """Return the first invitation, without taking a slot. Raise PeerUnreachable."""
        return (await self._wait_for_task()).answer

    async def _wait_for_task(self) -> _Found:
        """Ask for an invitation until a peer of the run answers. Raise PeerUnreachable."""
        began, limit = time.monotonic(), self.wait_seconds or WAIT_SECONDS
        notice_at, pauses = 0.0, notice_pauses()
        while True:
            try:
                found = await self._ask_for_task()
                if found.answer.status.state != STATE_DRAINING:
                    return found
                reason = f"the peer at {found.address} is leaving its run"
            except PeerUnreachable as error:
                if isinstance(error, NotAdmitted) or self.has_ended():
                    raise
                reason = error.message
            seconds, advice = (
                time.monotonic() - began,
                _what_to_check(self.addresses[0], "the script of the host" if self.is_site else "`grapevine peer`"),
            )
            advice = "the run may have ended; otherwise " * self.is_site + advice
            if seconds > limit:
                raise PeerUnreachable(f"{reason}, also after {limit:g} s; {advice}")
            if seconds >= notice_at:
                self.notify(
                    f"still waiting after {seconds:.0f} s: {reason}"
                    if notice_at
                    else f"waiting for the run: {reason}; {advice}"
                )
                notice_at = seconds + next(pauses)
            await asyncio.sleep(min(SLOW_RETRY_SECONDS, limit))

    async def _ask_for_task(self) -> _Found:
        """Request an invitation at the given address, or else from the peers on the ticket. Raise PeerUnreachable."""
        first, ticket = self.addresses[0], self.ticket
        keyrings = keyrings_for(first, self.chosen)
        try:
            return _Found(first, await request_invitation(first, keyrings, self.client))
        except PeerUnreachable as error:
            if ticket is None or isinstance(error, NotAdmitted):
                raise
            known = [each for i, each in ticket.addresses.items() if i != ticket.slot and each != first][:MAX_HINTS]
            answers = await asyncio.gather(
                *(request_invitation(each, keyrings, self.client) for each in known), return_exceptions=True
            )
            for address, answer in zip(known, answers, strict=True):
                if isinstance(answer, InvitationAnswer) and ticket.is_of(answer.status.run):
                    return _Found(address, answer)
            raise

    def _begin(self, own: Mapping[str, object], keyring: Keyring, listen: str, address: str) -> Slot:
        """Return the slot of the peer that begins a new run."""
        config = validated({**(self.new_run or {}), **own, "listen": listen})
        number = _first_slot(keyring, config.peers)
        return Slot(number, config, keyring, {number: address})

    async def _ask_as_first(self, here: str) -> _Found | _NotFound:
        """Look for a run that survived this host's restart. Its peers may only be able to dial out, so also wait for them to connect."""
        first = self.addresses[0]
        found = await self._ask_all(self.addresses if self.listen and not self.announce else self.addresses[1:])
        if isinstance(found, _Found) or found.forwarder or all(each == first or is_local(each) for each in self._hints):
            return found
        with suppress(OSError):  # another process of this host has taken the port meanwhile
            credentials = keyrings_for(first, self.chosen)[0].credentials()
            async with serve_forwarder(here, credentials, wait_seconds=math.inf) as forwarder:
                await forwarder.wait_for_peers(time.monotonic() + RETURN_SECONDS)
                if forwarder.peers:
                    answer = await self._ask(address_here(here, forwarder.port), 0.0, is_hint=False)
                    return answer if isinstance(answer, _Found) else _NotFound(answer.message, WAIT_SECONDS)
        return found

    async def _is_free(self, here: str) -> bool:
        """Return whether this process can bind the first address.

        A container's name does not resolve while it is down, so an unknown name is an error only if there is no other address to try.
        """
        try:
            return await asyncio.to_thread(can_listen, here)
        except Fatal as error:
            if error.code is ExitCode.ABSENT and (self.addresses[1:] or self._hints):
                return False
            raise

    async def _ask_all(self, given: Sequence[str]) -> _Found | _NotFound:
        """Query these addresses and all hints concurrently. Return the first invitation in order, or the failure with the longest wait."""
        hints = [each for each in self._hints if each not in (*given, *self.addresses)]
        asking = [
            asyncio.create_task(self._ask(each, HEAD_START_SECONDS if i else 0.0, is_hint=each in hints))
            for i, each in enumerate((*given, *hints))
        ]
        reasons = []
        try:
            for task in asking:
                if isinstance(result := await task, _Found):
                    return result
                reasons.append(result)
        finally:
            await cancel_and_wait(asking)
        best = max(reasons, key=lambda each: each.patience, default=_NotFound(""))
        return best._replace(forwarder=next((each.forwarder for each in reasons if each.forwarder), None))

    async def _ask(self, address: str, delay: float, *, is_hint: bool) -> _Found | _NotFound:
        """Request an invitation after a delay.

        Args:
            is_hint: Whether the address was remembered or learned instead of given by the user, and so may be stale.
        """
        await asyncio.sleep(delay)
        began = time.monotonic()
        try:
            keyrings = keyrings_for(self.addresses[0] if is_hint else address, self.chosen)
            answer = await request_invitation(address, keyrings)
        except EmptyForwarder as error:
            self._has_forwarder = True
            return _NotFound(error.message, forwarder=error.keyring if address == self.addresses[0] else None)
        except PeerUnreachable as error:
            if isinstance(error, NotAdmitted) and not is_hint:
                raise
            is_slow = time.monotonic() - began > CONNECT_SECONDS / 2
            if is_slow and await asyncio.to_thread(is_used, address):
                return _NotFound(f"the process at {address} does not answer; it may be paused", PAUSED_SECONDS)
            return _NotFound(error.message)
        status, invitation = answer.status, answer.invitation
        self._has_forwarder |= status.only_forwards
        is_same_cluster = not set(self.addresses).isdisjoint(invitation.addresses[:1])
        if is_hint and not (status.task == SCRIPT and (is_same_cluster or self._hints[address] in ("", status.run))):
            return _NotFound(f"the peer at {address} belongs to another run")
        if status.task == SCRIPT and (invitation.is_joining or status.state == STATE_DRAINING):
            new = dict.fromkeys(filter(None, invitation.addresses), status.run).keys() - self._hints.keys()
            self._hints |= dict.fromkeys(sorted(new)[: max(MAX_HINTS - len(self._hints), 0)], status.run)
            patience = WAIT_SECONDS if invitation.is_joining or new else 0.0
            return _NotFound(f"the peer at {address} is about to join or to leave its run", patience)
        if self.name is not None and not has_name(status.run, self.name):
            what = f"has the name {name_of(status.run)!r}, not {self.name!r}"
            raise Fatal(ExitCode.REFUSED, f"the run at {address} {what}; leave out --run, or choose another port")
        return _Found(address, answer)


class _Found(NamedTuple):
    address: str
    answer: InvitationAnswer


class _NotFound(NamedTuple):
    """Why an address gave no invitation.

    Attributes:
        patience: Seconds to search before starting a new run, because a run may still be alive at this address.
        forwarder: If a standalone forwarder without peers has the first address, the keyring that it has accepted.
    """

    message: str
    patience: float = 0.0
    forwarder: Keyring | None = None


class Place(NamedTuple):
    """The rendezvous address of a script.

    Attributes:
        first: The first address of `--join`.
        listen: The bind address with which this process can serve `first`, or None if it can't.
    """

    first: str
    listen: str | None = None


async def _claim(forwarder: str, keyring: Keyring) -> bool:
    """Return whether a standalone forwarder allows this process to begin a run."""
    with suppress(PeerUnreachable):
        async with PeerClient(forwarder, keyring.credentials()) as client:
            return await client.claim()
    return False


def _has_run_changed(slot: Slot, fatal: Fatal, seconds: float) -> bool:
    """Return whether a peer has failed because another process took its slot first, or because its run ended before the peer trained.

    Args:
        seconds: The time since the first attempt.
    """
    if isinstance(fatal, CheckpointsInUse):  # a process of the same run will soon listen, and then offer another slot
        return seconds < LOCKED_SECONDS
    has_lost_port = fatal.code is ExitCode.PORT and not can_listen(slot.config.listen)
    return seconds < WAIT_SECONDS and (fatal.code is ExitCode.ABSENT or has_lost_port)


def _advice(first: str) -> str:
    """Return what the user can do if no host answers at the first address."""
    host, port = Address.parse(first)
    if is_here(host):
        problem = f"Another program on this host uses port {port}, so choose another port"
    else:
        problem = "Start Grapevine on the host that has this address"
    return (
        f"{problem}. If a router, a container or that program forwards connections to this host, add --listen 0.0.0.0:PORT here, with "
        "the port at which they arrive, and leave out --announce"
    )


def _what_to_check(address: str, program: str) -> str:
    host, port = Address.parse(address)
    if is_local(address):
        return f"check that {program} runs with this address"
    return f"check that {program} runs on {host}, that its firewall allows TCP port {port}, and that its router forwards this port"


class InvitationAnswer(NamedTuple):
    """The answer of a peer to the request for an invitation.

    Attributes:
        keyring: The secret or certificates that the peer accepted.
    """

    keyring: Keyring
    status: StatusReply
    invitation: Invitation


async def request_invitation(address: str, keyrings: Sequence[Keyring], client: int = 0) -> InvitationAnswer:
    """Request an invitation to a run from the peer at this address. Try the keyrings (secrets or certificates) until the peer accepts one.
    It reserves a slot for a `client` other than 0. Raise PeerUnreachable."""
    refusal = PeerUnreachable(f"there is no secret for the peer at {address}")
    for keyring in keyrings:
        try:
            # Hosts that are switched off must not delay the search for long.
            peer, status = await connect(address, [keyring], ANSWER_SECONDS, connect_seconds=CONNECT_SECONDS)
            try:
                return InvitationAnswer(keyring, status, await peer.invitation(ANSWER_SECONDS, client))
            finally:
                await peer.close()
        except NotAdmitted as refused:
            refusal = refused
    raise refusal


def take_slot(
    address: str,
    answer: InvitationAnswer,
    tried: set[int],
    own: Mapping[str, object],
    place: Place | None = None,
    ticket: Ticket | None = None,
    *,
    is_site: bool = False,
) -> Slot:
    """Return a slot in the run of the peer at this address, and add it to `tried`.

    Args:
        answer: That peer's invitation.
        tried: Slots that this host already holds or failed to get.
        own: The options that the user has set for this host.
        place: The rendezvous address (scripts only). A script reclaims the slot and port of an earlier process on this host, so only one of
            two simultaneous restarts gets them. Otherwise it prefers the run's port, so that one firewall rule suffices. After all hosts
            restart, it takes a slot for which it has checkpoints.
        ticket: The place that this command had before a restart (tasks only).
        is_site: See `SlotSearch`.

    Raises:
        Fatal: No slot is available, or the run is incompatible.
    """
    is_script = place is not None
    check_kind(address, answer, is_script=is_script or is_site)
    if is_script and answer.status.num_peers == 1 and has_sites(answer.invitation):
        what = "is an open run; give grapevine.Gossip its invitation as the address, and leave out `peers`"
        raise Fatal(ExitCode.REFUSED, f"the run at {address} {what}")
    addresses, former = list(answer.invitation.addresses), list[int]()
    if place is not None:
        former = former_slots(answer.invitation, Address.parse(place.first).port, place.listen and place.first)
        # Hosts behind different routers can have the same name and address, but these peers are alive.
        former = [slot for slot in former if slot not in answer.status.forwarded_peers]
    elif ticket is not None and ticket.is_of(answer.status.run):
        former = [ticket.slot] * ticket.is_valid(answer.invitation, has_checkpoints=bool(own.get("checkpoint")))
    elif own.get("listen") in addresses:  # a host that has lost its files
        former = [slot for slot in answer.invitation.lost_slots if addresses[slot : slot + 1] == [own["listen"]]]
    folder = own.get("checkpoint") if is_script else None
    saved = [
        slot for slot in answer.invitation.empty_slots if folder and any(Path(str(folder), f"peer-{slot}").glob("*"))
    ]
    # A peer that has just started has no record of the first one yet. A second process with that slot would begin a run of its own.
    is_taken = is_script and 0 not in (*former, *answer.invitation.lost_slots)
    if answer.keyring.certificates is not None and place is not None:  # then any id can begin the run
        is_taken &= place.first not in addresses[1:] and (address != place.first or answer.status.peer == 0)
        is_taken &= not answer.status.only_forwards
    number = _next_slot(address, answer, tried | {0} if is_taken else tried, [*former, *saved])
    tried.add(number)
    addresses += [""] * (number + 1 - len(addresses))
    others = {i: each for i, each in enumerate(addresses) if each and i != number}
    if place is not None and place.listen is not None:
        listen, addresses[number] = place.listen, place.first
    else:
        host, port = given_listen = Address.parse(str(own.get("listen", "0.0.0.0:0")), "--listen")
        if given_listen.is_wildcard:
            host = own_host(address, *others.values())
        if place is not None:
            wanted = Address(host, Address.parse(addresses[number] if number in former else place.first).port)
            if not is_used(str(wanted)) and can_listen(str(wanted)):
                port = wanted.port
        listen = addresses[number] = str(Address(host, port))
    # Take only the options of the run from the other peer, and not those of its host. It must not decide which files this process writes.
    of_run = options_of_run(given := options_sent(address, answer.invitation))
    problem = str(cast(dict[str, object], of_run.pop(OF_SITES, {})).get("problem", ""))
    if not is_script and given.get("resume") == "never":
        of_run["resume"] = "never"
    check_named_locally(of_run, own)
    if is_script or is_site:
        _check_alike(address, validated(of_run), own)
    config = validated({"listen": listen, **of_run, **own, "addresses": addresses})
    if "seed" not in own:
        config = config.with_inherited_seed()
    return Slot(
        number, config, answer.keyring, others | {number: addresses[number]}, begins=not is_script, problem=problem
    )


def options_sent(address: str, invitation: Invitation) -> dict[str, Any]:
    """Return the options in the invitation of the peer at this address. Raise Fatal if they are malformed."""
    with suppress(ValueError, RecursionError):
        sent = json.loads(invitation.options)
        if isinstance(sent, dict) and isinstance(sent.get(OF_SITES, {}), dict):
            return sent
    raise Fatal(ExitCode.REFUSED, f"the peer at {address} sent malformed options; check that it runs this release")


def has_sites(invitation: Invitation) -> bool:
    """Return whether a site of `grapevine.Gossip` has sent this invitation."""
    with suppress(Fatal):
        return OF_SITES in options_sent("", invitation)
    return False


def check_kind(address: str, answer: InvitationAnswer, *, is_script: bool) -> None:
    """Raise Fatal unless the run has this release, and trains the same kind of program as this host."""
    if other := other_release(answer.invitation.release):
        raise Fatal(ExitCode.REFUSED, f"the peer at {address} {other}")
    if is_script == (answer.status.task == SCRIPT):
        return
    if is_script:
        what = f"train the task {answer.status.task!r}, not a script; to join them: grapevine join {address}"
    elif has_sites(answer.invitation):
        what = "train in their own loop; to join them, run their script with the invitation as the address of grapevine.Gossip"
    else:
        what = f"run a script; to join them: grapevine run --join {address} SCRIPT"
    raise Fatal(ExitCode.REFUSED, f"the peers at {address} {what}")


def _check_alike(address: str, run: Config, own: Mapping[str, object]) -> None:
    """Raise Fatal if a script has another value for an option that must be equal on all peers."""
    theirs = run.model_dump(mode="json")
    for name in sorted(
        own.keys() & theirs.keys() - {"task", *OPTION_TABLES},
        key=lambda name: (name != "algorithm", name != "partition", name),
    ):
        if is_alike(name) and own[name] != theirs[name]:
            what = f"has {flag(name)} {theirs[name]}, not {own[name]}; start all peers with the same options"
            raise Fatal(ExitCode.REFUSED, f"the run at {address} {what}")
    for table in OPTION_TABLES:
        if own.get(table, theirs[table]) != theirs[table]:
            _check_plug_in_options(address, run, validated({**theirs, table: own[table]}), table)


def _check_plug_in_options(address: str, run: Config, own: Config, table: str) -> None:
    """Raise Fatal unless the options differ only in their spelling. This imports the plug-in, so the local user must have named it."""
    from grapevine.assembly.parts import plug_in_options  # imports torch

    theirs, ours = (plug_in_options(each, table.removesuffix("_options")) for each in (run, own))
    for name in sorted(theirs.keys() & ours.keys()):
        if theirs[name] != ours[name]:
            what = f"has {flag(table)} {name}={theirs[name]}, not {ours[name]}; start all peers with the same options"
            raise Fatal(ExitCode.REFUSED, f"the run at {address} {what}")


def _first_slot(keyring: Keyring, num_peers: int) -> int:
    """Return the slot of the peer that begins a run: 0, or the lowest id in its certificate. Raise ConfigError."""
    if keyring.certificates is None:
        return 0
    try:
        names = names_in(keyring.certificates.certificate)
    except ValueError:
        raise ConfigError("--certificates: tls.crt is not a certificate in PEM format") from None
    for slot in range(num_peers):
        if peer_name(slot) in names:
            return slot
    raise ConfigError(
        f"--certificates: the certificate is for {', '.join(names)}, but the run has the peer ids 0 to {num_peers - 1}; check --peers"
    )


def _next_slot(address: str, answer: InvitationAnswer, tried: set[int], former: Sequence[int]) -> int:
    """Return the first former, empty or new slot that this host has not tried. With certificates, it must be one that they name."""
    invitation = answer.invitation
    offered = (*former, *invitation.preferred_slots, *invitation.empty_slots, *invitation.new_slots)
    empty = [slot for slot in dict.fromkeys(offered) if slot not in tried and slot < MAX_PEERS]
    if not empty:
        raise Fatal(ExitCode.REFUSED, no_slot(address, answer))
    if answer.keyring.certificates is not None:
        names = names_in(answer.keyring.certificates.certificate)
        own = [slot for slot in empty if peer_name(slot) in names]
        if not own:
            reason = f"the certificate is for {', '.join(names)}, but only these slots are empty"
            raise Fatal(ExitCode.REFUSED, f"{reason}: {', '.join(map(str, empty))}")
        empty = own
    return empty[0]


def no_slot(address: str, answer: InvitationAnswer) -> str:
    """Return the error message for a run that a new host can't join, because all its slots are taken."""
    hint = f"a new peer can join when a peer has left, or {SLOT_KEPT_SECONDS:g} s after a peer was lost"
    obstacle = answer.invitation.growth_obstacle
    why = f", and {obstacle}" if obstacle and obstacle.isprintable() else ""
    return f"all {answer.status.num_peers} slots of the run at {address} are taken{why}; {hint}"
