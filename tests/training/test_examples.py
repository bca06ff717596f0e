"""Tests that the example task of the documentation can be loaded by its module path, and that it trains."""

from pathlib import Path

import numpy as np
import pytest

from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.data.sampling import SampleStream
from grapevine.training.evaluate import Evaluator
from grapevine.training.loading import load_task
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.replica import Replica
from grapevine.training.step.optimizer import MasterOptimizer
from grapevine.training.task import build_model

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_spirals_train(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    task = load_task("examples.my_task:Spirals")
    model = FlatModel(build_model(task, seed=0))
    x = model.vector.clone()
    gradient_worker, evaluator = LocalGradientWorker(task, model, task.train_data()), Evaluator(Replica(task, seed=0))
    stream = SampleStream(np.arange(2000), seed=0, peer=0, chunk_samples=64)
    optimizer = MasterOptimizer(task, model.layout, x, str(task.defaults["optimizer"]), lr=0.01)
    before = evaluator.loss(x)
    for _ in range(300):
        gradient_worker.load(x)
        chunk = gradient_worker.compute(stream.next())
        optimizer.step(chunk.gradient / chunk.num_samples, 0)
    assert evaluator.loss(x) < before / 2
    accuracy = evaluator.test(x)[1]
    assert accuracy is not None
    assert accuracy > 0.8


def test_the_example_is_short() -> None:
    assert len((ROOT / "examples" / "my_task.py").read_text().splitlines()) < 40
