"""Create, check and store the secret of a cluster.

Every host that has the secret can become a member of the cluster. Certificates (grapevine/security/certificates.py) and read tokens are
derived from the secret. This module imports only the standard library, because docker/join.py uses it before it imports anything else.
"""

import base64
import errno
import hashlib
import hmac
import os
import re
import secrets
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

#: The minimum length of a secret. Anyone who has seen a certificate of the cluster can brute-force the secret offline, so it needs at least
#: 128 random bits.
MIN_CHARACTERS: Final = 32
#: The environment variable with the secret. While a cluster changes its secret, it contains both the old and the new one.
VARIABLE: Final = "GRAPEVINE_SECRET"
#: The subfolder of `--checkpoint` that holds the secret seeds of sites. `--hosts` never copies a folder with this name.
SEEDS: Final = ".grapevine-seeds"


class InvalidSecret(ValueError):
    """The secret is too weak. The message gives the reason, but does not contain the secret."""


def new_secret() -> str:
    """Return a new secret for a cluster: 256 random bits, as text without spaces."""
    return secrets.token_urlsafe(32)


def check_secret(secret: str) -> str:
    """Return the secret without white space at its ends. Raise InvalidSecret if the secret is too short or not random."""
    secret = secret.strip()
    if len(secret) < MIN_CHARACTERS or len(set(secret)) < 8:
        raise InvalidSecret(
            f"a secret needs at least {MIN_CHARACTERS} random characters, this one has {len(secret)}; create one with: grapevine secret"
        )
    return secret


def split_secrets(text: str) -> list[str]:
    """Split a text at whitespace into secrets.

    Invisible characters are dropped, such as Notepad's byte-order mark and zero-width spaces from web pages. So are enclosing quotes, which
    Windows' `echo` and `docker run --env-file` keep.
    """
    text = re.sub("[\u200b-\u200f\u2060\ufeff]", " ", text)
    return re.sub(r"""(?<!\S)(["'])(.*?)\1(?!\S)""", r"\2", text).split()


def read_token(secret: str) -> str:
    """Derive the token with which browsers and Prometheus read a cluster's web pages. It does not reveal the secret."""
    derived = hmac.digest(secret.encode(), b"grapevine 1 read token", hashlib.sha256)
    return base64.urlsafe_b64encode(derived[:18]).decode()


def store_read_token(token: str, port: int) -> None:
    """Write the token of the page at a port to a file that only this user can read, because logs omit it. Raise OSError."""
    path = state_folder() / f"read-token-{port}"
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    _write_new(path, token.encode())


def state_folder() -> Path:
    """Return the folder in which Grapevine keeps private files of this user, such as secrets. Raise OSError.

    It is in the home folder. If that does not exist or can't be written, as in some containers, it is in the folder for temporary files."""
    if state := os.environ.get("XDG_STATE_HOME"):
        return Path(state) / "grapevine"
    with suppress(OSError, RuntimeError):  # the user has no home folder
        folder = Path.home() / ".local" / "state" / "grapevine"
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if os.access(folder, os.W_OK):
            return folder
    user = os.getuid() if hasattr(os, "getuid") else os.environ.get("USERNAME", "")
    folder = Path(tempfile.gettempdir()) / f"grapevine-{user}"
    folder.mkdir(mode=0o700, exist_ok=True)
    if hasattr(os, "getuid") and folder.lstat().st_uid != user:
        raise PermissionError(errno.EACCES, "belongs to another user", str(folder))
    return folder


def private_file() -> Path:
    """Return the path of the file with the secret that all peers of this user on the local host share if the user sets no other.

    Create the file if it does not exist. Raise OSError.
    """
    path = state_folder() / "secret"
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    create_secret(path)
    return path


def create_secret(path: Path) -> bool:
    """Write a new secret to a file that only this user can read. Keep an existing file, and return False. Raises OSError.

    Several processes may call this at the same time: only one creates the file, and no process reads an incomplete file.
    """
    if path.exists():
        return False
    with tempfile.NamedTemporaryFile("w", dir=path.parent, prefix=".secret-") as file:  # mode 0600
        file.write(new_secret() + "\n")
        file.flush()
        os.fsync(file.fileno())
        try:
            os.link(file.name, path)
        except FileExistsError:
            return False
        except OSError:  # this file system has no hard links
            return _write_new(path, Path(file.name).read_bytes())
    return True


def _write_new(path: Path, content: bytes) -> bool:
    """Write a file that only this user can read. If it already exists, leave it unchanged and return False. Raise OSError."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return False
    with os.fdopen(descriptor, "wb", buffering=0) as file:
        file.write(content)
    return True
