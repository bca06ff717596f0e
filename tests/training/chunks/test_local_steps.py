"""Tests local steps, which a peer makes alone within a round.

The tests check which chunks make a step, at which parameters they are computed, and how far a round moves the model (its displacement).
"""

import queue
import threading
from collections.abc import Iterator

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine.training.chunks.accumulator import Accumulator, InFlight, LocalSteps, Verdict
from grapevine.training.chunks.chunk import Chunk, LocalGradientWorker
from grapevine.training.chunks.trainer import ChunkEvent, Trainer
from grapevine.training.data.sampling import SampleStream
from grapevine.training.model.flat import FlatModel
from grapevine.training.step.optimizer import MasterOptimizer
from grapevine.training.stragglers import Draw, Slowness
from grapevine.training.task import OPTIMIZERS, Task
from tests.training.chunks.clocks import ManualClock, SkippingClock

D, B, M, LR = 3, 4, 2, 0.5  # vector size, samples of a batch, chunks of a batch, learning rate


class _PlainSGD:
    """Plain gradient descent: params <- params - lr g.

    clock: for each step, the number of samples on which the cluster has trained so far."""

    def __init__(self, params: Tensor) -> None:
        self.params = params
        self.clock: list[int] = []

    def step(self, gradient: Tensor, samples_clock: int, scale: float = 1.0, weight: float = 1.0) -> None:
        self.clock.append(samples_clock)
        self.params.add_(gradient, alpha=-LR * scale * weight)

    def learning_rate(self, samples_clock: int) -> float:
        return LR


def _accumulator(
    steps: int = 3, *, chunks: int = M, weighting: str = "samples", mode: InFlight = InFlight.CARRY, num_peers: int = 1
) -> tuple[Accumulator, _PlainSGD]:
    optimizer = _PlainSGD(torch.zeros(D))
    local = LocalSteps(
        optimizer.params,
        optimizer,
        steps=steps,
        batch_chunks=chunks,
        batch_size=B,
        weighting=weighting,
        num_peers=num_peers,
    )
    return Accumulator(D, steps * chunks, mode, local), optimizer


def _chunk(value: float, samples: int = B // M, *, finite: bool = True) -> Chunk:
    return Chunk(torch.full((D,), value), samples, value, finite)


def _run(accumulator: Accumulator, value: float, samples: int = B // M, *, finite: bool = True) -> Verdict:
    accumulator.start_chunk(samples)
    return accumulator.finish(_chunk(value, samples, finite=finite))


def _moved(accumulator: Accumulator, round: int) -> list[float]:
    done = accumulator.close(round, "test")
    assert done.grad_sum.numel() == 0
    assert done.displacement is not None
    return done.displacement.tolist()


def test_every_batch_is_one_step_and_the_round_returns_the_displacement() -> None:
    accumulator, optimizer = _accumulator()
    start = torch.tensor([1.0, 2.0, 3.0])
    accumulator.open(0, start)
    for value in (1.0, 3.0, 2.0, 2.0, 8.0):
        assert not accumulator.quota_done
        _run(accumulator, value)
    assert torch.equal(optimizer.params, start - LR * (4.0 + 4.0) / B)
    _run(accumulator, 4.0)
    assert accumulator.quota_done
    assert _moved(accumulator, 0) == [-LR * 20.0 / B] * D
    assert optimizer.clock == [4, 8, 12]


@pytest.mark.parametrize(("weighting", "divisor"), [("samples", B), ("peers", B // M)])
def test_an_unfinished_batch_makes_a_last_step_that_depends_on_the_weighting(weighting: str, divisor: int) -> None:
    accumulator, optimizer = _accumulator(weighting=weighting, num_peers=3)
    accumulator.open(0, torch.zeros(D), 100)
    for value in (1.0, 3.0, 6.0):
        _run(accumulator, value)
    assert _moved(accumulator, 0) == [-LR * (4.0 / B + 6.0 / divisor)] * D
    assert optimizer.clock == [100 + 3 * 4, 100 + 3 * 6], (
        "the samples at the opening, plus those of this peer times the number of peers"
    )


def test_the_schedule_does_not_run_ahead_of_a_cluster_with_stragglers() -> None:
    accumulator, optimizer = _accumulator(steps=2, num_peers=4)
    for round in range(3):  # the three other peers together are as fast as this one
        accumulator.open(round, torch.zeros(D), 16 * round)
        for _ in range(2 * M):
            _run(accumulator, 1.0)
        _moved(accumulator, round)
    assert optimizer.clock[2:] == [24, 32, 40, 48]


def test_a_carried_chunk_belongs_to_the_first_batch_of_the_next_round() -> None:
    accumulator, optimizer = _accumulator()
    accumulator.open(0, torch.zeros(D))
    accumulator.start_chunk(2)
    assert _moved(accumulator, 0) == [0.0] * D
    accumulator.open(1, torch.full((D,), 5.0), 40)
    assert accumulator.finish(_chunk(1.0)) is Verdict.COUNTED
    assert not accumulator.between_batches
    _run(accumulator, 7.0)
    assert accumulator.between_batches
    assert optimizer.params.tolist() == [5.0 - LR * 8.0 / B] * D
    done = accumulator.close(1, "test")
    assert done.staleness == (1, 0)
    assert optimizer.clock == [44]


def test_a_batch_that_is_full_between_two_rounds_makes_its_step_at_the_next_opening() -> None:
    accumulator, optimizer = _accumulator(chunks=1)
    accumulator.open(0, torch.zeros(D))
    accumulator.start_chunk(B)
    _moved(accumulator, 0)
    accumulator.finish(_chunk(1.0, B))
    assert optimizer.clock == [], "the parameters of the next round are missing"
    accumulator.open(1, torch.full((D,), 5.0), 40)
    assert optimizer.params.tolist() == [5.0 - LR / B] * D
    assert _moved(accumulator, 1) == [-LR / B] * D


def test_another_chunk_replaces_one_with_infinite_values() -> None:
    accumulator, _ = _accumulator(steps=1)
    accumulator.open(0, torch.zeros(D))
    assert [_run(accumulator, value, finite=value < 9) for value in (1.0, 9.0)] == [Verdict.COUNTED, Verdict.NONFINITE]
    assert not accumulator.quota_done
    _run(accumulator, 2.0)
    assert accumulator.quota_done
    assert _moved(accumulator, 0) == [-LR * 3.0 / B] * D


def test_an_abandoned_round_has_no_displacement() -> None:
    accumulator, _ = _accumulator()
    accumulator.open(0, torch.zeros(D))
    _run(accumulator, 1.0)
    _run(accumulator, 1.0)
    accumulator.abandon()
    assert _moved(accumulator, 0) == [0.0] * D


def test_the_returned_displacement_does_not_change_until_the_next_close() -> None:
    accumulator, _ = _accumulator(steps=1)
    accumulator.open(0, torch.zeros(D))
    _run(accumulator, 1.0)
    done = accumulator.close(0, "test")
    accumulator.open(1, torch.zeros(D))
    for _ in range(M):
        _run(accumulator, 7.0)
    assert done.displacement is not None
    assert done.displacement.tolist() == [-LR / B] * D


class Regression(Task):
    """A task whose small network has BatchNorm. So a step changes both parameters and buffers."""

    name = "regression"

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(4, 5, bias=False), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 1))

    def train_data(self) -> TensorDataset:
        generator = torch.Generator().manual_seed(3)
        return TensorDataset(torch.randn(48, 4, generator=generator), torch.randn(48, generator=generator))

    def test_data(self) -> TensorDataset:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return torch.mean((outputs[:, 0] - targets) ** 2)

    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return 1.0 / (1.0 + samples / 20.0)


def _trainer(
    model: FlatModel, name: str, clock: ManualClock | SkippingClock, slowness: Slowness | None = None, chunks: int = 1
) -> tuple[Trainer, queue.Queue[ChunkEvent], SampleStream]:
    """Return a trainer, the queue of its events, and a second stream that returns the same samples.

    The trainer makes 4 local steps with 6 samples each in a round."""
    task, events = Regression(), queue.Queue[ChunkEvent]()
    y = model.vector.clone()
    optimizer = MasterOptimizer(task, model.layout, y, name, 0.05)
    local = LocalSteps(y, optimizer, steps=4, batch_chunks=chunks, batch_size=6, weighting="peers", num_peers=1)
    streams = [SampleStream(np.arange(48), seed=0, peer=0, chunk_samples=6 // chunks) for _ in range(2)]
    accumulator = Accumulator(y.numel(), 4 * chunks, InFlight.CARRY, local)
    gradient_worker = LocalGradientWorker(task, FlatModel(task.model()), task.train_data())
    trainer = Trainer(gradient_worker, streams[0], accumulator, slowness or Slowness(), 1.0, events.put, clock)
    return trainer, events, streams[1]


@pytest.fixture
def no_thread_is_left() -> Iterator[None]:
    yield
    assert not [t for t in threading.enumerate() if t.name == "trainer"]


def _on_one_machine(model: FlatModel, name: str, stream: SampleStream, steps: int) -> None:
    """Train the model with torch.optim alone, without a peer."""
    task = Regression()
    inputs, targets = task.train_data().tensors
    optimizer = OPTIMIZERS[name](model.parameters(), 0.05)
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = 0.05 * task.learning_rate_factor(6 * (step + 1), None)
        rows = torch.from_numpy(stream.next())
        optimizer.zero_grad()
        task.loss(model.module(inputs[rows]), targets[rows]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()


@pytest.mark.slow
@pytest.mark.usefixtures("no_thread_is_left")
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_single_peer_equals_torch_on_one_machine(name: str) -> None:
    """After twelve steps in three rounds, the parameters and the BatchNorm statistics must be the same. This is possible only if momenta
    and learning rates are also the same."""
    torch.manual_seed(1)
    model = FlatModel(Regression().model())
    x, lock = model.vector.clone(), threading.Lock()
    trainer, events, stream = _trainer(model, name, SkippingClock())
    trainer.start()
    for round in range(3):
        trainer.open(round, x, lock, 24 * round)
        assert [events.get(timeout=30).quota_done for _ in range(4)] == [False] * 3 + [True]
        done = trainer.close(round, "quota")
        assert (done.num_chunks, done.staleness, done.displacement is None) == (4, (0,) * 4, False)
        x += done.displacement  # type: ignore[arg-type]
    assert trainer.stop(timeout=30)
    _on_one_machine(model, name, stream, 12)
    torch.testing.assert_close(x, model.vector, rtol=1e-5, atol=1e-6)


@pytest.mark.usefixtures("no_thread_is_left")
def test_a_chunk_in_flight_at_the_close_counts_in_the_next_round_with_its_old_parameters() -> None:
    torch.manual_seed(1)
    model, clock = FlatModel(Regression().model()), ManualClock()
    x, lock = model.vector.clone(), threading.Lock()
    trainer, events, stream = _trainer(model, "sgd", clock)
    trainer.start()
    trainer.open(0, x, lock)
    clock.sleeps.get(timeout=30)
    clock.advance(1.0)
    events.get(timeout=30)
    clock.sleeps.get(timeout=30)  # the second chunk is computed, but its emulated duration is not over
    done = trainer.close(0, "first")
    _on_one_machine(model, "sgd", stream, 1)
    torch.testing.assert_close(x + done.displacement, model.vector, rtol=1e-5, atol=1e-6)  # type: ignore[operator]
    one_step, indices = model.vector.clone(), stream.next()
    gradient_worker = LocalGradientWorker(Regression(), model, Regression().train_data())
    gradient_worker.load(one_step)
    carried = gradient_worker.compute(indices)
    far = torch.full_like(x, 3.0)
    trainer.open(1, far, lock, 6)
    clock.advance(1.0)
    assert events.get(timeout=30).staleness == 1
    clock.sleeps.get(timeout=30)
    done = trainer.close(1, "first")
    expected = MasterOptimizer(Regression(), model.layout, one_step.copy_(far), "sgd", 0.05)
    expected.step(carried.gradient / 6, 12)
    torch.testing.assert_close(done.displacement, one_step - far, rtol=1e-5, atol=1e-6)
    assert trainer.stop(timeout=30)


@pytest.mark.usefixtures("no_thread_is_left")
def test_every_batch_has_its_own_random_delay() -> None:
    model, slowness = FlatModel(Regression().model()), Slowness(seed=3, draws=(Draw("exp", 1.0),))
    trainer, events, _ = _trainer(model, "sgd", SkippingClock(), slowness, chunks=2)
    trainer.start()
    for round in range(2):
        trainer.open(round, model.vector, threading.Lock())
        seconds = [events.get(timeout=30).seconds for _ in range(8)]
        assert seconds == pytest.approx([slowness.factor(4 * round + step) for step in range(4) for _ in range(2)])
        trainer.close(round, "quota")
    assert trainer.stop(timeout=30)
