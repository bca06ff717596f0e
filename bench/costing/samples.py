"""The datasets of the workloads, each with the options of its DataLoader."""

from collections.abc import Callable, Iterator
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset, IterableDataset, TensorDataset, default_collate

from costing.models import CLASSES, FEATURES

TRAIN_SAMPLES, TEST_SAMPLES = 20_000, 2000


def _tensors(count: int) -> TensorDataset:
    inputs = torch.randn(count, FEATURES, generator=torch.Generator().manual_seed(count))
    return TensorDataset(inputs, inputs[:, :CLASSES].argmax(1))


class Images(Dataset[tuple[Tensor, int]]):
    """Images of 224 x 224 pixels that cost almost nothing to make, so that only their transport counts."""

    def __init__(self, count: int) -> None:
        self._count, self._image = count, torch.rand(3, 224, 224, generator=torch.Generator().manual_seed(0))

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return self._image * (index % CLASSES / CLASSES), index % CLASSES


class ImageStream(IterableDataset[tuple[Tensor, int]]):
    def __init__(self, count: int) -> None:
        self._images = Images(count)

    def __iter__(self) -> Iterator[tuple[Tensor, int]]:
        return map(self._images.__getitem__, range(len(self._images)))


def _hugging_face(count: int) -> Any:
    import datasets

    tokens = torch.randint(100, (count, 128), generator=torch.Generator().manual_seed(count)).numpy()
    return datasets.Dataset.from_dict({"input_ids": tokens, "label": tokens[:, 0] % CLASSES}).with_format("torch")


class Sequences(Dataset[tuple[Tensor, int]]):
    """Sequences of 64 to 512 values."""

    def __init__(self, count: int) -> None:
        self._count = count

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return torch.full([FEATURES + index % 449], index % CLASSES / CLASSES), index % CLASSES


def _own_collate(samples: list[Any]) -> Any:
    return default_collate(samples)


def _columns(samples: list[Any]) -> tuple[Tensor, Tensor]:
    batch = default_collate(samples)
    return batch["input_ids"], batch["label"]


def _padded(samples: list[tuple[Tensor, int]]) -> tuple[Tensor, Tensor]:
    sequences, labels = zip(*samples, strict=True)
    return pad_sequence(list(sequences), batch_first=True), torch.tensor(labels)


#: A function that makes a dataset of a given length, and the options of its loader.
DATA: Final[dict[str, tuple[Callable[[int], Any], dict[str, Any]]]] = {
    "tensors": (_tensors, {}),
    "images": (Images, {"num_workers": 1}),
    "collated images": (Images, {"num_workers": 1, "collate_fn": _own_collate}),
    "image stream": (ImageStream, {"num_workers": 1}),
    "hugging face": (_hugging_face, {"collate_fn": _columns}),
    "sequences": (Sequences, {"num_workers": 1, "collate_fn": _padded}),
}
