"""Tasks with --mix-gradients, compared with plain PyTorch and with the daemon."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

from grapevine.assembly.parts import make_algorithm, make_schedule, make_state
from grapevine.gossip.core.algorithm import Update
from grapevine.gossip.core.effects import Accumulated, Exchange, Inbox
from grapevine.gossip.core.round import advance
from grapevine.options.scripts import read_options
from grapevine.sim.simulator import Simulation
from grapevine.training.task import Task, build_model
from tests.daemon.rig import config
from tests.sim.test_agreement import run_both

INPUTS, LABELS = torch.randn(32, 3, generator=torch.Generator().manual_seed(0)), torch.arange(32) // 8


class OneClassEach(Task):
    """With `--partition sorted`, each of four peers has one batch of one class."""

    def model(self) -> nn.Module:
        model = nn.Linear(3, 4)
        model.unused = nn.Parameter(torch.ones(2))  # it must not decay
        return model

    def train_data(self) -> Any:
        return TensorDataset(INPUTS, LABELS)

    def test_data(self) -> Any:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets)

    def before_optimizer_step(self, params: Mapping[str, nn.Parameter]) -> None:
        nn.utils.clip_grad_norm_(params.values(), 0.5)


MIXING = {"task": f"{__name__}:OneClassEach", "partition": "sorted", "optimizer": "adamw", "mix_gradients": True}


@pytest.mark.slow
@pytest.mark.parametrize(("topology", "offsets"), [("ring", (-1, 0, 1)), ("complete", (0, 1, 2, 3))])
def test_each_peer_takes_the_adamw_step_for_the_batches_of_its_neighborhood(
    topology: str, offsets: tuple[int, ...]
) -> None:
    task = OneClassEach()
    models = [build_model(task, 0) for _ in range(4)]
    optimizers = [torch.optim.AdamW(model.parameters(), lr=0.02) for model in models]
    mixing = torch.stack([torch.eye(4).roll(offset, 0) for offset in offsets]).mean(0)

    def vectors() -> Tensor:
        return torch.stack([parameters_to_vector(model.parameters()).detach() for model in models])

    for _ in range(10):
        for model, inputs, labels in zip(models, INPUTS.chunk(4), LABELS.chunk(4), strict=True):
            model.zero_grad()
            torch.autograd.backward(task.loss(model(inputs), labels))
        for name in ("weight", "bias"):
            params = [getattr(model, name) for model in models]
            means = torch.tensordot(mixing, torch.stack([param.grad for param in params]), 1)
            for param, mean in zip(params, means, strict=True):
                param.grad = mean
        for model, optimizer, mean in zip(models, optimizers, mixing @ vectors(), strict=True):
            vector_to_parameters(mean, model.parameters())
            task.before_optimizer_step(dict(model.named_parameters()))
            optimizer.step()

    simulation = Simulation(config(**MIXING, topology=topology, closing="barrier"))
    simulation.run()
    torch.testing.assert_close(simulation.models(), vectors())


@pytest.mark.parametrize(
    ("weighting", "samples", "expected"),
    [
        ("peers", (8, 2), [[3.5, 1.0], [3.5, 6.0]]),
        ("samples", (8, 2), [[2.0, 1.0], [2.0 / 4, 6.0 / 4]]),
        ("peers", (8, 0), [[1.0, 1.0]]),
    ],
)
def test_a_partial_batch_has_its_weight_and_buffers_stay_local(
    weighting: str, samples: tuple[int, int], expected: list[list[float]]
) -> None:
    """The model has one parameter and one buffer. The mean gradients of the two peers are 1 and 6."""
    settings, steps = config(peers=2, mix_gradients=True, weighting=weighting, max_staleness=0), []
    optimizer = Mock(step=lambda gradient, clock, scale, weight: steps.append((gradient * scale * weight).tolist()))
    rounds, payloads = [], []
    for peer, (count, mean) in enumerate(zip(samples, (1.0, 6.0), strict=True)):
        algorithm = make_algorithm(settings, make_state(settings, peer, torch.ones(2), optimizer, num_params=1))
        rounds.append(algorithm.round(make_schedule(settings).plan(0, peer)))
        advance(rounds[peer], None)
        done = Accumulated(torch.full([2], count * mean), count, 1, 0.0, (), "")
        exchange = advance(rounds[peer], (done, Inbox({1 - peer: torch.ones(2)})))
        assert isinstance(exchange, Exchange)
        payloads.append(exchange.send[1 - peer])
    for peer in range(2):
        assert isinstance(advance(rounds[peer], Inbox({1 - peer: payloads[1 - peer]})), Update)
    torch.testing.assert_close(steps, expected)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"algorithm": "matcha", "wire_dtype": "top-k:0.25"}], ids=["dpsgd", "matcha"])
async def test_the_simulator_ends_with_the_same_bits_as_the_daemon(options: dict[str, object]) -> None:
    _, real = await run_both(config(**MIXING, **options, closing="barrier", max_rounds=6))
    assert not any(summary.edges_lost for summary in real)


@pytest.mark.slow
def test_the_neighbors_do_not_wait_for_the_batch_of_a_straggler() -> None:
    simulation = Simulation(config(mix_gradients=True, chunks=1, chunk_seconds=0.1, straggler="3=4x", max_rounds=30))
    simulation.run()
    assert simulation.event_queue.now == pytest.approx(30 * 0.1, rel=0.1)


def test_a_scripts_config_file_can_keep_its_gradients_private(tmp_path: Path) -> None:
    (file := tmp_path / "run.toml").write_text('algorithm = "dpsgd"\npartition = "own"\nmix_gradients = false')
    assert read_options({}, file).request([], total=2).mix_gradients is False
