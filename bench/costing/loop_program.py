"""Trains the workload in a loop: `loop_program.py LOOP [ADDRESS [OPTIONS AS JSON]]`, where LOOP is a key of LOOPS."""

import itertools
import json
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import torch
from safetensors.torch import save_file
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, Subset

import grapevine
from costing.models import make_model, make_optimizers, marked_loss
from costing.samples import DATA, TEST_SAMPLES, TRAIN_SAMPLES
from costing.workload import Workload, mark

CHUNKS, CHECKPOINT = 4, Path("plain.pt")


class Training:
    def __init__(self) -> None:
        self.workload = Workload.of_process()
        torch.optim.SGD([torch.zeros(1)])  # this imports the compiler before the model is built, as `up` does
        self.model = make_model(self.workload)
        self.optimizers = make_optimizers(self.workload, self.model.parameters())
        self._make_data, self._options = DATA[self.workload.data]
        self.loader = DataLoader(self._make_data(TRAIN_SAMPLES), self.workload.batch_size, True, **self._options)

    def batches(self) -> Iterator[Any]:
        return itertools.chain.from_iterable(itertools.repeat(self.loader))

    def step(self, batch: tuple[Tensor, Tensor], chunks: Iterable[int] | None = None) -> None:
        inputs, targets = batch
        self.model.zero_grad()
        if chunks is None:
            torch.autograd.backward(marked_loss(self.model(inputs), targets))
        for index in chunks or ():
            torch.autograd.backward(marked_loss(self.model(inputs[index::CHUNKS]), targets[index::CHUNKS]) / CHUNKS)
        for each in self.optimizers:
            each.step()

    @torch.no_grad()
    def evaluate(self) -> None:
        """Compute the losses on a part of the training set and on the test set, as the end of a task does."""
        self.model.eval()
        both = ConcatDataset[Any]([Subset(self.loader.dataset, range(TEST_SAMPLES)), self._make_data(TEST_SAMPLES)])
        for inputs, targets in DataLoader(both, self.workload.batch_size, **self._options):
            marked_loss(self.model(inputs), targets)

    def site(self) -> grapevine.Gossip:
        options = json.loads(sys.argv[3]) if sys.argv[3:] else {}
        return grapevine.Gossip(self.model, self.optimizers, sys.argv[2], peers=2, **options)


def plain(training: Training) -> None:
    for batch in itertools.islice(training.batches(), training.workload.steps):
        training.step(batch)


def plain_with_chunks(training: Training) -> None:
    for batch in itertools.islice(training.batches(), training.workload.steps):
        training.step(batch, range(CHUNKS))


def plain_with_result(training: Training) -> None:
    plain(training)
    training.evaluate()
    save_file(training.model.state_dict(), "plain.safetensors")
    mark("saved")


def plain_with_checkpoints(training: Training) -> None:
    """Resume from the checkpoint, if there is one. Save it at the workload's interval, and at the end."""
    parts: list[Any] = [training.model, *training.optimizers]
    if CHECKPOINT.exists():
        for part, state in zip(parts, torch.load(CHECKPOINT), strict=True):
            part.load_state_dict(state)
    saved_at, workload = time.monotonic(), training.workload
    for step, batch in enumerate(itertools.islice(training.batches(), workload.steps), 1):
        training.step(batch)
        if step == workload.steps or time.monotonic() > saved_at + workload.checkpoint_seconds:
            torch.save([part.state_dict() for part in parts], CHECKPOINT)
            saved_at = time.monotonic()


def joined(training: Training) -> None:
    with grapevine.join(training.model, training.optimizers, sys.argv[2], min_peers=2):
        plain(training)


def gossip(training: Training) -> None:
    with training.site() as site:
        for _, batch in zip(site.steps(training.workload.steps), training.batches(), strict=False):
            training.step(batch)


def gossip_with_batches(training: Training) -> None:
    with training.site() as site:
        for _, batch in zip(site.steps(training.workload.steps), site.batches(training.loader), strict=False):
            training.step(batch)


def gossip_with_chunks(training: Training) -> None:
    with training.site() as site:
        for _, batch in zip(site.steps(training.workload.steps), training.batches(), strict=False):
            training.step(batch, site.chunks(CHUNKS))


LOOPS: Final[dict[str, Callable[[Training], None]]] = {
    each.__name__: each
    for each in (
        *(plain, plain_with_chunks, plain_with_result, plain_with_checkpoints),
        *(joined, gossip, gossip_with_batches, gossip_with_chunks),
    )
}

if __name__ == "__main__":
    LOOPS[sys.argv[1]](Training())
