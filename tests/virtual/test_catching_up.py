"""Real peers in virtual time: a model that is far behind does not move the others, and is not in the final mean."""

import asyncio
from typing import Any

import pytest
import torch

from grapevine.gossip.core import catching_up
from tests.virtual.cluster import VirtualCluster
from tests.virtual.schedule import Fault
from tests.virtual.test_final_model import assert_mean, ended, running
from tests.virtual.trainer import in_virtual_time

#: Without training, only the mixing moves the models.
FROZEN: dict[str, Any] = {"algorithm": "dpsgd", "topology": "ring", "peers": 3, "lr": 1e-9, "max_rounds": 55}
#: The distance of an old model in each element. The outlier check would refuse it.
OFFSET = 20.0


@pytest.fixture(autouse=True)
def short_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catching_up, "FAR_STEPS", 8)
    monkeypatch.setattr(catching_up, "SETTLING_STEPS", 4)


async def suspend(cluster: VirtualCluster, *ids: int, seconds: float = 6.5) -> None:
    """Suspend these peers, and move their models away meanwhile."""
    pauses = asyncio.gather(*(cluster.inject(Fault(at=1.1, kind="pause", peer=i, seconds=seconds)) for i in ids))
    await asyncio.sleep(5.0)
    for i in ids:
        cluster.current[i].peer.runner.master.params.add_(OFFSET)
    await pauses


def were_behind(cluster: VirtualCluster) -> list[int]:
    return [i for i, each in cluster.current.items() if each.peer.control.coordination.members.own.gives_from]


NIGHTLY: list[dict[str, Any]] = [
    {"mixing_order": "mix-first"},
    {"mixing_order": "step-first", "wire_dtype": "bf16"},
    {"wire_dtype": "int8"},
    {"wire_dtype": "top-k:0.25", "max_rounds": 100},
    {"optimizer": "adam", "mix_gradients": True},
    {"closing": "quorum"},
    {"max_staleness": 0, "local_steps": 2, "mixing_order": "mix-first"},
    {"algorithm": "matcha"},
    {"algorithm": "choco-sgd"},
    {"algorithm": "qg-dsgdm"},
    {"algorithm": "gradient-tracking"},
    {"algorithm": "al-dsgd", "max_rounds": 60},
    {"algorithm": "noloco", "topology": "complete", "local_steps": 2},
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{"peers": 4}, {"closing": "barrier"}, *(pytest.param(each, marks=pytest.mark.nightly) for each in NIGHTLY)],
    ids=str,
)
@in_virtual_time
async def test_woken_peers_take_but_do_not_give(options: dict[str, Any]) -> None:
    async with running(None, **FROZEN | options) as cluster:
        start, sleepers = cluster.current[0].peer.runner.master.params.clone(), [*range(2, cluster.num_peers)]
        await suspend(cluster, *sleepers, seconds=6.5 * options.get("local_steps", 1))
        peers = await ended(cluster, seconds=60)
        assert were_behind(cluster) == sleepers
        assert peers[0].outcome is not None
        assert peers[0].outcome.num_peers == len(peers)
        for each in peers:
            torch.testing.assert_close(each.runner.master.params, start, rtol=0, atol=OFFSET / 200)


@pytest.mark.slow
@pytest.mark.parametrize(
    "limit", [{}, pytest.param({"max_rounds": None, "max_seconds": 9.5}, marks=pytest.mark.nightly)], ids=str
)
@in_virtual_time
async def test_the_final_mean_leaves_out_a_peer_that_has_not_caught_up(limit: dict[str, Any]) -> None:
    async with running(None, **FROZEN | limit | {"wire_dtype": "top-k:0.01"}) as cluster:
        await suspend(cluster, 0)
        assert_mean((await ended(cluster))[1:])


@pytest.mark.slow
@in_virtual_time
async def test_the_slower_half_of_a_partition_is_not_behind() -> None:
    async with running(None, **FROZEN | {"peers": 4, "straggler": ["2=3x", "3=3x"]}) as cluster:
        await asyncio.sleep(1.0)
        await asyncio.gather(*(cluster._cut(i, [2, 3], 7.0) for i in (0, 1)))
        assert cluster.current[0].peer.control.round > cluster.current[2].peer.control.round + 12
        await ended(cluster)
        assert not were_behind(cluster)
