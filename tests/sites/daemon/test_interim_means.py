"""Tests the means that scripts request inside their loops, with links in memory."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import cast

import pytest
import torch

from grapevine.daemon.piece_streams import PIECE, WINDOW
from grapevine.members.loop_progress import LoopProgress
from grapevine.sites.daemon.interim_means import GRACE_SECONDS, InterimMeans, Replica
from tests.daemon.test_mean_model import LATENCY, SIZE, Network
from tests.virtual.trainer import in_virtual_time


@dataclass
class Script:
    model: torch.Tensor
    steps: int
    is_mixing: bool = False

    async def copy(self) -> torch.Tensor:
        return self.model.clone()


@asynccontextmanager
async def running(network: Network, *steps: int) -> AsyncIterator[tuple[list[InterimMeans], list[Script]]]:
    loops = dict.fromkeys(range(len(steps)), LoopProgress())

    def deliver(peer: int, wants_mean: int) -> None:
        loops[peer] = LoopProgress(wants_mean=wants_mean)
        peers[0].changed.set()

    def publish(peer: int, wants_mean: int) -> None:
        asyncio.get_running_loop().call_later(5 * LATENCY, deliver, peer, wants_mean)

    scripts = [*map(Script, network.models, steps, strict=False)]
    peers = [
        InterimMeans(j, network.peers[j], cast(Replica, scripts[j]), loops.copy, partial(publish, j), 3) for j in loops
    ]
    for means, peer in zip(network.peers, peers, strict=False):
        means.interim = peer.summand
    tasks = [asyncio.create_task(each.run()) for each in peers]
    yield peers, scripts
    for task in tasks:
        assert task.cancel()
    await asyncio.sleep(1000)


@in_virtual_time
async def test_scripts_at_the_same_step_share_one_mean() -> None:
    async with running(network := Network("ring", 4), 9, 10, 10, 8) as (peers, _):
        expected = network.models.mean(0)
        means = [*await asyncio.gather(peers[1].get(10, 10), peers[2].get(10, 10))]
        await asyncio.sleep(60)
        network.models += 1
        means += [await peers[j].get(10, 10) for j in (0, 3)]
        torch.testing.assert_close(means, [expected] * 4)
        assert max(network.num_bytes.values()) < 1.01 * 4 * SIZE


@in_virtual_time
async def test_a_straggler_delays_no_mean_and_later_gets_a_new_one() -> None:
    async with running(network := Network("ring", 3), 20, 100, 100) as (peers, scripts):
        torch.testing.assert_close(await peers[1].get(100, GRACE_SECONDS / 2), network.models.mean(0))
        network.models += 1
        scripts[0].steps = 100
        torch.testing.assert_close(await peers[0].get(100, 10), network.models.mean(0))


@pytest.mark.slow
@in_virtual_time
async def test_a_mean_that_times_out_frees_its_slow_link() -> None:
    async with running(network := Network("star", 3, 4 * WINDOW * PIECE), 5, 5, 5) as (peers, _):
        network.piece_seconds[1, 0] = 5.0
        assert await peers[2].get(5, 10) is None
        await asyncio.sleep(1000)
        assert network.num_bytes[1, 0] < 4 * PIECE * (WINDOW + 4)
        network.piece_seconds.clear()
        torch.testing.assert_close(await peers[2].get(5, 10), network.models.mean(0))


@in_virtual_time
async def test_quarantined_peers_receive_both_kinds_of_mean_but_do_not_contribute() -> None:
    async with running(network := Network("ring", 5), *[5] * 5) as (peers, _):
        network.models[[0, 2]], network.peers[0].quarantined = torch.nan, lambda: (0, 2)
        means = await asyncio.gather(network.peers[0].compute(range(1, 5), 0), *(each.get(5, 10) for each in peers))
        means += [each.received for each in network.peers]
        torch.testing.assert_close(means, [network.models[[1, 3, 4]].mean(0)] * 11)


@in_virtual_time
async def test_the_end_of_the_run_ends_the_wait_for_a_mean() -> None:
    async with running(Network("ring", 2), 5, 5) as (peers, _):
        now = asyncio.get_running_loop().time
        began = now()
        assert await peers[1].get(100, 600, unless=lambda: now() > began + 5) is None
        assert now() < began + 10
