"""Tests that by default a batch is split only if that keeps its gradient, and that a forced split causes a warning."""

import statistics
import threading
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch import Tensor

from grapevine.assembly.parts import make_shares, make_stream
from grapevine.channel.gradient_worker import CheckSplit
from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation
from grapevine.training.chunks.accumulator import Accumulator, InFlight
from grapevine.training.chunks.chunk import Chunk, LocalGradientWorker
from grapevine.training.chunks.passes import PassPlanner, Splitting
from grapevine.training.chunks.split_check import quick_check
from grapevine.training.chunks.trainer import Trainer
from grapevine.training.data.sampling import SampleStream
from grapevine.training.model.flat import FlatModel
from grapevine.training.stragglers import Slowness
from grapevine.training.task import Task, TaskError, build_model
from tests.training.chunks import split_tasks
from tests.training.chunks.clocks import SkippingClock
from tests.training.chunks.split_tasks import DIFFERENT, DOUBTFUL, EQUAL, Annealed, Contrastive, Plain, TokenMean


def worker_of(task: Task) -> LocalGradientWorker:
    return LocalGradientWorker(task, FlatModel(build_model(task, 0)), task.train_data())


def simulation(task: type[Task], **options: object) -> Simulation:
    usual = {"peers": 3, "algorithm": "dpsgd", "max_rounds": 12, "eval_samples": 16, "eval_every": 1000}
    return Simulation(validated({"task": f"{split_tasks.__name__}:{task.__name__}", **usual, **options}))


@pytest.mark.slow
@pytest.mark.parametrize("task", [*EQUAL, *DIFFERENT, *DOUBTFUL])
@pytest.mark.parametrize("chunk_samples", [1, pytest.param(8, marks=pytest.mark.nightly)])
def test_the_check_accepts_only_means_over_independent_samples_or_tokens(task: type[Task], chunk_samples: int) -> None:
    result = worker_of(task()).check_split(quick_check(chunk_samples, seconds=0))
    assert result.is_equal or result.warning or result.doubt
    assert (result.is_equal, bool(result.cause)) == (task in EQUAL, task in DIFFERENT)


@pytest.mark.slow
def test_the_check_leaves_the_state_of_the_task_unchanged() -> None:
    worker_of(task := Annealed()).check_split(CheckSplit(16, 2))
    assert task.steps == 0
    model = FlatModel((zero := split_tasks.ZeroHead()).model())
    LocalGradientWorker(zero, model, zero.train_data()).check_split(CheckSplit(16, 2))
    assert not model.vector.any()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "chunks_per_round", "last_passes"), [(Plain, 2, 4), (Plain, 7, 16), (Contrastive, 2, 16)]
)
def test_only_a_straggler_with_equal_gradients_splits_its_batch(
    task: type[Task], chunks_per_round: int, last_passes: int
) -> None:
    """A chunk has two samples, and takes one second. Other peers close the rounds."""
    worker, clock = worker_of(task()), SkippingClock()
    stream, accumulator = SampleStream(np.arange(4000), 0, 0, 2), Accumulator(worker.dim, 8, InFlight.CARRY)
    planner = PassPlanner(Splitting.IF_EQUAL_AND_SLOW, 8)
    trainer = Trainer(worker, stream, accumulator, Slowness(), 1.0, lambda event: None, clock, planner)
    if worker.check_split(quick_check(2)).is_equal:
        trainer.allow_chunks()
    params, sizes = FlatModel(build_model(task(), 0)).vector, list[int]()
    round, closes_at = 0, clock.now() + chunks_per_round + 0.5
    trainer.open(round, params, threading.Lock())
    while round < 40:
        work = trainer._next()
        assert work is not None
        sizes.append(len(work.indices))
        while closes_at < clock.now() + work.num_chunks:
            trainer.close(round, "test")
            round, closes_at = round + 1, closes_at + chunks_per_round
            trainer.open(round, params, threading.Lock())
        trainer._train(work)
    assert sizes[0] == 16
    assert max(sizes[-4:]) == last_passes


class Straggler:
    """Drives a planner and an accumulator in virtual time. Other peers close a round in each second, and a batch has eight chunks."""

    def __init__(self) -> None:
        self._planner, self._accumulator = (
            PassPlanner(Splitting.IF_EQUAL_AND_SLOW, 8),
            Accumulator(0, 8, InFlight.CARRY),
        )
        self._planner.is_equal, self._now = True, 0.0
        self._accumulator.open(0)

    def run(self, fixed: float, per_chunk: float, num_rounds: int = 600) -> tuple[int, float]:
        """Return the most frequent size of a pass, and the throughput as a fraction of that of whole batches."""
        planner, accumulator, sizes, end = self._planner, self._accumulator, list[int](), self._now + num_rounds
        while self._now < end:
            sizes.append(size := planner.chunks_within(accumulator.missing_chunks))
            accumulator.start_chunk(size, size)
            self._now += (seconds := fixed + per_chunk * size)
            while (round := accumulator.round) + 1 < self._now:
                planner.round_closed(accumulator.close(round, "test").num_chunks)
                accumulator.open(round + 1)
            planner.pass_finished(size, seconds, is_late=accumulator.staleness > 0)
            accumulator.finish(Chunk(torch.empty(0), size, 0.0, True))
        return statistics.mode(sizes), sum(sizes) / num_rounds * (fixed / 8 + per_chunk)


@pytest.mark.parametrize(
    ("fixed", "per_chunk", "size", "throughput"),
    [(2.5, 0, 8, 0.9), (10, 0, 8, 0.85), (0, 1.25, 1, 0.99), (1.2, 0.8, 3, 0.75), (4, 0.5, 8, 0.9)],
)
def test_a_straggler_splits_only_as_far_as_it_keeps_its_throughput(
    fixed: float, per_chunk: float, size: int, throughput: float
) -> None:
    (straggler := Straggler()).run(fixed, per_chunk, 100)
    usual_size, kept = straggler.run(fixed, per_chunk)
    assert usual_size == size
    assert kept >= throughput


def test_a_straggler_notices_that_its_costs_have_changed() -> None:
    straggler = Straggler()
    for fixed, per_chunk, size in [(0, 1.25, 1), (1.1, 0.2, 8), (0, 1.25, 1), (0, 5, 1)]:
        straggler.run(fixed, per_chunk)
        assert straggler.run(fixed, per_chunk, 200)[0] == size


def test_a_peer_returns_to_whole_batches_although_its_short_passes_are_inefficient() -> None:
    planner = PassPlanner(Splitting.IF_EQUAL_AND_SLOW, 8)
    planner.is_equal = True
    for _ in range(8):
        planner.round_closed(1)
    assert planner.chunks == 1
    left = 0.0
    for _ in range(50):  # a whole batch now takes one round, and a single chunk 0.65 rounds
        passes, left = divmod(left + 1, 0.6 + 0.05 * planner.chunks)
        planner.round_closed(int(passes) * planner.chunks)
    assert planner.chunks == 8


@pytest.mark.slow
@pytest.mark.parametrize("chunks", [0, 8])
def test_the_simulator_computes_the_passes_of_a_real_peer(chunks: int) -> None:
    run, task = (
        simulation(Contrastive, peers=2, algorithm="ring-all-reduce", closing="barrier", chunks=chunks),
        Contrastive(),
    )
    run.run()
    data, model = task.train_data(), build_model(task, 0)
    streams = [make_stream(run.config, make_shares(run.config, task, data), peer) for peer in range(2)]
    for _ in range(12):
        parts = [
            data[indices]
            for stream in streams
            for indices in np.split(stream.take(8 * stream.chunk_samples), chunks or 1)
        ]
        loss, weights = torch.stack([task.loss(model(x), y) for x, y in parts]).mean(), [*model.parameters()]
        for weight, gradient in zip(weights, torch.autograd.grad(loss, weights), strict=True):
            weight.data -= run.config.lr * gradient
    torch.testing.assert_close(run.models()[0], FlatModel(model).vector)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"local_steps": 2}, {"in_flight": "redo"}, {"algorithm": "ring-all-reduce"}])
@pytest.mark.parametrize("straggler", ["0=3.7x", pytest.param("all=exp:1.0", marks=pytest.mark.nightly)])
def test_an_emulated_straggler_has_chunks_only_if_they_keep_the_gradient(
    straggler: str, options: dict[str, object]
) -> None:
    for task, chunks in ((Plain, 8), (Contrastive, 1)):
        default = simulation(task, straggler=straggler, chunk_seconds=1 / 64, **options)
        explicit = simulation(task, straggler=straggler, chunks=chunks, chunk_seconds=1 / 8 / chunks, **options)
        default.run()
        explicit.run()
        assert default.event_queue.now == pytest.approx(explicit.event_queue.now)
        torch.testing.assert_close(default.models(), explicit.models())


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
@pytest.mark.parametrize(("slowdown", "size"), [(2.6, 16), pytest.param(4, 16, marks=pytest.mark.nightly), (4, 11)])
def test_the_private_data_of_a_straggler_without_chunks_keeps_its_weight(
    algorithm: str, slowdown: float, size: int
) -> None:
    options = {"peers": 4, "partition": "sorted", "straggler": f"3={slowdown}x", "max_rounds": 100}
    run = simulation(split_tasks.ClassFrequency, algorithm=algorithm, batch_size=size, **options)
    run.run()
    assert run.models().mean(0)[-2:].softmax(0)[1].item() == pytest.approx(1 / 4, abs=0.02)
    started, *fates = run.peers[3].device.accumulator.samples
    assert started == sum(fates)


@pytest.mark.slow
def test_a_mean_over_tokens_reaches_the_optimum_of_whole_batches() -> None:
    run = simulation(TokenMean, batch_size=8, straggler="0=4x", max_rounds=100, lr=0.05)
    run.run()
    model = FlatModel(TokenMean().model())
    model.vector.copy_(run.models().mean(0))
    assert model.module(torch.ones(4)).softmax(0)[1].item() == pytest.approx(17 / 19, abs=0.06)  # equal chunks give 0.5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "options", "warning"),
    [
        (Contrastive, {"chunks": 4}, "--chunks 4 splits each batch, which changes the gradient"),
        (
            split_tasks.TwoCounts,
            {"algorithm": "shared-batch"},
            "shared-batch divides each batch among 3 peers, which changes",
        ),
        (split_tasks.HardSamples, {"algorithm": "shared-batch"}, "which may change the gradient"),
        (Contrastive, {}, ""),
        (Plain, {"algorithm": "shared-batch"}, ""),
        (TokenMean, {"algorithm": "shared-batch"}, ""),
        (Plain, {"chunks": 4}, ""),
    ],
)
def test_a_forced_split_warns_if_it_changes_the_gradient(
    caplog: pytest.LogCaptureFixture, task: type[Task], options: dict[str, object], warning: str
) -> None:
    simulation(task, **options)
    assert len(caplog.messages) == bool(warning)
    assert warning in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Plain, Contrastive])
def test_a_batch_that_does_not_fit_into_memory_is_computed_in_chunks(
    caplog: pytest.LogCaptureFixture, kind: type[Task]
) -> None:
    class Limited(Plain):
        most = 5

        def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
            if len(outputs) > self.most:
                torch.empty(1 << 60, dtype=torch.uint8)
            return kind().loss(outputs, targets)

    worker, reference, indices = worker_of(Limited()), worker_of(kind()), np.arange(0, 4000, 250)
    expected = sum(reference.compute(part).gradient.clone() for part in np.split(indices, 4))
    for _ in range(2):
        chunk = worker.compute(indices)
        assert (chunk.num_samples, len(caplog.messages)) == (16, 2)
        torch.testing.assert_close(chunk.gradient, expected)
    assert "in chunks of at most 4" in caplog.messages[-1]
    assert ("changes the gradient" in caplog.messages[-1]) == (kind is Contrastive)
    task = Limited()
    careful = LocalGradientWorker(task, FlatModel(build_model(task, 0)), task.train_data(), keeps_loss=True)
    with (
        pytest.raises(TaskError, match="do not fit into memory, and a split changes the gradient")
        if kind is Contrastive
        else nullcontext()
    ):
        torch.testing.assert_close(careful.compute(indices).gradient, expected)
    Limited.most = 0
    with pytest.raises(RuntimeError, match="allocate"):
        worker.compute(indices)
