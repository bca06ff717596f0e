"""Tests examples/gradient_push.py against the paper's recursion in numpy: in the simulator, on real peers, and with a script."""

import json
import shutil
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
import torch

from examples import gradient_push
from grapevine.assembly.parts import make_shares
from grapevine.options.config import Config
from grapevine.sim.simulator import Simulation
from grapevine_topology.graph import Matrix
from tests.conftest import Grapevine
from tests.daemon.rig import PATIENT, Rig, config
from tests.daemon.tasks import NUM_SAMPLES, Linear
from tests.scripts.gossip.runs import check_same_model, run_local
from tests.scripts.machines import machines

PUSH = "examples.gradient_push:GradientPush"
#: Column-stochastic but not row-stochastic. It stays strongly connected without peer 3.
W = np.array([[0.4, 0.0, 0.3, 0.5], [0.4, 0.5, 0.0, 0.0], [0.2, 0.5, 0.5, 0.0], [0.0, 0.0, 0.2, 0.5]])


def settings(folder: Path, matrix: Matrix = W, scenario: str = "", **options: object) -> Config:
    """Return a run in which each batch is the peer's whole shard, so that its gradient has a closed form."""
    np.savetxt(graph := folder / "w.txt", matrix)
    (file := folder / "scenario.toml").write_text(scenario)
    run = {"closing": "barrier", "batch_size": NUM_SAMPLES // 4, "chunks": 1, "preset": PATIENT}
    run |= {"partition": "iid-fixed", **options}
    return config(algorithm=PUSH, topology=str(graph), scenario=str(file), **run)


def oracle(run: Config, matrices: list[Matrix]) -> tuple[Matrix, Matrix]:
    """Return the de-biased models [n, d] and the push-sum weights [n] after one round with each matrix."""
    data = Linear().train_data()
    shares: list[Any] = make_shares(run, Linear(), data)
    rows = np.array([[[*data[k][0].tolist(), 1, float(data[k][1])] for k in each] for each in shares])
    inputs, targets = rows[..., :-1], rows[..., -1]
    x, w = Simulation(run).models().double().numpy(), np.ones((4, 1))
    for matrix in matrices:
        errors = np.einsum("nsd,nd->ns", inputs, x / w) - targets
        gradients = 2 * (errors[..., None] * inputs).mean(1)
        x, w = matrix @ (x - run.lr * gradients), matrix @ w
    return x / w, w[:, 0]


def without(*edges: tuple[int, int]) -> Matrix:
    """Return W if the senders keep the shares of these edges."""
    matrix = W.copy()
    for i, j in edges:
        matrix[i, i], matrix[j, i] = W[j, i] + matrix[i, i], 0
    return matrix


def algorithms(simulation: Simulation) -> list[gradient_push.GradientPush]:
    return [cast(gradient_push.GradientPush, peer.algorithm) for peer in simulation.peers]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["none", "message", "peer"])
def test_the_simulator_follows_the_recursion(tmp_path: Path, fault: str) -> None:
    scenario = {"peer": "[[crash]]\npeer = 3\nat = 3.5", "message": "[network]\nlatency = '50ms'"}.get(fault, "")
    run = settings(
        tmp_path,
        scenario=scenario,
        chunk_seconds=1,
        max_rounds=8,
        algorithm_options={"min_weight": 0},
        quarantine=False,
    )
    simulation = Simulation(run, exact=True)
    matrices, live = [W] * 8, slice(3 if fault == "peer" else 4)
    if fault == "peer":
        matrices[3:] = [without((2, 3), (3, 0))] * 5
    if fault == "message":  # the link breaks while the vector of round 3 is in transit
        carrier: Any = simulation.peers[1].carrier
        receive = carrier._receive
        carrier._receive = lambda j, key, *rest: (
            simulation._cut([(0, 1)]) if (j, key[0]) == (0, 3) else receive(j, key, *rest)
        )
        matrices[3:] = [without((0, 1))] * 5
    simulation.run()
    assert simulation.failure is None
    models, weights = oracle(run, matrices)
    peers = algorithms(simulation)
    np.testing.assert_allclose([each.state.params.tolist() for each in peers[live]], models[live], atol=1e-4)
    np.testing.assert_allclose([each.weight for each in peers], weights, rtol=1e-5)
    assert sum(each.weight for each in peers) == pytest.approx(4)
    assert any(each.returned_weight.value for each in peers) is (fault != "none")


@pytest.mark.slow
def test_the_models_converge_to_the_unweighted_mean(tmp_path: Path) -> None:
    simulation = Simulation(settings(tmp_path, lr=1e-12, max_rounds=40, quarantine=False), exact=True)
    for number, each in enumerate(algorithms(simulation)):
        each.state.params.fill_(number)
    simulation.run()
    np.testing.assert_allclose(simulation.models().numpy(), 1.5, atol=1e-4)


@pytest.mark.slow
def test_a_peer_without_in_neighbors_does_not_diverge(tmp_path: Path) -> None:
    ring = (np.eye(4) + np.roll(np.eye(4), 1, 0)) / 2
    run = settings(tmp_path, ring, "[[crash]]\npeer = 3\nat = 3.5", chunk_seconds=1, max_rounds=170)
    (simulation := Simulation(run)).run()
    assert "no directed path is left from peer 1 to peer 0" in str(simulation.failure)
    assert algorithms(simulation)[0].drained_rounds.value > 150
    for each in algorithms(simulation)[:3]:
        assert (each.state.params[:6] - torch.arange(1, 7)).abs().max() < 1.5


def test_a_directed_edge_carries_one_model(tmp_path: Path) -> None:
    (simulation := Simulation(settings(tmp_path, task="timing"))).run()
    sent = [peer.bytes_sent / simulation.model_bytes() for peer in simulation.peers]
    assert sent == pytest.approx([20, 10, 20, 10], rel=0.01)


@pytest.mark.slow
async def test_real_peers_follow_the_recursion_across_a_resume(tmp_path: Path) -> None:
    for rounds in (3, 6):
        rig = Rig(settings(tmp_path, max_rounds=rounds, checkpoint=tmp_path / "saved"), over="grpc")
        await rig.run()
    assert rig.peers[0].runner.totals.first_round == 3
    models, weights = oracle(settings(tmp_path), [W] * 6)
    np.testing.assert_allclose([peer.runner.master.params.tolist() for peer in rig.peers], models, atol=1e-4)
    for peer, weight in zip(rig.peers, weights, strict=True):
        scrape, labels = peer.metrics.registry.get_sample_value, {"run": "grapevine", "peer": str(peer.peer)}
        assert scrape("grapevine_plugin_push_weight", labels) == pytest.approx(weight)
        assert scrape("grapevine_plugin_returned_weight_total", labels) == 0


def test_plan_shows_directed_graphs(grapevine: Grapevine, tmp_path: Path) -> None:
    facts = json.loads(grapevine("plan", "--json", "--topology", settings(tmp_path).topology).out)
    assert facts["push_sum_weights"] == pytest.approx(np.linalg.matrix_power(W, 100).sum(1))
    done = grapevine("plan", "--topology=examples.gradient_push:Exponential", "--topology-option=fan_out=2")
    assert "0->1 0->2 1->2" in done.out


@pytest.mark.slow
def test_the_documented_command(grapevine: Grapevine) -> None:
    words = str(gradient_push.__doc__).split("\n\n")[1].split()
    assert " ".join(words) in " ".join((Path(__file__).parents[2] / "docs/guides/plug-ins.md").read_text().split())
    done = grapevine(*(word for word in words[1:-1] if word != "\\"), "6")
    assert done.code == 0, done.err


@pytest.mark.slow
@pytest.mark.processes
def test_a_script_trains_on_a_directed_graph(tmp_path: Path) -> None:
    shutil.copy(gradient_push.__file__, tmp_path / "push.py")
    (tmp_path / "edges.txt").write_text("0 1\n0 2\n1 2\n2 0\n")
    options = (
        "--algorithm push:GradientPush --topology edges.txt --topology-option format=directed-edges --closing barrier"
    )
    with machines(tmp_path) as machine:
        check_same_model(run_local(machine, tmp_path, 3, options))
