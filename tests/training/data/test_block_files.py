"""Tests that batches from loader workers equal those of one process, and pass through a bounded number of slots in memory."""

import gc
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset, IterableDataset, default_collate

from grapevine.system.memory_file import CAN_SHARE
from grapevine.training.data import block_files, reading
from grapevine.training.data.reading import Reader, batch_reader
from grapevine.training.data.sampling import EveryNth, SampleStream

pytestmark = pytest.mark.skipif(not CAN_SHARE, reason="files in memory need Linux")
IMAGE_BYTES = 3 * 64 * 64 * 4


class Mixed(Dataset[Any]):
    def __getitem__(self, index: int) -> Any:
        image = torch.rand(64, 64, 3, generator=torch.Generator().manual_seed(index)).permute(2, 0, 1)
        return {
            "image": image,
            "mask": np.full((32, 32), index, np.uint8),
            "half": image[0, :32].bfloat16(),
            "nested": {"label": index, "empty": torch.empty(0), "weight": torch.tensor(index / 2)},
        }


class Texts(Dataset[Any]):
    def __getitem__(self, index: int) -> Any:
        return {"tokens": torch.arange(100 * (index % 9 + 1)) + index}


class Stream(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return map(Mixed().__getitem__, range(100))


def padded(samples: list[dict[str, Tensor]]) -> dict[str, Tensor]:
    return {"tokens": pad_sequence([each.pop("tokens").add_(1) for each in samples], batch_first=True)}


def reader(data: Dataset[Any], **options: Any) -> tuple[Reader, SampleStream]:
    share = EveryNth(0, 1) if isinstance(data, IterableDataset) else np.arange(100)
    ahead, order = (SampleStream(share, 0, 0, 4) for _ in range(2))
    return batch_reader(data, {"num_workers": 1, "multiprocessing_context": "fork", **options}, ahead), order


def next_batch(read: Reader, order: SampleStream) -> Any:
    position = order.position
    return read(order.next(), position).targets


def memory_files() -> dict[str, int]:
    """Return the bytes that each open file in memory occupies."""
    found = {}
    for each in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if "memfd:grapevine" in str(each.readlink()):
                found[each.name] = 512 * each.stat().st_blocks
    return found


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (Mixed(), {"num_workers": 2}),
        (Texts(), {"collate_fn": padded}),
        (Stream(), {}),
        pytest.param(Mixed(), {"multiprocessing_context": "forkserver"}, marks=[pytest.mark.slow, pytest.mark.nightly]),
    ],
)
def test_whole_partial_and_repeated_batches_equal_those_of_one_process(data: Any, options: dict[str, Any]) -> None:
    (read, order), alone = reader(data, **options), batch_reader(data, options)
    kept = []
    for size in (4, 4, 4, 1, 4, 3, 4, 8, 4, 0, 4, 4, 4):
        if not size:
            order.seek(60)
            continue
        position, indices = order.position, order.take(size)
        for each in (first := read(indices, position).targets).values():
            if isinstance(each, Tensor):
                each.add_(1)  # as a model may
        kept.append((first, alone(indices, position).targets))
        torch.testing.assert_close(read(indices, position).targets, kept[-1][1], rtol=0, atol=0)
    for first, expected in kept:
        changed = {name: each + 1 if isinstance(each, Tensor) else each for name, each in expected.items()}
        torch.testing.assert_close(first, changed, rtol=0, atol=0)


@pytest.mark.parametrize("options", [{}, {"collate_fn": lambda samples: default_collate(samples)}])
def test_the_training_process_neither_unpacks_nor_copies_a_batch_of_the_expected_size(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "unpacked", mock.Mock(side_effect=AssertionError))
    read, order = reader(Mixed(), **options)
    images = next_batch(read, order)["image"]
    ranges = [
        line.split()[0].split("-") for line in Path("/proc/self/maps").read_text().splitlines() if "memfd:" in line
    ]
    assert any(int(first, 16) <= images.data_ptr() < int(end, 16) for first, end in ranges)


@pytest.mark.parametrize("first", [(2,), (8, 8, 3)], ids=["a chunk at the start", "a partial batch"])
def test_workers_return_to_whole_batches(first: tuple[int, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    read, order = reader(Mixed(), num_workers=2)
    for number, order.chunk_samples in enumerate((*first, *[8] * 10)):
        if number == len(first) + 6:
            monkeypatch.setattr(reading, "unpacked", mock.Mock(side_effect=AssertionError))
        position, indices = order.position, order.next()
        assert read(indices, position).targets["nested"]["label"].tolist() == indices.tolist()


def test_slots_are_reused_despite_kept_labels_and_restarts_and_vanish_with_the_reader() -> None:
    gc.collect()
    before = memory_files()
    read, order = reader(Mixed())
    masks = []
    for number in range(40):
        if number % 4 == 3:
            order.seek(order.position + 1)
        masks.append(next_batch(read, order)["mask"])
    (size,) = (size for name, size in memory_files().items() if name not in before)
    assert size < 6 * 4 * IMAGE_BYTES * 1.25, "two kept blocks, a new one and those ahead, each with its images once"
    del read
    gc.collect()
    assert memory_files().keys() == before.keys()


def test_a_stream_passes_through_slots_for_its_kept_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reading, "KEPT_SAMPLES", 16)
    before = memory_files()
    read, order = reader(Stream())
    labels = [label for _ in range(75) for label in next_batch(read, order)["nested"]["label"].tolist()]
    assert labels == [*range(100)] * 3
    (size,) = (size for name, size in memory_files().items() if name not in before)
    assert 16 * IMAGE_BYTES < size < 8 * 8 * IMAGE_BYTES * 1.25, "the kept blocks, a new one and those ahead"


def test_the_default_batch_needs_no_room_in_dev_shm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.UntypedStorage, "_new_shared", mock.Mock(side_effect=RuntimeError("no space left")))
    monkeypatch.setattr(reading, "unpacked", mock.Mock(side_effect=AssertionError))
    assert next_batch(*reader(Mixed()))["image"].is_contiguous()


@pytest.mark.parametrize(("owner", "name"), [(block_files, "create_memory_file"), (os, "pwrite")])
def test_blocks_use_the_pipe_if_the_file_fails(owner: object, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owner, name, mock.Mock(side_effect=OSError))
    read, order = reader(Mixed())
    indices = order.next()
    torch.testing.assert_close(read(indices, 0).targets, batch_reader(Mixed(), {})(indices, 0).targets, rtol=0, atol=0)


def test_samples_that_do_not_fit_together_raise_the_error_of_torch() -> None:
    with pytest.raises(RuntimeError, match="stack expects each tensor to be equal size"):
        next_batch(*reader(Texts()))
