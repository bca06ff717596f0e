"""Sends and receives the messages of the channel, as JSON.

A script connects to its daemon over the loopback interface. They authenticate each other with a shared key.
"""

import os
import select
import socket
from multiprocessing.connection import Client, Connection
from typing import Any, Final

from grapevine.sites.channel.gossip import GossipMessage
from grapevine.sites.channel.messages import CommonMessage
from grapevine.wire.encoding import Encoding

#: A named tuple that the encoding of the connection knows.
type Message = tuple[Any, ...]
SITE_MESSAGES: Final = CommonMessage | GossipMessage
ENCODING: Final = Encoding[Message](SITE_MESSAGES)


class _PolledConnection(Connection):
    """A connection that builds no selector for each `poll`, which runs several times in a step."""

    def poll(self, timeout: float | None = 0.0) -> bool:
        poller = select.poll()
        poller.register(self.fileno(), select.POLLIN)
        return bool(poller.poll(None if timeout is None else 1000 * max(timeout, 0.0)))


def send(connection: Connection, message: Message, encoding: Encoding[Message] = ENCODING) -> None:
    """Send a message to the other process. Raises OSError if that process has ended."""
    connection.send_bytes(encoding.encode(message))


def receive(connection: Connection, encoding: Encoding[Message] = ENCODING) -> Message:
    """Wait for the next message of the other process. Raises EOFError or OSError if that process has ended."""
    return encoding.decode(connection.recv_bytes())


def open_connection(address: tuple[str, int], key: bytes) -> Connection:
    """Connect to the daemon of this loop."""
    connection = Client(address, "AF_INET", authkey=key)
    set_no_delay(connection)
    if not hasattr(select, "poll"):
        return connection
    with connection:
        return _PolledConnection(os.dup(connection.fileno()))


def set_no_delay(connection: Connection) -> None:
    """Make the connection blocking and set TCP_NODELAY, so that Nagle's algorithm does not delay the end of a message."""
    sock = socket.socket(fileno=connection.fileno())
    try:
        sock.setblocking(True)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    finally:
        sock.detach()  # the connection stays open
