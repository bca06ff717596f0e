"""The addresses of the peers of a script's run, in a private file of the user. A restarted host finds its run again with them.

The file is only a hint. If it is missing, damaged or old, a host still finds the run at the addresses in its command.
"""

import hashlib
import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from grapevine.launch.addresses import check_address
from grapevine.security.secret import state_folder
from grapevine.system.output import write_atomically

#: A run that is killed leaves its file. Only this many of the newest files are kept.
MAX_FILES: Final = 64


class KnownPeers(NamedTuple):
    """The stored peer addresses of a run.

    Attributes:
        run: The name of the run in which the peers had these addresses.
    """

    run: str = ""
    addresses: tuple[str, ...] = ()


def recall(first: str) -> KnownPeers:
    """Return the peers of the last run that this host has joined.

    Args:
        first: The first address of `--join`.
    """
    try:
        run, addresses = json.loads(_file(first).read_bytes())
        for address in addresses:
            check_address(address)
    except OSError, ValueError, TypeError, AttributeError:
        return KnownPeers()
    return KnownPeers(run, tuple(addresses))


def remember(first: str, peers: KnownPeers) -> None:
    """Store the peers for `recall`. Several processes may do so at the same time. Raise OSError."""
    path = _file(first)
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomically(path, json.dumps(peers).encode())
    with suppress(FileNotFoundError):  # another process has deleted one
        for old in sorted(path.parent.iterdir(), key=os.path.getmtime)[:-MAX_FILES]:
            old.unlink()


def forget(first: str) -> None:
    """Delete what `remember` has stored, so that the next command does not join hosts that are still ending this run."""
    with suppress(OSError):
        _file(first).unlink()


def _file(first: str) -> Path:
    return state_folder() / "peers" / hashlib.sha256(first.encode()).hexdigest()[:32]
