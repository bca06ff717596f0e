"""Lets a gRPC client check the certificate of a server against a revocation list.

The Python API of gRPC supports no revocation lists, and does not show the server's certificate to a client. So the client first fetches the
certificate in a TLS handshake of its own. The gRPC channel then trusts only this certificate, so the server can't switch to another one."""

import asyncio
import ssl
from contextlib import closing
from typing import Final

from grapevine.security.certificates import Credentials
from grapevine.system.address import Address

#: The error with which a server answers every call of a revoked client.
REVOKED: Final = "the certificate of this site is revoked; ask the operator of the cluster for a new one"


def revoked_server(address: str) -> str:
    """Return the error message for a server with a revoked certificate."""
    return f"the certificate of the peer at {address} is revoked"


async def certificate_to_pin(address: str, credentials: Credentials, timeout: float) -> bytes | None:
    """Return the PEM certificate of the server at an address, or None if there is no revocation list to check it against.

    Raise OSError if the server does not answer within `timeout` seconds, or if no trusted authority has signed its certificate."""
    if not credentials.has_revocation_list():
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # gRPC checks the name
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in gRPC, ca.crt may be an intermediate authority
    context.load_verify_locations(cadata=credentials.authorities.decode("ascii", errors="ignore"))
    context.set_alpn_protocols(["h2"])
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing)
    async with asyncio.timeout(timeout):
        try:
            reader, writer = await asyncio.open_connection(*Address.parse(address))
        except ValueError as error:
            raise ConnectionError(str(error)) from error
        with closing(writer):
            while True:
                try:
                    tls.do_handshake()  # with TLS 1.3, this ends before the server needs a client certificate
                    return ssl.DER_cert_to_PEM_cert(tls.getpeercert(binary_form=True) or b"").encode()
                except ssl.SSLWantReadError:
                    writer.write(outgoing.read())
                if not (data := await reader.read(1 << 16)):
                    raise ConnectionError("the server closed the connection")
                incoming.write(data)
