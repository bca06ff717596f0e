"""Tests examples/gradient_push.py on real peers in virtual time, with Non-blocking SGD, a straggler and a fault."""

import asyncio
from typing import cast

import pytest
import torch

from examples.gradient_push import GradientPush
from tests.daemon.tasks import NUM_INPUTS
from tests.virtual.schedule import Fault
from tests.virtual.test_faulty_peer import named_by
from tests.virtual.test_links import num_dropped, training
from tests.virtual.trainer import in_virtual_time

PUSH = {"algorithm": "examples.gradient_push:GradientPush", "topology": "examples.gradient_push:Exponential"}


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["cut", "pause", "kill"])
@in_virtual_time
async def test_the_peers_converge_after_a_fault(kind: str) -> None:
    async with training(4, lr=0.08, straggler="0=2x", **PUSH) as cluster:
        await cluster.inject(Fault(at=0.4, kind=kind, peer=1, other=2, seconds=20))
        await asyncio.sleep(25)
        assert num_dropped(cluster)
        peers = [daemon.peer for daemon in cluster.current.values()]
        weights = [cast(GradientPush, peer.parts.algorithm).weight for peer in peers]
        assert weights == pytest.approx([1] * 4, rel=1e-4)
        for peer in peers:
            assert named_by(peer) == []
            assert (peer.runner.master.params[:-1] - torch.arange(1, NUM_INPUTS + 1)).abs().max() < 0.5
