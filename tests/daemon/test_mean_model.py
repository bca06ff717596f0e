"""Tests the mean of all models on graphs, with links in memory."""

import asyncio
import random
from collections import Counter, defaultdict
from functools import partial
from typing import cast

import pytest
import torch

from grapevine.daemon.mean_model import MeanModel, spanning_tree
from grapevine.daemon.piece_streams import MAX_STREAMS, PIECE, PREFIX, WINDOW
from grapevine.transport.base import Transport
from grapevine_topology import build
from tests.virtual.trainer import in_virtual_time

SIZE = 2 * PIECE + 5
LATENCY = 0.02


class Network:
    def __init__(self, topology: str, num_peers: int, size: int = SIZE) -> None:
        graph = build(topology, num_peers, seed=1)
        self.links = [set(graph.neighbors(peer)) for peer in range(num_peers)]
        self.models = torch.randn(num_peers, size, generator=torch.Generator().manual_seed(0))
        self.weights = torch.ones(num_peers)
        self.peers = [self.mean_model(peer, size) for peer in range(num_peers)]
        self.num_bytes = Counter[tuple[int, int]]()
        self.piece_seconds = defaultdict[tuple[int, int], float](float)
        self.free_at = defaultdict[tuple[int, int], float](float)
        self.silent: set[int] = set()
        self.most_queued = 0.0

    def mean_model(self, peer: int, size: int) -> MeanModel:
        links = cast(Transport, Links(self, peer))
        return MeanModel(peer, size, links, partial(self.read, peer), 60.0, weight=lambda: float(self.weights[peer]))

    def have(self, mean: torch.Tensor, *peers: int) -> bool:
        return all((own := self.peers[j].received) is not None and own.equal(mean) for j in peers)

    async def read(self, peer: int, place: slice, round: int) -> torch.Tensor:
        return self.models[peer, place].clone()

    def deliver(self, sender: int, receiver: int, data: bytes) -> None:
        if receiver in self.links[sender] and not self.silent & {sender, receiver}:
            self.num_bytes[sender, receiver] += len(data)
            assert self.peers[receiver].receive(sender, data) == ""

    def lose(self, peer: int) -> None:
        for neighbor in [*self.links[peer]]:
            for one, other in (peer, neighbor), (neighbor, peer):
                self.links[one].remove(other)
                self.peers[one].link_down(other)


class Links:
    def __init__(self, network: Network, peer: int) -> None:
        self._network, self._peer = network, peer

    def linked(self) -> set[int]:
        return self._network.links[self._peer]

    def send(self, peer: int, data: bytes) -> None:
        network, ends, loop = self._network, (self._peer, peer), asyncio.get_running_loop()
        seconds = 1e-6 + network.piece_seconds[ends] * len(data) / (4 * PIECE)
        network.free_at[ends] = max(network.free_at[ends], loop.time()) + seconds
        network.most_queued = max(network.most_queued, network.free_at[ends] - loop.time())
        loop.call_at(network.free_at[ends] + LATENCY, network.deliver, *ends, data)


@pytest.mark.parametrize("topology", ["ring", "star", "complete", "erdos-renyi"])
@in_virtual_time
async def test_all_get_the_mean_and_a_link_carries_one_model_in_each_direction(topology: str) -> None:
    network = Network(topology, 7)
    mean = await network.peers[0].compute(range(1, 7), 0)
    torch.testing.assert_close(mean, network.models.mean(0))
    assert all(each.received is not None and each.received.equal(mean) for each in network.peers)
    assert max(network.num_bytes.values()) < 1.01 * 4 * SIZE


@pytest.mark.parametrize("quarantined", [(), (0,), (1, 3)])
@in_virtual_time
async def test_each_healthy_model_has_its_weight(quarantined: tuple[int, ...]) -> None:
    network = Network("ring", 5, size=9)
    network.weights = torch.tensor([0.5, 5.0, 1e-6, 1.0, 2.0])
    network.peers[0].quarantined = lambda: quarantined
    mean = await network.peers[0].compute(range(1, 5), 0)
    healthy = [j for j in range(5) if j not in quarantined]
    weights = network.weights[healthy]
    torch.testing.assert_close(mean, weights @ network.models[healthy] / weights.sum())
    assert network.have(mean, *range(5))


@in_virtual_time
async def test_only_the_named_peers_take_part() -> None:
    network, named = Network("complete", 9, size=9), [1, 2, 5, 7]
    mean = await network.peers[2].compute([1, 5, 7], 0)
    torch.testing.assert_close(mean, network.models[named].mean(0))
    assert {peer for link in network.num_bytes for peer in link} == {*named}


@in_virtual_time
async def test_the_request_of_a_survey_does_not_grow_with_the_cluster() -> None:
    """It is flooded, and most links carry nothing else."""
    least = []
    for num_peers in (12, 60):
        network = Network("torus", num_peers, size=1)
        await network.peers[0].gather(range(1, num_peers), torch.zeros(0))
        least.append(min(network.num_bytes.values()))
    assert least[1] < 1.1 * least[0]


@in_virtual_time
async def test_a_peer_with_a_negative_weight_is_left_out() -> None:
    network = Network("star", 4, size=9)
    network.weights[2] = -1.0
    mean = await network.peers[0].compute(range(1, 4), 0)
    torch.testing.assert_close(mean, network.models[[0, 1, 3]].mean(0))


@pytest.mark.slow
@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("hops", range(0, 18, 2))
@in_virtual_time
async def test_a_peer_that_is_lost_meanwhile_is_in_all_pieces_or_in_none(hops: int, is_silent: bool) -> None:
    network = Network("ring", 5)
    computing = asyncio.create_task(network.peers[0].compute(range(1, 5), 0))
    await asyncio.sleep(hops * LATENCY)
    (network.silent.add if is_silent else network.lose)(1)
    mean = await computing
    models = network.models[[0, 2, 3, 4]] if network.peers[0].num_left_out else network.models
    torch.testing.assert_close(mean, models.mean(0))
    assert network.have(mean, 2, 3, 4)
    await asyncio.sleep(200)
    assert not any(each.uses(j) for each in network.peers for j in range(5))


@in_virtual_time
async def test_a_peer_that_breaks_each_attempt_is_left_out() -> None:
    network = Network("ring", 5)
    network.peers[2] = network.mean_model(2, 7)
    mean = await network.peers[0].compute(range(1, 5), 0)
    torch.testing.assert_close(mean, network.models[[0, 1, 3, 4]].mean(0))


@pytest.mark.slow
@in_virtual_time
async def test_a_window_takes_one_round_trip_of_a_link_however_deep_the_tree_is() -> None:
    now, seconds = asyncio.get_running_loop().time, []
    for windows in (1, 3):
        began = now()
        await Network("ring", 8, windows * WINDOW * PIECE).peers[0].compute(range(1, 8), 0)
        seconds.append(now() - began)
    assert seconds[1] - seconds[0] == pytest.approx(2 * 2 * LATENCY, rel=0.05)


@pytest.mark.slow
@in_virtual_time
async def test_a_slow_link_causes_no_timeout_and_no_long_queue_and_changes_no_bit() -> None:
    slow, fast = (Network("ring", 5, 3 * WINDOW * PIECE) for _ in range(2))
    slow.piece_seconds[1, 2] = slow.piece_seconds[2, 1] = 40.0
    mean = await slow.peers[0].compute(range(1, 5), 0)
    assert slow.have(await fast.peers[0].compute(range(1, 5), 0), *range(5))
    slow.peers[1].mean = -mean
    assert (await slow.peers[2].fetch(1)).equal(-mean)
    assert slow.most_queued < 40.0 * (WINDOW + 1)
    await asyncio.sleep(1)


def test_the_tree_of_a_complete_graph_is_binary() -> None:
    assert spanning_tree(0, dict.fromkeys(range(31), range(31))) == tuple(((j - 1) // 2, j) for j in range(1, 31))


@in_virtual_time
async def test_a_neighbor_cannot_fill_the_memory() -> None:
    peer = Network("ring", 3).peers[0]
    answers = [peer.receive(1, PREFIX + b'[0,[%d,"fetch",0,[]]]\n' % number) for number in range(MAX_STREAMS + 1)]
    assert answers == [""] * MAX_STREAMS + ["it sent too many requests"]
    answers = [peer.receive(1, PREFIX + b'[0,[0,"data",0,[]]]\n1234') for _ in range(WINDOW + 1)]
    assert answers == [""] * WINDOW + ["it sent too many pieces of a model"]
    await asyncio.sleep(1)


@in_virtual_time
async def test_a_late_peer_fetches_the_mean_from_a_neighbor() -> None:
    network = Network("ring", 3)
    network.peers[1].mean = network.models[1]
    assert (await network.peers[0].fetch(1)).equal(network.models[1])
    await asyncio.sleep(1)


@in_virtual_time
async def test_damaged_messages_raise_no_error() -> None:
    network, chance = Network("ring", 3), random.Random(0)
    valid = b'[0,[0,"reduce",0,[[0,2]]]]\n' + bytes(20)
    assert network.peers[0].receive(1, PREFIX + valid) == ""
    answers = set()
    for _ in range(300):
        data = bytearray(valid[: chance.randint(1, len(valid) + 20)])
        data[chance.randrange(len(data))] = chance.choice(b'0159-[],"\n\xff')
        answers.add(network.peers[0].receive(1, PREFIX + data))
        await asyncio.sleep(0)
    assert {"it sent an invalid message", "it sent an invalid piece of a model"} <= answers
    for each in network.peers:
        each.close()
    await asyncio.sleep(200)
