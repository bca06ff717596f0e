"""HOST:PORT, the address of a peer. An IPv6 host is in brackets, as in [::1]:7000."""

import ipaddress
import re
import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlsplit

from grapevine.system.exit_codes import ConfigError


class Address(NamedTuple):
    """A host without brackets and a port, as sockets take them. `str` returns HOST:PORT."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str, option: str = "", *, needs_port: bool = False) -> Address:
        """Split HOST:PORT. Raises ConfigError, whose message starts with `option` and hides the secret of an invitation.

        Args:
            needs_port: Whether to reject the port 0, with which a server takes any free port.
        """
        with suppress(ValueError):
            url = urlsplit(f"//{text}")
            if url.hostname and url.port is not None and (url.port or not needs_port):
                address = cls(text.removeprefix("[")[: len(url.hostname)], url.port)  # `hostname` is in lowercase
                if str(address) == text:  # a URL can have further parts
                    return address
        example = {"--announce": "203.0.113.5:7000", "--listen": "0.0.0.0:7000"}.get(option, "127.0.0.1:7000")
        shown = re.sub(r"(?<=/)[\w-]{16,}|[\w-]{40,}", "...", str(text))
        message = f"{shown!r} is not an address of a peer; write HOST:PORT, as in {example}"
        raise ConfigError(f"{option}: {message}" if option else message)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_wildcard(self) -> bool:
        """Whether the host stands for all addresses of the local host."""
        return self.host in ("0.0.0.0", "::")


def host_of(address: str) -> str:
    """Return the host of an address, or "" if it is not HOST:PORT."""
    with suppress(ConfigError):
        return Address.parse(address).host
    return ""


def is_ip_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def routes_to(hosts: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the local and the remote IP address for each reachable host, unless its route is loopback. No packet is sent."""
    for host in hosts:
        with suppress(OSError, ValueError):
            family, kind, _, _, target = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(target)
                source = str(probe.getsockname()[0])
            if not ipaddress.ip_address(source).is_loopback:
                yield source, str(target[0])


def local_address(hosts: Iterable[str]) -> str:
    """Return the local IP address that routes to the first reachable one of these hosts.

    Loopback is the last choice, because many systems map their own name to it.
    """
    return next((source for source, _ in routes_to(hosts)), "127.0.0.1")
