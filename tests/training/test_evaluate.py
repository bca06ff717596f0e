"""Tests the evaluation of a model. In batches, it must give the same result as with all samples at once."""

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from grapevine.options.config import validated
from grapevine.tasks.results import make_evaluator
from grapevine.training import evaluate
from grapevine.training.evaluate import Cancelled, Evaluator, scalars_of
from grapevine.training.loading import load_task
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.replica import Replica
from grapevine.training.task import TaskError, build_model
from tests.daemon.tasks import Linear
from tests.training.counting import Counting


@pytest.mark.parametrize("name", ["digits", "digits-cnn"])
def test_evaluation_in_batches_equals_one_pass(name: str) -> None:
    task = load_task(name)
    task.eval_batch_size = 100  # 1437 is no multiple of 100, so the last batch is smaller
    model = FlatModel(build_model(task, seed=3))
    evaluator, module = Evaluator(Replica(task, seed=0)), model.module.eval()
    inputs, targets = task.train_data()[:]
    with torch.no_grad():
        assert evaluator.loss(model.vector) == pytest.approx(task.loss(module(inputs), targets).item(), rel=1e-5)
        inputs, targets = task.test_data()[:]
        assert evaluator.test(model.vector)[1] == pytest.approx(task.accuracy(module(inputs), targets))


def test_a_large_set_is_evaluated_on_the_same_random_samples_each_time() -> None:
    task = Counting()
    vector = torch.arange(30.0)  # the loss of sample i is i
    first, same, other = (Evaluator(Replica(task, seed), 8) for seed in (5, 5, 6))
    small = Evaluator(Replica(task, 5), 30)
    assert first.loss(vector) == first.loss(vector) == same.loss(vector)
    assert first.loss(vector) != other.loss(vector)
    assert small.loss(vector) == 14.5
    assert first.sizes == {
        "train_samples": 30,
        "test_samples": 30,
        "evaluated_train_samples": 8,
        "evaluated_test_samples": 8,
    }


@pytest.mark.parametrize(("most", "size"), [(8, None), (40, 30)])
def test_the_first_samples_of_a_stream_are_not_reported_as_its_size(most: int, size: int | None) -> None:
    class Stream(torch.utils.data.IterableDataset[object]):
        def __iter__(self) -> Iterator[object]:
            return map(Counting().train_data().__getitem__, range(30))

    task = type("Streamed", (Counting,), {"train_data": lambda self: Stream()})()
    sizes = Evaluator(Replica(task, 0), most).sizes
    assert (sizes["train_samples"], sizes["evaluated_train_samples"]) == (size, min(most, 30))


def test_a_batch_without_labels_is_skipped_and_none_has_a_single_sample() -> None:
    class PartlyLabelled(Counting):
        def loss(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
            assert len(outputs) > 1
            return outputs[outputs != 0].mean()

    vector = torch.tensor([0.0] * 28 + [3.0] * 2)
    evaluator = Evaluator(Replica(PartlyLabelled(), 0), batch_size=29)
    assert evaluator.loss(vector) == evaluator.evaluate(vector).loss == 3
    vector[0] = math.nan  # a diverged model must not look good
    assert math.isnan(evaluator.loss(vector))


def test_an_evaluation_can_be_cancelled_after_each_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluate, "BATCH", 10)
    answers = iter([False, True])
    with pytest.raises(Cancelled):
        Evaluator(Replica(Counting(), seed=0)).loss(torch.zeros(30), lambda: next(answers))
    assert not list(answers)


def test_evaluation_does_not_change_the_vector_and_accuracy_may_be_none() -> None:
    evaluator, vector = Evaluator(Replica(Counting(), seed=0)), torch.full((30,), 2.0)
    assert evaluator.loss(vector) == 2.0
    assert evaluator.test(vector)[1] is None
    assert vector.tolist() == [2.0] * 30


SIZES: list[int] = []


class Limited(Counting):
    """Records its batch sizes, and runs out of memory above `capacity` samples."""

    def __init__(self, capacity: int, eval_batch_size: int | None = None) -> None:
        super().__init__()
        self.capacity, self.eval_batch_size = capacity, eval_batch_size

    def loss(self, outputs: Any, targets: Any) -> torch.Tensor:
        if len(targets) > self.capacity:
            raise torch.OutOfMemoryError
        SIZES.append(len(targets))
        return super().loss(outputs, targets)


@pytest.mark.parametrize(
    ("capacity", "own", "sizes"), [(30, None, [16, 14]), (30, 25, [25, 5]), (9, None, [8, 8, 8, 6])]
)
def test_the_batch_size_is_that_of_the_training_or_the_task_and_fits(
    capacity: int, own: int | None, sizes: list[int]
) -> None:
    task = Limited(capacity, own)
    evaluator = make_evaluator(validated({"batch_size": 16}), Replica(task))
    SIZES.clear()
    assert evaluator.loss(torch.arange(30.0)) == pytest.approx(14.5)
    assert sizes == SIZES


def test_a_sample_that_does_not_fit_is_an_error() -> None:
    with pytest.raises(torch.OutOfMemoryError):
        Evaluator(Replica(Limited(0), seed=0)).loss(torch.zeros(30))


def test_metrics_with_several_values_get_a_name_for_each() -> None:
    metrics = {"recall": torch.tensor([0.5, 1.0]), "f1": {"cat": np.float32(2)}, "one": torch.ones(1), 3: [[4]]}
    assert scalars_of(metrics) == {"recall/0": 0.5, "recall/1": 1.0, "f1/cat": 2.0, "one": 1.0, "3/0/0": 4.0}
    for wrong, message in (({"report": "good"}, "a str for 'report'"), (0.5, "returns a float; return a dict")):
        with pytest.raises(TaskError, match=message):
            scalars_of(wrong)


class Accumulating(Linear):
    num_calls = 0

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        for _ in range(10):
            self.num_calls += 1
            model(torch.zeros(1, 6))
        return {"calls": self.num_calls}


def test_an_interrupted_evaluate_leaves_no_trace() -> None:
    task = Accumulating()
    evaluator, vector = Evaluator(Replica(task)), torch.zeros(7)
    with pytest.raises(Cancelled):
        evaluator.evaluate(vector, lambda: task.num_calls == 3, may_interrupt=True)
    assert evaluator.evaluate(vector, lambda: task.num_calls == 3).metrics == {"calls": 10}
