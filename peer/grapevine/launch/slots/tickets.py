"""The file in which `grapevine join` remembers its slot, so that the same command gets the same peer id after a restart."""

import hashlib
import json
import os
import secrets
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final

from pydantic import BaseModel, NonNegativeInt

from grapevine.security.secret import state_folder
from grapevine.system.output import lock
from grapevine.wire.gossip_pb2 import Invitation

#: This many equal commands on one host get a ticket each. The state folder keeps as many tickets.
MAX_TICKETS: Final = 256


class Ticket(BaseModel):
    """The place that a command had in a run.

    Attributes:
        addresses: The addresses of the peers by id, including its own.
        limits: The name of the run and its limits, as in the note of its end.
    """

    slot: NonNegativeInt
    addresses: dict[int, str]
    limits: dict[str, Any]

    def is_of(self, run: str) -> bool:
        return self.limits.get("run") == run

    def is_valid(self, invitation: Invitation, *, has_checkpoints: bool) -> bool:
        """Return whether the slot still belongs to this command, or is free in a run that may have resumed."""
        if self.slot >= len(invitation.addresses):
            return has_checkpoints and bool(invitation.new_slots)
        is_own = invitation.addresses[self.slot] == self.addresses.get(self.slot)
        return is_own or (has_checkpoints and self.slot in invitation.empty_slots)


class TicketFile:
    """The first ticket of a command that no running process has locked. A peer also joins if the file can't be read or written.

    Args:
        command: The values that tell this command from others on the same host.
        checkpoints: The folder of `--checkpoint`, which then holds the file.

    Attributes:
        ticket: What an earlier process has stored.
        client: A number that differs between commands and hosts, and stays the same after a restart.
    """

    def __init__(self, command: Mapping[str, object], checkpoints: Path | None) -> None:
        self.ticket: Ticket | None = None
        self.client = secrets.randbits(64)
        self._file: IO[bytes] | None = None
        with suppress(OSError, ValueError):
            name = hashlib.sha256(json.dumps([socket.gethostname(), command], default=str).encode()).hexdigest()[:16]
            folder = (checkpoints or state_folder()) / "joined"
            folder.parent.mkdir(mode=0o777 if checkpoints else 0o700, parents=True, exist_ok=True)
            folder.mkdir(exist_ok=True)
            if checkpoints is None:
                for old in sorted(folder.iterdir(), key=os.path.getmtime)[:-MAX_TICKETS]:
                    old.unlink(missing_ok=True)
            self._file = _open_unlocked(folder, name)
            if self._file is not None:
                identity = f"{self._file.name} {os.fstat(self._file.fileno()).st_ino}".encode(errors="replace")
                self.client = int.from_bytes(hashlib.sha256(identity).digest()[:8])
                self._file.seek(0)
                self.ticket = Ticket.model_validate_json(self._file.read())

    def store(self, ticket: Ticket) -> None:
        if self._file is not None:
            with suppress(OSError):
                self._file.truncate(0)
                self._file.write(ticket.model_dump_json().encode())
                os.fsync(self._file.fileno())

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


def _open_unlocked(folder: Path, name: str) -> IO[bytes] | None:
    for number in range(MAX_TICKETS):
        file = (folder / f"{name}-{number}.json").open("a+b", buffering=0)
        if lock(file.fileno()):
            if hasattr(os, "register_at_fork"):  # a trainer that outlives its peer must not hold the lock
                os.register_at_fork(after_in_child=file.close)
            return file
        file.close()
    return None
