"""Tests that the simulator and the daemon give exactly the same models for the same options.

The tests use algorithms with common rounds. Without rounds, the result depends on the order in which messages arrive in reality. This order
is fixed only with two peers, which tests/daemon/test_parameter_server.py tests.
"""

from typing import cast

import pytest
import torch
from torch import Tensor

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.algorithms.dpsgd import DPSGD
from grapevine.gossip.core.algorithm import Algorithm, RoundGenerator
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.options.config import Config
from grapevine.sim.simulator import Simulation
from grapevine.tasks.parts import warm_up
from grapevine.training.task import BUILT_IN
from grapevine_topology import RoundPlan
from tests.daemon.rig import PATIENT, Rig, config

pytestmark = pytest.mark.slow


async def run_both(settings: Config) -> tuple[Tensor, list[PeerSummary]]:
    """Run the daemon and the simulator, and check that models and statistics are equal. Return the models [n, d] and the summaries of the
    daemon."""
    rig = Rig(settings).build()
    if settings.task not in BUILT_IN:
        for peer in rig.peers:
            warm_up(settings, peer.parts)
    real = await rig.run()
    simulated = Simulation(settings, exact=True)
    simulated.run()
    models = torch.stack([peer.runner.master.params for peer in rig.peers])
    assert torch.equal(simulated.models(), models)
    for simulated_summary, summary in zip(simulated.summaries(), real, strict=True):
        assert simulated_summary["rounds"] == summary.rounds
        assert simulated_summary["samples"] == summary.samples
        assert simulated_summary["rounds_by_reason"] == summary.rounds_by_reason
        assert simulated_summary["edges_lost"] == summary.edges_lost
    return models, real


@pytest.mark.parametrize("chunks", [0, 4])
async def test_a_loss_that_depends_on_the_split_has_the_same_bits_as_in_the_daemon(chunks: int) -> None:
    await run_both(
        config(task="tests.training.chunks.split_tasks:ClassWeights", chunks=chunks, closing="barrier", peers=2)
    )


async def test_uneven_chunks_of_padded_tokens_have_the_same_bits_as_in_the_daemon() -> None:
    task = "tests.training.chunks.split_tasks:Language"
    await run_both(config(task=task, batch_size=13, chunks=8, closing="barrier", peers=2))


@pytest.mark.parametrize("algorithm", [name for name, kind in ALGORITHMS.items() if kind.has_rounds])
async def test_every_algorithm_ends_with_the_same_bits_as_the_daemon(algorithm: str) -> None:
    """Here, most options differ from their defaults. The other tests use the default optimizer, weighting and data."""
    is_plain = ALGORITHMS[algorithm].plain_sgd
    optimizer = {"optimizer": "sgd" if is_plain else "adam", "lr": 0.02 if is_plain else 0.001}
    data = {"task": "digits", "partition": "shards", "weighting": "samples", "in_flight": "redo"}
    slow = {"straggler": ("1=3x", "all=exp:0.5"), "scenario": "wan", "chunk_seconds": 0.0005}
    small = {"peers": 3, "max_rounds": 3, "chunks": 2}
    await run_both(config(algorithm=algorithm, closing="barrier", **optimizer, **data, **slow, **small))


@pytest.mark.parametrize(
    "options",
    [
        # algorithms with plain SGD treat the buffers of a model differently from its parameters
        *({"algorithm": name, "task": "digits-cnn", "peers": 2} for name, kind in ALGORITHMS.items() if kind.plain_sgd),
        {"algorithm": "ring-all-reduce", "wire_dtype": "bf16"},
        {"algorithm": "ring-all-reduce", "wire_dtype": "int8"},
        {"algorithm": "dpsgd", "wire_dtype": "top-k:0.25"},
        {"algorithm": "matcha", "wire_dtype": "fp16"},
    ],
    ids=lambda options: "-".join(map(str, options.values())),
)
async def test_buffers_and_every_format_end_with_the_same_bits_as_the_daemon(options: dict[str, object]) -> None:
    _, real = await run_both(config(closing="barrier", chunks=2, max_rounds=4, **options))
    assert all(not summary.edges_lost for summary in real)


@pytest.mark.parametrize(
    "options",
    [
        {"topology": "base", "wire_dtype": "int8"},
        {"topology": "equidyn", "peers": 5},
        {"topology": "random-regular", "peers": 6, "degree": 2, "random_graph_every": 4},
    ],
    ids=lambda options: options["topology"],
)
async def test_topologies_that_vary_end_with_the_same_bits_as_the_daemon(options: dict[str, object]) -> None:
    _, real = await run_both(config(**options, closing="barrier", max_rounds=8))
    assert all(not summary.edges_lost for summary in real)


class _Diverged(DPSGD):
    """D-PSGD in which the model of peer 2 diverges: in round 4, all its elements become 10,000."""

    def round(self, plan: RoundPlan) -> RoundGenerator:
        if plan.peer == 2 and plan.round == 4:
            self.state.params.fill_(1e4)
        return super().round(plan)


async def test_both_refuse_the_vectors_of_a_peer_whose_model_diverged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(cast("dict[str, type[Algorithm]]", ALGORITHMS), "dpsgd", _Diverged)
    # The quarantine would scale peer 2's updates by a factor that depends on when the other peers' sizes arrive.
    models, real = await run_both(config(closing="barrier", max_rounds=12, preset=PATIENT, quarantine=False))
    assert models.abs().max() < 10, "peer 2 has copied a healthy model"
    assert [summary.edges_lost for summary in real] == [{}, {"outlier": 4}, {"outlier": 8}, {"outlier": 4}]
    refused = [record.getMessage() for record in caplog.records if "did not mix" in record.getMessage()]
    assert len(refused) == 16
    assert "peer 1 did not mix with peer 2: their vectors differ too much" in refused


@pytest.mark.parametrize("task", ["digits-cnn", "digits"])
def test_fused_chunks_give_equal_sums_up_to_rounding_and_models_with_batchnorm_are_not_fused(task: str) -> None:
    settings = config(task=task, closing="barrier", max_rounds=3, peers=2)
    exact, fused = Simulation(settings, exact=True), Simulation(settings)
    exact.run()
    fused.run()
    torch.testing.assert_close(fused.models(), exact.models(), rtol=1e-4, atol=1e-6)
    assert torch.equal(fused.models(), exact.models()) == (task == "digits-cnn")


def test_the_same_seed_gives_the_same_result() -> None:
    settings = config(
        algorithm="matcha", max_rounds=20, straggler=("all=exp:1", "0=pareto:2"), scenario="wan", chunk_seconds=0.004
    )
    runs = [Simulation(settings) for _ in range(2)]
    for run in runs:
        run.run()
    assert torch.equal(runs[0].models(), runs[1].models())
    assert runs[0].event_queue.now == runs[1].event_queue.now
    assert runs[0].summaries() == runs[1].summaries()
    other = Simulation(settings.model_copy(update={"seed": 1}))
    other.run()
    assert other.event_queue.now != runs[0].event_queue.now
