"""The connection between the launcher of `grapevine up` and a peer: JSON messages, one per line."""

import asyncio
import json
import os
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, Final

#: The length of the longest message, in bytes. A summary with the losses of 100,000 rounds has 3 MB.
MAX_MESSAGE_BYTES: Final = 1 << 30


def encoded(kind: str, content: object) -> bytes:
    return json.dumps({"kind": kind, "content": content}).encode() + b"\n"


class Channel:
    """One end of the connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, end: socket.socket) -> Channel:
        connect = asyncio.open_connection if os.name == "nt" else asyncio.open_unix_connection
        return cls(*await connect(sock=end, limit=MAX_MESSAGE_BYTES))

    def send(self, kind: str, content: object) -> None:
        """Send a message. If the other process has ended, do nothing."""
        if not self._writer.is_closing():
            self._writer.write(encoded(kind, content))

    async def drain(self) -> None:
        """Wait until the other process has read most of the sent messages, or has ended."""
        with suppress(OSError):
            await self._writer.drain()

    async def messages(self) -> AsyncIterator[tuple[str, Any]]:
        """Yield the kind and the content of each message, until the other process closes the connection."""
        with suppress(EOFError, OSError):
            while True:
                message = json.loads(await self._reader.readuntil())
                yield message["kind"], message["content"]

    async def close(self, *, flushes: bool = True) -> None:
        """Close the connection, by default when all messages were sent."""
        if not flushes:
            self._writer.transport.abort()
        self._writer.close()
        with suppress(OSError):
            await self._writer.wait_closed()
