"""Chooses the members at which a peer registers, so that no forwarder serves the whole of a large cluster.

Peers with consecutive ids form a group, which has its own forwarders. To reach a peer of another group that accepts no connections, a peer
also registers at the forwarders of that group. If only a few members can be reached, all groups end up with those.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from grapevine.system.address import host_of

GROUP_SIZE: Final = 32
#: A group has this many forwarders, besides the addresses that the user has given.
MAX_FORWARDERS: Final = 8


def choose_forwarders(peers: Iterable[int], addresses: Mapping[int, str], failures: Mapping[str, int]) -> set[str]:
    """Return the forwarders of the groups of these peers. A large cluster uses one peer per host, because a host's peers fail together.

    Args:
        addresses: The addresses of the other members, by id.
        failures: For each address that may be tried now, how often it has failed in a row.
    """
    chosen: set[str] = set()
    for first in {peer - peer % GROUP_SIZE for peer in peers}:
        ranked = sorted((failures[each], j < first, j, each) for j, each in addresses.items() if each in failures)
        by_host: dict[str, str] = {}
        for *_, address in ranked:
            by_host.setdefault(host_of(address) if len(addresses) > MAX_FORWARDERS else address, address)
        chosen.update(list(by_host.values())[:MAX_FORWARDERS])
    return chosen
