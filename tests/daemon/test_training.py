"""Tests that real peers train the same models as the same algorithm in NumPy, and that all kinds of connections give the same result."""

import numpy as np
import pytest
import torch
from numpy.typing import NDArray

from grapevine.assembly.parts import make_schedule, make_shares
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.core.algorithm import Delivery
from grapevine.options.config import Config
from grapevine.training.data.sampling import SampleStream
from grapevine.training.model.flat import FlatModel
from grapevine.training.task import build_model
from tests.daemon.rig import PATIENT, Rig, config
from tests.daemon.tasks import NUM_INPUTS, Linear
from tests.virtual.trainer import in_virtual_time

pytestmark = pytest.mark.slow

Array = NDArray[np.float64]


def samples(settings: Config) -> list[list[tuple[Array, Array]]]:
    """Return the samples that the peers use: [round][peer] -> (inputs [B, D], targets [B]) in float64."""
    task = Linear()
    data = task.train_data()
    inputs, targets = (t.double().numpy() for t in data.tensors)  # type: ignore[attr-defined]
    shares = make_shares(settings, task, data)
    streams = [SampleStream(shares[i], settings.seed, i, settings.chunk_samples) for i in range(settings.peers)]
    rounds = []
    for _ in range(settings.max_rounds or 0):
        indices = [np.concatenate([stream.next() for _ in range(settings.chunks)]) for stream in streams]
        rounds.append([(inputs[index], targets[index]) for index in indices])
    return rounds


def gradient(x: Array, batch: tuple[Array, Array]) -> Array:
    """Return the gradient of sum (w'a + b - y)^2 over the samples (a, y) of a batch, for the model x = [w | b]."""
    inputs, targets = batch
    with_one = np.hstack([inputs, np.ones((len(inputs), 1))])
    return np.asarray(2 * with_one.T @ (with_one @ x - targets))


def start(settings: Config) -> Array:
    """Return the model [d] with which all peers begin."""
    vector = FlatModel(build_model(Linear(), settings.seed)).vector
    assert vector.numel() == NUM_INPUTS + 1
    return vector.double().numpy()


def mixing(settings: Config, round: int) -> Array:
    """Return the mixing matrix [n, n] of a round. Row i contains the weights with which peer i averages the models."""
    schedule, matrix = make_schedule(settings), np.zeros((settings.peers, settings.peers))
    for i in range(settings.peers):
        plan = schedule.plan(round, i)
        matrix[i, i] = plan.self_weight
        matrix[i, list(plan.neighbors)] = plan.weights
    return matrix


@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "dpsgd", "topology": "ring", "peers": 5},
        {"algorithm": "dpsgd", "topology": "random-regular", "degree": 2, "random_graph_every": 4, "peers": 6},
        {"algorithm": "matcha", "topology": "complete", "budget": 0.4},
    ],
    ids=["ring", "random-graphs", "matcha"],
)
async def test_gossip_under_a_barrier_follows_the_matrix_recursion(options: dict[str, object]) -> None:
    """The test computes X <- W(k) (X - lr G(X)) in float64 and compares the models. W(k) is the mixing matrix, and G(X) contains the
    gradients."""
    settings = config(**options, closing="barrier", chunks=1, max_rounds=10, preset=PATIENT)
    rig = Rig(settings)
    summaries = await rig.run()
    x = np.tile(start(settings), (settings.peers, 1))
    for k, batches in enumerate(samples(settings)):
        step = np.stack([gradient(x[i], batch) / settings.batch_size for i, batch in enumerate(batches)])
        x = mixing(settings, k) @ (x - settings.lr * step)
    trained = torch.stack([peer.runner.master.params for peer in rig.peers]).double().numpy()
    np.testing.assert_allclose(trained, x, rtol=3e-5, atol=3e-6)
    assert [s.rounds for s in summaries] == [10] * settings.peers
    assert all(s.edges_lost == {} for s in summaries)
    assert np.abs(x - x.mean(0)).max() > 1e-3, "the models must differ, or the test proves nothing"


@pytest.mark.parametrize("peers", [2, 5])
async def test_ring_all_reduce_under_a_barrier_equals_sgd_with_a_large_batch(peers: int) -> None:
    settings = config(algorithm="ring-all-reduce", closing="barrier", peers=peers, chunks=2, max_rounds=10)
    rig = Rig(settings)
    await rig.run()
    x = start(settings)
    for batches in samples(settings):
        total = sum((gradient(x, batch) for batch in batches), np.zeros_like(x))
        x = x - settings.lr * total / (peers * settings.batch_size)
    first = rig.peers[0].runner.master.params
    np.testing.assert_allclose(first.double().numpy(), x, rtol=3e-5, atol=3e-6)
    assert all(torch.equal(peer.runner.master.params, first) for peer in rig.peers), "bit-equal on all peers"


@pytest.mark.parametrize("algorithm", ["ring-all-reduce", "dpsgd", "matcha", "noloco"])
async def test_a_run_under_a_barrier_gives_the_same_model_over_memory_and_grpc(algorithm: str) -> None:
    models = []
    for over in ("memory", "grpc"):
        rig = Rig(config(algorithm=algorithm, closing="barrier", chunks=2, max_rounds=5), over)
        await rig.run()
        models.append(torch.stack([peer.runner.master.params for peer in rig.peers]))
    assert torch.equal(*models)


#: (algorithm, closing policy, what happens to the chunk that a peer computes at the end of a round, other options, the reasons for which a
#: round may end)
RUNS: list[tuple[str, str, str, dict[str, object], set[str]]] = [
    ("ring-all-reduce", "first", "drain", {}, {"quota", "word"}),
    ("dpsgd", "quorum", "carry", {"quorum": 1.0}, {"quota", "quorum"}),
    ("dpsgd", "first", "redo", {}, {"quota", "word"}),
    ("matcha", "first", "redo", {"local_steps": 2}, {"quota", "word"}),
    ("slowmo", "first", "carry", {"local_steps": 2}, {"quota", "word"}),
    ("diloco", "first", "redo", {"local_steps": 2}, {"quota", "word"}),
    ("noloco", "first", "drain", {"local_steps": 2}, {"quota", "word"}),
    ("qg-dsgdm", "first", "carry", {}, {"quota", "word"}),
    ("gradient-tracking", "first", "carry", {}, {"quota", "word"}),
    ("choco-sgd", "first", "drain", {"local_steps": 2}, {"quota", "word"}),
    ("al-dsgd", "deadline", "carry", {}, {"quota", "deadline"}),
    ("sync-sgd", "first", "carry", {"local_steps": 2}, {"quota", "word", "missed"}),
]


@pytest.mark.parametrize(("algorithm", "closing", "in_flight", "more", "reasons"), RUNS)
@in_virtual_time
async def test_every_sample_is_accounted_for_under_stragglers(
    algorithm: str, closing: str, in_flight: str, more: dict[str, object], reasons: set[str]
) -> None:
    """There are four possible ends for a sample that a peer has started: it is in an update, it is computed again, its gradient is not
    finite, or the peer abandons it at the end of the run. The numbers must add up."""
    settings = config(
        algorithm=algorithm,
        closing=closing,
        in_flight=in_flight,
        chunk_seconds=0.002,
        straggler=("0=6x", "1=exp:1.0"),
        max_rounds=8,
        **more,
    )
    rig = Rig(settings)
    summaries = await rig.run()
    for s in summaries:
        assert s.samples_started == s.samples + s.samples_redone + s.samples_nonfinite + s.samples_abandoned
        assert s.samples == s.chunks * settings.chunk_samples == sum(s.staleness.values()) * settings.chunk_samples
        assert s.samples_nonfinite == 0
        assert in_flight == "redo" or s.samples_redone == 0
        assert in_flight != "drain" or s.max_staleness == 0
        assert s.rounds_by_reason.keys() <= reasons
        assert sum(s.rounds_by_reason.values()) == s.rounds == 8
    if ALGORITHMS[algorithm].delivery is Delivery.EVERY_MESSAGE:
        assert all(torch.equal(p.runner.master.params, rig.peers[0].runner.master.params) for p in rig.peers)
    # the adaptive deadline can be long enough for the straggler; tests/gossip/test_closing.py tests its formula
    if closing != "barrier" and (closing, more) != ("deadline", {}):
        assert summaries[0].finished_fraction < 1.0, "no round of the straggler was cut short"
        assert summaries[0].rounds_by_reason.keys() - {"quota"}, "another peer or the time ends the straggler's rounds"


async def test_a_peer_has_one_receive_buffer_for_each_neighbor_in_all_rounds() -> None:
    rig = Rig(config(algorithm="dpsgd", closing="barrier", max_rounds=5))
    await rig.run()
    for peer in rig.peers:
        assert len(peer.runner.carrier.inboxes) == 2
