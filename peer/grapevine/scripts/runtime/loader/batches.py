"""Gives this peer its shard of each training batch of an unmodified script, as a DistributedSampler with uneven shards would.

All peers draw the same random order (random_order.py), and each takes a different shard of each batch. Together they use each sample once,
as a single machine would. A loader is sharded only after an optimizer has stepped on its batches. Until then, and in evaluations, each peer
reads full batches, which is always correct. Batches that another thread reads are never sharded.

With whole batches, each peer reads all batches of that order instead, from a start of its own (training/data/own_order.py).
Under gossip, that needs a shuffled loader. Any other one only gets the peer's own random numbers, because the script may rely on its order.

A peer that is behind gets placeholders (placeholders.py) until its loaders reach the position of the others (position.py).
"""

import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, Final, cast

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from grapevine.balancing.shards import EMPTY, WHOLE, ShardRange, ShardSchedule
from grapevine.scripts.runtime.loader.norm_layers import NormLayers
from grapevine.scripts.runtime.loader.own_batches import NUM_STEPS_WITHOUT_BATCH, cut, num_samples, problem_with
from grapevine.scripts.runtime.loader.passes import (
    LoaderBatch,
    Modes,
    Pass,
    Progress,
    Source,
    Sources,
    attach,
    digest_of,
    is_in_for_statement,
    pass_of,
    place_in_script,
    read_batch,
)
from grapevine.scripts.runtime.loader.placeholders import is_cycled, placeholder_batches, request_placeholder
from grapevine.scripts.runtime.loader.position import DataPosition, PassPosition, Phase, ShardPosition, has_used
from grapevine.scripts.runtime.loader.random_order import OrderState, StepRandom, has_drawn
from grapevine.scripts.runtime.loader.step_draws import StepDraws
from grapevine.scripts.runtime.loader.step_samples import StepSamples
from grapevine.scripts.runtime.loader.streams import StreamRequest, divided_streams, filled, prepared_workers
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.runtime.seeds import seed_generators, seeded_numpy
from grapevine.scripts.system.torch_internals import (
    BASE_SEED,
    NEXT_INDEX,
    SAMPLER_ITERATOR,
    LoaderIterator,
    collates,
    dataset_of,
)
from grapevine.training.data.own_order import rotated, start_of

#: A script that starts more empty epochs than this after training is complete is stopped: it waits for a step count that it can't reach.
MAX_EMPTY_PASSES: Final = 1000
#: A position describes at most this many training loaders.
MAX_LOADERS: Final = 64
#: The shards of this many requested batches are remembered.
MAX_AHEAD: Final = 256
#: BatchNorm layers are observed until the sharding begins, but for at most this many steps.
OBSERVED_STEPS: Final = 4

_active: Batches | None = None


class TrainingComplete(SystemExit):
    """Ends a loop that keeps running after the cluster completed the training.

    The script exits with code 0, or continues after its `with grapevine.join(...)` block.
    """

    def __init__(self) -> None:
        super().__init__(0)


def take_part[T](batch: T) -> T:
    """Return this peer's shard of a batch, for training loops without a DataLoader. Outside a cluster, return the full batch.

    Args:
        batch: A tensor, an array or a list with one element for each sample, or a tuple or dict of them.
    """
    return batch if _active is None else _active.take_part(batch)


class Batches:
    """Shards the training batches of the script in this process.

    Args:
        seed: The seed that all peers share. None for a site with its own data, whose random state is left unchanged.
        begin: Called once, before the first batch is sharded. The script has run at least two steps by then.
        are_whole: Whether this peer computes full batches. It then reads an epoch's batches in a different order than the other peers.
        keeps_order: Whether that holds only where the script has asked for random batches.

    Attributes:
        num_empty_passes: The number of epochs that had no data because training is complete.
        on_training_break: Called at most once after each step, when the epoch ends or an evaluation begins.
        on_request: Called when the script requests a batch.
        random: Manages the random state during steps.
    """

    def __init__(
        self, seed: int | None, begin: Callable[[], None], *, are_whole: bool = False, keeps_order: bool = False
    ) -> None:
        self._seed, self._begin = seed, begin
        self.are_whole, self._keeps_order = are_whole, keeps_order and seed is not None
        self._draws, self._patches = StepDraws(), ExitStack()
        self._replaces_draws = False
        self._place = 0  # the id that selects its order of full batches
        self._own_from = 0  # the batch with which that order begins
        self._real_part: ShardRange | None = None  # the shard that `skip` has replaced
        self._has_begun = self._has_ended = False
        self.norm_layers = NormLayers()
        self._schedule = ShardSchedule()
        self.own_seed = 0  # added to the seeds of worker processes, so that peers augment their samples differently
        self._order = OrderState()
        self.random = StepRandom()
        self._modes = Modes()
        self._steps = StepSamples(self._modes)
        self._sources = Sources()
        self._num_passes = self.num_empty_passes = 0
        self._starting: Pass | None = None
        self._thread: int | None = None  # the one that trains, after its first step
        self._reading: set[int] = set()  # threads in which a loader reads samples
        self._threads: set[int] = set()  # those that have read loaders
        self._has_older_pass = False  # whether the script reads a pass that began before `active`
        self._own = Progress(Source(), -1, 0)  # of the batches that the loop makes itself
        self._newest: dict[int, Pass] = {}  # the last training pass of each source, by the id of the source
        self._target: DataPosition | None = None  # the position to which the loop skips
        self._target_passes: list[PassPosition] = []  # those of the target that have not begun here
        self._placeholder_size = 1
        self._recent_parts: deque[tuple[int, ShardRange | None]] = deque(maxlen=MAX_AHEAD)  # by the number of the batch
        self.phase = Phase.AFTER_STEP
        self.on_training_break: Callable[[], None] = lambda: None
        self.on_request: Callable[[], None] = lambda: None
        self._had_break = True  # since the last step

    # for the cluster

    @property
    def min_samples(self) -> int:
        """Shards are padded to this many samples."""
        return self.norm_layers.min_samples

    @property
    def num_ahead(self) -> int:
        """How many training batches the loaders have requested in advance, for their worker processes."""
        running = (p.first + p.num_requested for p in self._steps.latest if not p.is_over)
        return max(max(running, default=0) - self._steps.next_number, 0)

    @property
    def num_whole(self) -> int:
        """The global batch size of the last step, or 0 if unknown."""
        return self._steps.num_whole

    @property
    def num_in_step(self) -> int:
        """The number of batches to which the samples of the last step belong."""
        return self._steps.num_batches

    @property
    def num_copies(self) -> int:
        """The number of padding samples that the last step computed for single-sample shards."""
        return self._steps.num_single * (self.min_samples - 1)

    @property
    def is_first_part(self) -> bool:
        """Whether the script has received a shard of a batch for the first time, and has taken no step with it yet."""
        return self._steps.is_first_part

    @property
    def digest(self) -> int:
        """A hash of the last used batch's indices, or 0 if unknown. Peers with different digests read their data in different orders.

        For an `IterableDataset`, it covers only the number of workers and the position.
        """
        return self._steps.digest

    @property
    def problem(self) -> str | None:
        """Why the batches can't be sharded, and what to do; None if they can."""
        return problem_with(self._longest, self._steps.count, self._steps.num_repeated)

    @property
    def batch_size(self) -> int:
        """The size of the largest sharded batch, or 0 if none is sharded."""
        return 0 if self.are_whole or self.problem is not None else self._longest or 0

    @property
    def epoch(self) -> int:
        """The number of batches per epoch of the last step's loader, or 0 if unknown. With several loaders, the longest one counts."""
        looped = [each for each in self._steps.latest if each.is_looped]
        return max((each.num_poisson_batches or each.length or 0 for each in looped or self._steps.latest), default=0)

    @property
    def ends_epoch(self) -> bool:
        return self._steps.ends_epoch

    @property
    def is_looped(self) -> bool:
        """Whether a `for` statement reads a loader of the last step, and its length is known."""
        return any(each.is_looped and each.length for each in self._steps.latest)

    @property
    def knows_sizes(self) -> bool:
        """Whether the batches of the last step have a known number of samples."""
        return any(each.source.longest for each in self._steps.latest)

    @property
    def expected_size(self) -> float:
        """The mean size of the last step's batches if their sampler varies it, and otherwise 0."""
        return max((each.expected_size for each in self._steps.latest), default=0.0)

    @property
    def has_loader(self) -> bool:
        """Whether a step has used the batches of a DataLoader."""
        return self._sources.longest is not None

    @property
    def picks_own_batches(self) -> bool:
        """Whether the first steps have shown that the loop reads no DataLoader, or has read it before them."""
        return self._steps.num_repeated >= NUM_STEPS_WITHOUT_BATCH

    @property
    def may_repeat(self) -> bool:
        """Whether the other peers may compute the same whole batches as the last step."""
        if not (self.are_whole and self._keeps_order):
            return False
        if self.picks_own_batches:
            return not self._draws.is_used
        return self.has_loader and not any(isinstance(each, Pass) and each.is_shuffled for each in self._steps.latest)

    @property
    def _longest(self) -> int | None:
        return self._own.source.longest or self._sources.longest

    def use_part(self, part: ShardRange, delay: int, peer: int = 0) -> None:
        """Switch to this shard of each batch after `delay` more training batches.

        With gradient accumulation, the shard changes at the first batch of a step. If that batch was already requested, it changes at the
        next one.

        Args:
            peer: This peer's id. Peers that join one after another can get the same shard, but need different random numbers.
        """
        if self.are_whole:
            if not self._place and self._seed is not None:  # zipped loaders must change their order at the same batch
                self._place, self._own_from = peer, self._steps.next_number + self.num_ahead
            part = ShardRange(start_of(self._place), 1.0)
        if part.start > 0 and not self.own_seed and self._seed is not None:
            self.own_seed = round(part.start * 2**32) - peer
            self._draws.peer, is_without_loader = self._place, self.picks_own_batches or not self.has_loader
            # Otherwise the loop needs common numbers for the order of its batches, or for a split of its data.
            if not (self._own.num_requested or (is_without_loader and self.are_whole and self._keeps_order)):
                self.random.diverge(self.own_seed, makes_own_batches=is_without_loader)
        self._schedule.add(WHOLE if self.are_whole else part, self._steps.next_number + delay)

    def skip(self) -> None:
        """Give the script almost empty batches until the next call of `use_part`."""
        self._real_part = self._schedule.newest or self._real_part or WHOLE
        self._schedule.add(EMPTY, self._steps.next_number)

    def position(self) -> DataPosition:
        """Return the position after the last step."""
        passes = [
            PassPosition(
                first=each.first,
                length=each.length,
                num_used=each.num_used,
                number=each.number,
                order=each.order_at_start,
            )
            for each in sorted(self._newest.values(), key=lambda each: each.number)
        ]
        return DataPosition(
            num_batches=self._steps.next_number - self._steps.num_unused,
            passes=passes,
            num_passes=self._num_passes,
            order=self._order.state,
            digest=0 if self.are_whole else self.digest,
            part=None if (part := self._spent_part()) is None else [*part],
        )

    def shard(self) -> ShardPosition:
        steps, part = self._steps, self._spent_part()
        origin = self.own_seed if part is None else part.start
        return ShardPosition(steps.next_number - steps.num_unused, steps.next_number, steps.last_size, origin)

    def _spent_part(self) -> ShardRange | None:
        """Return the shard of the last batch, if no later step needs a batch that the script has received."""
        steps = self._steps
        if self.are_whole or steps.num_unused or steps.reuses_batches or len(steps.latest) != 1 or not steps.last_size:
            return None
        return dict(self._recent_parts).get(steps.next_number - 1)

    def skip_to(self, target: DataPosition, num_samples: int) -> None:
        """Replace the training batches before a position by placeholders with `num_samples` samples."""
        self._target, self._target_passes = target, [*target["passes"]]
        self._placeholder_size = max(num_samples, self.min_samples)

    def end_skip(self, *, has_arrived: bool) -> None:
        """Load real batches again. `has_arrived` is whether the loop is exactly at the position passed to `skip_to`."""
        target, self._target, self._target_passes = self._target, None, []
        if target is not None and has_arrived and self._num_passes != target["num_passes"]:
            self._num_passes, self._order.state = target["num_passes"], target["order"]

    def catch_up(self, num_steps: int) -> None:
        """Drop this peer's shard from the next requested steps, to make up for the steps by which it is behind."""
        self._schedule.num_late += num_steps

    def samples_of_step(self) -> float:
        """Return the weight of this step's gradient. Call this exactly once per optimizer step, even before `begin`.

        The weight is the number of samples that this peer computed since the last step, or 0 for an empty shard. A step without a new
        batch, as in a GAN, repeats the last weight. A script without a DataLoader counts 1, as does each batch of unknown size.
        """
        if self._thread is None and threading.get_ident() in self._threads:
            self._thread = threading.get_ident()
        weight, self.phase = self._steps.finish(), Phase.AFTER_STEP
        self._had_break = False
        if self._steps.count == OBSERVED_STEPS:
            self.norm_layers.stop_observing()
        self._record_passes()
        self.random.leave_batch()
        if all(p.is_over or p.num_received == p.length for p in self._steps.latest):
            self.random.leave_pass(self._num_passes)
        if self.are_whole and self._keeps_order and self.picks_own_batches:
            if not self._replaces_draws:
                self._replaces_draws = True
                self._patches.enter_context(self._draws.active())
            self._draws.next_step(self.random.accelerators())
        if self._schedule.num_late and not self._steps.latest:  # a script without a DataLoader
            self._schedule.num_late -= 1
            return 0.0
        return weight

    def end_loop(self) -> None:
        """Return to the random numbers that all peers share, also in the middle of a pass."""
        self._draws.forget()
        if self.random.is_own:
            self.random.leave_pass(self._num_passes)

    def end(self) -> None:
        """End all loops over training data now, as if there were no more data."""
        self._has_ended = True

    def explains(self, error: BaseException | None) -> bool:
        """Return whether an error probably comes from an epoch without data, for instance from its mean loss."""
        kinds = (ZeroDivisionError, UnboundLocalError, StopIteration, IndexError)
        lacks_values = isinstance(error, ValueError | RuntimeError) and "empty" in str(error)
        # Python turns a StopIteration inside a generator into a RuntimeError.
        is_stopped = error is not None and isinstance(error.__cause__, StopIteration)
        return self.num_empty_passes > 0 and (isinstance(error, kinds) or lacks_values or is_stopped)

    def take_part[T](self, batch: T) -> T:
        """Return this peer's shard of a batch that the loop has made itself. Each call counts as one batch."""
        if not torch.is_grad_enabled() or self._steps.has_divided_batch:
            return batch  # an evaluation, or a DataLoader has sharded it already
        self._join(self._own.source)
        has_loader = self._sources.longest or self._has_older_pass
        if isinstance(batch, list) and has_loader and len(set(map(num_samples, batch)) - {0}) == 1:
            return cast(T, list(self.take_part(tuple(batch))))  # a DataLoader has made this list
        length, self.phase = num_samples(batch), Phase.BEFORE_STEP
        part = self._next_part(self._own, length)
        is_skipped = part is not None and self._is_skipped(self._own)
        part = EMPTY if is_skipped else part
        samples = (part or WHOLE).of(length)
        count, index = samples.stop - samples.start, self._own.num_requested
        self._own.num_requested += 1
        self._steps.receive(LoaderBatch(self._own, index, count, length, part is not None, self._modes.is_evaluation))
        if self._order.is_separate:
            self.random.enter(self.own_seed, is_pass=False)
        if is_skipped:
            return batch if self.are_whole else cut(batch, slice(0, self._placeholder_size))
        return batch if part is None else cut(batch, samples if count else slice(0, 1))

    # passes

    def _join(self, source: Source) -> None:
        """Join the cluster if the script is about to train with this source."""
        if not self._has_begun and source.is_training and self._steps.batches_per_step and torch.is_grad_enabled():
            self._has_begun = True
            self.norm_layers.stop_observing()
            if self._seed is not None:
                self._order.separate()
            self._begin()

    def _new_pass(self, loader: DataLoader[Any], source: Source) -> Pass:
        place = place_in_script()
        if source.is_training and place in source.places:
            self._restore_order()
        current = Pass(loader, source, self._num_passes, self._steps.next_number, self._seed, self._order)
        current.place = place
        self._place_in(current)
        self._steps.begin_pass(current)
        self._num_passes += 1
        return current

    def _restore_order(self) -> None:
        """If the loop skips into the training pass that begins now, shuffle it as the run did."""
        for index, saved in enumerate(self._target_passes):
            if saved["first"] == self._steps.next_number and saved["order"] is not None:
                self._num_passes, self._order.state = saved["number"], saved["order"]
                del self._target_passes[index]
                return

    def _record_passes(self) -> None:
        """Record the passes of the last step, for `position`."""
        for current in self._steps.latest:
            if isinstance(current, Pass):
                self._newest.pop(id(current.source), None)
                self._newest[id(current.source)] = current
                if current.source.is_cycled is None:
                    current.source.is_cycled = is_cycled(current.iterator())
        while len(self._newest) > MAX_LOADERS:
            del self._newest[next(iter(self._newest))]

    def _stops(self, source: Source) -> bool:
        """Return whether the script gets no more data from this source, because the training is complete."""
        if not (self._has_ended and source.is_training and torch.is_grad_enabled()) or self._evaluates(source):
            return False
        self.num_empty_passes += 1
        if self.num_empty_passes > MAX_EMPTY_PASSES:
            raise TrainingComplete
        return True

    # shards

    def _trains_with(self, progress: Progress) -> bool:
        return progress.is_training and not self._evaluates(progress.source) and torch.is_grad_enabled()

    def _evaluates(self, source: Source) -> bool:
        return self._modes.is_evaluation and not source.ignores_mode

    def _is_skipped(self, progress: Progress) -> bool:
        """Return whether the next batch that a pass requests is a placeholder.

        The last batch before the target is real, because the script adds it to its running totals after they were restored."""
        if self._target is None or progress.source.is_cycled or not self._trains_with(progress):
            return False
        return has_used(self._target, progress.first, progress.length, progress.num_requested + 1)

    def _next_part(self, progress: Progress, length: int) -> ShardRange | None:
        """Return this peer's shard of the next batch, or None if the batch is not sharded."""
        if not self._trains_with(progress):
            return None
        number, target = progress.first + progress.num_requested, self._target
        part = self._schedule.next_part(number, length, self._steps.begins_step(progress))
        if part is EMPTY and progress.source.is_cycled:  # the script would repeat an empty batch in real steps
            part = self._real_part or part
        # With the run's shard, the last skipped step gets the run's outputs too, which the script may add to its totals.
        if (
            target
            and number == target["num_batches"] - 1
            and not progress.source.is_cycled
            and (saved := target.get("part"))
        ):
            part = ShardRange(*saved)
        self._recent_parts.append((number, part))
        return part

    def _place_in(self, current: Pass) -> int:
        """Return the id that selects the order of the remaining batches of a pass. 0 keeps that of the script.

        A pass that must keep its order gets this peer's random numbers instead.
        """
        is_due = self.are_whole and current.first + current.num_requested >= self._own_from
        if not (is_due and self._place and self._trains_with(current)):
            return 0
        if current.is_shuffled or not self._keeps_order:
            return self._place
        if not current.is_own:
            current.use_own_random(self._place)
        return 0

    def _divide(self, current: Pass, indices: Any, is_batch: bool, dataset: Any) -> Any:
        """Return the indices of this peer's shard of a batch. If it is empty, a sample takes its place."""
        length = len(indices) if is_batch else 1
        part = self._next_part(current, length)
        is_cut = is_batch and part not in (None, WHOLE)
        own = indices[part.of(length)] if part and is_cut else indices
        is_skipped = self._is_skipped(current)
        count = 0 if part is EMPTY or is_skipped else len(own) if is_batch else 1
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
        if is_skipped:
            few = indices[: self._placeholder_size] if is_batch and not self.are_whole else indices
            return request_placeholder(few, is_batch=is_batch)
        return filled(own, indices, self.min_samples) if is_cut else own

    def _request_stream(self, current: Pass, length: int) -> StreamRequest:
        index, part = current.num_requested, self._next_part(current, length)
        min_samples, place = self.min_samples, self._place_in(current)
        if part is not None and not self.are_whole and self._is_skipped(current):
            part, min_samples = EMPTY, self._placeholder_size
        current.num_requested += 1
        return StreamRequest(length, index, part, current.order, min_samples, place)

    # hooks in torch

    @contextmanager
    def active(self, *, has_seed: bool = False) -> Iterator[None]:
        """Shard the training batches of all loops inside a `with` block. `has_seed` is whether the script already set a seed."""
        global _active
        if not has_seed and self._seed is not None:
            seed_generators(self._seed)
        _active = self
        with (
            patched(DataLoader, "__iter__", self._start_pass),
            patched(LoaderIterator, "__init__", self._seed_workers),
            patched(LoaderIterator, NEXT_INDEX, self._request),
            patched(LoaderIterator, "__next__", self._next),
            patched(nn.Module, "train", self._change_mode),
            self.norm_layers.active(),
            self._patches,
            divided_streams(),
            placeholder_batches(),
            nullcontext() if self._seed is None else seeded_numpy(),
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
            current = self._new_pass(loader, source)
            before, self._starting = self._starting, current
            try:
                with current.random, prepared_workers(loader):
                    iterator = iterate(loader)
            finally:
                self._starting = before
            attach(current, iterator)
            weakref.finalize(iterator, self._after_pass, current.source).atexit = False
            return iterator

        return new

    def _after_pass(self, source: Source) -> None:
        """Return to the RNG state that all peers share when the script drops a loader's iterator, for instance with `break`."""
        is_idle = not (self._starting or self._reading) and self._is_own_thread()
        if _active is self and is_idle and source.is_training and self.random.is_own:
            self.random.leave_pass(self._num_passes)

    def _is_other_loop(self) -> bool:
        """Return whether this is not the training loop, but another thread that evaluates the model, or a dataset that reads a loader."""
        thread = threading.get_ident()
        self._threads.add(thread)
        return thread in self._reading or not self._is_own_thread()

    def _is_own_thread(self) -> bool:
        """Return whether this thread trains, as far as this is known."""
        return self._thread in (None, threading.get_ident())

    @contextmanager
    def _read_samples(self) -> Iterator[None]:
        """Mark this thread as loading samples, so that a DataLoader nested inside the dataset is not sharded."""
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
                attach(current, iterator)
                random = current.random
            with random:
                make(iterator, loader)
            if not isinstance(loader.dataset, IterableDataset):  # all peers must read the same stream
                setattr(iterator, BASE_SEED, getattr(iterator, BASE_SEED) + self.own_seed)

        return new

    def _request(self, next_index: Method) -> Method:
        def new(iterator: Any) -> Any:
            current = pass_of(iterator) if self._is_other_loop() else self._starting or pass_of(iterator)
            if current is None:
                return next_index(iterator)
            if not (current.is_own or current.is_stream) and (place := self._place_in(current)):
                current.is_own = True
                setattr(iterator, SAMPLER_ITERATOR, rotated(getattr(iterator, SAMPLER_ITERATOR), place))
            draw = partial(next_index, iterator)
            if current.is_stream:
                return self._request_stream(current, len(current.draw(draw) or ()))
            indices = current.draw(draw)
            if current.num_draws == 1:
                current.draws_at_start |= has_drawn(getattr(iterator, SAMPLER_ITERATOR))
            is_batch = collates(iterator) or isinstance(indices, list)
            return self._divide(current, indices, is_batch, dataset_of(iterator))

        return new

    def _next(self, read: Method) -> Method:
        def new(iterator: Any) -> Any:
            if (current := pass_of(iterator)) is None:
                self._has_older_pass |= not self._reading and self._is_own_thread()
                return read(iterator)
            if not self._is_own_thread():
                current.source.is_training, iterator.grapevine_pass = False, None
                return read(iterator)
            self.on_request()
            self._join(current.source)
            if self._stops(current.source):
                raise StopIteration
            if self._order.is_separate and self._trains_with(current) and current.num_received != current.length:
                self.random.enter(self.own_seed)
            if not current.num_received:
                current.is_looped = is_in_for_statement()
            # If the pass ends now, a framework that reads ahead still has a batch to train with.
            self.phase = Phase.BEFORE_STEP if current.num_ahead else Phase.EVALUATION
            try:
                with self._read_samples():
                    batch, data = read_batch(current, partial(read, iterator))
            except StopIteration:
                if not current.num_ahead:
                    self._report_break()
                raise
            self.phase = Phase.BEFORE_STEP if self._trains_with(current) else Phase.EVALUATION
            if self.phase is Phase.EVALUATION:
                self._report_break()
            if torch.is_grad_enabled():
                self._steps.receive(batch)
            return data

        return new

    def _report_break(self) -> None:
        if not self._had_break:
            self._had_break = True
            self.on_training_break()

    def _change_mode(self, train: Method) -> Method:
        def new(module: nn.Module, mode: bool = True) -> Any:
            if self._is_own_thread():
                self._modes.set(module, mode)
                if self.phase is Phase.AFTER_STEP and not mode:
                    self.phase = Phase.EVALUATION
                    self._report_break()
            return train(module, mode)

        return new
