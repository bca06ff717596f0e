"""Finds free ports for processes that a test starts.

Such a process listens only some seconds later. Meanwhile neither the system nor another test, which runs at the same time, may use its
port. So the ports are below those that the system chooses for other sockets. And a test reserves each of its ports with a UDP socket of the
same number, which does not disturb a TCP socket."""

import os
import socket
from contextlib import ExitStack

PORTS = range(20_000, 30_000)

#: The reservations of the current test. A fixture ends them after each test.
reserved = ExitStack()


def free_block(number: int) -> int:
    """Reserve `number` consecutive free ports until the end of the test, and return the first one."""
    for first in range(PORTS.start + os.getpid() % 1000 * 8, PORTS.stop - number, number):
        with ExitStack() as reservations:
            try:
                for port in range(first, first + number):
                    reservations.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
                    with socket.socket() as probe:
                        probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            reserved.push(reservations.pop_all())
            return first
    raise AssertionError("no free ports")


def free_ports(number: int) -> list[int]:
    first = free_block(number)
    return list(range(first, first + number))


def free_address() -> str:
    return f"127.0.0.1:{free_block(1)}"
