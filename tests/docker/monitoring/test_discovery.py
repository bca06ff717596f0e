"""Tests that Prometheus finds the peers through the DNS name of their service, as it does in docker compose.

A small DNS server takes the place of that of the Docker engine. So that only Prometheus uses it, Prometheus runs in its own mount
namespace, in which /etc/resolv.conf names this server.
"""

import os
import shutil
import socket
import struct
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.docker.monitoring.prometheus import SHIPPED, running, speed_up, wait_until
from tests.ports import free_block

NAME_SERVER = "127.53.0.1"
A, IN, NO_SUCH_NAME = 1, 1, 3


def can_replace_resolv_conf() -> bool:
    """Return whether this process may run a command in its own mount namespace. The test needs this to change /etc/resolv.conf for
    Prometheus only."""
    if os.getuid() != 0 or shutil.which("unshare") is None:
        return False
    return subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode == 0


pytestmark = [
    pytest.mark.skipif(
        shutil.which("prometheus") is None,
        reason="`prometheus` is not installed; the Debian package prometheus has it",
    ),
    pytest.mark.skipif(not can_replace_resolv_conf(), reason="this test needs root rights and mount namespaces"),
]


def answer(query: bytes, name: str, addresses: list[str]) -> bytes:
    """Return the response of the DNS server to a query, in the format of RFC 1035. It contains the addresses of `name`, or an error if the
    query is for another name."""
    question = query[12 : query.index(b"\0", 12) + 5]
    requested, kind = question[:-4], struct.unpack("!H", question[-4:-2])[0]
    known = requested.lower() == bytes([len(name)]) + name.encode() + b"\0"
    found = addresses if known and kind == A else []
    flags = 0x8580 | (0 if known else NO_SUCH_NAME)
    records = (b"\xc0\x0c" + struct.pack("!HHIH", A, IN, 0, 4) + socket.inet_aton(address) for address in found)
    return query[:2] + struct.pack("!HHHHH", flags, 1, len(found), 0, 0) + question + b"".join(records)


@contextmanager
def name_server(name: str, addresses: list[str]) -> Iterator[None]:
    """Run a DNS server on this machine during the `with` block. It has addresses for only one name."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ours:
        ours.bind((NAME_SERVER, 53))

        def serve() -> None:
            while (query := ours.recvfrom(512))[0]:
                ours.sendto(answer(query[0], name, addresses), query[1])

        server = threading.Thread(target=serve)
        server.start()
        try:
            yield
        finally:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as last:
                last.sendto(b"", (NAME_SERVER, 53))
            server.join(10)


@pytest.mark.slow
def test_peers_are_found_by_dns(tmp_path: Path) -> None:
    """There are no peers at these addresses. The test only checks whether Prometheus tries to read metrics from them."""
    (tmp_path / "resolv.conf").write_text(f"nameserver {NAME_SERVER}\n")
    replace = 'mount --bind resolv.conf "$(readlink -f /etc/resolv.conf)" && exec "$@"'
    prefix = ["unshare", "--mount", "sh", "-c", replace, "sh"]
    replicas = ["127.53.1.1", "127.53.1.2", "127.53.1.3"]
    config = speed_up((SHIPPED / "prometheus.yml").read_text())
    with name_server("peer", replicas), running(tmp_path, free_block(1), config, *prefix) as prometheus:
        wait_until(
            prometheus.addresses, lambda found: found == {f"http://{replica}:9100/metrics" for replica in replicas}
        )
