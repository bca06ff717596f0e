"""The gloo group of a site's ranks. It has the timeout of the script's group, and torch.distributed does not list it.

`new_group` would listen at the address of the host's name, which is loopback on Debian and Ubuntu. After a restart, it would also read the
addresses of the dead ranks, because torchrun keeps its store. So the ranks first agree on new keys, and on the network between them.
"""

import json
import os
import pickle
import socket
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from grapevine.sites.torch_internals import default_store, default_timeout, gloo_options
from grapevine.system.address import local_address, routes_to

POLL_SECONDS: Final = 0.02


class Node(NamedTuple):
    """The host of a rank.

    Attributes:
        address: Its IP address towards the master. It is empty on the master's own node, whose name shows no network.
    """

    name: str
    address: str


def own_node(store: Any) -> Node:
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    master = getattr(store, "host", None) or os.environ.get("MASTER_ADDR")
    remote = (source for source, target in routes_to([master] if master else []) if source != target)
    return Node(socket.gethostname(), next(remote, ""))


def address_among(nodes: Sequence[Node]) -> str:
    """Return the IP address at which the ranks of these nodes reach this one. With a single node, that is loopback."""
    names = [*dict.fromkeys(each.name for each in nodes)]
    return local_address([*(each.address for each in nodes if each.address), *names * (len(names) > 1)])


def rendezvous(store: Any, rank: int, size: int, node: Node, timeout: timedelta) -> tuple[str, list[Node]]:
    """Return a new prefix for keys, and the nodes of all ranks, whatever dead ranks have left in the store. Raises RuntimeError.

    Rank 0 publishes a random key. Each other rank answers below the latest one, until it gets the result at a random key of its own.
    """
    own_key, deadline = os.urandom(16).hex(), time.monotonic() + timeout.total_seconds()

    def wait(is_done: Callable[[], bool]) -> None:
        while not is_done():
            if time.monotonic() > deadline:
                raise RuntimeError(f"not all ranks have entered grapevine.Gossip within {timeout.total_seconds():g} s")
            time.sleep(POLL_SECONDS)

    answered: set[str] = set()

    def answer() -> bool:
        if store.check(["latest"]) and (latest := store.get("latest").decode()) not in answered:
            answered.add(latest)
            store.set(f"{latest}/{rank}", json.dumps([own_key, node]))
        return bool(store.check([own_key]))

    if rank:
        wait(answer)
        prefix, nodes = json.loads(store.get(own_key))
    else:
        store.set("latest", own_key)
        keys = [f"{own_key}/{each}" for each in range(1, size)]
        wait(lambda: store.check(keys))
        answers = [json.loads(store.get(each)) for each in keys]
        prefix, nodes = own_key, [node, *(each for _, each in answers)]
        for key, _ in answers:
            store.set(key, json.dumps([prefix, nodes]))
    return prefix, [Node(*each) for each in nodes]


class RankGroup:
    """All ranks create this object together. Its operations raise RuntimeError if a rank has died, or does not come in time.

    Attributes:
        backend: The `ProcessGroupGloo`.
    """

    def __init__(self) -> None:
        self._rank, self._size, self.timeout = dist.get_rank(), dist.get_world_size(), default_timeout()
        untyped: Any = dist
        store = untyped.PrefixStore("grapevine", default_store())
        prefix, nodes = rendezvous(store, self._rank, self._size, own_node(store), self.timeout)
        gloo = untyped.ProcessGroupGloo
        is_chosen = bool(os.environ.get("GLOO_SOCKET_IFNAME"))
        options = self.timeout if is_chosen else gloo_options(address_among(nodes), self.timeout)
        self.backend = gloo(untyped.PrefixStore(f"{prefix}/gloo", store), self._rank, self._size, options)

    def broadcast_object(self, value: Any) -> Any:
        """Return the value of rank 0."""
        data = _pickled(value)
        self.backend.broadcast([length := torch.tensor([len(data)], device="cpu")]).wait()
        self.backend.broadcast([data := data.new_empty(int(length)) if self._rank else data]).wait()
        return pickle.loads(data.numpy().data) if self._rank else value

    def all_gather_object(self, value: Any) -> list[Any]:
        data = _pickled(value)
        longest = max(map(int, self._all_gather(torch.tensor([len(data)], device="cpu"))))
        padded = torch.cat([data, data.new_zeros(longest - len(data))])  # pickle ignores the padding
        return [pickle.loads(each.numpy().data) for each in self._all_gather(padded)]

    def _all_gather(self, own: Tensor) -> list[Tensor]:
        found = [torch.empty_like(own) for _ in range(self._size)]
        self.backend.allgather([found], [own]).wait()
        return found


def _pickled(value: object) -> Tensor:
    return torch.frombuffer(bytearray(pickle.dumps(value)), dtype=torch.uint8)
