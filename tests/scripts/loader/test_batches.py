"""Tests that machines share the batches of an unmodified training loop: together, they use the samples that one machine alone would use."""

import weakref
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import (
    DataLoader,
    Dataset,
    IterableDataset,
    TensorDataset,
)
from torch.utils.data._utils.pin_memory import pin_memory

from grapevine.balancing.shards import WHOLE, ShardRange
from grapevine.launch.forking import forkserver
from grapevine.scripts.runtime.loader.batches import take_part
from grapevine.scripts.runtime.loader.streams import StreamBatch
from tests.scripts.loader.loops import (
    PARTS,
    SAMPLERS,
    SAMPLES,
    Loaders,
    Loop,
    Machine,
    Stream,
    check_shared,
    numbers,
    sizes,
)


@pytest.mark.slow
@pytest.mark.parametrize("name", SAMPLERS)
def test_machines_use_each_sample_once(name: str) -> None:
    steps = check_shared(SAMPLERS[name])
    first, second = ([step.samples for step in steps if step.epoch == epoch] for epoch in (0, 1))
    assert (first == second) == (name == "in order")


@pytest.mark.slow
@pytest.mark.parametrize("is_persistent", [False, True])
def test_worker_processes_load_the_parts(is_persistent: bool) -> None:
    make = lambda: DataLoader(SAMPLES, 5, shuffle=True, num_workers=1, persistent_workers=is_persistent)  # noqa: E731
    check_shared(make, num_whole=4)  # two batches are requested in advance


@pytest.mark.slow
@pytest.mark.parametrize("start", [pytest.param("forkserver", marks=pytest.mark.nightly), "spawn"])
@pytest.mark.parametrize("samples", [SAMPLES, Stream()], ids=["samples", "stream"])
def test_workers_that_are_new_processes_load_the_parts(start: str, samples: Dataset[Any]) -> None:
    forkserver.context()  # otherwise the loader would start a fork server without torch, which all later tests would use

    def train(start: str) -> list[list[int]]:
        make = lambda: DataLoader(  # noqa: E731
            samples, 5, num_workers=1, persistent_workers=True, multiprocessing_context=start
        )
        return [step.samples for step in Machine(PARTS[2]).train(make, num_epochs=2)]

    assert train(start) == train("fork")


@pytest.mark.slow
def test_samplers_of_transformers() -> None:
    trainer = pytest.importorskip("transformers.trainer_pt_utils")
    lengths = [1 + number % 7 for number in range(50)]
    check_shared(lambda: DataLoader(SAMPLES, 8, sampler=trainer.LengthGroupedSampler(8, lengths=lengths)))


def accelerated(**options: Any) -> Loaders:
    """Return a loader of accelerate, which requests each batch one step before the loop uses it."""
    accelerate = pytest.importorskip("accelerate.data_loader")

    def make() -> Any:
        torch.manual_seed(0)
        return accelerate.prepare_data_loader(
            DataLoader(SAMPLES, 8, shuffle=True), num_processes=1, process_index=0, put_on_device=False, **options
        )

    return make


@pytest.mark.slow
@pytest.mark.parametrize("use_seedable_sampler", [False, True])
def test_a_loader_of_accelerate_receives_batches_in_advance(use_seedable_sampler: bool) -> None:
    steps = check_shared(accelerated(use_seedable_sampler=use_seedable_sampler), num_whole=3)
    batches = [step.num_used for step in steps]
    assert batches[1:] == [2, 3, 4, 5, 6, 7, *range(1, 8), *range(1, 8)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"drop_last": True},
        {"num_workers": 2},
        {"num_workers": 2, "persistent_workers": True},
    ],
    ids=str,
)
def test_machines_divide_a_stream(options: dict[str, Any]) -> None:
    num_ahead = 2 * options.get("num_workers", 0)
    steps = check_shared(lambda: DataLoader(Stream(), 8, **options), num_whole=2 + num_ahead)
    assert steps[0].samples != next(step for step in steps if step.epoch == 1).samples


def test_the_batches_of_a_stream_can_be_pinned() -> None:
    class Data:
        def pin_memory(self) -> str:
            return "pinned"

    answer = StreamBatch(Data(), 3, 1, 8, True)
    assert pin_memory(answer) == answer._replace(data="pinned")  # type: ignore[no-untyped-call]


def test_a_stream_of_whole_batches_is_the_same_on_all_machines() -> None:
    alone, other = (Machine(part).train(lambda: DataLoader(Stream(), None)) for part in (WHOLE, PARTS[0]))
    assert [step.samples for step in other] == [step.samples for step in alone]
    assert {step.weight for step in other} == {1.0}


@pytest.mark.slow
def test_accumulated_batches_can_be_received_in_advance() -> None:
    """As in the Trainer of Hugging Face with gradient_accumulation_steps."""
    make = accelerated(use_seedable_sampler=True)
    steps = [step for step in Machine(PARTS[0], batches_per_step=2).train(make, 4) if step.epoch == 3]
    assert [step.num_used for step in steps] == [2, 4, 6]
    assert [step.weight for step in steps[1:]] == [len(step.samples) for step in steps[1:]] == [6, 6]


def test_looking_at_a_sample_does_not_join_the_cluster() -> None:
    loop = Loop()
    loader = DataLoader(SAMPLES, 10)
    with loop.batches.active():
        assert all(sizes(loader, 1) == [10] for _ in range(4))
        assert loop.begun == 0
        assert loop.train(loader) == [10, 10, 4, 4, 4]
        assert loop.batches.num_whole == 10


def test_a_loop_can_end_an_epoch_early() -> None:
    loop = Loop()
    loader = DataLoader(SAMPLES, 10, num_workers=1)
    with loop.batches.active():
        weights = [loop.train(loader, 2) for _ in range(3)]
    assert weights == [[10, 10], [4, 4], [4, 4]]


def test_a_loop_can_read_two_loaders() -> None:
    loop = Loop()
    with loop.batches.active():
        for _ in range(2):
            weights = loop.train(zip(DataLoader(SAMPLES, 10), DataLoader(SAMPLES, 5, shuffle=True), strict=False))
    assert weights == [4 + 2] * 5


def test_new_loaders_in_each_epoch_are_divided_at_once() -> None:
    loop = Loop()
    with loop.batches.active():
        weights = [loop.train(DataLoader(SAMPLES, 10, shuffle=True)) for _ in range(3)]
    assert weights[1:] == [[4] * 5] * 2


def test_data_sets_can_be_created_again_for_each_epoch() -> None:
    loop = Loop()
    found = []
    with loop.batches.active():
        for _ in range(3):
            samples = TensorDataset(torch.arange(50))
            found.append(weakref.ref(samples))
            weights = loop.train(DataLoader(samples, 10, shuffle=True))
            del samples
    assert weights == [4] * 5
    assert [reference() for reference in found] == [None] * 3


class Nested(IterableDataset[Any]):
    """Reads its samples with a loader of its own."""

    def __iter__(self) -> Iterator[Any]:
        for batch in DataLoader(SAMPLES, 10, shuffle=True):
            yield from numbers(batch)


def test_a_stream_can_read_another_loader() -> None:
    check_shared(lambda: DataLoader(Nested(), 8))


@pytest.mark.parametrize(
    ("loader", "words"),
    [
        (range(9), "no DataLoader"),
        (DataLoader(SAMPLES, 1), "larger batch_size"),
        (DataLoader(SAMPLES, None), "grapevine.part"),
        (DataLoader(Stream(), None), "grapevine.part"),
        (DataLoader(SAMPLES, 10), None),
    ],
)
def test_batches_that_are_not_divided_are_reported(loader: Any, words: str | None) -> None:
    loop = Loop()
    with loop.batches.active():
        weights = [loop.train(loader) for _ in range(2)][-1]
    problem = loop.batches.problem
    assert problem is None if words is None else problem is not None and words in problem
    assert words is None or set(weights) == {1.0}


def test_batches_that_were_read_before_the_first_step_are_reported() -> None:
    """Some scripts keep all batches of a small data set in a list."""
    loop = Loop()
    with loop.batches.active():
        batches = list(DataLoader(SAMPLES, 10))
        loop.train(batches)
        assert loop.batches.problem is None
        loop.train(batches)
        assert "before the first step" in str(loop.batches.problem)
        parts = []
        for batch in batches * 2:  # a DataLoader returns a list of fields
            parts.append(take_part(batch))
            loop.batches.samples_of_step()
        assert [part.tolist() for part in parts[-1]] == [[40, 41, 42, 43]]
        assert str(loop.batches.problem) == "None"


def test_a_loop_can_divide_its_own_batches() -> None:
    def train(part: ShardRange) -> list[Any]:
        loop = Loop(part)
        parts = []
        with loop.batches.active():
            for _ in range(5):
                parts.append(take_part(make()))
                weight = loop.batches.samples_of_step()
        assert weight == len(parts[-1][0])
        assert loop.batches.problem is None
        return parts

    def make() -> tuple[Any, ...]:
        return torch.arange(20).view(10, 2), ["a", "b"] * 5, {"x": np.arange(10), "rate": 0.5}, tuple("abcdefghij"), 7

    whole, first, second = (train(part) for part in (WHOLE, ShardRange(0.0, 0.4), ShardRange(0.4, 1.0)))
    assert str(whole) == str([make()] * 5)
    assert str(first[:2]) == str(second[:2]) == str([make()] * 2)
    tensor, texts, fields, letters, number = second[2]
    assert tensor.tolist() == make()[0][4:].tolist()
    assert texts == ["a", "b"] * 3
    assert fields["x"].tolist() == [4, 5, 6, 7, 8, 9]
    assert (fields["rate"], letters, number) == (0.5, tuple("efghij"), 7)
    assert take_part([1, 2]) == [1, 2]


def test_batches_are_not_divided_twice() -> None:
    loop = Loop()
    with loop.batches.active():
        for _ in range(3):
            found = [(len(take_part(batch)[0]), loop.batches.samples_of_step()) for batch in DataLoader(SAMPLES, 10)]
    assert found == [(4, 4)] * 5


@pytest.mark.slow
def test_the_tokens_of_transformers_can_be_divided() -> None:
    transformers = pytest.importorskip("transformers")
    loop = Loop()
    with loop.batches.active():
        for _ in range(3):
            part = take_part(transformers.BatchEncoding({"input_ids": torch.zeros(10, 3), "labels": list(range(10))}))
            loop.batches.samples_of_step()
    assert type(part) is transformers.BatchEncoding
    assert part.input_ids.shape == (4, 3)
    assert part["labels"] == [0, 1, 2, 3]


def test_a_loop_can_divide_the_batches_of_an_epoch_that_began_before_the_hooks() -> None:
    loop, loader = Loop(), DataLoader(TensorDataset(torch.arange(50), torch.arange(50)), 10)
    found = []
    with ExitStack() as hooks:
        for epoch in range(2):
            for number, batch in enumerate(loader):
                if not epoch + number:
                    hooks.enter_context(loop.batches.active())
                x, y = take_part(batch)
                found.append((len(x), len(y), loop.batches.samples_of_step()))
    assert found[2:] == [(4, 4, 4)] * 8
