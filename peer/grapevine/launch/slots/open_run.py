"""An open run: one host starts `grapevine peer` with only its own address, and any number of others join with an invitation.

The host keeps the secret, the run's id and the addresses of the others in the user's private folder, so that they survive its restart.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from grapevine.checkpoints.notes import read_note, write_note
from grapevine.launch.addresses import address_to_listen_at, check_address, is_here
from grapevine.launch.slots.start import Slot
from grapevine.members.run_id import RunId, id_of
from grapevine.options.config import Config
from grapevine.options.plan import OPEN
from grapevine.security.keyring import find_keyring
from grapevine.security.secret import create_secret, state_folder
from grapevine.system.address import Address
from grapevine.system.exit_codes import ConfigError
from grapevine.system.limits import MAX_PEERS


def opens_run(config: Config) -> bool:
    """Return whether this command is that of the host. `Config.is_open` holds for all peers of its run."""
    return config.origins.of("peers") == OPEN


class OpenRun:
    """The files of an open run on its host. The constructor raises ConfigError.

    Attributes:
        slot: That of the host. It has the addresses of the peers that had joined before a restart.
        has_own_secret: Whether Grapevine has made the secret, so that the invitation must contain it.
    """

    def __init__(self, config: Config) -> None:
        (address,) = config.addresses
        if "/" in address:
            raise ConfigError("--address: write only HOST:PORT here; an invitation is for `grapevine join`")
        host, port = parsed = Address.parse(address, "--address", needs_port=True)
        if parsed.is_wildcard:
            raise ConfigError(
                f"--address: other hosts can't connect to {host}; write the address at which they reach this one"
            )
        self._name = hashlib.sha256(f"{address} {config.run}".encode()).hexdigest()[:32]
        chosen = find_keyring(config.certificates, config.secret_file, os.environ)
        keyring, self.has_own_secret = chosen or find_keyring(None, self._secret_file(), {}), chosen is None
        assert keyring is not None
        listen = address_to_listen_at(address) if is_here(host) else f"0.0.0.0:{port}"  # the address of a router
        own = {"peer": 0} | ({} if "listen" in config.model_fields_set else {"listen": listen})
        self._addresses = self._recall()
        self.slot = Slot(0, config.model_copy(update=own), keyring, self._addresses | {0: address})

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

    def forget(self) -> None:
        """Record that the run has ended. The next one gets a new id, and a new secret unless checkpoints can continue this one."""
        with suppress(OSError):
            write_note(self._file(".id"), [])
        can_continue = self.slot.config.checkpoint is not None
        for suffix in (".peers",) if can_continue else (".peers", ".secret"):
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
        (folder := state_folder() / "open-runs").mkdir(mode=0o700, parents=True, exist_ok=True)
        return folder / (self._name + suffix)
