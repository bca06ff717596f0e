"""Derives the certificates for mutual TLS between peers from the cluster's secret.

By default, each peer derives the same key of a certificate authority from the secret. With it, the peer issues its own
certificate, which contains its peer id (its slot). docs/guides/security.md describes what this protects against.
With per-site certificates, only the operator has the secret (authority_folder.py).
"""

import datetime
import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from grapevine.security.revocation import RevocationList

#: A DNS name in the certificate of every peer. A client that connects to an address checks this name if it does not know which peer has the
#: address.
ANY_MEMBER = "member.grapevine"

_CURVE = ec.SECP256R1()
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
# Certificates are valid for a very long time. A shorter time would not add security, because every peer can issue new certificates. But it
# would exclude hosts with a wrong clock.
_BEGIN, _END = datetime.datetime(2000, 1, 1), datetime.datetime(2200, 1, 1)


@dataclass(frozen=True, slots=True)
class Credentials:
    """The certificates of the trusted authorities, and the certificate and private key of a process, in PEM format."""

    authorities: bytes
    certificate: bytes
    key: bytes = field(repr=False)
    revocations: RevocationList | None = field(default=None, compare=False)

    def has_revocation_list(self) -> bool:
        return self.revocations is not None and self.revocations.exists()

    def is_revoked(self, certificate: bytes | None) -> bool:
        """Return whether a PEM certificate is known and on the revocation list."""
        return self.revocations is not None and certificate is not None and self.revocations.is_revoked(certificate)


def peer_name(slot: int) -> str:
    """Return the DNS name in the certificate of a peer.

    Args:
        slot: The id of the peer.
    """
    return f"peer-{slot}.grapevine"


def issue(accepted: Iterable[str], slot: int | None = None) -> Credentials:
    """Issue a certificate for a peer, and return it with its key and the trusted authorities.

    Args:
        slot: The id of the peer. None: the certificate is for a process that only observes, such as `grapevine status`.
        accepted: The secrets that this process accepts. The authority that is derived from the first secret signs the certificate. While a
            cluster changes its secret, its peers accept both the old and the new one.
    """
    authorities = [Authority(secret) for secret in accepted]
    certificate, key = authorities[0].issue([] if slot is None else [slot])
    return Credentials(b"".join(authority.certificate() for authority in authorities), certificate, key)


def names_in(certificate: bytes) -> list[str]:
    """Return the DNS names in a certificate, which is in PEM format. Raise ValueError if the certificate is invalid."""
    extensions = x509.load_pem_x509_certificate(certificate).extensions
    try:
        return extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(x509.DNSName)
    except x509.ExtensionNotFound:
        return []


class Authority:
    """The certificate authority that is derived from the secret of a cluster. Its key is the same on every host that has the secret."""

    def __init__(self, secret: str) -> None:
        derivation = HKDF(hashes.SHA256(), 48, salt=b"grapevine 1", info=b"certificate authority")
        scalar = int.from_bytes(derivation.derive(secret.encode())) % (_ORDER - 1) + 1
        self._key = ec.derive_private_key(scalar, _CURVE)
        public = self._key.public_key()
        point = public.public_bytes(serialization.Encoding.X962, serialization.PublicFormat.CompressedPoint)
        # The authorities of the old and the new secret need different names, because OpenSSL looks up the issuer by name.
        self._name = _named(f"grapevine {hashlib.sha256(point).hexdigest()[:16]}")

    def certificate(self) -> bytes:
        """Return the authority's own certificate in PEM format."""
        public = self._key.public_key()
        usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
        built = (
            _builder(self._name, self._name, public)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        )
        return built.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def issue(self, slots: Sequence[int]) -> tuple[bytes, bytes]:
        """Return a new certificate for these peer ids and its private key, in PEM format."""
        key = ec.generate_private_key(_CURVE)
        pem = serialization.Encoding.PEM
        certificate = self._sign(key.public_key(), slots).public_bytes(pem)
        return certificate, key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())

    def revocation_list(self, earlier: Iterable[x509.RevokedCertificate], certificates: Iterable[bytes]) -> bytes:
        """Return a signed CRL with the earlier entries and these certificates, in PEM format."""
        now = datetime.datetime.now(datetime.UTC)
        entries = list(earlier)
        for certificate in certificates:
            serial = x509.load_pem_x509_certificate(certificate).serial_number
            entries.append(x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now).build())
        built = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self._name)
            .last_update(now)
            .next_update(_END)
            .add_extension(x509.CRLNumber(len(entries)), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )
        for entry in entries:
            built = built.add_revoked_certificate(entry)
        return built.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def sign(self, message: bytes) -> bytes:
        return self._key.sign(message, ec.ECDSA(hashes.SHA256()))

    def _sign(self, public: ec.EllipticCurvePublicKey, slots: Sequence[int]) -> x509.Certificate:
        names = [*map(peer_name, slots), ANY_MEMBER]
        both_sides = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        built = (
            _builder(_named(names[0]), self._name, public)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
            .add_extension(both_sides, critical=False)
            .add_extension(issuer, critical=False)
        )
        return built.sign(self._key, hashes.SHA256())


def _named(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _builder(subject: x509.Name, issuer: x509.Name, public: ec.EllipticCurvePublicKey) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_BEGIN)
        .not_valid_after(_END)
    )
