"""The ports of an agent: those that other hosts probe, and the entrance of the ssh tunnel."""

import os
import secrets
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from grapevine.system.address import Address

PROBE_SECONDS: Final = 3.0
QUESTION: Final = b"grapevine probe\n"
#: A port serves at most this many connections at the same time.
MAX_CONNECTIONS: Final = 1024
CHUNK_BYTES: Final = 1 << 18
#: The pause after a failed `accept`.
RETRY_SECONDS: Final = 0.1


def own_addresses() -> list[str]:
    """Return the IP addresses at which other hosts may reach this one. The first is that at which ssh has reached it."""
    found = os.environ.get("SSH_CONNECTION", "").split()[2:3]
    with suppress(OSError):
        found += subprocess.run(["hostname", "-I"], capture_output=True, text=True, check=False).stdout.split()
    found.sort(key=lambda host: host.startswith("127.") or host == "::1")  # ssh may come through a tunnel
    return list(dict.fromkeys(found)) or ["127.0.0.1"]


def probe(addresses: Sequence[str]) -> list[str]:
    """Return what `ProbedPorts` answers at each address, or "" if there is no answer."""

    def ask(address: str) -> str:
        with suppress(OSError, ValueError), socket.create_connection(Address.parse(address), PROBE_SECONDS) as to:
            to.sendall(QUESTION)
            return to.recv(256).decode()
        return ""

    with ThreadPoolExecutor(max(len(addresses), 1)) as threads:
        return list(threads.map(ask, addresses))


class ProbedPorts:
    """Holds the port of the run until the script starts, and answers each probe with a token and the address at which it has arrived.

    An open port alone proves nothing, because containers often have the same private or public address."""

    def __init__(self) -> None:
        self.token = secrets.token_hex(8)
        self._listeners: list[socket.socket] = []

    def listen(self, port: int) -> list[str]:
        """Return the addresses. Raise OSError if the first one is not available."""
        addresses = []
        for host in own_addresses():
            try:
                listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
            except OSError:
                if not self._listeners:
                    raise
                continue
            self._listeners.append(listener)
            addresses.append(str(Address(host, port)))
            _serve(listener, self._answer)
        return addresses

    def close(self) -> None:
        for listener in self._listeners:
            with listener, suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)  # interrupts `accept`

    def _answer(self, client: socket.socket) -> None:
        client.settimeout(PROBE_SECONDS)
        if client.recv(len(QUESTION)) == QUESTION:
            client.sendall(f"{self.token} {Address(*client.getsockname()[:2])}".encode())


class Entrance:
    """A loopback port that leads to the current ssh tunnel.

    The scripts need a fixed address, but each tunnel needs a new port: sshd can keep that of a dropped connection for hours.

    Attributes:
        target: The port of that tunnel.
    """

    def __init__(self) -> None:
        listener = socket.create_server(("127.0.0.1", 0))
        self.address, self.target = str(Address(*listener.getsockname())), 0
        _serve(listener, self._pass_on)

    def _pass_on(self, client: socket.socket) -> None:
        with socket.create_connection(("127.0.0.1", self.target), PROBE_SECONDS) as tunnel:
            tunnel.settimeout(None)  # gRPC's keepalives end a dead connection
            back = threading.Thread(target=_copy, args=(tunnel, client), daemon=True)
            back.start()
            _copy(client, tunnel)
            back.join()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(CHUNK_BYTES):
            target.sendall(data)
    for each in (source, target):
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)


def _serve(listener: socket.socket, handle: Callable[[socket.socket], None]) -> None:
    """Handle each connection in its own thread, until the listener is closed."""
    room = threading.Semaphore(MAX_CONNECTIONS)

    def run(client: socket.socket) -> None:
        with suppress(OSError), client:
            handle(client)
        room.release()

    def accept() -> None:
        while listener.fileno() != -1 and room.acquire():
            try:
                threading.Thread(target=run, args=(listener.accept()[0],), daemon=True).start()
            except OSError:  # errors such as running out of file descriptors are transient
                room.release()
                time.sleep(RETRY_SECONDS)

    threading.Thread(target=accept, daemon=True).start()
