"""Tests the outlines of batches, the state of datasets, and what a script may do with placeholders."""

import io
import random
from collections import UserDict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple, NoReturn

import numpy
import pytest
import torch
from torch import Tensor
from torch.nn import functional

from grapevine.scripts.forward.hooks.loading.dataset_state import DatasetState
from grapevine.scripts.forward.hooks.loading.outline import VALUE_BYTES, BatchOutline, UnsupportedValue, decode
from grapevine.scripts.forward.hooks.loading.placeholder import (
    PlaceholderTensor,
    make_placeholder,
    tracked_constructors,
)
from grapevine.scripts.forward.hooks.loading.skipping import LoaderHistory


class Pair(NamedTuple):
    first: object
    second: object


SMALL = [
    Pair(torch.arange(6).view(2, 3).T, torch.tensor(1.5, dtype=torch.bfloat16)),
    UserDict({1: ("a", b"b", None, 2**70), "empty": torch.zeros(0, 4), "mask": torch.tensor([True, False])}),
    (numpy.arange(4.0).reshape(2, 2), numpy.int32(3), torch.Size([1])),
]


def test_an_outline_has_all_but_the_large_tensors() -> None:
    outline, zeros = BatchOutline([torch.ones(8, 1000), SMALL]), list[Tensor]()
    large, small = decode(outline.encode(VALUE_BYTES), outline.classes, zeros.append)
    assert repr(small) == repr(SMALL)
    assert type(small[1]) is UserDict
    assert torch.equal(large, torch.zeros(8, 1000))
    assert [*map(id, zeros)] == [id(large)]


def test_a_peer_cannot_choose_the_classes_to_instantiate() -> None:
    with pytest.raises(ValueError, match="invalid outline"):
        decode(BatchOutline(Pair(1, 2)).encode())


@pytest.mark.parametrize("value", [torch.eye(2).to_sparse(), numpy.zeros(100_000), {1}, len, numpy.array([None])])
def test_other_values_have_no_outline(value: object) -> None:
    with pytest.raises(UnsupportedValue):
        BatchOutline([value]).encode()


@pytest.mark.slow
def test_a_damaged_outline_raises_only_value_error() -> None:
    outline, chance, num_decoded = BatchOutline(SMALL), random.Random(0), 0
    for _ in range(2000):
        data = bytearray(outline.encode())
        data[chance.randrange(len(data))] = chance.choice(b'0123456789[],"-\0\xff')
        with suppress(ValueError):
            decode(bytes(data), outline.classes)
            num_decoded += 1
    assert 0 < num_decoded < 2000


def test_the_checksum_notices_flips_and_single_elements() -> None:
    images = torch.randn(4, 3, 32, 32)
    changed = images.clone()
    changed[1, 1, 1, 1] += 1
    variants = [images, changed, *(images.flip(dim) for dim in range(4)), "a", "b", [1], [2], *numpy.eye(2)]
    assert len({BatchOutline(each).checksum() for each in variants}) == len(variants)
    assert (
        BatchOutline(images.contiguous(memory_format=torch.channels_last)).checksum() == BatchOutline(images).checksum()
    )


def test_the_generators_of_a_dataset_are_restored_in_its_twin() -> None:
    def make() -> tuple[DatasetState, Callable[[], object]]:
        own = SimpleNamespace(python=random.Random(0), numpy=[numpy.random.RandomState(0), numpy.random.default_rng(0)])
        collate = partial(torch.randn, 3, generator=torch.Generator().manual_seed(0))

        def draw() -> object:
            return own.python.gauss(), [each.normal() for each in own.numpy], collate().tolist()

        return DatasetState(draw, None), draw

    (state, draw), (twin, draw_twin) = make(), make()
    before = state.snapshot()
    draw()
    changes, counter = state.changes_since(before)
    twin.restore(decode(BatchOutline(changes).encode()))
    assert (len(changes), counter) == (4, "")
    assert draw_twin() == draw()


def test_a_growing_cache_is_named() -> None:
    dataset = SimpleNamespace(inner=SimpleNamespace(cache={}, missing=float("nan")))
    before = (state := DatasetState(dataset, None)).snapshot()
    assert state.changes_since(before) == ({}, "")
    dataset.inner.cache[0] = 1
    assert state.changes_since(before) == ({}, "dataset.inner.cache")


@pytest.mark.parametrize(
    ("seconds", "is_slow"), [([0.003] * 3, True), ([0.4, 0, 0, 0] * 3, True), ([0.1, *[0] * 99] * 50, False)]
)
def test_only_loaders_that_cost_time_are_logged(seconds: list[float], is_slow: bool) -> None:
    history = LoaderHistory("", "", 0)
    for each in seconds:
        history.add(each)
    assert history.is_slow == is_slow


class Origin:
    num_uses = 0

    def combined(self, other: Origin) -> Origin:
        return self

    def record_use(self) -> bool:
        self.num_uses += 1
        return True

    def reject(self, reason: str) -> NoReturn:
        raise LookupError(reason)


@pytest.fixture
def x() -> Any:
    make_placeholder(tensor := torch.zeros(4, 10_000), Origin())
    return tensor


@pytest.mark.parametrize(
    "use",
    [
        lambda x: x.to(torch.float64).sub_(1)[0],
        lambda x: torch.cat([torch.ones(1, 10_000), x]),
        lambda x: x.data.T,
        lambda x: torch.as_tensor(x, dtype=torch.float64),
        lambda x: torch.autograd.Variable(x),
        lambda x: next(iter(x)),
        lambda x: x.max(1).indices,
        lambda x: torch.ones(3)[x.long()],
        lambda x: functional.mse_loss(torch.ones(4, 10_000), x, reduction="none"),
    ],
)
def test_what_is_computed_from_a_placeholder_is_one_too(x: Any, use: Callable[[Any], Any]) -> None:
    with tracked_constructors():
        assert type(use(x)) is PlaceholderTensor
    assert type(use(torch.zeros(4, 10_000))) is Tensor
    assert x.skipped_batch.num_uses


def test_shapes_and_scalars_are_ordinary(x: Any) -> None:
    assert (len(x), x.size(1), x.shape[0], x.device.type) == (4, 10_000, 4, "cpu")
    assert {type(torch.randn_like(x)), type(torch.ones(100_000).to(x))} == {Tensor}
    assert not x.skipped_batch.num_uses
    loss = x.requires_grad_().sum()
    assert type(loss) is Tensor
    loss.backward()  # type: ignore[no-untyped-call]
    assert x.grad.shape == x.shape


@pytest.mark.parametrize(
    "use",
    [
        lambda x: torch.zeros(9, 10_000).__setitem__(0, x[0]),
        lambda x: torch.zeros(9, 10_000)[0].copy_(x[0]),
        lambda x: torch.add(x, 1, out=torch.empty(4, 10_000)),
        lambda x: torch.ones(4)[x[:, 0] > 0],
        lambda x: x.nonzero(),
        lambda x: x.repeat(10, 1).numpy(),
        lambda x: numpy.asarray(x[0]),
        lambda x: torch.save(x, io.BytesIO()),
    ],
)
def test_values_that_would_escape_need_the_real_batch(x: Any, use: Callable[[Any], Any]) -> None:
    with pytest.raises(LookupError, match="the script"):
        use(x)
