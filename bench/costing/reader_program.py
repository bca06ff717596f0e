"""Only reads the batches of the workload: `reader_program.py task|plain`, as the peer of a task does or with a DataLoader."""

import itertools
import sys
from collections.abc import Iterator

import numpy as np
from torch.utils.data import DataLoader, IterableDataset

from costing.samples import DATA, TRAIN_SAMPLES
from costing.workload import Workload, mark
from grapevine.system.allocator import keep_free_memory
from grapevine.training.data.reading import batch_reader
from grapevine.training.data.sampling import SampleStream


def of_task(workload: Workload) -> Iterator[object]:
    make_data, options = DATA[workload.data]
    ahead, order = (SampleStream(np.arange(TRAIN_SAMPLES), 0, 0, workload.batch_size) for _ in range(2))
    read = batch_reader(data := make_data(TRAIN_SAMPLES), options, ahead)
    while True:
        position, indices = order.position, order.next()
        yield read(position + np.arange(len(indices)) if isinstance(data, IterableDataset) else indices, position)


def of_loader(workload: Workload) -> Iterator[object]:
    make_data, options = DATA[workload.data]
    data = make_data(TRAIN_SAMPLES)
    loader = DataLoader(data, workload.batch_size, shuffle=not isinstance(data, IterableDataset), **options)
    return itertools.chain.from_iterable(itertools.repeat(loader))


def main() -> None:
    keep_free_memory()  # as a peer does
    workload = Workload.of_process()
    for _ in itertools.islice({"task": of_task, "plain": of_loader}[sys.argv[1]](workload), workload.steps):
        mark("pass", workload.batch_size)


if __name__ == "__main__":
    main()
