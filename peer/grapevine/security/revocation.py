"""Check certificates against the X.509 certificate revocation list (CRL) in the folder of `--certificates`."""

import re
from pathlib import Path
from typing import Any, Final

from cryptography import x509

from grapevine.system.exit_codes import ConfigError
from grapevine.system.own_process import print_warning
from grapevine.system.text_file import read_bytes

CRL_FILE: Final = "ca.crl"

_PEM_BLOCK: Final = re.compile(rb"-----BEGIN X509 CRL-----.+?-----END X509 CRL-----", re.DOTALL)


def read_lists(path: Path, authorities: bytes) -> list[x509.CertificateRevocationList]:
    """Return the CRLs in a PEM or DER file. Raise ConfigError unless each is signed by one of the PEM certificates in `authorities`."""
    try:
        content = read_bytes(path)
        lists = [x509.load_pem_x509_crl(block) for block in _PEM_BLOCK.findall(content)]
        lists = lists or [x509.load_der_x509_crl(content)]
    except OSError as error:
        raise ConfigError(f"can't read {path}: {error.strerror}") from None
    except ValueError, x509.InvalidVersion:
        raise ConfigError(f"{path} is not a certificate revocation list; copy it again") from None
    try:
        issuers = x509.load_pem_x509_certificates(authorities)
    except ValueError:
        raise ConfigError(f"can't verify {path}, because a certificate in its folder is invalid") from None
    for crl in lists:
        keys: list[Any] = [issuer.public_key() for issuer in issuers if issuer.subject == crl.issuer]
        if not any(map(crl.is_signature_valid, keys)):
            raise ConfigError(f"{path} is not signed by an authority in ca.crt; use the list of this cluster")
    return lists


class RevocationList:
    """The revoked certificates in a CRL file, which may appear or change while the process runs.

    A revocation lasts until the process ends, so an older, damaged or deleted file does not admit a site again.
    The constructor raises ConfigError if the file exists and is invalid."""

    def __init__(self, path: Path, authorities: bytes) -> None:
        self._path = path.absolute()
        self._authorities = authorities
        self._version: tuple[int, ...] | None = None
        self._revoked: set[tuple[str, int]] = set()  # (issuer, serial number)
        self._load()

    def exists(self) -> bool:
        """Return whether the file exists, or has existed since the start of this process."""
        self._refresh()
        return self._version is not None

    def is_revoked(self, certificate: bytes) -> bool:
        """Return whether a PEM certificate is revoked."""
        self._refresh()
        if not self._revoked:
            return False
        try:
            parsed = x509.load_pem_x509_certificate(certificate)
        except ValueError:  # the TLS library accepts more encodings, which must not evade the list
            return True
        return (parsed.issuer.rfc4514_string(), parsed.serial_number) in self._revoked

    def _refresh(self) -> None:
        try:
            self._load()
        except ConfigError as error:
            print_warning(f"{error}. The previous revocations still apply")

    def _load(self) -> None:
        try:
            status = self._path.stat()
        except OSError:
            return
        version = status.st_ino, status.st_mtime_ns, status.st_ctime_ns, status.st_size
        if version != self._version:
            self._version = version
            for crl in read_lists(self._path, self._authorities):
                self._revoked.update((crl.issuer.rfc4514_string(), entry.serial_number) for entry in crl)
