"""Tests rounds in which each peer computes its batch in one pass."""

import pytest
import torch

from grapevine.gossip.core.round import RoundReport
from grapevine.options.config import Config
from grapevine.sim.driver import SimPeer
from grapevine.sim.simulator import Simulation
from tests.daemon.rig import Rig, config
from tests.virtual.trainer import in_virtual_time

pytestmark = pytest.mark.slow

NEARLY_EQUAL = ("1=1.02x", "2=1.04x", "3=1.06x")


def one_pass(**options: object) -> Config:
    return config(**{"peers": 4, "chunks": 1, "chunk_seconds": 0.1, "max_rounds": 100, **options})


class Run(Simulation):
    def __init__(self, **options: object) -> None:
        super().__init__(one_pass(**options))
        self.reports: list[RoundReport] = []
        self.run()

    def round_ended(self, peer: SimPeer, report: RoundReport) -> bool:
        self.reports.append(report)
        return super().round_ended(peer, report)


@pytest.mark.parametrize("algorithm", ["dpsgd", "matcha", "ring-all-reduce", "sync-sgd"])
@pytest.mark.parametrize("straggler", [NEARLY_EQUAL, ("all=exp:0.1",)])
def test_nearly_equal_peers_have_one_fresh_batch_each_in_a_round(algorithm: str, straggler: tuple[str, ...]) -> None:
    run = Run(task="timing", algorithm=algorithm, straggler=straggler)
    staleness = [each for report in run.reports for each in report.staleness]
    assert len(staleness) >= 0.95 * 100 * run.config.num_computing
    assert staleness.count(0) >= 0.85 * len(staleness)


@pytest.mark.parametrize(
    ("algorithm", "straggler"),
    [
        ("ring-all-reduce", "0=4.3x"),
        *(("dpsgd", each) for each in ("0=4.3x", "all=exp:1", "all=pareto:2", "all=bimodal:0.1,10")),
    ],
)
def test_stragglers_neither_add_rounds_nor_make_devices_idle(algorithm: str, straggler: str) -> None:
    order = {"mixing_order": "mix-first"} if algorithm == "dpsgd" else {}
    run = Run(task="timing", algorithm=algorithm, straggler=(straggler,), **order)
    assert run.event_queue.now >= 9.99
    assert all(peer.device.seconds_computing >= 0.98 * peer.ended_at for peer in run.peers)


@pytest.mark.parametrize(
    ("straggler", "busy"), [("0=4.3x", 0.97), ("all=exp:1", 0.9), ("all=pareto:2", 0.9), ("all=bimodal:0.1,10", 0.89)]
)
def test_stepping_first_waits_only_for_peers_that_usually_keep_pace(straggler: str, busy: float) -> None:
    run = Run(task="timing", straggler=(straggler,))
    assert run.event_queue.now >= 9.99
    assert all(peer.device.seconds_computing >= busy * peer.ended_at for peer in run.peers)


@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce", "sync-sgd"])
def test_two_batches_in_a_round_count_twice(algorithm: str) -> None:
    """All batches are full, so both weightings must give the same models."""
    options = {"algorithm": algorithm, "straggler": ("all=exp:1",), "max_rounds": 30, "eval_every": 100.0}
    by_peers, by_samples = (Run(weighting=weighting, lr=0.01, **options) for weighting in ("peers", "samples"))
    assert any(report.num_chunks == 2 for report in by_peers.reports)
    torch.testing.assert_close(by_peers.models(), by_samples.models())


@in_virtual_time
async def test_real_peers_finish_their_pass_before_they_close_the_round() -> None:
    summaries = await Rig(one_pass(algorithm="dpsgd", straggler=NEARLY_EQUAL, max_rounds=10)).run()
    assert [summary.finished_fraction for summary in summaries] == [1.0] * 4
