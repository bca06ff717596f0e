"""Tests AD-PSGD in the simulator. Averaging in pairs must keep the mean of all models. No peer may wait for a slow or crashed one."""

from pathlib import Path

import pytest
import torch

from grapevine.gossip.core.round import RoundReport
from grapevine.options.config import Config
from grapevine.sim.driver import SimPeer
from grapevine.sim.simulator import Simulation
from tests.daemon.rig import config

NO_STEP = 1e-30  # a learning rate so small that only averaging changes the models


def play(**settings: object) -> Simulation:
    return Simulation(config(**{"algorithm": "ad-psgd", "chunk_seconds": 0.01, "max_rounds": 40, **settings}))


def scatter(run: Simulation) -> torch.Tensor:
    """Give each peer a different random model. Return the mean of all models."""
    run._params.copy_(torch.randn(run._params.shape, generator=torch.Generator().manual_seed(3)))
    return run._params.double().mean(0)


@pytest.mark.slow
@pytest.mark.parametrize(("topology", "peers"), [("ring", 5), ("star", 6)])
def test_averaging_keeps_the_mean_and_the_models_converge_to_it(topology: str, peers: int) -> None:
    run = play(topology=topology, peers=peers, lr=NO_STEP, straggler=("all=exp:1",), scenario="wan")
    mean = scatter(run)
    before = float((run._params.double() - mean).norm())
    run.run()
    assert torch.allclose(run.models().double().mean(0), mean, atol=1e-5)
    assert float((run.models().double() - mean).norm()) < 0.5 * before
    assert all(peer.round == 40 for peer in run.peers)


@pytest.mark.slow
def test_cuts_and_pauses_do_not_change_the_mean(tmp_path: Path) -> None:
    """Connections break in the middle of exchanges. Each exchange must count at both peers or at neither, because otherwise the mean would
    change."""
    cuts = "".join(
        f"[[partition]]\npeers = [{k % 6}]\nat = {0.31 * k + 0.1}\nuntil = {0.31 * k + 0.25}\n" for k in range(6)
    )
    file = tmp_path / "cuts.toml"
    file.write_text(f"straggler = ['3=pause:1s@1s/3s']\n[network]\nlatency = '8ms'\njitter = '4ms'\n{cuts}")
    run = play(topology="complete", peers=6, lr=NO_STEP, scenario=str(file), max_rounds=50)
    mean = scatter(run)
    run.run()
    assert sum(sum(peer.totals.edges_lost.values()) for peer in run.peers) > 10
    assert torch.allclose(run.models().double().mean(0), mean, atol=1e-5)


@pytest.mark.slow
def test_no_peer_waits_for_a_slow_one() -> None:
    """One of six peers is ten times slower. The others must compute as many gradients as without it."""
    rounds = []
    for straggler in ((), ("2=10x",)):
        run = play(task="timing", peers=6, topology="complete", straggler=straggler, max_rounds=None, max_seconds=3.0)
        run.run()
        rounds.append([peer.round for peer in run.peers])
    assert rounds[1][2] == pytest.approx(rounds[0][2] / 10, rel=0.2)
    for i in (0, 1, 3, 4, 5):
        assert rounds[1][i] == pytest.approx(rounds[0][i], rel=0.1)


@pytest.mark.slow
def test_peers_average_with_others_after_a_crash(tmp_path: Path) -> None:
    file = tmp_path / "crash.toml"
    file.write_text("[[crash]]\npeer = 3\nat = 0.5\n")
    run = play(task="timing", peers=5, topology="complete", scenario=str(file), max_rounds=60)
    run.run()
    assert run.failure is None
    assert [peer.round for peer in run.peers if peer.peer != 3] == [60] * 4
    assert run.event_queue.now < 60 * 0.04 * 1.3
    assert run.peers[4].totals.staleness, "other peers averaged with peer 4 while it computed"
    assert max(run.peers[4].totals.staleness) >= 1
    assert run.peers[0].totals.edges_lost["link_down"] > 3, "peer 0 chose the crashed peer several times"
    assert run.peers[0].algorithm._averagings >= 58  # type: ignore[attr-defined]


@pytest.mark.slow
def test_the_loss_decreases() -> None:
    run = play(peers=4, topology="ring", partition="iid-fixed", task="digits", lr=0.3, batch_size=16, max_rounds=40)
    run.run()
    assert run.curve[-1].loss < 0.6 * run.curve[0].loss
    assert run.curve[-1].consensus_distance < 0.5


@pytest.mark.slow
def test_no_peer_waits_for_one_that_has_finished() -> None:
    """Peers finish their rounds at different times. So a request can still be on its way to a peer that has just finished. Its sender must
    not wait for a reply."""
    for peers, topology in ((4, "ring"), (16, "exponential")):
        run = play(task="timing", peers=peers, topology=topology, max_rounds=10)
        run.run()
        assert run.event_queue.now < 10 * 0.04 * 2.5
        assert all("deadline" not in peer.totals.edges_lost for peer in run.peers)


class RecordingSimulation(Simulation):
    """A simulation that stores the reports of all rounds."""

    def __init__(self, config: Config) -> None:
        self.reports: list[RoundReport] = []
        super().__init__(config)

    def round_ended(self, peer: SimPeer, report: RoundReport) -> bool:
        self.reports.append(report)
        return super().round_ended(peer, report)


@pytest.mark.parametrize("algorithm", ["ad-psgd", "async-sgd"])
def test_the_measured_times_of_a_round_do_not_overlap(algorithm: str) -> None:
    topology = {"ad-psgd": "complete", "async-sgd": "star"}[algorithm]
    settings = {"algorithm": algorithm, "topology": topology, "task": "timing", "peers": 5, "scenario": "wan"}
    run = RecordingSimulation(config(**settings, max_rounds=20, straggler=("3=3x", "all=exp:1")))
    run.run()
    for report in run.reports:
        timing = report.timing
        parts = (timing.computing, timing.accumulating - timing.computing, timing.exchanging, timing.mixing)
        assert min(parts) >= -1e-9
        assert sum(parts) <= timing.total + 1e-9
