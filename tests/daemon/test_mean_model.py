"""Tests the mean of all models on graphs, with links in memory."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from functools import partial
from typing import cast

import pytest
import torch

from grapevine.daemon.mean_model import PIECE, PREFIX, MeanModel
from grapevine.transport.base import Transport
from grapevine_topology import build

SIZE = 2 * PIECE + 5


class Network:
    def __init__(self, topology: str, num_peers: int) -> None:
        graph = build(topology, num_peers, seed=1)
        self.links = [set(graph.neighbors(peer)) for peer in range(num_peers)]
        self.models = torch.randn(num_peers, SIZE, generator=torch.Generator().manual_seed(0))
        self.peers = [
            MeanModel(peer, SIZE, cast(Transport, Links(self, peer)), partial(self.read, peer), 60.0)
            for peer in range(num_peers)
        ]
        self.num_bytes = Counter[tuple[int, int]]()

    async def read(self, peer: int, place: slice, round: int) -> torch.Tensor:
        return self.models[peer, place].clone()

    def deliver(self, sender: int, receiver: int, data: bytes) -> None:
        if receiver in self.links[sender]:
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
        asyncio.get_running_loop().call_soon(self._network.deliver, self._peer, peer, data)


@pytest.mark.parametrize("topology", ["ring", "star", "complete", "erdos-renyi"])
async def test_all_get_the_mean_and_a_link_carries_one_model_in_each_direction(topology: str) -> None:
    network = Network(topology, 7)
    mean = await network.peers[0].compute(range(1, 7), 0)
    torch.testing.assert_close(mean, network.models.mean(0))
    assert all(each.received is not None and each.received.equal(mean) for each in network.peers)
    assert max(network.num_bytes.values()) < 1.01 * 4 * SIZE


@pytest.mark.parametrize("turns", range(2, 50, 6))
async def test_a_peer_that_is_lost_meanwhile_is_at_most_missing_in_the_mean(turns: int) -> None:
    network = Network("ring", 5)
    computing = asyncio.create_task(network.peers[0].compute(range(1, 5), 0))
    for _ in range(turns):
        await asyncio.sleep(0)
    network.lose(2)
    mean = await computing
    choices = network.models.mean(0), network.models[[0, 1, 3, 4]].mean(0)
    for start in range(0, SIZE, PIECE):
        assert any(
            torch.allclose(mean[start : start + PIECE], each[start : start + PIECE], atol=1e-6) for each in choices
        )
    assert all(network.peers[j].received is not None and mean.equal(network.peers[j].received) for j in (1, 3, 4))  # type: ignore[arg-type]


async def test_a_late_peer_fetches_the_mean_from_a_neighbor() -> None:
    network = Network("ring", 3)
    network.peers[1].mean = network.models[1]
    assert (await network.peers[0].fetch(1)).equal(network.models[1])


async def test_damaged_messages_raise_no_error() -> None:
    network, chance = Network("ring", 3), random.Random(0)
    valid = b'[0,[1,"put",%d,0,[2]]]\n' % (2 * PIECE) + bytes(20)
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
