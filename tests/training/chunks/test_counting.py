"""Tests that chunks and shards give the gradient of a plain backward pass over their samples, whatever their loss counts."""

import threading
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import IterableDataset, default_collate

from grapevine.assembly.parts import make_shares, make_stream
from grapevine.assembly.splitting import check_split, make_planner
from grapevine.options.config import validated
from grapevine.training.chunks.accumulator import Accumulator, InFlight
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.chunks.gradient_process import GradientProcess, shared_vector
from grapevine.training.chunks.split_check import quick_check
from grapevine.training.chunks.trainer import GradientWorker, Trainer
from grapevine.training.data.sampling import EveryNth, SampleStream, with_shards
from grapevine.training.model.flat import FlatModel
from grapevine.training.stragglers import Slowness
from grapevine.training.task import Batch, Task, build_model
from tests.training.chunks import split_tasks
from tests.training.chunks.clocks import SkippingClock
from tests.training.chunks.split_tasks import COUNTED, Bfloat16, Language, Masked, Normalized, Streamed
from tests.training.chunks.test_gradient_process import run_in_new_process
from tests.training.chunks.test_splitting import simulation, worker_of


def plain_pass(task: Task, model: nn.Module, indices: Iterable[int]) -> tuple[Tensor, float]:
    """Return the gradient [d] and the loss of some samples."""
    data = [*islice(task.train_data(), 4000)]  # type: ignore[call-overload]
    batch = Batch.of(task.loader.get("collate_fn", default_collate)([data[i] for i in indices]))
    with torch.compiler.set_stance("force_eager"):
        loss = task.loss_and_outputs(model, batch)[0]
    return nn.utils.parameters_to_vector(torch.autograd.grad(loss, [*model.parameters()])), loss.item()


def assert_rounds_are_plain(task: Task, worker: GradientWorker, rounds: Iterable[int], **options: Any) -> None:
    """Close rounds after these numbers of chunks, and compare each with a plain pass."""
    config = validated({"algorithm": "dpsgd", "task": f"{split_tasks.__name__}:{type(task).__name__}", **options})
    model, planner = build_model(task, 0), make_planner(config, is_emulated=True)
    order, events = np.arange(len([*task.train_data()])), list[Any]()  # type: ignore[misc]
    stream = SampleStream(order, 0, 0, config.chunk_samples)
    accumulator = Accumulator(sum(each.numel() for each in model.parameters()), config.batch_chunks, InFlight.CARRY)
    trainer = Trainer(worker, stream, accumulator, Slowness(), 1.0, events.append, SkippingClock(), planner)
    if (result := check_split(config, worker, seconds=0)) is not None:
        assert result.is_equal
        trainer.allow_chunks()
    params, same_order = FlatModel(build_model(task, 0)).vector, SampleStream(order, 0, 0, 1)
    for round, num_chunks in enumerate(rounds):
        trainer.open(round, params, threading.Lock())
        for _ in range(min(num_chunks, config.batch_chunks)):
            assert (work := trainer._next()) is not None
            assert (report := trainer._train(work)) is not None
            assert report.error is None
        done = trainer.close(round, "test")
        assert (done.num_samples == config.batch_size) == (num_chunks >= config.batch_chunks)
        gradient, loss = plain_pass(task, model, same_order.take(done.num_samples))
        if np.isnan(loss) or not loss:  # pure padding
            assert not done.grad_sum.any()
            continue
        tolerance = 2e-2 if isinstance(task, Bfloat16) else 1e-5
        assert (done.grad_sum / done.num_samples - gradient).norm() <= tolerance * gradient.norm()
        assert done.loss_sum / done.num_samples == pytest.approx(loss, rel=tolerance)
    assert not trainer.samples.nonfinite


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor that is not a leaf")  # from the compiler
@pytest.mark.parametrize("kind", COUNTED)
def test_the_finished_chunks_give_the_gradient_of_a_plain_pass(kind: type[Task]) -> None:
    assert_rounds_are_plain(kind(), worker_of(kind()), [13, 3, 1, 1, 1, 5, 13], batch_size=13)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "chunks"), [(1, 0), (7, 0), (17, 0), (50, 0), (100, 0), (50, 8), (13, 4), (3, 8)])
def test_any_batch_size_has_chunks(size: int, chunks: int) -> None:
    kind = Masked if size > 1 else split_tasks.TokenMean  # a whole batch of pure padding has no loss
    assert_rounds_are_plain(kind(), worker_of(kind()), [16, 3, 16, 2, 16], batch_size=size, chunks=chunks)


@pytest.mark.slow
def test_a_stream_has_chunks() -> None:
    assert_rounds_are_plain(Streamed(), worker_of(Streamed()), [8, 3, 8], batch_size=20, chunks=8)


@pytest.mark.slow
def test_the_check_opens_only_the_own_shard_of_a_stream() -> None:
    class OtherHost(IterableDataset[Any]):
        def __iter__(self) -> Iterator[Any]:
            raise FileNotFoundError

    class Sharded(Streamed):
        def shard_stream(self, stream: Any, index: int, count: int) -> Any:
            return self.train_data() if index == 1 else OtherHost()

    task = Sharded()
    data = with_shards(task, OtherHost(), EveryNth(0, 2))
    worker = LocalGradientWorker(task, FlatModel(build_model(task, 0)), data)
    result = check_split(validated({"algorithm": "dpsgd", "peers": 2}), worker, peer=1)
    assert result is not None
    assert result.is_equal


@pytest.mark.slow
@pytest.mark.processes
def test_a_gradient_process_reports_the_counts() -> None:
    """This process can't fork it. After a compiled model of another test, autograd has threads, and fails in a fork."""
    run_in_new_process(check_counts_of_gradient_process)


def check_counts_of_gradient_process() -> None:
    task = Language()
    model = FlatModel(build_model(task, 0), shared_vector)
    process = GradientProcess(LocalGradientWorker(task, model, task.train_data()), model, np.arange(2))
    try:
        assert_rounds_are_plain(task, process, [8, 3, 8], batch_size=8)
    finally:
        process.close()


@pytest.mark.slow
@pytest.mark.parametrize("indices", [range(2, 9), range(7), [2, 5]])
def test_the_parts_of_a_pass_that_does_not_fit_into_memory_are_weighted(indices: Iterable[int]) -> None:
    whole, in_parts = worker_of(Masked()), worker_of(Masked())
    for worker in (whole, in_parts):
        worker.check_split(quick_check(1))
    in_parts.part_samples = 1
    expected, chunk = whole.compute(np.array(indices)), in_parts.compute(np.array(indices))
    torch.testing.assert_close(chunk.gradient, expected.gradient)
    assert (chunk.loss_sum, chunk.loss_count) == pytest.approx((expected.loss_sum, expected.loss_count))
    assert chunk.finite


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "shared-batch", "peers": 5, "straggler": "0=3x"},
        {"algorithm": "shared-batch", "peers": 3, "straggler": "all=exp:4.0"},
        {"peers": 1, "chunks": 4, "local_steps": 2},
    ],
)
def test_a_simulated_run_makes_the_steps_of_one_machine(options: dict[str, object]) -> None:
    run, task = simulation(Language, batch_size=13, max_rounds=20, lr=0.5, **options), Language()
    run.run()
    model = FlatModel(build_model(task, 0))
    stream = make_stream(run.config, make_shares(run.config, task, task.train_data()), 0)
    for _ in range(20 * run.config.local_steps):
        model.vector.sub_(plain_pass(task, model.module, stream.take(13))[0], alpha=0.5)
    torch.testing.assert_close(run.models()[-1], model.vector)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (Language, "; a straggler contributes chunks"),
        (Normalized, "only whole batches, because a split changes the gradient: BatchNorm"),
        (split_tasks.Annealed, "only whole batches, because a split may change the gradient: each pass changes the"),
    ],
)
def test_the_plan_states_whether_a_straggler_contributes_chunks(kind: type[Task], text: str) -> None:
    run = simulation(kind, straggler="0=4x", batch_size=17)
    assert text in run.peers[0].algorithm.state.plan.describe()
    assert run.peers[0].device.computes_whole_batch == (kind is not Language)
