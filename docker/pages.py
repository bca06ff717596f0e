"""Forwards a host port to each peer's web page, so that its URL survives container restarts.

    pages.py FIRST-LAST NAME ...

The port FIRST leads to peer 0, the next one to peer 1, and so on. NAME is a name of the peers' containers without their numbers, as in
grapevine-peer-. The program tries these names in order.
"""

import asyncio
import sys
from collections.abc import Sequence
from contextlib import suppress

PEER_PORT = 9100  # in the container of each peer
CONNECT_SECONDS = 3.0
BLOCK = 1 << 16


def ports(text: str) -> range:
    """Return the ports of a range such as "9100-9163", or of a single port."""
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send everything from a connection to another one, until one of them is closed."""
    with suppress(OSError):
        while block := await reader.read(BLOCK):
            writer.write(block)
            await writer.drain()
    writer.close()


async def forward(hosts: Sequence[str], port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Connect a browser to the first of these hosts that accepts connections."""
    for host in hosts:
        with suppress(OSError, TimeoutError):
            async with asyncio.timeout(CONNECT_SECONDS):
                answers, requests = await asyncio.open_connection(host, port)
            await asyncio.gather(copy(reader, requests), copy(answers, writer))
            return
    await reader.read(BLOCK)  # otherwise the system would cut the connection before the browser has read the answer
    text = b"this peer does not run\n"
    writer.write(b"HTTP/1.1 502 Bad Gateway\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(text), text))
    writer.close()


async def main(chosen: str, names: Sequence[str]) -> None:
    servers = []
    for peer, port in enumerate(ports(chosen)):
        hosts = [f"{name}{peer + 1}" for name in names]
        servers.append(
            await asyncio.start_server(lambda *ends, hosts=hosts: forward(hosts, PEER_PORT, *ends), port=port)
        )
    await asyncio.gather(*(server.serve_forever() for server in servers))


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main(sys.argv[1], sys.argv[2:]))
