"""Tests that machines share the batches of an unmodified training loop: together, they use the samples that one machine alone would use.

The machines run one after the other in this process. Between two batches, each of them uses another amount of random numbers."""

from __future__ import annotations

import random
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import chain, count, islice
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import (
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    Sampler,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    random_split,
)
from torch.utils.data._utils.pin_memory import pin_memory

from grapevine.script.split.batches import Batches, take_part
from grapevine.script.split.streams import StreamBatch
from grapevine.sharing.parts import WHOLE, Part

Loaders = Callable[[], DataLoader[Any]]

SAMPLES = TensorDataset(torch.arange(50))
PARTS = (Part(0.0, 0.37), Part(0.37, 0.4), Part(0.4, 1.0))


@dataclass
class Step:
    """A step of a machine. num_used: how many batches of the epoch the steps have used."""

    epoch: int
    weight: float
    samples: list[int]
    digest: int
    num_used: int


@dataclass
class Machine:
    """Trains with the batches of a loader, in the way of a plain PyTorch script.

    part: the machine's part of each batch. batches_per_step: how many batches are accumulated."""

    part: Part = WHOLE
    batches_per_step: int = 1
    steps: list[Step] = field(default_factory=list)

    def begin(self) -> None:
        self.batches.use_part(self.part, 0)

    def train(self, make: Loaders, num_epochs: int = 3) -> list[Step]:
        self.batches = Batches(7, self.begin)
        with self.batches.active():
            loader = make()
            for epoch in range(num_epochs):
                self.train_epoch(loader, epoch)
        return self.steps

    def train_epoch(self, loader: Any, epoch: int = 0) -> None:
        samples: list[int] = []
        for number, batch in enumerate(loader, 1):
            samples += numbers(batch)
            use_random_numbers(len(samples))
            if number % self.batches_per_step == 0:
                self.step(epoch, samples)
                samples = []

    def step(self, epoch: int, samples: list[int]) -> None:
        weight, digest = self.batches.samples_of_step(), self.batches.digest
        num_used = self.batches._steps.latest[0].num_used
        self.steps.append(Step(epoch, weight, samples if weight else [], digest, num_used))


def numbers(batch: Any) -> list[int]:
    """Return the numbers of the samples in a batch."""
    found: list[int] = torch.as_tensor(batch[0] if isinstance(batch, list) else batch).flatten().tolist()
    return found


def use_random_numbers(count: int) -> None:
    torch.rand(count)
    np.random.random(count)
    for _ in range(count):
        random.random()


def check_shared(make: Loaders, num_whole: int = 2, **options: Any) -> list[Step]:
    """Check that the machines together use the same samples in each step as one machine alone. Return the steps of this machine.

    num_whole: in so many steps at the beginning, each machine uses the whole batch."""
    alone = Machine(**options).train(make)
    machines = [Machine(part, **options).train(make) for part in PARTS]
    for number, (whole, *parts) in enumerate(zip(alone, *machines, strict=True)):
        assert {part.digest for part in parts} == {whole.digest}
        if number < num_whole:
            assert all(part.samples == whole.samples for part in parts)
        else:
            assert sorted(chain.from_iterable(part.samples for part in parts)) == sorted(whole.samples)
            assert [part.weight for part in parts] == [len(part.samples) for part in parts]
            assert len(parts[0].samples) < len(whole.samples)
    return alone


class Shuffled(Sampler[int]):
    """Shuffles its own list in each epoch, with the random numbers of a certain package."""

    def __init__(self, shuffle: Callable[[list[int]], object]) -> None:
        self.indices = list(range(50))
        self.shuffle = shuffle

    def __iter__(self) -> Iterator[int]:
        self.shuffle(self.indices)
        return iter(self.indices)

    def __len__(self) -> int:
        return len(self.indices)


class Buckets(Sampler[list[int]]):
    """Draws batches of different sizes while the loop runs."""

    def __iter__(self) -> Iterator[list[int]]:
        for _ in range(8):
            yield [random.randrange(50) for _ in range(random.randint(2, 9))]

    def __len__(self) -> int:
        return 8


class OwnLoader(DataLoader[Any]):
    """Creates its iterator itself, like StatefulDataLoader of torchdata."""

    def __iter__(self) -> Any:
        return self._get_iterator()


class Stream(IterableDataset[int]):
    """Yields shuffled numbers. With worker processes, each yields a share of them."""

    def __init__(self, length: int = 50) -> None:
        self.length = length

    def __iter__(self) -> Iterator[int]:
        worker = torch.utils.data.get_worker_info()
        samples = list(range(worker.id if worker else 0, self.length, worker.num_workers if worker else 1))
        random.shuffle(samples)
        for sample in samples:
            yield sample + 100 * int(torch.randint(5, ()))


class Seeds(Dataset[int]):
    """Returns the seed of the worker process for each sample."""

    def __getitem__(self, index: int) -> int:
        return torch.initial_seed()

    def __len__(self) -> int:
        return 50


SAMPLERS: dict[str, Loaders] = {
    "in order": lambda: DataLoader(SAMPLES, 8),
    "shuffle": lambda: DataLoader(SAMPLES, 8, shuffle=True),
    "drop_last": lambda: DataLoader(SAMPLES, 8, shuffle=True, drop_last=True),
    "own generator": lambda: DataLoader(SAMPLES, 8, shuffle=True, generator=torch.Generator().manual_seed(3)),
    "replacement": lambda: DataLoader(SAMPLES, 8, sampler=RandomSampler(SAMPLES, replacement=True, num_samples=70)),
    "weights": lambda: DataLoader(SAMPLES, 8, sampler=WeightedRandomSampler(list(range(50)), 60)),
    "subset": lambda: DataLoader(SAMPLES, 8, sampler=SubsetRandomSampler(range(3, 50))),
    "random": lambda: DataLoader(SAMPLES, 8, sampler=Shuffled(random.shuffle)),
    "numpy": lambda: DataLoader(SAMPLES, 8, sampler=Shuffled(np.random.shuffle)),
    "own numpy generator": lambda: DataLoader(SAMPLES, 8, sampler=Shuffled(np.random.default_rng(5).shuffle)),
    "own loader": lambda: OwnLoader(SAMPLES, 8, shuffle=True),
    "buckets": lambda: DataLoader(SAMPLES, batch_sampler=Buckets()),
}


@pytest.mark.parametrize("name", SAMPLERS)
def test_machines_use_each_sample_once(name: str) -> None:
    steps = check_shared(SAMPLERS[name])
    first, second = ([step.samples for step in steps if step.epoch == epoch] for epoch in (0, 1))
    assert (first == second) == (name == "in order")


@pytest.mark.parametrize("is_persistent", [False, True])
def test_worker_processes_load_the_parts(is_persistent: bool) -> None:
    make = lambda: DataLoader(SAMPLES, 5, shuffle=True, num_workers=1, persistent_workers=is_persistent)  # noqa: E731
    check_shared(make, num_whole=4)  # two batches are requested in advance


@pytest.mark.slow
@pytest.mark.parametrize("start", ["forkserver", "spawn"])
@pytest.mark.parametrize("samples", [SAMPLES, Stream()], ids=["samples", "stream"])
def test_workers_that_are_new_processes_load_the_parts(start: str, samples: Dataset[Any]) -> None:
    def train(start: str) -> list[list[int]]:
        make = lambda: DataLoader(  # noqa: E731
            samples, 5, num_workers=1, persistent_workers=True, multiprocessing_context=start
        )
        return [step.samples for step in Machine(PARTS[2]).train(make, num_epochs=2)]

    assert train(start) == train("fork")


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


@pytest.mark.parametrize("use_seedable_sampler", [False, True])
def test_a_loader_of_accelerate_receives_batches_in_advance(use_seedable_sampler: bool) -> None:
    steps = check_shared(accelerated(use_seedable_sampler=use_seedable_sampler), num_whole=3)
    batches = [step.num_used for step in steps]
    assert batches[1:] == [2, 3, 4, 5, 6, 7, *range(1, 8), *range(1, 8)]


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


def test_before_the_machines_share_batches_all_random_numbers_are_those_of_one_machine_alone() -> None:
    def seed() -> None:
        torch.manual_seed(3)
        random.seed(3)
        np.random.seed(3)

    def draw() -> list[float]:
        return [float(torch.rand(())), random.random(), np.random.random()]

    loader = DataLoader(SAMPLES, 8, sampler=Shuffled(random.shuffle))
    seed()
    expected = [draw() for _ in loader]
    with Batches(7, lambda: None).active():
        seed()
        assert [draw() for _ in loader] == expected


@pytest.mark.parametrize("options", [{}, {"num_workers": 1}, {"num_workers": 1, "persistent_workers": True}], ids=str)
def test_all_epochs_have_the_order_of_a_script_without_grapevine(options: dict[str, Any]) -> None:
    def train(step: Callable[[], object]) -> list[list[int]]:
        torch.manual_seed(3)
        loader = DataLoader(SAMPLES, 8, shuffle=True, **options)
        return [(numbers(batch), step())[0] for _ in range(3) for batch in loader]

    expected, loop = train(lambda: None), Loop(WHOLE)
    with loop.batches.active():
        assert train(loop.batches.samples_of_step) == expected
    assert loop.begun


def test_scripts_without_a_seed_draw_the_same_numbers() -> None:
    def draw() -> tuple[float, float]:
        with Batches(7, lambda: None).active():
            return random.random(), np.random.random()

    assert draw() == draw()


def test_generators_without_a_seed_are_the_same_on_all_machines() -> None:
    def draw() -> list[Any]:
        with Batches(7, lambda: None).active():
            return [np.random.default_rng().permutation(50).tolist(), np.random.default_rng(3).random()]

    first, second = draw(), draw()
    assert first == second
    assert first[1] == np.random.default_rng(3).random()


def test_machines_with_other_training_samples_have_other_digests() -> None:
    """The script has divided the data into training and test samples before, and each machine in another way."""

    def digest(seed: int) -> int:
        train, _ = random_split(SAMPLES, [30, 20], torch.Generator().manual_seed(seed))
        return Machine().train(lambda: DataLoader(train, 10))[0].digest

    assert digest(1) == digest(1) != digest(2)


def test_the_state_of_random_is_not_saved_for_each_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Saving it takes longer than everything else that is done for a batch."""
    getstate = Mock(wraps=random.getstate)
    monkeypatch.setattr(random, "getstate", getstate)
    batches = Batches(7, lambda: None)
    batches._order.separate()
    with batches.active():
        for name, expected in (("shuffle", 0), ("random", 2), ("buckets", 10)):
            getstate.reset_mock()
            assert len(list(SAMPLERS[name]())) > 6
            assert getstate.call_count == expected


@pytest.mark.parametrize("kind", ["epochs", "break", "own batches"])
def test_random_numbers_differ_in_steps_and_are_the_same_between_epochs(kind: str) -> None:
    """Between two epochs, scripts shuffle their data or create the next model of a cross-validation."""

    def epoch() -> Iterator[Any]:
        if kind == "own batches":
            return map(take_part, torch.arange(50).view(5, 10))
        return islice(DataLoader(SAMPLES, 10), 4 if kind == "break" else None)

    def train(part: Part) -> tuple[list[float], list[float]]:
        loop, inside, between = Loop(part), [], []
        with loop.batches.active():
            for _ in range(3):
                for batch in epoch():
                    inside.append(torch.rand(()).item())
                    (torch.rand if kind == "own batches" else use_random_numbers)(len(numbers(batch)))
                    loop.batches.samples_of_step()
                between += [nn.Linear(1, 1).weight.item(), random.random(), np.random.random()]
        return inside[2:], between

    (first_inside, first), (second_inside, second) = train(PARTS[0]), train(PARTS[2])
    assert first == second
    assert len({*first, *first_inside, *second_inside}) == len(first) + 2 * len(first_inside)


def test_machines_augment_their_samples_differently() -> None:
    def seeds(part: Part) -> list[int]:
        loader = DataLoader(Seeds(), 8, num_workers=1)
        return [step.samples[0] for step in Machine(part).train(lambda: loader, num_epochs=2)][-2:]

    first, second, alone = seeds(PARTS[0]), seeds(PARTS[2]), seeds(WHOLE)
    assert first == alone != second


def test_accumulated_batches_can_be_received_in_advance() -> None:
    """As in the Trainer of Hugging Face with gradient_accumulation_steps."""
    make = accelerated(use_seedable_sampler=True)
    steps = [step for step in Machine(PARTS[0], batches_per_step=2).train(make, 4) if step.epoch == 3]
    assert [step.num_used for step in steps] == [2, 4, 6]
    assert [step.weight for step in steps[1:]] == [len(step.samples) for step in steps[1:]] == [6, 6]


class Loop:
    """A training loop for tests that need more than one loader. begun: how often the cluster was joined."""

    def __init__(self, part: Part = PARTS[0]) -> None:
        self.batches = Batches(7, self.begin)
        self.model = nn.Linear(1, 1)
        self.part = part
        self.begun = 0

    def begin(self) -> None:
        self.begun += 1
        self.batches.use_part(self.part, 0)

    def train(self, loader: Any, num_steps: int | None = None) -> list[float]:
        """Make a step for each batch. Return the weights of the gradients."""
        return [self.batches.samples_of_step() for _ in islice(loader, num_steps)]


EVALUATIONS: dict[str, Callable[[Loop, Any], Any]] = {
    "no_grad": lambda loop, loader: torch.no_grad()(lambda: sizes(loader))(),
    "gradients": lambda loop, loader: sizes(loader),
    "part of the data": lambda loop, loader: sizes(loader, 2),
}


def sizes(loader: Any, count: int | None = None) -> list[int]:
    return [len(numbers(batch)) for batch in islice(loader, count)]


@pytest.mark.parametrize("name", EVALUATIONS)
@pytest.mark.parametrize("batch_size", [8, 50])
def test_evaluations_use_whole_batches(name: str, batch_size: int) -> None:
    loop = Loop()
    tested = TensorDataset(torch.arange(30))
    train, test = DataLoader(SAMPLES, batch_size, shuffle=True), DataLoader(tested, 10)
    with loop.batches.active():
        for epoch in range(4):
            assert set(EVALUATIONS[name](loop, test)) == {10}
            weights = loop.train(train)
            assert len(weights) == len(train)
            assert max(weights) == batch_size or epoch > 1 or weights[-1] < batch_size
    assert max(weights) == len(range(batch_size)[PARTS[0].of(batch_size)])
    assert loop.begun == 1


def test_an_evaluation_of_the_training_data_uses_whole_batches() -> None:
    loop = Loop()
    loader = DataLoader(SAMPLES, 10)
    with loop.batches.active():
        for _ in range(3):
            loop.model.train()
            weights = loop.train(loader)
            loop.model.eval()
            assert sizes(loader) == [10] * 5
    assert weights == [4.0] * 5


def test_an_evaluation_of_the_training_data_needs_neither_no_grad_nor_eval() -> None:
    loop = Loop()
    loader = DataLoader(SAMPLES, 10)
    with loop.batches.active():
        for _ in range(3):
            weights = loop.train(loader)
            assert sizes(loader) == [10] * 5
    assert weights == [4.0] * 5


def test_only_the_first_part_can_explain_an_error() -> None:
    loop = Loop()
    with loop.batches.active():
        found = [(loop.batches.is_first_part, loop.batches.samples_of_step()) for _ in DataLoader(SAMPLES, 10)]
    assert found == [(False, 10), (False, 10), (True, 4), (False, 4), (False, 4)]


def test_frozen_layers_in_evaluation_mode_are_no_evaluation() -> None:
    loop = Loop()
    frozen = nn.Linear(1, 1)
    loader = DataLoader(SAMPLES, 10)
    with loop.batches.active():
        for _ in range(3):
            loop.model.train()
            frozen.eval()
            weights = loop.train(loader)
            loop.model.eval()
            assert sizes(loader) == [10] * 5
    assert weights == [4.0] * 5


def test_an_epoch_can_begin_in_evaluation_mode() -> None:
    """The Trainer of Hugging Face switches to the training mode after it has received a batch."""
    loop = Loop()
    loader = DataLoader(SAMPLES, 10)
    with loop.batches.active():
        for _ in range(3):
            weights = []
            for _ in loader:
                loop.model.train()
                weights.append(loop.batches.samples_of_step())
            loop.model.eval()
    assert weights == [4.0] * 5


def test_another_thread_can_evaluate_the_training_data_during_a_step() -> None:
    loop = Loop()
    loader = DataLoader(SAMPLES, 10)
    found: list[int] = []

    def evaluate() -> None:
        nn.Linear(1, 1).eval()
        found.extend(sizes(loader))

    with loop.batches.active():
        for epoch in range(2):
            for number, _ in enumerate(loader):
                if epoch and number in (0, 2):
                    thread = threading.Thread(target=evaluate)
                    thread.start()
                    thread.join()
                assert loop.batches.samples_of_step() == (4 if epoch or number > 1 else 10)
    assert found == [10] * 10
    assert loop.batches._num_passes == 2


def test_a_script_can_train_in_a_thread() -> None:
    loop = Loop()
    with loop.batches.active(), ThreadPoolExecutor(1) as thread:
        nn.Linear(1, 1).eval()
        assert thread.submit(loop.train, DataLoader(SAMPLES, 10)).result() == [10, 10, 4, 4, 4]


def test_batches_that_another_thread_reads_in_advance_are_not_divided() -> None:
    loop = Loop()
    loader = DataLoader(SAMPLES, 10)

    def read_next(batches: Iterator[Any]) -> Iterator[Any]:
        with ThreadPoolExecutor(1) as thread:
            while (batch := thread.submit(next, batches, None).result()) is not None:
                yield batch

    with loop.batches.active():
        assert loop.train(read_next(iter(loader))) == [10] * 5
    assert "in its own thread" in str(loop.batches.problem)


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
        for _ in range(3):
            weights = loop.train(loader, 2)
    assert weights == [4, 4]
    assert loop.batches.num_samples == 2 * 10 + 4 * 4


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


def test_a_step_without_a_new_batch_keeps_its_weight() -> None:
    loop = Loop()
    with loop.batches.active():
        for _ in range(2):
            weights = [(*loop.train([0]), *loop.train([0])) for _ in DataLoader(SAMPLES, 10)]
    assert weights == [(4, 4)] * 5


def test_an_empty_part_has_weight_0_and_one_sample() -> None:
    loop = Loop(Part(0.5, 0.501))
    with loop.batches.active():
        for _ in range(2):
            found = [(len(numbers(batch)), loop.batches.samples_of_step()) for batch in DataLoader(SAMPLES, 10)]
    assert found == [(1, 0.0)] * 5


def test_machines_with_the_same_part_have_different_random_numbers() -> None:
    def draw(machine: int) -> float:
        torch.manual_seed(0)
        batches = Batches(7, lambda: batches.use_part(Part(0.75, 1.0), 0, machine))
        with batches.active():
            drawn = [(float(torch.rand(())), batches.samples_of_step()) for _ in DataLoader(SAMPLES, 10)]
        return drawn[-1][0]

    assert draw(2) == draw(2) != draw(3)


@pytest.mark.parametrize(("size", "are_whole", "expected"), [(12, False, 12), (12, True, 0), (1, False, 0)])
def test_the_lead_learns_the_size_of_the_batches_that_are_divided(size: int, are_whole: bool, expected: int) -> None:
    """The last batch is shorter."""
    loop = Loop()
    loop.batches = Batches(7, loop.begin, are_whole=are_whole)
    with loop.batches.active():
        loop.train(DataLoader(SAMPLES, size))
    assert loop.batches.batch_size == expected


def weights_of_three_batches(after: int, change: Callable[[Batches], object]) -> list[float]:
    """Return the weights of steps that accumulate three batches. change: called once, after this number of batches."""
    loop = Loop()
    weights = []
    with loop.batches.active():
        for number, _ in enumerate(DataLoader(TensorDataset(torch.arange(180)), 10), 1):
            if number % 3 == 0:
                weights.append(loop.batches.samples_of_step())
            if number == after:
                change(loop.batches)
    return weights


def test_parts_change_between_two_steps() -> None:
    weights = weights_of_three_batches(9, lambda batches: batches.use_part(Part(0.0, 0.7), 1))
    assert weights == [30, 30, 12, 12, 21, 21]


def test_the_last_step_of_an_epoch_can_have_fewer_batches() -> None:
    loop = Loop()
    loader = DataLoader(TensorDataset(torch.arange(60)), 10)
    with loop.batches.active():
        for _ in range(4):
            weights = [loop.batches.samples_of_step() for number, _ in enumerate(loader, 1) if number in (4, 6)]
            assert loop.batches._steps.latest[0].num_used == 6
    assert weights == [16, 8]


def test_a_part_can_begin_later() -> None:
    loop = Loop()
    with loop.batches.active():
        loader = DataLoader(TensorDataset(torch.arange(120)), 10)
        iterator = iter(loader)
        loop.train(iterator, 4)
        loop.batches.use_part(Part(0.0, 0.7), 2)
        assert loop.train(iterator, 4) == [4, 4, 7, 7]
        loop.batches.use_part(Part(0.0, 0.2), 0)
        assert loop.train(iterator) == [2] * 4


def test_a_late_machine_leaves_out_its_parts() -> None:
    loop = Loop()
    with loop.batches.active():
        iterator = iter(DataLoader(TensorDataset(torch.arange(120)), 10))
        loop.train(iterator, 3)
        loop.batches.catch_up(2)
        assert loop.train(iterator, 4) == [0, 0, 4, 4]


def test_a_late_machine_leaves_out_all_accumulated_batches_of_a_step() -> None:
    weights = weights_of_three_batches(10, lambda batches: batches.catch_up(1))
    assert weights == [30, 30, 12, 12, 0, 12]


def test_a_late_machine_without_a_loader_counts_as_0() -> None:
    loop = Loop()
    loop.batches.catch_up(2)
    assert loop.train(range(4)) == [0, 0, 1, 1]


@pytest.mark.parametrize("options", [{}, {"num_workers": 1}], ids=str)
def test_the_end_of_the_training_ends_all_its_loops(options: dict[str, Any]) -> None:
    loop = Loop()
    loader = DataLoader(SAMPLES, 10, **options)
    with loop.batches.active():
        iterator = iter(loader)
        loop.train(iterator, 3)
        loop.batches.end()
        assert loop.train(iterator) == loop.train(loader) == []
        assert sizes(DataLoader(TensorDataset(torch.arange(30)), 10)) == [10] * 3
        with pytest.raises(SystemExit):
            any(loop.train(loader) for _ in count())  # a loop that waits for a number of steps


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
    def train(part: Part) -> list[Any]:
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

    whole, first, second = (train(part) for part in (WHOLE, Part(0.0, 0.4), Part(0.4, 1.0)))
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


def test_a_seed_that_the_script_has_set_before_it_joins_stays() -> None:
    torch.manual_seed(5)
    alone = torch.rand(3)
    torch.manual_seed(5)
    with Batches(77, lambda: None).active(has_seed=True):
        assert torch.equal(torch.rand(3), alone)


def test_a_script_with_a_seed_draws_the_same_numbers_in_each_run() -> None:
    def train(seed_of_run: int) -> list[float]:
        batches, drawn = Batches(seed_of_run, lambda: None), []
        batches.use_part(PARTS[2], 0)
        with batches.active():
            torch.manual_seed(5)
            for _ in range(3):
                for _ in DataLoader(SAMPLES, 10):
                    drawn.append(torch.rand(()).item())
                    batches.samples_of_step()
        return drawn

    assert train(1) == train(2)


def test_an_epoch_without_data_explains_no_error_of_a_file() -> None:
    batches = Batches(0, lambda: None)
    batches.num_empty_passes = 1
    assert batches.explains(RuntimeError("stack expects a non-empty TensorList"))
    assert not batches.explains(OSError("Directory not empty"))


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


def test_machines_that_count_other_batches_change_their_parts_at_the_same_step() -> None:
    def train(num_before: int) -> list[float]:
        loop = Loop()
        with loop.batches.active():
            iterator = iter(DataLoader(TensorDataset(torch.arange(200)), 10, num_workers=1))
            loop.train(iterator, num_before)
            assert loop.batches.num_ahead == 2
            loop.batches.use_part(Part(0.0, 0.7), 3)
            return loop.train(iterator, 5)

    assert train(5) == train(11) == [4, 4, 4, 7, 7]
