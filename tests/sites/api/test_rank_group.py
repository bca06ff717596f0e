"""The ranks of a site find each other on several nodes and after a restart, and wait as long as the script's own group."""

import ctypes
import os
import socket
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import count
from multiprocessing import Pipe
from pathlib import Path
from typing import Any, Final

import pytest
import torch
import torch.distributed as dist
from support import slow_links

from grapevine import Gossip
from grapevine.launch.addresses import free_address
from grapevine.sites.api.rank_group import Node, address_among, own_node, rendezvous
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.channel.connection import send
from grapevine.sites.channel.messages import SaveState
from grapevine.sites.core.daemon_connection import DaemonConnection
from tests.sites.api.groups import PATIENCE_SECONDS, StartGroup, flat, network, random_rows, rank, train_on

PATIENCE: Final = timedelta(seconds=PATIENCE_SECONDS)
DIST: Final[Any] = dist


def test_a_restart_reads_nothing_that_dead_ranks_have_left_in_the_store() -> None:
    store, prefixes = DIST.HashStore(), set[str]()
    for attempt, size in enumerate((3, 3, 2, 4)):
        nodes = [Node(f"node {number}", f"attempt {attempt}") for number in range(size)]
        with ThreadPoolExecutor(size) as ranks:
            started = [ranks.submit(rendezvous, store, n, size, nodes[n], PATIENCE) for n in reversed(range(size))]
        (prefix,) = {each.result()[0] for each in started}
        assert [each.result()[1] for each in started] == [nodes] * size
        assert prefix not in prefixes
        prefixes.add(prefix)
        for alone in (0, 1)[attempt % 2 :]:  # an attempt that dies halfway
            with pytest.raises(RuntimeError, match="not all ranks"):
                rendezvous(store, alone, 3, Node("dead", ""), timedelta())


def test_the_ranks_of_one_node_listen_only_on_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MASTER_ADDR", "127.0.1.1")
    assert address_among([own_node(DIST.HashStore())] * 2) == "127.0.0.1"


def _on_node(namespaces: Sequence[str], masters: Sequence[str]) -> list[int]:
    """The script's own group has connected already, as NCCL does without any variable."""
    libc, new_uts = ctypes.CDLL(None), 0x04000000
    with Path("/run/netns", namespaces[rank()]).open() as file:
        assert libc.setns(file.fileno(), 0) == 0 == libc.unshare(new_uts)
    socket.sethostname("localhost")
    del os.environ["GLOO_SOCKET_IFNAME"]
    os.environ["MASTER_ADDR"] = masters[rank()]
    return Ranks().all_gather(rank())


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(not slow_links.is_possible(), reason="needs root and iproute2")
def test_nodes_whose_names_are_loopback_need_no_variable(group: StartGroup) -> None:
    """Debian resolves the name of the master to 127.0.1.1 on its own node."""
    with slow_links.hosts(2, 0) as (first, second):
        namespaces, masters = [first[-1], first[-1], second[-1]], ["127.0.1.1", "127.0.1.1", slow_links.address(0)]
        assert group(3, _on_node, namespaces, masters).results() == [[0, 1, 2]] * 3


def test_each_wait_for_the_daemon_keeps_the_other_ranks_alive() -> None:
    own, of_daemon = Pipe()
    daemon, calls = DaemonConnection(own), count(1)
    daemon.on_wait = lambda: None if next(calls) % 2 else send(of_daemon, SaveState())
    with own, of_daemon:
        assert not daemon.has_message(0)
        assert daemon.has_message(PATIENCE_SECONDS)
        assert [daemon.receive(), daemon.receive()] == [SaveState()] * 2


def _set_timeout(seconds: float) -> None:
    dist.barrier()
    DIST.distributed_c10d._set_pg_timeout(timedelta(seconds=seconds))


def _with_frozen_rank(frozen: int) -> None:
    _set_timeout(5)
    ranks = Ranks()
    _set_timeout(PATIENCE_SECONDS)
    if rank() != frozen:
        with pytest.raises(RuntimeError, match="Timed out"):
            ranks.lead(lambda: None)
    dist.barrier()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("frozen", [1, pytest.param(0, marks=pytest.mark.nightly)])
def test_the_timeout_of_the_script_holds_for_a_frozen_rank(frozen: int, group: StartGroup) -> None:
    group(2, _with_frozen_rank, frozen).results()


def _waiting_site(address: str, algorithm: str, seconds: float) -> torch.Tensor:
    """The site without a group is late for the start, for a step and for the end."""
    optimizer = torch.optim.SGD((model := network("plain" if seconds else "ddp")).parameters(), 0.1)
    if not seconds:
        _set_timeout(10)
    time.sleep(seconds)
    with Gossip(model, optimizer, address, algorithm=algorithm, closing="barrier", peers=2, metrics_port=-1) as gossip:
        for step in gossip.steps(4):
            time.sleep(seconds * (step == 2))
            train_on(model, optimizer, random_rows(gossip.seed, step))
        time.sleep(seconds)
    return flat(model)


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
def test_a_wait_for_another_site_may_exceed_the_timeout_of_the_script(algorithm: str, group: StartGroup) -> None:
    address = free_address()
    sites = group(2, _waiting_site, address, algorithm, 0), group(0, _waiting_site, address, algorithm, 15)
    first, *others = (each for site in sites for each in site.results())
    assert all(torch.equal(first, each) for each in others)
