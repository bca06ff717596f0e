"""Gives this machine its part of each training batch of an unmodified script.

All machines draw the same random order (random_order.py), and each takes another part of each batch. So together they use each sample once,
as one machine would. A loader's batches are divided only when an optimizer has made a step with them. Until then, and in evaluations, each
machine reads whole batches, which is always correct. Batches that another thread of the script reads are never divided.
"""

from __future__ import annotations

import itertools
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Final, TypeVar, cast

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from grapevine.script.patching import Method, patched
from grapevine.script.seeds import seed_generators, seeded_numpy
from grapevine.script.split.miscount import Miscount
from grapevine.script.split.own_batches import cut, num_samples, problem_with
from grapevine.script.split.passes import (
    LoaderBatch,
    Modes,
    Pass,
    Position,
    Progress,
    Source,
    Sources,
    attach,
    digest_of,
    finish,
    follow_epoch,
    pass_of,
    place_in_script,
    read_batch,
    replay,
)
from grapevine.script.split.quick_steps import QuickSteps, Record
from grapevine.script.split.random_order import (
    OrderState,
    StepRandom,
    advance_generators,
    has_drawn,
    sorted_folders,
)
from grapevine.script.split.step_samples import StepSamples
from grapevine.script.split.streams import StreamRequest, divided_streams, filled, prepared_workers
from grapevine.sharing.parts import EMPTY, WHOLE, Part, PartSchedule

T = TypeVar("T")

#: After the end of the training, a script that still asks for so many epochs waits for a number of steps that never comes.
MAX_EMPTY_PASSES: Final = 1000

_active: Batches | None = None


class TrainingComplete(SystemExit):
    """The training is complete on all machines, but this loop does not end with its data. A program of the user ends with exit code 0, or
    continues after its `with` block."""

    def __init__(self) -> None:
        super().__init__(0)


def take_part(batch: T) -> T:
    """Return this machine's part of a batch. Use this in training loops that make their batches themselves, without a DataLoader.

    batch: a tensor, an array or a list with one element for each sample, or a tuple or dict of them. Outside a cluster, the result is the
    whole batch."""
    return batch if _active is None else _active.take_part(batch)


def _reading_again(cycle: Any) -> Any:
    """Return a new version of `itertools.cycle`. The old one keeps the batches of the first epoch. These are only parts, and the others may
    belong to a machine that leaves."""

    class ReadingAgain(cycle):  # type: ignore[misc]  # torch expects that it is a class
        def __new__(cls, iterable: Any) -> Any:
            is_loader = isinstance(iterable, DataLoader)
            return itertools.chain.from_iterable(itertools.repeat(iterable)) if is_loader else cycle(iterable)

    return ReadingAgain


class Batches:
    """Divides the training batches of the script in this process.

    num_empty_passes: how many epochs had no data, because the training is complete. quick: the steps that are only counted.
    miscount: corrects the loop after it has skipped batches.

    seed: the same on all machines of the cluster. begin: called once, before the first batch is divided. The script has made at least two
    steps by then. are_whole: this machine computes whole batches. It reads the batches of an epoch in another order than the others."""

    def __init__(self, seed: int, begin: Callable[[], None], *, are_whole: bool = False) -> None:
        self.quick = QuickSteps()
        self._seed, self._begin = seed, begin
        self._are_whole = are_whole
        self._offset = 0.0  # where it begins to read whole batches, as a fraction of an epoch
        self._has_begun = self._has_ended = False
        self._min_samples = 1
        self._schedule = PartSchedule()
        self._own_seed = 0  # added to the seeds of worker processes, so that machines augment their samples differently
        self._order = OrderState()
        self._next_order = ""  # the random numbers of the next passes, from the state of another machine
        self._random = StepRandom()
        self._modes = Modes()
        self._steps = StepSamples(self._modes)
        self.miscount = Miscount(self._steps)
        self._sources = Sources()
        self._num_passes = self.num_empty_passes = 0
        self._starting: Pass | None = None
        self._thread: int | None = None  # the one that trains, after its first step
        self._reading: set[int] = set()  # threads in which a loader reads samples
        self._threads: set[int] = set()  # those that have read loaders
        self._missed: deque[tuple[Position, int]] = deque()  # where the next passes start, and `_num_passes` there
        self._own = Progress(Source(), -1, 0)  # of the batches that the loop makes itself

    # for the cluster

    @property
    def num_fetched(self) -> int:
        """The number of the next training batch that a loader will request. Worker processes request batches in advance."""
        running = (p.first + p.num_requested for p in self._steps.latest if not p.is_over)
        return max(running, default=self._steps.next_number)

    @property
    def is_ahead(self) -> bool:
        """Whether the loader or a framework has fetched batches that no step has used yet."""
        return self.num_fetched > self._steps.next_number or self._steps.has_divided_batch

    @property
    def num_samples(self) -> int:
        """How many samples this machine has computed."""
        return self._steps.num_samples

    @property
    def num_whole(self) -> int:
        """How many samples the last step should have on all machines together; 0: unknown."""
        return self._steps.num_whole

    @property
    def is_first_part(self) -> bool:
        """Whether the script has received a part of a batch for the first time, and has made no step with it yet."""
        return self._steps.is_first_part

    @property
    def digest(self) -> int:
        """Identifies the samples of the last batch that the script has used; 0: unknown. If the machines have different digests, their data
        have different orders. For a stream, the digest contains only the number of worker processes and the position."""
        return self._steps.digest

    @property
    def problem(self) -> str | None:
        """Why the batches can't be divided, and what to do; None if they can."""
        return problem_with(self._longest, self._steps.count, self._steps.num_repeated)

    @property
    def batch_size(self) -> int:
        """The size of the largest batch that the machines divide; 0: they divide none."""
        return 0 if self._are_whole or self.problem is not None else self._longest or 0

    @property
    def has_unused(self) -> bool:
        """Whether the loop has received a training batch after its last step."""
        return self._steps.has_unused

    @property
    def has_loader(self) -> bool:
        """Whether a step has used the batches of a DataLoader."""
        return self._sources.longest is not None

    @property
    def ends_epoch(self) -> bool:
        """Whether the last step has ended with the last batch of an epoch."""
        return self._steps.ends_epoch

    @property
    def _longest(self) -> int | None:
        return self._own.source.longest or self._sources.longest

    def use_part(self, part: Part, first: int, machine: int = 0) -> None:
        """Compute this part of each batch, from the training batch number `first` on. If a step uses several batches, the part changes with
        the first of them. If that batch has been requested already, the part changes with the next one.

        machine: the number of this one. Machines that join one after another can get the same part, but need different random numbers."""
        if part.start > 0 and not self._own_seed:
            self._own_seed = round(part.start * 2**32) - machine
            if not self._own.num_requested:  # otherwise the loop draws the common order of its batches itself
                advance_generators(self._own_seed, makes_own_batches=self._sources.longest is None)
        if self._are_whole:
            self._offset, part = part.start, WHOLE
        self._schedule.add(part, first)

    def catch_up(self, num_steps: int) -> None:
        """Leave out this machine's part of the next steps whose batches loaders request, because it is late by so many."""
        self._schedule.num_late += num_steps

    def samples_of_step(self) -> float:
        """Return how much the gradient of this step counts. Call this exactly once for each step of an optimizer, also before `begin`.

        This is the number of samples that this machine has computed since the last step. It is 0 if its part was empty. If the step has no
        new batch, as in a GAN, the result is that of the last step. It is 1 if the script has no DataLoader, and for each batch without a
        known size."""
        if self._thread is None and threading.get_ident() in self._threads:
            self._thread = threading.get_ident()
        weight = self._steps.finish()
        self._random.leave_batch()
        if all(p.is_over or p.num_received == p.length for p in self._steps.latest):
            self._random.leave_pass(self._num_passes)
        if self._schedule.num_late and not self._steps.latest:  # a script without a DataLoader
            self._schedule.num_late -= 1
            return 0.0
        return weight

    def begin_quick(self, optimizer: object, until: float, *records: Record) -> bool:
        """After a step: begin quick steps if the next batches allow it, and return whether they do. For the arguments, see
        `QuickSteps.begin`."""
        current = self._steps.latest[0] if self._steps.is_regular else None
        if not (isinstance(current, Pass) and self._schedule.stays_whole and (max_batches := current.num_plain()) > 0):
            return False

        def record(num_batches: int, num_steps: int) -> None:
            current.add_plain(num_batches)
            self._steps.add_quick(num_batches, num_steps)

        self.quick.begin(current, optimizer, max_batches, until, record, *records)
        return True

    def state(self) -> dict[str, Any]:
        """Return where the loop is, as JSON. Call this after `samples_of_step`: the position is that of the next step."""
        positions = [latest.position for latest in self._steps.latest]
        return {
            "num_passes": self._num_passes,
            "passes": positions,
            "order": self._next_order or self._order.read(),
            "accumulation": [self._steps.carries_over, self._steps.counts_on],
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Continue where the other machines are. The samples in between are not loaded, except those of a stream.

        This machine's part is empty until one from `use_part` begins."""
        self._schedule.part = EMPTY
        self._num_passes, self._next_order = state["num_passes"], state["order"]
        self._steps.carries_over, self._steps.counts_on = state["accumulation"]
        self._missed.clear()
        self._steps.ignore_received()
        for own, position in itertools.zip_longest([*self._steps.latest], state["passes"]):
            if position is None:
                break
            self._steps.next_number = position["first"] + position["batch"]
            is_same = own is not None and (own.number, own.start) == (position["number"], position["start"])
            if isinstance(own, Pass) and (is_same or not (own.is_over or own.num_used == own.length)):
                self._continue(own, position, is_same=is_same)
            elif own is not None and is_same:
                own.move(position)
            else:
                self._missed.append((position, self._num_passes))
                self.miscount.forget()

    def _continue(self, own: Pass, position: Position, *, is_same: bool) -> None:
        """Let a running loop continue at this position. A batch that it has received in advance takes the place of the next one."""
        if position["batch"] + own.num_ahead == own.length:
            self._steps.next_number += own.num_ahead
            if self._steps.batches_per_step != 1:  # read the last batch anyway, because spare batches are copies of it
                position = {**position, "batch": position["batch"] - own.num_ahead}
        if is_same:
            own.move(position)
        else:
            self._replace(own, position)
        self.miscount.follow(own if is_same else own.source.latest or own)

    def end(self) -> None:
        """End all loops over training data now, as if there were no more data."""
        self._has_ended = True

    def explains(self, error: BaseException | None) -> bool:
        """Return whether an error probably comes from an epoch without data, for instance from its mean loss."""
        kinds = (ZeroDivisionError, UnboundLocalError, StopIteration, IndexError)
        lacks_values = isinstance(error, ValueError | RuntimeError) and "empty" in str(error)
        return self.num_empty_passes > 0 and (isinstance(error, kinds) or lacks_values)

    def take_part(self, batch: T) -> T:
        """Return this machine's part of a batch that the loop has made itself. Each call counts as one batch."""
        if not torch.is_grad_enabled() or self._steps.has_divided_batch or self.quick.source is not None:
            return batch  # an evaluation, or a DataLoader has divided it already
        self._join(self._own.source)
        if isinstance(batch, list) and self._sources.longest and len(set(map(num_samples, batch)) - {0}) == 1:
            return cast(T, list(self.take_part(tuple(batch))))  # a DataLoader has made this list
        length = num_samples(batch)
        part = self._next_part(self._own, length)
        samples = (part or WHOLE).of(length)
        count, index = samples.stop - samples.start, self._own.num_requested
        self._own.num_requested += 1
        self._steps.receive(LoaderBatch(self._own, index, count, length, part is not None, self._modes.is_evaluation))
        if self._has_begun:
            self._random.enter(self._own_seed, is_pass=False)
        return batch if part is None else cut(batch, samples if count else slice(0, 1))

    # passes

    def _join(self, source: Source) -> None:
        """Join the cluster if the script is about to train with this source."""
        if not self._has_begun and source.is_training and self._steps.batches_per_step and torch.is_grad_enabled():
            self._has_begun = True
            self._order.separate()
            order = self._order.read()
            self._begin()
            if len(self._threads) > 1:  # their random numbers come from the same generator
                self._next_order = self._next_order or order
                self._draw_again()

    def _draw_again(self) -> None:
        """Draw the order of the present epoch again, from the random numbers at its beginning, so that it is the same on all machines."""
        for own in self._steps.latest:
            if isinstance(own, Pass) and not (own.is_over or own.is_stream):
                self._replace(own, own.position)

    def _new_pass(self, loader: DataLoader[Any], source: Source) -> Pass:
        self.quick.end()
        finish(source, loader)
        if source.is_training and self._missed:
            position, self._num_passes = self._missed.popleft()
            with self._read_samples():
                replay(loader, source, position["history"], self._seed, self._order)
            self._order.write(position["start"])
            current = Pass(loader, source, position["number"], position["first"], self._seed, self._order)
            current.move(position)
            if position["epoch"] is not None:
                epoch, growth = position["epoch"]
                source.epoch, source.is_behind = (epoch - growth, growth), True
        else:
            if self._next_order:
                self._order.write(self._next_order)
                self._next_order = ""
            current = Pass(loader, source, self._num_passes, self._steps.next_number, self._seed, self._order)
            current.place = place_in_script()
            self._steps.begin_pass(current)
            self._num_passes += 1
        follow_epoch(loader, source)
        source.latest = current
        return current

    def _replace(self, old: Pass, position: Position) -> None:
        """Let a running loop over a loader continue with another epoch of this loader."""
        iterator = old.iterator()
        loader = iterator.grapevine_loader()
        if loader is None:
            return
        with self._read_samples():
            replay(loader, old.source, position["history"], self._seed, self._order)
        missed = position.copy()
        missed["batch"] += old.num_ahead
        self._missed.appendleft((missed, self._num_passes))
        new = DataLoader.__iter__(loader)
        current = pass_of(new)
        assert current is not None
        current.num_ahead, current.num_counted, current.steps = old.num_ahead, old.num_counted, [0, 0]
        current.step_at, old.has_ended = position["batch"], True
        self._steps.replace(old, current)
        if new is not iterator:
            old.replacement = new
            if loader.num_workers:
                iterator._shutdown_workers()

    def _stops(self, source: Source) -> bool:
        """Return whether the script gets no more data from this source, because the training is complete."""
        if not (self._has_ended and source.is_training and torch.is_grad_enabled()):
            return False
        self.num_empty_passes += 1
        if self.num_empty_passes > MAX_EMPTY_PASSES:
            raise TrainingComplete
        return True

    # parts

    def _trains_with(self, progress: Progress) -> bool:
        is_evaluation = self._modes.is_evaluation and not progress.source.ignores_mode
        return progress.is_training and not is_evaluation and torch.is_grad_enabled()

    def _next_part(self, progress: Progress, length: int) -> Part | None:
        """Return this machine's part of the next batch; None: the batch is not divided."""
        if not self._trains_with(progress):
            return None
        return self._schedule.next_part(
            progress.first + progress.num_requested, length, self._steps.begins_step(progress)
        )

    def _divide(self, current: Pass, indices: Any, is_batch: bool, dataset: Any) -> Any:
        """Return the indices of this machine's part of a batch. If it is empty, a sample takes its place."""
        length = len(indices) if is_batch else 1
        part = self._next_part(current, length)
        is_cut = is_batch and part not in (None, WHOLE)
        own = indices[part.of(length)] if part and is_cut else indices
        count = 0 if part is EMPTY else len(own) if is_batch else 1
        current.requested.append(
            LoaderBatch(
                current,
                current.num_requested,
                count,
                length if is_batch else 0,
                part is not None,
                self._modes.is_evaluation,
                digest_of(indices, dataset) if is_batch else 0,
            )
        )
        current.num_requested += 1
        return filled(own, indices, self._min_samples) if is_cut else own

    def _request_stream(self, current: Pass, length: int) -> StreamRequest:
        index = current.num_requested
        is_skipped = index < current.wanted
        part = None if is_skipped else self._next_part(current, length)
        current.num_requested += 1
        return StreamRequest(length, index, part, current.order, 0 if is_skipped else self._min_samples)

    # hooks in torch

    @contextmanager
    def active(self, *, has_seed: bool = False) -> Iterator[None]:
        """Divide the training batches of all loops that run inside a `with` block. has_seed: the script has set a seed already."""
        global _active
        if not has_seed:
            seed_generators(self._seed)
        _active = self
        with (
            patched(DataLoader, "__iter__", self._start_pass),
            patched(_BaseDataLoaderIter, "__init__", self._seed_workers),
            patched(_BaseDataLoaderIter, "_next_index", self._request),
            patched(_BaseDataLoaderIter, "__next__", self._next),
            patched(nn.Module, "train", self._change_mode),
            patched(_NormBase, "__init__", self._need_two),
            patched(itertools, "cycle", _reading_again),
            divided_streams(),
            seeded_numpy(),
            sorted_folders(),
        ):
            try:
                yield
            finally:
                _active = None

    def _start_pass(self, iterate: Method) -> Method:
        def new(loader: DataLoader[Any]) -> Any:
            if self._is_other_loop():
                return iterate(loader)
            source = self._sources.of(loader)
            self._join(source)
            if self._stops(source):
                return iter(())
            if (
                torch.is_grad_enabled()
                and not self._missed
                and (unfinished := self.miscount.continued(source)) is not None
            ):
                return unfinished
            current = self._new_pass(loader, source)
            before, self._starting = self._starting, current
            try:
                with current.random, prepared_workers(loader) if current.is_stream else nullcontext():
                    iterator = iterate(loader)
            finally:
                self._starting = before
            attach(current, iterator, loader)
            weakref.finalize(iterator, self._after_pass, current.source).atexit = False
            return iterator

        return new

    def _after_pass(self, source: Source) -> None:
        """Handle that the script has dropped the iterator of a pass, for instance with `break`."""
        is_idle = not (self._starting or self._reading) and self._is_own_thread()
        if _active is self and is_idle and source.is_training and self._random.is_own:
            self._random.leave_pass(self._num_passes)

    def _is_other_loop(self) -> bool:
        """Return whether this is not the training loop, but another thread that evaluates the model, or a data set that reads a loader."""
        thread = threading.get_ident()
        self._threads.add(thread)
        return thread in self._reading or not self._is_own_thread()

    def _is_own_thread(self) -> bool:
        """Return whether this thread trains, as far as this is known."""
        return self._thread in (None, threading.get_ident())

    @contextmanager
    def _read_samples(self) -> Iterator[None]:
        """Leave the loaders alone that this thread reads inside a `with` block."""
        thread = threading.get_ident()
        is_first = thread not in self._reading
        self._reading.add(thread)
        try:
            yield
        finally:
            if is_first:
                self._reading.discard(thread)

    def _seed_workers(self, make: Method) -> Method:
        def new(iterator: Any, loader: DataLoader[Any]) -> None:
            random: AbstractContextManager[None] = nullcontext()
            if self._starting is None and not self._is_other_loop():
                # The loader has a method `__iter__` of its own, like StatefulDataLoader.
                source = self._sources.of(loader)
                self._join(source)
                current = self._new_pass(loader, source)
                attach(current, iterator, loader)
                random = current.random
            with random:
                make(iterator, loader)
            if not isinstance(loader.dataset, IterableDataset):  # all machines must read the same stream
                iterator._base_seed += self._own_seed

        return new

    def _request(self, next_index: Method) -> Method:
        def new(iterator: Any) -> Any:
            if (current := pass_of(iterator)) is not None and current is self.quick.source:
                indices = next_index(iterator)
                if current.requested:
                    current.advance_requested(indices, iterator._dataset)
                return indices
            current = pass_of(iterator) if self._is_other_loop() else self._starting or pass_of(iterator)
            if current is None:
                return next_index(iterator)
            current.rotate(iterator, self._offset)
            draw = partial(next_index, iterator)
            if current.is_stream:
                return self._request_stream(current, len(current.draw(draw) or ()))
            while current.num_requested < current.wanted:
                current.draw(draw)
                current.num_requested += 1
            indices = current.draw(draw)
            if current.num_draws == 1:
                current.draws_at_start |= has_drawn(iterator._sampler_iter)
            is_batch = iterator._auto_collation or isinstance(indices, list)
            return self._divide(current, indices, is_batch, iterator._dataset)

        return new

    def _next(self, read: Method) -> Method:
        def new(iterator: Any) -> Any:
            if (current := pass_of(iterator)) is None:
                return read(iterator)
            if current is self.quick.source and self.quick.count_batch():
                self._reading.add(thread := threading.get_ident())  # as `_read_samples`, but faster
                try:
                    return read(iterator)
                finally:
                    self._reading.discard(thread)
            if not self._is_own_thread():
                current.source.is_training, iterator.grapevine_pass = False, None
                return read(iterator)
            self.quick.end()
            self._join(current.source)
            current = pass_of(iterator) or current  # `begin` may have restarted a loader with persistent workers
            if current.replacement is not None:
                return next(current.replacement)
            if self._stops(current.source):
                raise StopIteration
            if self._has_begun and self._trains_with(current) and current.num_received != current.length:
                self._random.enter(self._own_seed)
            return self.miscount.next_batch(current, partial(self._receive, current, partial(read, iterator)))

        return new

    def _receive(self, current: Pass, read: Callable[[], Any]) -> Any:
        """Return the next batch that the loop needs."""
        while True:
            with self._read_samples():
                batch, data = read_batch(current, read)
            if batch.index < current.wanted:
                continue
            if batch.index < current.num_foreign:
                batch.num_own, batch.is_divided = 0, True
            if torch.is_grad_enabled() and self._is_own_thread():
                self._steps.receive(batch)
                current.num_counted += 1
            return data

    def _need_two(self, make: Method) -> Method:
        """BatchNorm needs at least two samples."""

        def new(module: Any, *args: Any, **options: Any) -> None:
            self._min_samples = 2
            make(module, *args, **options)

        return new

    def _change_mode(self, train: Method) -> Method:
        def new(module: nn.Module, mode: bool = True) -> Any:
            if self._is_own_thread():
                self._modes.set(module, mode)
            return train(module, mode)

        return new
