"""Public hosts, and hosts behind routers with NAT, in network namespaces. This needs root, iproute2 and iptables."""

import subprocess
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from support import slow_links

#: All hosts behind routers have this address, as in many homes.
PRIVATE: Final = "192.168.1.2"
#: A router with a mapped port passes this one on to port 7000 of its host.
MAPPED_PORT: Final = 40022


@contextmanager
def hosts(count: int, public: Collection[int] = (), mapped: Collection[int] = ()) -> Iterator[list[str]]:
    """Yield the namespace of each host. Host i, or its router, has `slow_links.address(i)`. Routers drop incoming connections."""
    with slow_links.hosts(count, 1000) as prefixes, ExitStack() as created:
        names = [prefix[-1] for prefix in prefixes]
        for number in set(range(count)) - set(public):
            router, host = names[number], f"{names[number]}-inside"
            names[number] = host
            _run(f"ip netns add {host}")
            created.callback(_run, f"ip netns delete {host}")
            _run(f"ip -n {router} link add name lan type veth peer name eth0 netns {host}")
            for namespace, device, address in (router, "lan", "192.168.1.1"), (host, "eth0", PRIVATE):
                _run(f"ip -n {namespace} address add {address}/24 dev {device}")
                _run(f"ip -n {namespace} link set {device} up")
            _run(f"ip -n {host} link set lo up")
            _run(f"ip -n {host} route add default via 192.168.1.1")
            _run(f"ip netns exec {router} sysctl -qw net.ipv4.ip_forward=1")
            iptables = f"ip netns exec {router} iptables -w"
            _run(f"{iptables} -t nat -A POSTROUTING -o eth0 -j MASQUERADE")
            _run(f"{iptables} -A INPUT -j DROP")
            if number in mapped:
                _run(
                    f"{iptables} -t nat -A PREROUTING -i eth0 -p tcp --dport {MAPPED_PORT} -j DNAT --to {PRIVATE}:7000"
                )
        yield names


def _run(command: str) -> None:
    subprocess.run(command.split(), check=True, timeout=30)
