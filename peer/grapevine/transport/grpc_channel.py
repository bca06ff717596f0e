"""Opens gRPC channels with suitable options and TLS credentials, and explains the errors of gRPC in readable messages.

This module must not import torch, because commands such as `grapevine status` use it and must start quickly.
"""

import errno
import socket
from typing import Final

import grpc
import grpc.aio

from grapevine.security.certificates import ANY_MEMBER, Credentials
from grapevine.system.address import Address
from grapevine.transport.codec import FRAME_BYTES, MAX_MESSAGE_BYTES
from grapevine.transport.handshake import Refusal
from grapevine.transport.pinning import REVOKED

PACKAGE_SERVICE: Final = "grapevine.v1.Gossip"

FIRST_BACKOFF_SECONDS: Final = 0.05
"""The delay after the first failed connection attempt. It doubles with each failure."""

LAST_BACKOFF_SECONDS: Final = 1.0
"""The longest pause between two attempts to connect to a peer."""

MAX_RECEIVED_BYTES: Final = 4 * FRAME_BYTES
"""The maximum size of a message that gRPC accepts. A larger message ends the stream, and the accepting peer gets no reason. So this limit
is higher than the one for valid messages. Then the link can count and refuse most messages that are too large, and the stream continues."""

WINDOW_BYTES: Final = 8 * 1024 * 1024
"""How much data of a stream gRPC receives before the link reads it. gRPC could adapt this size to the connection, but then each channel
would permanently use tens of MiB. The fixed size limits a link with a round-trip time of 100 ms to 80 MB/s."""

HTTP2_FRAME_BYTES: Final = 256 * 1024
"""The size of the HTTP/2 frames into which gRPC splits a message. In measurements, this size needed 7 % less processor time per vector than
the default of 16 KiB, and 4 MiB needed 11 % less. But a control message may have to wait for a whole HTTP/2 frame. With this size, that
takes 0.1 s at 20 Mbit/s."""

HANDSHAKE_SECONDS: Final = 5.0
"""The server disconnects a client that has not completed the TLS handshake within this time."""

MAX_CONNECTIONS: Final = 4096
"""The maximum number of connections that a peer accepts at the same time, including those in the TLS handshake."""

TUNNEL_FACTOR: Final = 3
"""A connection through a forwarder may take this many times as long to open as a direct one."""

STALL_SECONDS: Final = 1.0
"""gRPC sends a ping if no bytes have arrived for this time, plus half of the time for an attempt to connect. The answer may take as
long. Heartbeats prevent these pings on a working connection (heartbeat.py)."""

RETRANSMISSION_SECONDS: Final = 20.0
"""The system closes a connection that has been retransmitting for this time (TCP_USER_TIMEOUT), even if bytes still arrive."""


def _keepalive_options(timeout: float) -> list[tuple[str, int]]:
    stall_ms = int((STALL_SECONDS + timeout / 2) * 1000)
    return [
        ("grpc.keepalive_time_ms", stall_ms),
        ("grpc.http2.ping_timeout_ms", stall_ms),
        # Despite its name, this option only sets TCP_USER_TIMEOUT.
        ("grpc.keepalive_timeout_ms", int(RETRANSMISSION_SECONDS * 1000)),
        ("grpc.keepalive_permit_without_calls", 1),
    ]


def channel_options(timeout: float | None) -> list[tuple[str, int]]:
    """Return the gRPC options that both ends of a connection need.

    Args:
        timeout: The connection timeout in seconds, which lengthens STALL_SECONDS. None disables keepalive pings. Use it
            inside a tunnel, where pings would queue behind buffered data, and the outer connections detect a loss.
    """
    return [
        *([] if timeout is None else _keepalive_options(timeout)),
        ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
        ("grpc.max_receive_message_length", MAX_RECEIVED_BYTES),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.enable_retries", 0),
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", WINDOW_BYTES),
        ("grpc.http2.max_frame_size", HTTP2_FRAME_BYTES),
        # Without this limit, the buffer grows to the size of the largest read and stays that large.
        ("grpc.experimental.tcp_max_read_buffer_size", FRAME_BYTES),
    ]


def server_options(timeout: float | None) -> list[tuple[str, int]]:
    """Return the gRPC options of the peer that accepts connections."""
    return [
        *channel_options(timeout),
        # By default, a server pings after some cancelled calls. Such a ping could time out behind the data of other calls.
        ("grpc.http2.ping_on_rst_stream_percent", 0),
        ("grpc.http2.max_ping_strikes", 0),
        ("grpc.so_reuseport", 0),
        ("grpc.server_handshake_timeout_ms", int(HANDSHAKE_SECONDS * 1000)),
        ("grpc.max_allowed_incoming_connections", MAX_CONNECTIONS),
    ]


def open_channel(
    address: str,
    credentials: Credentials,
    name: str = ANY_MEMBER,
    timeout: float = 2.0,
    pinned: bytes | None = None,
    *,
    is_tunneled: bool = False,
) -> grpc.aio.Channel:
    """Return a channel to the peer at an address.

    Args:
        name: A name that the certificate of that peer must contain.
        timeout: Seconds for one attempt to connect, which needs at least three round trips. It also lengthens STALL_SECONDS.
        pinned: The only certificate that the peer may present (pinning.py). None: any certificate from a trusted authority.
    """
    tls = grpc.ssl_channel_credentials(pinned or credentials.authorities, credentials.key, credentials.certificate)
    options = [
        # By default, gRPC would pause up to 120 s between two attempts.
        ("grpc.initial_reconnect_backoff_ms", int(FIRST_BACKOFF_SECONDS * 1000)),
        ("grpc.min_reconnect_backoff_ms", int(timeout * (TUNNEL_FACTOR if is_tunneled else 1) * 1000)),
        ("grpc.max_reconnect_backoff_ms", int(LAST_BACKOFF_SECONDS * 1000)),
        # A restarted container may have a new IP address, and the default is 30 s.
        ("grpc.dns_min_time_between_resolutions_ms", int(LAST_BACKOFF_SECONDS * 1000)),
        ("grpc.use_local_subchannel_pool", 1),
        # Peers connect directly. An HTTP proxy, as in the variable https_proxy, is for web pages, and can't reach them.
        ("grpc.enable_http_proxy", 0),
        ("grpc.ssl_target_name_override", name),
    ]
    return grpc.aio.secure_channel(address, tls, options=[*channel_options(None if is_tunneled else timeout), *options])


def listen_error(address: str) -> OSError:
    """Return why gRPC can't listen on `address`. gRPC does not report it, so this function tries to bind a normal socket."""
    host, port = Address.parse(address)
    try:
        family, kind, _, _, target = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as gRPC does
            probe.bind(target)
    except socket.gaierror:
        return OSError(errno.EADDRNOTAVAIL, f"there is no host {host}")
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:
            fix = "if a router or a container forwards connections to it, add --listen 0.0.0.0:PORT"
            return OSError(error.errno, f"this host does not have the address {host}; {fix}")
        if error.errno != errno.EADDRINUSE:
            return OSError(error.errno, f"{address}: {error.strerror}")
    return OSError(errno.EADDRINUSE, f"another process uses {address}")


def refusal_of(address: str, details: str) -> Refusal | None:
    """Return why a TLS connection failed, from the text of the gRPC error. Return None if TLS was not the reason."""
    if details == REVOKED:
        return Refusal("revoked", f"the peer at {address} refused the connection: {REVOKED}")
    if "Hostname Verification" in details:
        return Refusal("peer", f"the peer at {address} is not the expected one")
    if "CERTIFICATE_VERIFY_FAILED" in details:
        advice = "use the secret of its cluster (--secret-file FILE)"
        return Refusal("secret", f"the peer at {address} has a different secret; {advice}")
    if "WRONG_VERSION_NUMBER" in details:
        return Refusal("secret", f"the server at {address} is not a Grapevine peer")
    return None
