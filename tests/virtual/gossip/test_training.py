"""Tests the daemons of gossip scripts without a loss: algorithms, stragglers, and the lockstep of sites."""

import asyncio
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from grapevine.assembly.parts import make_shares, make_stream
from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation
from grapevine.training.loading import load_task
from grapevine.training.task import build_model
from grapevine.transport.link import Link
from tests.virtual.gossip.cluster import Fault, Plan, simulate
from tests.virtual.gossip.oracles import CLOCK, FITTED, PROBLEM, TALLY, clock_after, common_model, replicas
from tests.virtual.gossip.schedule import ENGINES
from tests.virtual.gossip.script import BATCH_SIZE, Problem

pytestmark = pytest.mark.slow

Options = dict[str, Any]


def each_of(*cases: Options) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("options", cases, ids=lambda options: "-".join(map(str, options.values())))


@each_of(
    {"algorithm": "dpsgd", "partition": "own"},
    {"algorithm": "dpsgd", "partition": "own", "mix_gradients": True},
    {"algorithm": "matcha", "whole_batches": True, "weighting": "peers", "mix_gradients": True},
    {"algorithm": "ring-all-reduce", "partition": "own"},
)
def test_a_barrier_gives_the_weights_of_a_plain_loop(options: Options) -> None:
    """The mean hides the mixing weights from a linear gradient, so each peer has another curvature."""
    problem = Problem(PROBLEM.first, lambda i, step, x: PROBLEM.gradient(i, step, x) + i * x.tanh() / 4, 0.1, 0.5)
    plan = Plan(problem, {**options, "closing": "barrier"}, [Fault("stall", 2, 3, 1.0)], 4, 8, slowness={1: 2})
    torch.testing.assert_close(common_model(simulate(plan), range(4)), replicas(plan).mean(0))


@each_of(
    {"algorithm": "matcha", "budget": 0.5},
    {"algorithm": "ring-all-reduce"},
    {"algorithm": "dpsgd", "topology": "base", "local_steps": 3},
    {"algorithm": "dpsgd", "topology": "random-regular", "degree": 2, "random_graph_every": 3},
    {"algorithm": "diloco", "local_steps": 3},
    {"algorithm": "noloco", "local_steps": 3},
    {"algorithm": "sync-sgd"},
)
def test_a_script_ends_with_the_mean_model_of_a_task(options: Options) -> None:
    options = {**options, "closing": "barrier", "seed": 3}
    config = validated({**options, "peers": 4, "chunks": 1, "max_rounds": 7, "partition": "shards"})
    simulation = Simulation(config, exact=True)
    first = simulation.models()[0].clone()
    simulation.run()
    expected = simulation.models().mean(0)

    task = load_task(config.task)
    data: Any = task.train_data()
    model, shares = build_model(task, config.seed), make_shares(config, task, data)
    streams = [make_stream(config, shares, peer) for peer in range(4)]

    def gradient(peer: int, step: int, weights: Tensor) -> Tensor:
        vector_to_parameters(weights, model.parameters())
        x, y = data[streams[peer].next()]
        return parameters_to_vector(torch.autograd.grad(task.loss(model(x), y), [*model.parameters()]))

    plan = Plan(Problem(first, gradient, config.lr), {**options, "partition": "own"}, (), 4, 7 * config.local_steps)
    assert (common_model(simulate(plan), range(4)) - expected).norm() < 1e-4 * (expected - first).norm()


@each_of(
    {"algorithm": "dpsgd", "wire_dtype": "int8"},
    {"algorithm": "dpsgd", "closing": "quorum"},
    {"algorithm": "dpsgd", "closing": "deadline", "in_flight": "drain"},
    {"algorithm": "slowmo", "local_steps": 3, "outer_momentum": 0.3},
    {"algorithm": "noloco", "local_steps": 3},
    *({"algorithm": each} for each in ("matcha", "choco-sgd", "al-dsgd", "sync-sgd", "ad-psgd", "relay")),
)
def test_each_algorithm_trains_on_shards(options: Options) -> None:
    result = simulate(Plan(PROBLEM, {**options, "split": "loader"}))
    weights = common_model(result, range(3))
    assert (weights[FITTED] - 1).abs().max() < 0.2
    assert weights[TALLY][:3].min() > weights[CLOCK] / 5 > 0
    assert all(each.samples[20] < BATCH_SIZE / 2 for each in result.scripts)


@each_of(
    {"algorithm": "dpsgd"},
    {"algorithm": "dpsgd", "mix_gradients": True},
    {"algorithm": "dpsgd", "mix_gradients": True, "partition": "own"},
    {"algorithm": "matcha", "mix_gradients": True, "wire_dtype": "int8"},
    {"algorithm": "matcha", "local_steps": 2, "wire_dtype": "bf16"},
)
def test_scripts_finish_although_one_link_delivers_no_vector(options: Options, monkeypatch: pytest.MonkeyPatch) -> None:
    write = Link._write_frames

    async def blocked(link: Any) -> None:
        await (asyncio.Event().wait() if {link._listener.peer, link.peer} == {0, 1} else write(link))

    monkeypatch.setattr(Link, "_write_frames", blocked)
    weights = common_model(simulate(Plan(PROBLEM, {**options, "round_timeout": 3000}, steps=14)), range(3))
    assert (weights[FITTED] - 1).abs().max() < 0.2


@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
def test_a_slow_peer_gets_a_smaller_shard(algorithm: str) -> None:
    result = simulate(Plan(PROBLEM, {"algorithm": algorithm, "split": "loader"}, peers=2, steps=40, slowness={1: 3}))
    common_model(result, range(2))
    assert [each.samples[30] for each in result.scripts] == pytest.approx([12, 4], abs=1)


@pytest.mark.parametrize("engine", ["models", "mixed", "ring"])
def test_a_straggler_with_whole_batches_skips_its_last_steps(engine: str) -> None:
    result = simulate(Plan(PROBLEM, {**ENGINES[engine], "whole_batches": True}, peers=2, steps=16, slowness={1: 10}))
    assert common_model(result, range(2))[CLOCK] > clock_after(16) / 2
    assert len(result.finished[0].samples) == 16
    assert 0 < len(result.finished[1].samples) < 8


def test_a_majority_of_stragglers_neither_delays_nor_dilutes_the_fastest_script() -> None:
    result = simulate(Plan(PROBLEM, ENGINES["models"], steps=60, slowness={1: 4, 2: 4}))
    assert common_model(result, range(3))[CLOCK] > 0.85 * clock_after(60)
    assert [len(result.finished[peer].samples) < 30 for peer in range(3)] == [False, True, True]


@each_of(
    *({"algorithm": each} for each in ("dpsgd", "matcha", "relay", "ad-psgd", "sync-sgd")),
    {"algorithm": "dpsgd", "mix_gradients": True},
    {"closing": "first"},
    {"closing": "first", "wire_dtype": "int8"},
)
def test_no_site_gets_far_ahead(options: Options) -> None:
    plan = Plan(PROBLEM, {**options, "partition": "own"}, [stall := Fault("stall", 1, 4, 4.0)], peers=2, steps=10)
    result = simulate(plan)
    common_model(result, range(2))
    assert result.reached[stall] == {0: 6, 1: 4}
    assert [len(each.samples) for each in result.scripts] == [10, 10]
    if plan.request.sums_gradients:
        torch.testing.assert_close(result.finished[0].states, result.finished[1].states, rtol=0, atol=0)


@pytest.mark.parametrize("algorithm", ["ring-all-reduce", "dpsgd", "relay"])
def test_the_others_do_not_train_on_after_a_site_has_ended(algorithm: str) -> None:
    result = simulate(Plan(PROBLEM, {"algorithm": algorithm, "partition": "own"}, [Fault("break", 1, 6)], peers=2))
    one, other = common_model(result, range(2))[TALLY][:2].tolist()
    assert one == pytest.approx(other)
    if algorithm != "relay":  # it scales the updates by their staleness
        assert one + other == pytest.approx(clock_after(6))


@pytest.mark.parametrize("step", [4, 8])
def test_an_option_allows_the_steps_after_the_end_of_a_site(step: int) -> None:
    plan = Plan(PROBLEM, {"partition": "own", "keep_training": True}, [Fault("break", 0, step)], peers=2, steps=10)
    assert float(common_model(simulate(plan), range(2))[CLOCK]) == pytest.approx(clock_after(10))
