"""The time in which a task gets a batch, over that of a DataLoader with the same options."""

from functools import partial
from typing import Final

from costing.recording import PYTHON, loop, record, up
from costing.row import Cost, Row
from costing.workload import Workload

READER: Final = f"{PYTHON} -m costing.reader_program"


def _workload(data: str, batch_size: int) -> Workload:
    """Return a workload that reads for seconds. A batch that is too small for a row only tests it."""
    num_samples = 128_000 if data == "hugging face" else 6400
    return Workload(
        data=data, batch_size=batch_size, steps=max(num_samples // batch_size, 20) if batch_size > 8 else 100
    )


def _reading(data: str, batch_size: int) -> Cost:
    """Count only the CPU time of the training process. It limits the samples per second, however many workers there are."""
    ours, plain = (record(_workload(data, batch_size), f"{READER} {kind}") for kind in ("task", "plain"))
    return ours.per_batch(with_helpers=False), plain.per_batch(with_helpers=False)


def _training(data: str, batch_size: int) -> Cost:
    workload = _workload(data, batch_size)
    return record(workload, up(workload, "--peers 1")).per_batch(), record(workload, loop("plain")).per_batch()


_read = partial(Row, baseline="`DataLoader`", size=64, counts="samples")
_train = partial(Row, baseline="plain loop", size=64, counts="samples")
ROWS: Final = [
    _read("images", "images from a loader worker", measure=partial(_reading, "images"), is_main=True),
    _read("images-collate", "the same with `collate_fn`", measure=partial(_reading, "collated images"), is_main=True),
    _read("hugging-face", "a Hugging Face dataset", measure=partial(_reading, "hugging face"), is_main=True),
    _read("image-stream", "a stream of images from a loader worker", measure=partial(_reading, "image stream")),
    _read("sequences", "padded sequences from a loader worker", measure=partial(_reading, "sequences")),
    _train("up-images", "a batch of `up` with images and a tiny model", measure=partial(_training, "images")),
    _train("up-hugging-face", "the same with a Hugging Face dataset", measure=partial(_training, "hugging face")),
]
