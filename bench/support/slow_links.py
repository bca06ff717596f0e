"""Emulated hosts with slow links. Each is a Linux network namespace, whose traffic the kernel limits in both directions.

This needs root, and the programs `ip` and `tc` (Debian: iproute2). No traffic leaves the namespaces.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

#: The name of each host's network interface.
INTERFACE = "eth0"


def is_possible() -> bool:
    """Return whether this process can create the hosts."""
    return shutil.which("tc") is not None and os.geteuid() == 0


def address(number: int) -> str:
    """Return the IP address of a host."""
    return f"10.79.0.{number + 1}"


@contextmanager
def hosts(count: int, mbit: int, round_trip: float = 0.0) -> Iterator[list[list[str]]]:
    """Create hosts for the duration of a `with` block, and yield the command prefix of each.

    Args:
        mbit: The bandwidth of each host, or 0 for no limit.
        round_trip: The round-trip time between two hosts, in seconds.
    """
    switch, *names = (f"grapevine-{os.getpid()}-{name}" for name in ("switch", *range(count)))
    with ExitStack() as created:
        for name in (switch, *names):
            _run(f"ip netns add {name}")
            created.callback(_run, f"ip netns delete {name}")
        _run(f"ip -n {switch} link add name br0 up type bridge")
        for number, name in enumerate(names):
            _run(f"ip -n {switch} link add name port{number} type veth peer name {INTERFACE} netns {name}")
            if round_trip:
                _run(f"ip -n {name} link set {INTERFACE} address 02:00:00:00:00:{number:02x}")
            _run(f"ip -n {switch} link set port{number} {'' if round_trip else 'master br0'} up")
            _run(f"ip -n {name} address add {address(number)}/24 dev {INTERFACE}")
            _run(f"ip -n {name} link set {INTERFACE} up")
            _run(f"ip -n {name} link set lo up")
        if round_trip:
            words = [
                sys.executable,
                "-S",
                str(Path(__file__).with_name("distant_switch.py")),
                str(round_trip / 2),
                str(count),
            ]
            created.callback(created.enter_context(subprocess.Popen(["ip", "netns", "exec", switch, *words])).kill)
        prefixes = [["ip", "netns", "exec", name] for name in names]
        for prefix in prefixes if mbit else ():
            limit(prefix, mbit)
        yield prefixes


def limit(host: list[str], mbit: float, burst_bytes: int = 65536, queue_ms: int = 50) -> None:
    """Limit the bandwidth of the host with this command prefix, in both directions."""
    cluster, _, number = host[-1].rpartition("-")
    queue = f"root tbf rate {mbit}mbit burst {burst_bytes} latency {queue_ms}ms"
    _run(f"tc -n {cluster}-switch qdisc replace dev port{number} {queue}")
    _run(f"tc -n {host[-1]} qdisc replace dev {INTERFACE} {queue}")


def drop_incoming(host: list[str]) -> None:
    """Block incoming TCP connections on the host with this command prefix."""
    _run(f"{' '.join(host)} iptables -w -A INPUT -i {INTERFACE} -p tcp --syn -j DROP")


def _run(command: str) -> None:
    subprocess.run(command.split(), check=True, timeout=30)
