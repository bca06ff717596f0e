"""Find the place (slot) of a peer in a run, for all commands. process.py then starts the peer there.

`up` and `peer` have the slots in their options. `join`, `run` and `grapevine.join` search one: they request an invitation from any peer of
the run, which contains its options, the addresses of the peers and the empty slots."""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeVar

from grapevine.launch.addresses import (
    address_here,
    address_to_listen_at,
    can_listen,
    check_address,
    is_used,
    own_host,
    page_port,
)
from grapevine.members.records import SLOT_KEPT_SECONDS
from grapevine.options.config import SCRIPT, Config, options_of_run, validated
from grapevine.security.certificates import names_in, peer_name
from grapevine.security.keyring import Keyring, find_keyring, keyring_for, keyrings_for
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal, SlotTaken
from grapevine.transport.client import CONNECT_SECONDS, NotAdmitted, PeerUnreachable, connect
from grapevine.wire.gossip_pb2 import Invitation, StatusReply

T = TypeVar("T")
#: How many seconds the new machine waits for the answer of the peer.
ANSWER_SECONDS = 5.0
#: How long a script waits for the machine that starts the run, and the pause between two attempts, in seconds.
WAIT_SECONDS, RETRY_SECONDS = 600.0, 0.25
#: If no machine has answered after so many seconds, a line informs the user about possible reasons.
SILENT_SECONDS: Final = 10.0


class Slot(NamedTuple):
    """The place of a peer in a run, and everything that is needed to start this peer.

    number: the id of the peer. keyring: the keys for the connections to the others. addresses: the known addresses of the peers, by id.
    begins: whether the peer may begin the training together with others; otherwise it waits for peers that already train."""

    number: int
    config: Config
    keyring: Keyring
    addresses: Mapping[int, str]
    begins: bool = True

    def address(self, bound: str) -> str:
        """Return the address at which others reach the peer. bound: where it listens. If its address has port 0, it uses any free port."""
        host, _, port = self.addresses.get(self.number, bound).rpartition(":")
        return f"{host}:{bound.rpartition(':')[2] if port == '0' else port}"

    def address_book(self, bound: str) -> Mapping[int, str]:
        """Return the addresses of all peers, by id."""
        return {**self.addresses, self.number: self.address(bound)}


def configured_slot(config: Config) -> Slot:
    """Return the slot that the options of `grapevine peer` describe. Raise ConfigError."""
    peer = config.peer
    if peer is None:
        raise ConfigError("--peer: set the id of this peer, from 0 to peers-1, with --peer, GRAPEVINE_PEER or RANK")
    if len(config.addresses) != config.peers:
        raise ConfigError(
            f"--address: {len(config.addresses)} addresses for {config.peers} peers; set HOST:PORT of every peer, in the order of ids"
        )
    for address in config.addresses:
        check_address(address)
        if config.addresses.count(address) > 1:
            raise ConfigError(f"--address: two peers have the address {address}; each needs its own")
    if "listen" not in config.model_fields_set and peer < config.peers:
        config = config.model_copy(update={"listen": address_to_listen_at(config.addresses[peer])})
    keyring = keyring_for(
        [*config.addresses, config.listen], find_keyring(config.certificates, config.secret_file, os.environ)
    )
    return Slot(peer, config, keyring, dict(enumerate(config.addresses)))


def local_slot(config: Config, peer: int, keyring: Keyring) -> Slot:
    """Return the slot of a peer of `grapevine up`. It listens on any free port, and gets the addresses of the others later. The launcher
    handles the target loss and the report."""
    own = {
        "peer": peer,
        "listen": config.listen.rpartition(":")[0] + ":0",
        "metrics_port": page_port(config.metrics_port, peer),
        "target_loss": None,
        "report": None,
    }
    # A peer has all options set, so a machine that joins it gets the same defaults.
    return Slot(peer, Config.model_validate_json(config.model_copy(update=own).model_dump_json()), keyring, {})


@dataclass
class SlotSearch:
    """Finds slots in a run for the peers of this process.

    addresses: those of peers of the run. chosen: the secret or certificates that the user has set. notify: shows a sentence to the user.
    on_taken: called if another machine has taken a slot first.

    new_run: only for scripts, the options of a new run. A script waits until a machine answers, or begins a new run if the first address
    belongs to this machine. listen: where the connections to this address arrive, if a router passes them on."""

    addresses: Sequence[str]
    chosen: Keyring | None
    notify: Callable[[str], None] = lambda sentence: None
    on_taken: Callable[[int], None] = lambda slot: None
    new_run: Mapping[str, object] | None = None
    listen: str | None = None
    _tried: set[int] = field(default_factory=set)
    _finding: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def run(self, own: Mapping[str, object], run_peer: Callable[[Slot], Awaitable[T]]) -> T:
        """Call `run_peer` with a slot, and with another one if the peer can't keep it. own: the options of this machine. Raise Fatal or
        ConfigError."""
        until = time.monotonic() + WAIT_SECONDS
        same_port = is_script = self.new_run is not None
        while True:
            async with self._finding:
                slot = await self.find(own, same_port=same_port)
            try:
                return await run_peer(slot)
            except SlotTaken:
                self.on_taken(slot.number)
            except Fatal as fatal:
                if fatal.code is ExitCode.PORT and not slot.begins and same_port:
                    same_port = False  # another process of this machine took the port at the same time
                    self._tried.discard(slot.number)
                elif is_script and _has_run_changed(slot, fatal) and time.monotonic() < until:
                    await asyncio.sleep(RETRY_SECONDS)
                else:
                    raise

    async def find(self, own: Mapping[str, object], *, same_port: bool = False) -> Slot:
        """Return a slot that this process has not tried. The arguments are those of `take_slot`."""
        first, *others = self.addresses
        if self.new_run is None:
            return await self._request(first, own, same_port=same_port)
        here = self.listen or address_to_listen_at(first)
        # If a router passes connections on to this machine, the machine itself may not be able to use the address of the router.
        near = [address_here(here, here.rpartition(":")[2])] if self.listen else []
        began, has_advised = time.monotonic(), False
        while True:
            is_own = can_listen(here)
            for address in others if is_own else [*near, *self.addresses]:
                try:
                    return await self._request(address, own, same_port=same_port)
                except Fatal as error:
                    if error.code is not ExitCode.ABSENT or isinstance(error, NotAdmitted):
                        raise
                    problem = error.sentence
            if is_own:
                config = validated({**self.new_run, **own, "listen": here})
                return Slot(0, config, keyrings_for(first, self.chosen)[0], {0: first})
            seconds = time.monotonic() - began
            if seconds > SILENT_SECONDS and not has_advised:
                has_advised = True
                self.notify(f"{problem}. {_advice(first)}")
            if seconds > WAIT_SECONDS:
                raise Fatal(
                    ExitCode.ABSENT, f"no machine of the cluster has answered within {WAIT_SECONDS:g} s: {problem}"
                )
            await asyncio.sleep(RETRY_SECONDS)

    async def _request(self, address: str, own: Mapping[str, object], *, same_port: bool) -> Slot:
        answer = await request_invitation(address, keyrings_for(address, self.chosen))
        return take_slot(address, answer, self._tried, own, is_script=self.new_run is not None, same_port=same_port)


def _has_run_changed(slot: Slot, fatal: Fatal) -> bool:
    """Return whether a peer has failed because another process began the run first, or because the run ended before the peer joined."""
    if slot.begins:
        return fatal.code is ExitCode.PORT and not can_listen(slot.config.listen)
    return fatal.code is ExitCode.ABSENT


def _advice(first: str) -> str:
    """Return what the user can do if no machine answers at the first address, as sentences."""
    host, _, port = first.rpartition(":")
    if can_listen(f"{host}:0"):
        problem = f"Another program of this machine uses port {port}, so choose another port"
    else:
        problem = "Start the machine that has this address"
    return (
        f"{problem}. If a router, a container or that program passes connections on to this machine, add --listen 0.0.0.0:PORT here, with "
        "the port at which they arrive"
    )


class InvitationAnswer(NamedTuple):
    """The answer of a peer to the request for an invitation. keyring: the secret or certificates that the peer accepted."""

    keyring: Keyring
    status: StatusReply
    invitation: Invitation


async def request_invitation(address: str, keyrings: Sequence[Keyring]) -> InvitationAnswer:
    """Request an invitation to a run from the peer at this address. Try the keyrings (secrets or certificates) until the peer accepts one.
    Raise PeerUnreachable."""
    refusal = PeerUnreachable(f"there is no secret for the peer at {address}")
    for keyring in keyrings:
        try:
            # Machines that are switched off must not delay the search for long.
            client, status = await connect(address, [keyring], ANSWER_SECONDS, connect_seconds=CONNECT_SECONDS)
            try:
                return InvitationAnswer(keyring, status, await client.invitation(ANSWER_SECONDS))
            finally:
                await client.close()
        except NotAdmitted as refused:
            refusal = refused
    raise refusal


def take_slot(
    address: str,
    answer: InvitationAnswer,
    tried: set[int],
    own: Mapping[str, object],
    *,
    is_script: bool = False,
    same_port: bool = False,
) -> Slot:
    """Return an empty slot in the run of the peer at this address, and add it to `tried`. Raise Fatal if there is none.

    answer: what this peer has answered. tried: the slots that this machine could not get. own: the options that the user has set for this
    machine. is_script: whether it trains a script, and not a task. same_port: whether to use the port of that peer if it is free. So one
    firewall rule is enough, and a machine that restarts needs only the host names of the others to find them."""
    if is_script and answer.status.task != SCRIPT:
        what = f"train the task {answer.status.task!r}, not a script; to join them: grapevine join {address}"
        raise Fatal(ExitCode.REFUSED, f"the peers at {address} {what}")
    if not is_script and answer.status.task == SCRIPT:
        what = f"run a script; to join them: grapevine run --join {address} SCRIPT"
        raise Fatal(ExitCode.REFUSED, f"the peers at {address} {what}")
    number = _next_slot(address, answer, tried)
    tried.add(number)
    addresses = list(answer.invitation.addresses)
    others = {i: each for i, each in enumerate(addresses) if each and i != number}
    host, _, port = str(own.get("listen", ":0")).rpartition(":")
    if host in ("", "0.0.0.0", "[::]"):
        host = own_host(address, *others.values())
    if same_port and not is_used(host, address.rpartition(":")[2]):
        port = address.rpartition(":")[2]
    addresses[number] = f"{host}:{port}"
    # Take only the options of the run from the other peer, and not those of its machine. It must not decide which files this process
    # writes.
    of_run = options_of_run(json.loads(answer.invitation.options))
    config = validated({"listen": addresses[number], **of_run, **own, "addresses": addresses})
    return Slot(number, config, answer.keyring, others | {number: addresses[number]}, begins=not is_script)


def _next_slot(address: str, answer: InvitationAnswer, tried: set[int]) -> int:
    """Return the first empty slot that this machine has not tried. With certificates, it can only take the slot that they name."""
    empty = [slot for slot in answer.invitation.empty_slots if slot not in tried]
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
    """Return the error message for a run that a new machine can't join, because all its slots are taken."""
    hint = f"a new machine can join when a peer has left, or {SLOT_KEPT_SECONDS:g} s after a peer was lost"
    return f"all {answer.status.num_peers} slots of the run at {address} are taken; {hint}"
