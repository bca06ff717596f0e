"""The training of one machine, with which the tests compare peers that share their batches."""

from collections.abc import Iterator
from itertools import count, islice

from torch import Tensor

from grapevine.assembly.parts import make_optimizer
from grapevine.options.config import Config
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.data.sampling import SampleStream, partition_dataset
from grapevine.training.loading import load_task
from grapevine.training.model.replica import Replica


def models_alone(settings: Config) -> Iterator[Tensor]:
    """Yield the model [d] of one machine after each step. The next step changes this tensor."""
    task = load_task(settings.task)
    data = task.train_data()
    model = Replica(task, settings.seed).model
    worker = LocalGradientWorker(task, Replica(task, settings.seed).model, data)
    optimizer = make_optimizer(settings, task, model, model.vector)
    size = settings.step_samples
    order = SampleStream(partition_dataset(task, data, 1, seed=settings.seed)[0], settings.seed, 0, size)
    for step in count():
        worker.load(model.vector)
        optimizer.step(worker.compute(order.next(), order.seed).gradient, step * size, 1 / size)
        yield model.vector


def train_alone(settings: Config, num_steps: int) -> Tensor:
    """Return the model [d] after so many steps of one machine."""
    return next(islice(models_alone(settings), num_steps - 1, None))
