"""Find the secret or the certificates that a process needs to connect to the peers of a cluster.

They come from the first of these sources that the user has set: `--certificates`, `--secret-file`, the variable GRAPEVINE_SECRET. If the
user has set none of them, and all peers run on the local host, Grapevine keeps a secret in a private file of the user. All peers that were
started with `grapevine peer` share one permanent file. Each run of `grapevine up`, `join` or `run --hosts` and each open run has its own
file, and deletes it at its end. With these files, the commands `status`, `top` and `evict` of the same user can connect to the peers.

There is no option for the secret itself, because other users of the host can read command lines. An invitation is hidden at the start.
"""

import ipaddress
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from grapevine.security.secret import (
    VARIABLE,
    InvalidSecret,
    check_secret,
    new_secret,
    private_file,
    read_token,
    split_secrets,
    state_folder,
)
from grapevine.system.address import host_of
from grapevine.system.exit_codes import ConfigError
from grapevine.system.output import write_atomically
from grapevine.system.text_file import read_text

# The scripts of `grapevine run` would wait for the import of cryptography.
lazy from grapevine.security.certificates import Credentials
lazy from grapevine.security.revocation import CRL_FILE, RevocationList

#: The files in the folder of `--certificates`. The Kubernetes tool cert-manager uses these names.
FILES: Final = ("ca.crt", "tls.crt", "tls.key")
#: The largest number of secrets that a process accepts. There are two while a cluster changes its secret: the old and the new one.
MAX_SECRETS: Final = 2

#: A dataclass evaluates the types of its fields, but not the value of an alias.
type _GivenCredentials = Credentials | None


@dataclass(frozen=True, slots=True)
class Keyring:
    """The secrets of a cluster that a process accepts. Its certificate is derived from the first one, unless there are `certificates`."""

    secrets: tuple[str, ...] = field(repr=False)
    certificates: _GivenCredentials = None

    def credentials(self, slot: int | None = None) -> Credentials:
        """Return the certificate and the key of a process.

        Args:
            slot: The peer's id, or None for a process that only observes, such as `grapevine status`.
        """
        from grapevine.security.certificates import issue

        return self.certificates or issue(self.secrets, slot)

    def read_tokens(self) -> tuple[str, ...]:
        """Return the access tokens for the web pages, one per secret. With certificates instead of a secret, each peer has its own."""
        if self.secrets:
            return tuple(map(read_token, self.secrets))
        assert self.certificates is not None, "a keyring has secrets or certificates"
        return (read_token(self.certificates.key.decode()),)


def is_loopback(host: str) -> bool:
    """Return whether a host is a loopback address such as 127.0.0.1, which only processes on the local host can reach.

    Names such as "localhost" do not count.
    """
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        return False


def is_local(address: str) -> bool:
    """Return whether only processes on the local host can reach an address HOST:PORT."""
    host = host_of(address)
    return host == "localhost" or is_loopback(host)


def new_keyring() -> Keyring:
    return Keyring((new_secret(),))


def find_keyring(certificates: Path | None, secret_file: Path | None, environment: Mapping[str, str]) -> Keyring | None:
    """Return the secret or certificates from the options or the environment, or None if the user set none.

    Raises:
        ConfigError: If they are invalid or can't be read.
    """
    if secret_file is not None:
        accepted = _parsed(_read(secret_file, "--secret-file"), f"--secret-file: {secret_file}")
    elif text := environment.get(VARIABLE):
        accepted = _parsed(text, VARIABLE)
    else:
        accepted = ()
    if certificates is not None:
        authorities, certificate, key = (_read(certificates / name, "--certificates").encode() for name in FILES)
        # tls.crt may also contain the intermediate authority that signs the list.
        revocations = RevocationList(certificates / CRL_FILE, authorities + b"\n" + certificate)
        if revocations.is_revoked(certificate):
            raise ConfigError(
                f"--certificates: the certificate in {certificates} is revoked; ask the operator of the cluster for a new one"
            )
        return Keyring(accepted, Credentials(authorities, certificate, key, revocations))
    return Keyring(accepted) if accepted else None


def keyring_for(addresses: Iterable[str], chosen: Keyring | None) -> Keyring:
    """Return the keyring for `grapevine peer`: `chosen` if the user set one, otherwise the user's default for this host.

    Raise ConfigError if the user has set none, but one of the addresses of the peers is on another host.
    """
    if chosen is not None:
        return chosen
    remote = next((address for address in addresses if not is_local(address)), None)
    if remote is not None:
        raise ConfigError(
            f"--secret-file: {remote} is not a loopback address, so the peers need a common secret; create a file with "
            "`grapevine secret FILE` and copy it to every peer"
        )
    return private_keyring()


def private_keyring() -> Keyring:
    """Return the default secret, which all of this user's peers on this host share. Raises ConfigError."""
    try:
        path = private_file()
        return Keyring(_parsed(path.read_text(), str(path)))
    except OSError as error:
        place = "" if error.filename is None else f"{error.filename}: "
        raise ConfigError(f"{place}{error.strerror}; set a secret with --secret-file") from None


@contextmanager
def shared_with_user(keyring: Keyring) -> Iterator[None]:
    """Store the secret of a run in a private file for the duration of the `with` block.

    This lets `status`, `top` and `evict` connect without `--secret-file`. A failure to write the file is ignored.
    """
    path = None
    with suppress(OSError):
        path = state_folder() / "runs" / str(os.getpid())
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(path, "\n".join(keyring.secrets).encode(), 0o600)
    try:
        yield
    finally:
        if path is not None:
            with suppress(OSError):
                path.unlink()


def keyrings_for(address: str, chosen: Keyring | None) -> list[Keyring]:
    """Return the keyrings to try for the peer at this address: `chosen`, or else all that this user's local peers use.

    Raise ConfigError if the user has set none, but the address is on another host.
    """
    if chosen is not None:
        return [chosen]
    if not is_local(address):
        raise ConfigError(
            f"--secret-file: {address} is not a loopback address; use the secret file of the cluster (--secret-file FILE)"
        )
    return [private_keyring(), *keyrings_of_runs()]


def keyrings_of_runs() -> list[Keyring]:
    """Return the secrets of the runs that this user has launched from this host, and that are still running."""
    found = []
    for path in (state_folder() / "runs").glob("*"):
        try:
            if os.name != "nt":  # on Windows, os.kill would terminate the process
                os.kill(int(path.name), 0)
            found.append(Keyring(_parsed(path.read_text(), str(path))))
        except ProcessLookupError:
            path.unlink(missing_ok=True)  # the run was killed before it could delete its file
        except OSError, ValueError:
            continue
    return found


def _read(path: Path, option: str) -> str:
    try:
        return read_text(path)
    except OSError as error:
        raise ConfigError(f"{option}: can't read {path}: {error.strerror}") from None


def _parsed(text: str, source: str) -> tuple[str, ...]:
    """Return the secrets in a text. Raise ConfigError, which names the source of the text, but never contains a secret."""
    accepted = split_secrets(text)
    if not 1 <= len(accepted) <= MAX_SECRETS:
        raise ConfigError(
            f"{source} has {len(accepted)} secrets; write one, or both the old and the new one while the cluster changes its secret"
        )
    try:
        return tuple(map(check_secret, accepted))
    except InvalidSecret as error:
        raise ConfigError(f"{source}: {error}") from None
