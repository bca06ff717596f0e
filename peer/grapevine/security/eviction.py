"""Signs and verifies the order to evict a peer from a run, or to end the run.

The certificate authority signs it. So any peer can forward it, but a site that has only its own certificate can't issue one.
"""

from contextlib import suppress
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from grapevine.security.certificates import Authority

#: An order with this id ends the run on all peers.
ALL_PEERS: Final = 2**32 - 1


def sign_eviction(secret: str, run: str, peer: int) -> bytes:
    return Authority(secret).sign(_order(run, peer))


def is_signed_eviction(authorities: bytes, run: str, peer: int, signature: bytes) -> bool:
    """Return whether one of these PEM certificates has signed the eviction."""
    for certificate in x509.load_pem_x509_certificates(authorities):
        if isinstance(key := certificate.public_key(), ec.EllipticCurvePublicKey):
            with suppress(InvalidSignature):
                key.verify(signature, _order(run, peer), ec.ECDSA(hashes.SHA256()))
                return True
    return False


def _order(run: str, peer: int) -> bytes:
    return f"grapevine: evict peer {peer} from run {run}".encode()
