"""Stores a site's secret seed, with which a restarted script reproduces its data split. Grapevine never sends the seed."""

import hashlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from grapevine.security.secret import SEEDS, create_secret, state_folder

#: With `--hosts`, this variable has a random value for one host and one command. No other site learns it.
NONCE: Final = "_GRAPEVINE_SITE_NONCE"
MACHINE_ID: Final = Path("/etc/machine-id")


def lacks_seeds(checkpoint: str | None) -> bool:
    """Return whether a folder has checkpoints of a run that took its split from `--seed`, as all runs of release 0.2.0 did."""
    if checkpoint is None:
        return False
    return any(Path(checkpoint).glob("peer-*/*.safetensors")) and not Path(checkpoint, SEEDS).exists()


def seed_file(checkpoint: str | None, words: Sequence[str], cluster: str | None = None, first: int = 0) -> Path:
    """Return the file with this site's seed, and create it if necessary. Raises OSError.

    Args:
        words: The script and its arguments.
        cluster: With Slurm: the name of the cluster.
        first: With Slurm: the number of this host's first process.
    """
    if checkpoint is not None:
        path = Path(checkpoint, SEEDS, str(first))
    elif nonce := os.environ.get(NONCE):
        return _derived_file(nonce)
    elif cluster is not None:
        cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
        path = cache / f"grapevine-seed-{_digest(cluster, first)}"
    else:
        path = state_folder() / f"seed-{_digest(os.getcwd(), *words)}"
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    create_secret(path)
    if not path.read_bytes().strip():
        raise OSError(f"{path} is empty; delete it to get a new seed")
    return path


def _derived_file(nonce: str) -> Path:
    """Derive the seed from the nonce and the machine id, write it to the temporary state folder, and return the path.

    With `--hosts`, no file survives a restart, so each attempt must derive the same seed again.
    """
    of_host = MACHINE_ID.read_bytes() if os.access(MACHINE_ID, os.R_OK) else b""
    path = state_folder() / "seed"
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.touch(mode=0o600)
    path.write_text(hashlib.sha256(nonce.encode() + of_host).hexdigest())
    return path


def _digest(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:16]
