"""Addresses (HOST:PORT) of peers: where a peer listens, at which address others reach it, and where its web page is."""

import errno
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from grapevine.security.keyring import Keyring, is_local, is_loopback
from grapevine.system.address import Address, host_of
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal

LAST_PORT: Final = 65535


def check_address(address: str, option: str = "") -> None:
    """Raise ConfigError if the address is not HOST:PORT. The message starts with the option's name, if given."""
    Address.parse(address, option, needs_port=True)


def free_address() -> str:
    """Return a local address with a free port, for a server that starts later.

    On Linux, a socket that never listens holds the port until this process exits. The system then assigns it to no other socket, but a
    server can still bind it with SO_REUSEADDR, as gRPC and torch do. Other systems do not allow this second bind.
    """
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
        if sys.platform == "linux":
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.detach()
    return f"127.0.0.1:{port}"


def can_listen(address: str) -> bool:
    """Return whether the local host can listen at an address: the address must be its own, and the port must be free.

    Raise Fatal if the host is unknown.
    """
    try:
        family, own = _look_up(address)[0]
    except OSError as error:
        raise Fatal(ExitCode.ABSENT, f"can't find {address}: {error.strerror}") from None
    with socket.socket(family) as probe:
        if os.name != "nt":  # on Windows, this option lets two programs use the same port
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(own)
        except OSError as error:
            if error.errno in (errno.EADDRINUSE, errno.EADDRNOTAVAIL):
                return False
            raise Fatal(ExitCode.PORT, f"can't listen on {address}: {error.strerror}") from None
    return True


def is_here(host: str) -> bool:
    """Return whether a name or an IP address belongs to the local host."""
    try:
        return can_listen(str(Address(host, 0)))
    except Fatal:
        return False


def is_used(address: str) -> bool:
    """Return whether a process of the local host listens at this address.

    A test with `bind` would disturb processes that join at the same time.
    """
    with suppress(OSError, ValueError):
        socket.create_connection(Address.parse(address), timeout=1.0).close()
        return True
    return False


def address_to_listen_at(address: str) -> str:
    """Return the bind address for a peer that others reach at `address`.

    Many systems resolve their own host name to a loopback address, which other hosts can't reach. In that case, the peer listens on all
    interfaces.
    """
    with suppress(OSError):  # the peer reports the error when it tries to listen there
        if not is_local(address) and all(is_loopback(found[0]) for _, found in _look_up(address)):
            return f"0.0.0.0:{Address.parse(address).port}"
    return address


def own_host(address: str, *others: str) -> str:
    """Return the IP address at which the peer at `address` reaches the local host, without sending data.

    Args:
        others: Addresses of other peers. They determine the result if `address` is on the local host, because they must reach it too.

    Raises:
        Fatal: If there is no route to it.
    """
    own = _source(address)
    for other in others:
        if not is_loopback(own):
            break
        with suppress(Fatal):
            own = _source(other)
    return own


def unlisted_address(listed: Sequence[str], listen: str | None) -> tuple[str, str]:
    """Return (the advertised address, the bind address) of a peer that has no entry in `--address`.

    If the others can't reach the advertised address, as behind NAT, the peer connects to them.

    Args:
        listed: The addresses of the other peers.
        listen: The value of `--listen`, if the user has set it.
    """
    wanted = Address.parse(listen or "0.0.0.0:0")
    if not wanted.is_wildcard:
        return str(wanted), str(wanted)
    for number, address in enumerate(listed):
        with suppress(Fatal):
            own = str(Address(own_host(address, *listed[number + 1 :]), wanted.port))
            return own, listen or own
    # A name may not resolve until its host has started, as with a pod.
    return f"{socket.gethostname()}:{wanted.port}", str(wanted)


def _source(address: str) -> str:
    """Return the IP address from which the local host connects to `address`."""
    try:
        family, target = _look_up(address)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(target)
            return str(probe.getsockname()[0])
    except OSError as error:
        raise Fatal(ExitCode.ABSENT, f"can't reach {address}: {error.strerror}") from None


def address_here(listen: str, port: int | None = None) -> str:
    """Return the HOST:PORT with which a client on the local host reaches a peer that listens at `listen`, or another `port` of it."""
    host, own_port = Address.parse(listen)
    return str(Address({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port or own_port))


def page_listen(listen: str, metrics_port: int) -> str:
    """Return the HOST:PORT at which a peer serves its page. It is plain HTTP, so only a port that the user chose is open to other hosts."""
    return str(Address(host_of(listen) if metrics_port > 0 or is_local(listen) else "127.0.0.1", max(metrics_port, 0)))


def page_address(listen: str, port: int, keyring: Keyring | None, page: str | None = None) -> str:
    """Return the URL of the web page of a peer on the local host.

    Args:
        listen: The result of `page_listen`.
        keyring: Adds the token of a protected page. It is only for a browser or a terminal, because others read logs.
        page: The base URL, if it differs from the one derived from the port.
    """
    url = page or f"http://{address_here(listen, port)}/"
    return url if keyring is None or is_local(listen) else f"{url}?token={keyring.read_tokens()[0]}"


def page_port(first: int, number: int) -> int:
    """Return the port for the page of one of several peers of a command.

    Args:
        first: The value of --metrics-port.
    """
    return first + number if first > 0 else first


def check_page_ports(first: int, num_peers: int) -> None:
    """Raise ConfigError if the port range is too small to give each peer its own web page."""
    if page_port(first, num_peers - 1) > LAST_PORT:
        raise ConfigError(
            f"--metrics-port: {num_peers} peers need {num_peers} ports from {first} on, but the last port is {LAST_PORT}; "
            "use a lower port, or 0 for any free ports"
        )


def _look_up(address: str) -> Sequence[tuple[socket.AddressFamily, Any]]:
    """Return the family and the socket address for each IP address of a host. Raise OSError."""
    try:
        return [
            (family, found)
            for family, *_, found in socket.getaddrinfo(*Address.parse(address), type=socket.SOCK_STREAM)
        ]
    except ValueError as error:  # another peer can send any text
        raise OSError(errno.EINVAL, str(error)) from None
