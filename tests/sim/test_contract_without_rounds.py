"""Tests the requirements for all algorithms whose peers have no common rounds: async-sgd, ad-psgd and relay.

New algorithms are tested automatically.

The tests run each algorithm in the simulator, on its default topology. tests/gossip/test_contract.py tests the
algorithms with rounds.
"""

from pathlib import Path

import pytest
import torch
from torch import Tensor

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.core.algorithm import Algorithm
from grapevine.gossip.core.coordination import Status
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import ExitCode
from tests.daemon.rig import TASK, config

WITHOUT_ROUNDS = [kind for kind in ALGORITHMS.values() if not (kind.has_rounds or kind.shares_batches)]
#: The algorithms without rounds in which two peers exchange vectors. Relay is not among them, because each peer broadcasts its changes.
EXCHANGING = [algorithm for algorithm in WITHOUT_ROUNDS if algorithm.name != "relay"]
every_algorithm = pytest.mark.parametrize("algorithm", WITHOUT_ROUNDS, ids=lambda algorithm: algorithm.name)

N, HURT = 6, 3  # the number of peers, and the peer that the tests disturb; it is not the parameter server
CHUNK = 0.04  # seconds of a chunk; a batch has 4 chunks
SECONDS = 5.0
ALONE = SECONDS / (4 * CHUNK)  # how many rounds an undisturbed peer finishes
NO_STEP = 1e-30  # a learning rate so small that only averaging changes the models
SILENT = "straggler = ['3=pause:2s@1s']\n[[partition]]\npeers = [3]\nat = 1\nuntil = 3\n"


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)


def make(tmp_path: Path, algorithm: type[Algorithm], scenario: str = "", **options: object) -> Simulation:
    file = tmp_path / "scenario.toml"
    file.write_text(scenario)
    small: dict[str, object] = {"peers": N, "chunk_seconds": CHUNK, "max_rounds": None, "max_seconds": SECONDS}
    if algorithm in EXCHANGING:  # relay sends changes, which need a model
        small["task"] = "timing"
    return Simulation(config(**{**small, "algorithm": algorithm.name, **options, "scenario": str(file)}))


def computing(algorithm: type[Algorithm]) -> range:
    """Return the peers that compute gradients. A parameter server computes none."""
    return range(int(algorithm.has_parameter_server), N)


def scatter(run: Simulation) -> Tensor:
    """Give each peer a different random model. Return all models [n, d]."""
    run._params.copy_(torch.randn(run._params.shape, generator=torch.Generator().manual_seed(3)))
    return run._params.clone()


def assert_all_samples_are_accounted_for(run: Simulation) -> None:
    for summary in run.summaries():
        names = ("", "_redone", "_nonfinite", "_dropped", "_abandoned")
        fates = [summary[f"samples{name}"] for name in names]
        assert summary["samples_started"] == sum(fates), summary  # type: ignore[arg-type]


@pytest.mark.slow
@every_algorithm
def test_all_samples_are_accounted_for_and_times_are_in_order(tmp_path: Path, algorithm: type[Algorithm]) -> None:
    slow = "straggler = ['0=6x', '1=exp:1', '2=chunk-exp:1', '3=pause:0.3s@0.3s/1s']\n[network]\nlatency = '20ms'\njitter = '5ms'\n"
    run = make(tmp_path, algorithm, slow, max_rounds=10, max_seconds=None, task=TASK)
    run.run()
    assert run.failure is None
    assert run.stop_reason == "10 rounds are done"
    ends = run.peers[:1] if algorithm.has_parameter_server else run.peers
    assert all(peer.round == 10 for peer in ends)
    assert_all_samples_are_accounted_for(run)
    for summary in run.summaries():
        assert summary["samples_redone"] == 0
        for begin, computed, closed, end in summary["timeline"]:  # type: ignore[attr-defined]
            assert begin <= computed + 1e-9
            assert computed <= closed + 1e-9
            assert closed <= end + 1e-9
    assert all(run.peers[i].totals.samples > 0 for i in computing(algorithm))
    assert run.models().isfinite().all()


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", EXCHANGING, ids=lambda algorithm: algorithm.name)
def test_averaging_keeps_the_mean_if_the_algorithm_declares_it(tmp_path: Path, algorithm: type[Algorithm]) -> None:
    run = make(tmp_path, algorithm, f"{SILENT}[network]\nlatency = '8ms'\njitter = '4ms'\n", lr=NO_STEP, task=TASK)
    start = scatter(run)
    run.run()
    models = run.models()
    if algorithm.has_parameter_server:
        assert all(torch.equal(row, start[0]) for row in models), "all peers have the model of the parameter server"
        return
    assert torch.allclose(models.double().mean(0), start.double().mean(0), atol=1e-5) is algorithm.keeps_mean
    apart = [float((rows - rows.mean(0)).norm()) for rows in (start, models)]
    assert apart[1] < 0.5 * apart[0]


@pytest.mark.slow
@every_algorithm
def test_a_crashed_peer_does_not_delay_the_others(tmp_path: Path, algorithm: type[Algorithm]) -> None:
    run = make(tmp_path, algorithm, f"[[crash]]\npeer = {HURT}\nat = 1\n")
    run.run()
    assert run.failure is None
    assert run.peers[HURT].round <= 0.25 * ALONE
    for i in computing(algorithm):
        assert i == HURT or run.peers[i].round >= 0.9 * ALONE, "no peer waits for the crashed one"
        assert run.peers[i].totals.lost_by_neighbor.keys() <= {HURT}
    assert algorithm not in EXCHANGING or any(HURT in peer.totals.lost_by_neighbor for peer in run.peers)
    assert_all_samples_are_accounted_for(run)


@pytest.mark.parametrize(
    "algorithm", [a for a in WITHOUT_ROUNDS if a.has_parameter_server], ids=lambda algorithm: algorithm.name
)
def test_a_crash_of_the_parameter_server_ends_the_run_with_an_error(tmp_path: Path, algorithm: type[Algorithm]) -> None:
    run = make(tmp_path, algorithm, "[[crash]]\npeer = 0\nat = 1\n")
    run.run()
    assert run.failure is not None
    assert run.failure.code is ExitCode.LOST
    assert f"{algorithm.name} needs its parameter server" in run.failure.message
    assert run.event_queue.now < 2


@pytest.mark.slow
@every_algorithm
def test_a_peer_that_pauses_does_not_delay_the_others_and_continues(tmp_path: Path, algorithm: type[Algorithm]) -> None:
    run = make(tmp_path, algorithm, "straggler = ['3=pause:2s@1s']\n")
    run.run()
    for i in computing(algorithm):
        batches = run.peers[i].totals.samples / run.config.batch_size
        assert batches == pytest.approx(ALONE * (1 - 2 / SECONDS * (i == HURT)), rel=0.1)
        assert not run.peers[i].totals.edges_lost
    assert_all_samples_are_accounted_for(run)


@pytest.mark.slow
@every_algorithm
def test_a_suspended_peer_takes_part_again_when_it_continues(tmp_path: Path, algorithm: type[Algorithm]) -> None:
    """The run takes 5 seconds. Peer 3 stands still once, for 2 seconds. A peer that has an exchange with peer 3 at that time may also wait
    for 2 seconds."""
    run = make(tmp_path, algorithm, SILENT)
    run.run()
    assert run.failure is None
    for i in computing(algorithm):
        assert run.peers[i].round >= 0.5 * ALONE
    assert run.peers[HURT].round >= 2 * ALONE / SECONDS, "it finished rounds after the suspension too"
    others = [peer for i, peer in enumerate(run.peers) if i != HURT]
    assert all(
        peer.coordination.status(HURT) is not Status.SUSPECT for peer in others if HURT in run.linked_peers(peer.peer)
    )
    assert_all_samples_are_accounted_for(run)
