"""Calls `set_epoch` of a map-style dataset in the process that reads a sample, which may be a worker that reads ahead."""

from collections.abc import Sequence
from itertools import count, groupby
from typing import Any

from torch.utils.data import ConcatDataset, Dataset, IterableDataset, Subset

from grapevine.training.data.sampling import SampleStream
from grapevine.training.data.streams import has_epochs
from grapevine.training.devices import CPU
from grapevine.training.fetching import fetch, reads_batches
from grapevine.training.seeding import preserved_generators, seeded
from grapevine.training.task import AS_SCRIPT, TaskError, num_samples
from grapevine_topology.randomness import stable_seed


class MapEpochs:
    """Reads samples by their indices and their positions in a peer's order, from which the epoch follows."""

    def __init__(self, dataset: Dataset[Any], order: SampleStream) -> None:
        self._dataset, self._epoch_at, self._seed = dataset, order.epoch_at, order.common_seed
        self._epoch = -1

    @classmethod
    def of(cls, dataset: Dataset[Any], order: SampleStream | None) -> MapEpochs | None:
        """Return None unless the dataset is map-style and has `set_epoch`."""
        if order is None or isinstance(dataset, IterableDataset) or not with_epochs(dataset):
            return None
        return cls(dataset, order)

    def fetch(self, keys: Sequence[tuple[int, int]]) -> list[Any]:
        """Return the samples for the result of `with_positions`."""
        samples: list[Any] = []
        for epoch, part in groupby(keys, lambda key: self._epoch_at(key[1])):
            if epoch != self._epoch:
                self._start(epoch)
            indices = [index for index, _ in part]
            if reads_batches(self._dataset):
                samples += fetch(self._dataset, (index for index, _ in keys))[len(samples) :][: len(indices)]
            else:
                samples += fetch(self._dataset, indices)
        return samples

    def _start(self, epoch: int) -> None:
        # If it draws a new order, all peers and workers need the same one.
        with preserved_generators(), seeded(stable_seed(self._seed, "set_epoch", epoch), CPU):
            for each in with_epochs(self._dataset):
                length = num_samples(each)
                each.set_epoch(epoch)
                if num_samples(each) != length:
                    raise TaskError(
                        f"{type(each).__name__}.set_epoch() changes the length of the training set, which defines an epoch; "
                        f"use an IterableDataset, or {AS_SCRIPT}."
                    )
        self._epoch = epoch


def with_positions(indices: Sequence[int], position: int) -> list[tuple[int, int]]:
    """Return the keys of consecutive samples."""
    return [*zip(indices, count(position), strict=False)]


def with_epochs(dataset: Dataset[Any]) -> list[Any]:
    """Return the dataset if it has `set_epoch`, or else those inside torch's wrappers."""
    if has_epochs(dataset):
        return [dataset]
    if isinstance(dataset, Subset):
        return with_epochs(dataset.dataset)
    parts = dataset.datasets if isinstance(dataset, ConcatDataset) else []
    return [*{id(each): each for part in parts for each in with_epochs(part)}.values()]
