"""The operator's certificate authority, which issues and revokes the certificates of sites.

Its folder contains:

    ca.secret    the secret from which the key of the authority is derived
    ca.crl       the certificate revocation list
    issued       a folder with a copy of each certificate, so that the folders of the sites can be moved away
    peer-N/      the files for `--certificates` of one site
"""

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography import x509

from grapevine.security.certificates import Authority, names_in, peer_name
from grapevine.security.keyring import FILES
from grapevine.security.revocation import CRL_FILE, RevocationList, read_lists
from grapevine.security.secret import InvalidSecret, check_secret, create_secret
from grapevine.system.exit_codes import ConfigError
from grapevine.system.output import write_atomically

SECRET_FILE: Final = "ca.secret"


class AuthorityFolder:
    """An existing authority. All methods raise ConfigError or OSError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._authority = _read_authority(folder)
        self.crl_path = folder / CRL_FILE
        self._read_revoked()  # a lost list must not be replaced by an empty one

    @classmethod
    def open_or_create(cls, folder: Path) -> AuthorityFolder:
        """Return the authority in a folder. Create one if the folder is empty or does not exist."""
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not any(folder.iterdir()):
            create_secret(folder / SECRET_FILE)
            _write(folder / CRL_FILE, _read_authority(folder).revocation_list([], []))
        return cls(folder)

    def issue(self, sites: Sequence[Sequence[int]]) -> list[Path]:
        """Issue one certificate for each site, given as the ids of its peers. Return the folders of the sites."""
        peers = [peer for site in sites for peer in site]
        for peer in peers:
            if peers.count(peer) > 1:
                raise ConfigError(f"peer {peer} is listed twice; each id belongs to one site")
            if self._valid_certificates(peer):
                raise ConfigError(f"peer {peer} already has a certificate; revoke it before you issue a new one")
        return [self._issue_one(site) for site in sites]

    def revoke(self, peer: int) -> None:
        """Add the certificate of a peer to the list, and update the copies of the list in this folder."""
        certificates = self._valid_certificates(peer)
        if not certificates:
            raise ConfigError(f"peer {peer} has no certificate from {self._folder}, or it is already revoked")
        crl = self._authority.revocation_list(self._read_revoked(), certificates)
        for path in (self.crl_path, *self._folder.glob(f"peer-*/{CRL_FILE}")):
            _write(path, crl)

    def _issue_one(self, peers: Sequence[int]) -> Path:
        certificate, key = self._authority.issue(peers)
        folder = self._folder / f"peer-{peers[0]}"
        digest = hashlib.sha256(certificate).hexdigest()[:16]
        _write(self._folder / "issued" / f"{folder.name}-{digest}.crt", certificate)
        for name, content in zip(FILES, (self._authority.certificate(), certificate, key), strict=True):
            _write(folder / name, content)
        _write(folder / CRL_FILE, self.crl_path.read_bytes())
        return folder

    def _read_revoked(self) -> list[x509.RevokedCertificate]:
        return [entry for crl in read_lists(self.crl_path, self._authority.certificate()) for entry in crl]

    def _valid_certificates(self, peer: int) -> list[bytes]:
        revocations = RevocationList(self.crl_path, self._authority.certificate())
        found = []
        for path in self._folder.glob("issued/*.crt"):
            certificate = path.read_bytes()
            try:
                names = names_in(certificate)
            except ValueError:
                raise ConfigError(f"{path} is not a certificate; restore it from a backup") from None
            if peer_name(peer) in names and not revocations.is_revoked(certificate):
                found.append(certificate)
        return found


def _read_authority(folder: Path) -> Authority:
    try:
        return Authority(check_secret((folder / SECRET_FILE).read_text(errors="replace")))
    except FileNotFoundError, InvalidSecret:
        raise ConfigError(
            f"{folder} has no valid {SECRET_FILE}; `grapevine certificates issue` creates an authority in a new folder"
        ) from None


def _write(path: Path, content: bytes) -> None:
    """Atomically write a file that only this user can read."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    write_atomically(path, content, 0o600)
