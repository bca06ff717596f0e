"""An open run: one host starts `grapevine peer` or `grapevine.Gossip` with only its own address, and others join with an invitation.

The host keeps the secret, the run's id and the addresses of the others in the user's private folder, so that they survive its restart.
"""

import asyncio
import hashlib
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from grapevine.assembly.elasticity import growth_obstacle
from grapevine.checkpoints.notes import read_note, write_note
from grapevine.daemon.joining import FORMER_SECONDS
from grapevine.launch.addresses import address_here, address_to_listen_at, check_address, is_here
from grapevine.launch.slots.start import Slot
from grapevine.members.records import Members, State
from grapevine.members.run_id import RunId, id_of
from grapevine.options.config import Config
from grapevine.options.plan import OPEN
from grapevine.security.keyring import find_keyring
from grapevine.security.secret import create_secret, state_folder
from grapevine.system.address import Address
from grapevine.system.exit_codes import ConfigError
from grapevine.system.limits import MAX_PEERS
from grapevine.system.output import lock
from grapevine_topology import Schedule

#: The pause between two checks for new peers.
CHECK_SECONDS: Final = 0.5


def opens_run(config: Config) -> bool:
    """Return whether this command is that of the host. `Config.is_open` holds for all peers of its run."""
    return config.origins.of("peers") == OPEN


def check_growth(config: Config, schedule: Schedule, how_to_fix: str) -> None:
    """Raise ConfigError if no other host could join."""
    if obstacle := growth_obstacle(config, schedule):
        raise ConfigError(
            f"--address: an open run must be able to grow, but {obstacle}; for a fixed cluster, {how_to_fix}"
        )


def claim_address(address: str) -> bool:
    """Return whether no other process of this user hosts a run at this address. The claim lasts until this process ends."""
    try:
        descriptor = os.open(
            _file(hashlib.sha256(address.encode()).hexdigest()[:32] + ".lock"), os.O_CREAT | os.O_RDWR, 0o600
        )
    except OSError:
        return True
    if not (is_first := lock(descriptor)):
        os.close(descriptor)
    return is_first


def _file(name: str) -> Path:
    (folder := state_folder() / "open-runs").mkdir(mode=0o700, parents=True, exist_ok=True)
    return folder / name


class OpenRun:
    """The files of an open run on its host. The constructor raises ConfigError.

    Args:
        program: Identifies a process that can host several runs in a row, with the same invitation.

    Attributes:
        slot: That of the host. It has the addresses of the peers that had joined before a restart.
        has_own_secret: Whether Grapevine has made the secret, so that the invitation must contain it.
    """

    def __init__(self, config: Config, program: str = "") -> None:
        (address,) = config.addresses
        if "/" in address:
            raise ConfigError("--address: write only HOST:PORT here; an invitation is for `grapevine join`")
        host, port = parsed = Address.parse(address, "--address", needs_port=True)
        if parsed.is_wildcard:
            raise ConfigError(
                f"--address: other hosts can't connect to {host}; write the address at which they reach this one"
            )
        self._name = hashlib.sha256(f"{address} {config.run}".encode()).hexdigest()[:32]
        self._program, self._can_continue = program, config.checkpoint is not None
        with suppress(OSError):
            if (heir := read_note(self._file(".heir"))) is not None:
                self._file(".heir").unlink()
                if heir != {"program": program}:
                    self.forget()
        chosen = find_keyring(config.certificates, config.secret_file, os.environ)
        keyring, self.has_own_secret = chosen or find_keyring(None, self._secret_file(), {}), chosen is None
        assert keyring is not None
        listen = address_to_listen_at(address) if is_here(host) else f"0.0.0.0:{port}"  # the address of a router
        own = {"peer": 0} | ({} if "listen" in config.model_fields_set else {"listen": listen})
        self._addresses = self._recall()
        self.slot = Slot(0, config.model_copy(update=own), keyring, self._addresses | {0: address})

    @property
    def _near(self) -> str:
        """The address for commands on this host. A router may not forward from the inside."""
        address = self.slot.addresses[0]
        return address if is_here(Address.parse(address).host) else address_here(self.slot.config.listen)

    @property
    def how_to_invite(self) -> str:
        return f"a log does not get the secret; to see the line with which others join, run on this host: grapevine invite {self._near}"

    def notices(self) -> list[str]:
        """Return the lines that follow the invitation."""
        config, address, near = self.slot.config, self.slot.addresses[0], self._near
        lines = [f"to end the run for everyone, run on this host: grapevine evict {near} --all"]
        if near != address:
            host, port = Address.parse(address).host, Address.parse(config.listen).port
            lines.append(
                f"{host} is not an address of this host, so a router must forward {address} to port {port} here"
            )
        if former := len(self.slot.addresses) - 1:
            who = f"the {former} peers that" if former > 1 else "the peer that"
            seconds = config.start_timeout if config.checkpoint else FORMER_SECONDS
            lines.append(f"waiting up to {seconds:g} s for {who} had joined and may have a newer model")
        return lines

    async def follow(self, members: Members, notify: Callable[[str], object]) -> None:
        """Store the addresses of the other peers, and report when one begins to train. Never returns."""
        known = {*self.slot.addresses}
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            records = {slot: held.member for slot, held in members.held.items()}
            addresses = {slot: each.address for slot, each in records.items() if each.address}
            await asyncio.to_thread(self.remember, {**self.slot.addresses, **addresses})
            for slot in sorted(records.keys() - known):
                if records[slot].state is State.TRAINING:
                    known.add(slot)
                    notify(f"peer {slot} has joined")

    def remember(self, addresses: Mapping[int, str]) -> None:
        """Store the addresses of the other peers, if they have changed."""
        if (others := {peer: each for peer, each in addresses.items() if peer}) != self._addresses:
            self._addresses = others
            with suppress(OSError):  # a restarted host then catches up with the others after its first rounds
                write_note(self._file(".peers"), {str(peer): each for peer, each in others.items()})

    def keep_id(self, run_id: RunId, *, is_resumed: bool) -> None:
        """Set the id of the run unless a checkpoint has, and store it.

        Args:
            is_resumed: Whether the command continues an unfinished run, if there is one.
        """

        def store() -> None:
            with suppress(OSError):
                write_note(self._file(".id"), sorted(run_id.tokens))

        note = None
        with suppress(OSError):
            note = read_note(self._file(".id"))
        if note is None and is_resumed and not self.has_own_secret:
            run_id.min_founders = 2  # this host may have lost its files, while the others still train
        else:
            run_id.meet((id_of(note) if is_resumed else None) or id_of([run_id.token]))
        run_id.on_set.append(store)
        if run_id.tokens:
            store()

    def forget(self, *, goes_on: bool = False) -> None:
        """Record that the run has ended. The next one gets a new id, and a new secret unless checkpoints can continue this one.

        Args:
            goes_on: Whether a next run of the same program keeps the secret, and waits for the same peers.
        """
        with suppress(OSError):
            write_note(self._file(".id"), [])
            if goes_on:
                write_note(self._file(".heir"), {"program": self._program})
                return
        for suffix in (".peers",) if self._can_continue else (".peers", ".secret"):
            with suppress(OSError):
                self._file(suffix).unlink()

    def _recall(self) -> dict[int, str]:
        with suppress(OSError, ValueError, AttributeError):
            if isinstance(note := read_note(self._file(".peers")), dict):
                for address in note.values():
                    check_address(address)
                return {int(peer): address for peer, address in note.items() if 0 < int(peer) < MAX_PEERS}
        return {}

    def _secret_file(self) -> Path:
        try:
            create_secret(path := self._file(".secret"))
        except OSError as error:
            raise ConfigError(
                f"can't write {error.filename}: {error.strerror}; set a secret with --secret-file"
            ) from None
        return path

    def _file(self, suffix: str) -> Path:
        return _file(self._name + suffix)
