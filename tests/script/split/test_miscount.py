"""Tests that a loop which has skipped batches makes the same steps as the others, however it counts its batches."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from itertools import combinations, count, islice, pairwise
from random import Random
from typing import Any, NamedTuple

import pytest
import torch
from torch.utils.data import DataLoader

from grapevine.script.split.batches import Batches
from grapevine.sharing.parts import Part

NUM_BATCHES = 10
#: Yields after each batch of an epoch whether a step follows. Arguments: the loader, the batches of a step, and a counter of all batches.
Epoch = Callable[[Any, int, Iterator[int]], Iterable[bool]]


def in_advance(loader: Any) -> Iterator[bool]:
    """Read one batch in advance, as accelerate does. Yield for each batch whether it is the last one."""
    return (following is None for _, following in pairwise(ending_with_none(loader)))


def ending_with_none(loader: Any) -> Iterator[Any]:
    yield from loader
    yield None


def by_count(batches: Iterable[Any], length: int, size: int) -> Iterator[bool]:
    return (number % size == 0 or number == length for number, _ in enumerate(batches, 1))


LOOPS: dict[str, Epoch] = {
    "step at the last number": lambda loader, size, _: by_count(loader, len(loader), size),
    "no step at the end": lambda loader, size, _: by_count(loader, 0, size),
    "one count for all epochs": lambda loader, size, numbers: (next(numbers) % size == 0 for _ in loader),
    "leaves at the last number": lambda loader, size, _: by_count(islice(loader, len(loader)), len(loader), size),
    "Trainer": lambda loader, size, _: by_count(islice(in_advance(loader), len(loader)), len(loader), size),
    "accelerate": lambda loader, size, _: (n % size == 0 or last for n, last in enumerate(in_advance(loader), 1)),
}


class Step(NamedTuple):
    """place: the number of the pass, that of its first batch, and how many of its batches are used. digest: of the last one."""

    place: tuple[int, ...]
    digest: int
    ends_epoch: bool
    state: str


class Machine:
    """others: the steps of the other machines. jumps: after the first step of such a pair, the machine continues after the second one.

    aside: for each step, whether the machine has requested an empty part. num_waits: how often it has waited for the others."""

    def __init__(self, others: list[Step] | None = None, *jumps: tuple[int, int]) -> None:
        self.steps: list[Step] = []
        self.aside: list[bool] = []
        self.num_waits = 0
        self.batches = Batches(7, lambda: self.batches.use_part(Part(0.0, 0.5), 0))
        self.batches.miscount.next_ends_epoch = self._next_ends_epoch
        self._others, self._jumps = others or [], dict(jumps)

    def _next_ends_epoch(self) -> bool:
        self.num_waits += 1
        return self._others[len(self.steps)].ends_epoch

    def train(self, epoch: Epoch, size: int, num_steps: int, **options: Any) -> list[Step]:
        with self.batches.active():
            loader: Any = DataLoader(torch.arange(4 * NUM_BATCHES), 4, shuffle=True, **options)  # type: ignore[arg-type]
            numbers = count(1)
            while True:
                for makes_step in epoch(loader, size, numbers):
                    if makes_step and self._step() >= num_steps:
                        return self.steps[:num_steps]

    def _step(self) -> int:
        batches = self.batches
        batches.samples_of_step()
        state = batches.state()
        if not batches.miscount.is_extra_step:
            place = tuple(state["passes"][0][name] for name in ("number", "first", "batch"))
            self.steps.append(Step(place, batches.digest, batches.ends_epoch, json.dumps(state)))
            self.aside.append(batches.miscount.stands_aside)
        if (after := self._jumps.pop(len(self.steps) - 1, None)) is not None:
            self.steps = self._others[: after + 1]
            self.aside += [False] * (len(self.steps) - len(self.aside))
            batches.restore(json.loads(self.steps[-1].state))
        return len(self.steps)


@pytest.mark.parametrize("size", [1, 2, 3, 4])
@pytest.mark.parametrize("name", LOOPS)
def test_the_steps_end_with_the_same_batches_after_any_skip(name: str, size: int) -> None:
    per_epoch = -(-NUM_BATCHES // size)
    others = Machine().train(LOOPS[name], size, 6 * per_epoch)
    for jump in combinations(range(per_epoch, 3 * per_epoch, 1 if size > 1 else 3), 2):
        machine = Machine(others, jump)
        steps = machine.train(LOOPS[name], size, 5 * per_epoch)
        assert not any(machine.aside[-per_epoch:]), jump
        assert [step.place for step in steps] == [step.place for step in others[: len(steps)]], jump
        assert [step.digest for step in steps[-per_epoch:]] == [
            step.digest for step in others[-2 * per_epoch : -per_epoch]
        ]


@pytest.mark.parametrize("name", LOOPS)
def test_the_steps_end_with_the_same_batches_after_several_skips(name: str) -> None:
    random = Random(0)
    for size in (1, 2, 3, 4):
        per_epoch = -(-NUM_BATCHES // size)
        others = Machine().train(LOOPS[name], size, 7 * per_epoch)
        for _ in range(12):
            ends = sorted(random.sample(range(per_epoch, 4 * per_epoch), 6))
            steps = Machine(others, *zip(ends[::2], ends[1::2], strict=True)).train(LOOPS[name], size, 6 * per_epoch)
            assert [step.place for step in steps] == [step.place for step in others[: len(steps)]], (size, ends)


@pytest.mark.parametrize("name", ["step at the last number", "leaves at the last number", "Trainer"])
def test_a_skip_can_come_when_the_loop_has_reached_its_count(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("batches", "miscount"):  # as in a framework, where all calls come from one line of the script
        monkeypatch.setattr(f"grapevine.script.split.{module}.place_in_script", lambda: 0)
    others = Machine().train(LOOPS[name], 1, 60)
    for second in range(25, 40):
        steps = Machine(others, (17, 22), (24, second)).train(LOOPS[name], 1, 60)
        assert [step.place for step in steps] == [step.place for step in others], second


@pytest.mark.parametrize("size", [2, 4])
def test_a_loop_can_make_a_step_with_its_first_batch(size: int) -> None:
    def from_0(loader: Any, size: int, _: Iterator[int]) -> Iterator[bool]:
        return (i % size == 0 or i + 1 == len(loader) for i, _ in enumerate(loader))

    others = Machine().train(from_0, size, 20)
    first = [step.place for step in others].index((1, NUM_BATCHES, 1))
    steps = Machine(others, (first, first + 1)).train(from_0, size, 20)
    assert [step.place for step in steps] == [step.place for step in others]


def test_evaluations_before_the_loop_continues_do_not_change_the_numbers_of_later_epochs() -> None:
    def evaluating(loader: Any, size: int, _: Iterator[int]) -> Iterator[bool]:
        yield from by_count(loader, 0, size)
        with torch.no_grad():
            list(DataLoader(torch.arange(2)))  # type: ignore[arg-type]

    others = Machine().train(evaluating, 1, 50)
    steps = Machine(others, (NUM_BATCHES - 1, 25)).train(evaluating, 1, 50)
    assert [step.place for step in steps] == [step.place for step in others]


def test_a_machine_learns_from_the_state_that_the_others_make_no_step_at_the_end() -> None:
    others = Machine().train(LOOPS["no step at the end"], 3, 15)
    machine = Machine(others, (1, 7))
    machine.train(LOOPS["no step at the end"], 3, 15)
    assert (any(machine.aside), machine.num_waits) == (False, 0)


def test_a_loop_that_leaves_its_epochs_before_their_end_does_not_stand_aside_for_ever() -> None:
    def with_break(loader: Any, size: int, _: Iterator[int]) -> Iterator[bool]:
        return by_count(islice(loader, NUM_BATCHES - 1), 0, size)

    others = Machine().train(with_break, 1, 40)
    for after in range(18, 27):
        machine = Machine(others, (16, after))
        machine.train(with_break, 1, 40)
        assert not any(machine.aside[-5:]), after


@pytest.mark.parametrize("options", [{}, {"persistent_workers": True}], ids=str)
def test_worker_processes_continue_an_epoch_that_the_loop_has_left(options: dict[str, Any]) -> None:
    others = Machine().train(LOOPS["Trainer"], 3, 20, num_workers=1, **options)
    steps = Machine(others, (6, 8)).train(LOOPS["Trainer"], 3, 20, num_workers=1, **options)
    assert [(step.place, step.digest) for step in steps[12:]] == [(step.place, step.digest) for step in others[12:]]


def test_a_machine_stands_aside_only_near_the_end_of_the_epoch_in_which_it_has_skipped() -> None:
    machine = Machine(Machine().train(LOOPS["leaves at the last number"], 3, 15), (3, 4))
    machine.train(LOOPS["leaves at the last number"], 3, 15)
    assert [number for number, aside in enumerate(machine.aside) if aside] == [5, 6]
    assert machine.num_waits == 1


@pytest.mark.parametrize(("name", "size"), [("Trainer", 1), ("Trainer", 2), ("one count for all epochs", 5)])
def test_a_machine_keeps_its_part_if_the_epoch_has_no_shorter_step(name: str, size: int) -> None:
    machine = Machine(Machine().train(LOOPS[name], size, 40), (2, 3))
    machine.train(LOOPS[name], size, 40)
    assert (any(machine.aside), machine.num_waits) == (False, 0)


@pytest.mark.parametrize("name", ["no step at the end", "one count for all epochs"])
def test_a_part_changes_also_if_workers_request_a_whole_epoch_in_advance(name: str) -> None:
    machine, numbers, fractions = Machine(), count(1), []
    with machine.batches.active():
        loader: Any = DataLoader(torch.arange(4 * NUM_BATCHES), 4, num_workers=1, prefetch_factor=10)  # type: ignore[arg-type]
        for epoch in range(5):
            if epoch == 3:
                machine.batches.use_part(Part(), machine.batches.num_fetched)
            steps = filter(None, LOOPS[name](loader, 4, numbers))
            fractions += [machine.batches.samples_of_step() / (machine.batches.num_whole or 16) for _ in steps]
    assert fractions[-3:] == [1.0] * 3


@pytest.mark.parametrize("name", ["no step at the end", "one count for all epochs"])
def test_a_part_changes_between_two_steps_also_if_they_have_batches_of_two_epochs(name: str) -> None:
    machine, numbers, fractions = Machine(), count(1), []
    with machine.batches.active():
        loader: Any = DataLoader(torch.arange(4 * NUM_BATCHES), 4)  # type: ignore[arg-type]
        for _ in range(4):
            for _ in filter(None, LOOPS[name](loader, 4, numbers)):
                fractions.append(machine.batches.samples_of_step() / (machine.batches.num_whole or 16))
                machine.batches.use_part(Part(0.0, 0.25 if len(fractions) % 2 else 0.75), machine.batches.num_fetched)
    assert set(fractions[3:]) == {0.25, 0.75}
