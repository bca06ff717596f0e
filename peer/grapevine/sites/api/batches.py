"""The iterator of `Gossip.batches`. It reads *passes*: epochs of a map-style dataset, or shares of a stream (shares.py)."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol

import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from grapevine.sites.api.loaders import Selected, base_of, copy_with, is_plain, sampler_name, stream_parts
from grapevine.sites.api.replica import refusal
from grapevine.sites.api.shares import Share, length_of, num_pieces, one_turn, piece_of, whole_epoch
from grapevine.sites.torch_internals import KEPT_ITERATOR
from grapevine.system.torch_internals import default_device
from grapevine.training.data.map_epochs import with_epochs
from grapevine.training.data.samplers import OF_TORCH, every_nth, start_epoch
from grapevine.training.devices import CPU
from grapevine.training.seeding import preserved_generators, seeded
from grapevine_topology.randomness import stable_seed

#: A site that catches up in a stream discards at most this many batches before it trains on one.
MAX_DISCARDED: Final = 1000
NO_BATCH: Final = (
    "the data of gossip.batches() has no batch; a DataLoader with drop_last needs at least one full batch, and a generator "
    "must not end, so pass an object that can be iterated again"
)
_END: Final = object()


class Reader(NamedTuple):
    """Who reads. The ranks of a tensor-parallel group count as one.

    Attributes:
        order_seed: Equal at all sites with the same data.
        own_seed: Differs between sites, and after a restart.
    """

    share: Share
    rank: int = 0
    num_ranks: int = 1
    order_seed: int = 0
    own_seed: int = 0


class _Passes(Protocol):
    @property
    def length(self) -> int | None:
        """The batches of a pass, if it can be entered at any point."""

    @property
    def cycle(self) -> int:
        """After this many passes, a rank has been offered each sample."""

    def read(self, number: int, offset: int, seed: int) -> Iterable[Any]: ...


class Batches(Iterator[Any]):
    """An endless iterator over the batches of one rank.

    Args:
        step: The step at which this site has entered the run. Without a saved state, the position is estimated from it.
        see: Is called with each batch that the loop gets.
    """

    def __init__(self, data: Any, reader: Reader, step: int = 0, see: Callable[[Any], object] = id) -> None:
        self._see = see
        if type(data) in (list, tuple):
            data = DataLoader(data, None, collate_fn=_unchanged)
        if not isinstance(data, Iterable) or isinstance(data, str | Mapping):
            raise refusal(f"gossip.batches() needs a DataLoader or a stream, not {type(data).__name__}")
        base = base_of(data)
        generator = _generator_like(base, stable_seed(reader.own_seed, "workers", reader.rank))
        # A DataLoader draws on the default device. Without a generator, it takes that device's global one, which is seeded for this site.
        is_usable = generator.device.type == default_device().type
        self._width = reader.num_ranks * (getattr(base, "batch_size", None) or 1)
        if _is_divided(data):
            reader = reader._replace(rank=0, num_ranks=1)
        is_map = is_plain(base) and not isinstance(base.dataset, IterableDataset)
        self._passes: _Passes = (_Epochs if is_map else _Turns)(data, reader, generator if is_usable else None)
        self._site, self._seed, self._first_step, self._step = reader.share.site, reader.order_seed, step, step
        self._pass = self._offset = self._num_drawn = 0
        self._ahead, self._rate = step, 0.0  # the batches to skip, and those of a step if they are known
        self._current: Iterator[Any] | None = None

    def __next__(self) -> Any:
        num_empty = num_discarded = 0
        while True:
            is_new = self._current is None
            if self._current is None:
                self._current = self._open()
            if (batch := next(self._current, _END)) is _END:
                if (num_empty := num_empty + 1 if is_new else 0) > self._passes.cycle + 1:
                    self._current = None
                    raise refusal(NO_BATCH)
                passes, self._ahead = divmod(self._ahead, self._offset) if self._offset else (0, self._ahead)
                self._pass, self._offset, self._current = self._pass + 1 + passes, 0, None
                continue
            self._offset += 1
            is_skipped = self._ahead > 0 and num_discarded < MAX_DISCARDED
            self._ahead, num_discarded = max(self._ahead - 1, 0), num_discarded + 1
            if not is_skipped:
                self._num_drawn += 1
                self._see(batch)
                return batch

    def _open(self) -> Iterator[Any]:
        if length := self._passes.length:
            passes, self._offset = divmod(self._offset + self._ahead, length) if self._ahead else (0, self._offset)
            self._pass, self._ahead = self._pass + passes, 0
        return iter(self._passes.read(self._pass, self._offset, self._seed))

    def after_step(self, step: int) -> None:
        """Note the step of the run. The first one shows how many batches each earlier step has used."""
        if not self._num_drawn:
            return
        if not self._rate and (missing := self._first_step * (self._num_drawn - 1)):
            self._ahead += missing
            self._current = None if self._passes.length else self._current
        self._step, self._rate = step, self._num_drawn / max(step - self._first_step, 1)

    def state_dict(self) -> dict[str, Any]:
        """Return the position, which fits all ranks, also with another number of ranks or batch size."""
        samples = {"samples": self._offset * self._width, "ahead": self._ahead * self._width}
        pace = {"step": self._step, "rate": self._rate * self._width}
        return {"site": self._site, "pass": self._pass, "seed": str(self._seed), **samples, **pace}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a position. If the run has gone on since, also skip the batches that this site has probably used."""
        if state["site"] != self._site:  # a late site gets the state of a neighbour, which reads at another pace
            return
        self._pass, self._offset, self._seed = state["pass"], state["samples"] // self._width, int(state["seed"])
        self._rate, self._current = state["rate"] / self._width, None
        self._ahead = state["ahead"] // self._width + round(max(self._step - state["step"], 0) * (self._rate or 1))


def _generator_like(owner: object, seed: int) -> torch.Generator:
    own = getattr(owner, "generator", None)
    return torch.Generator(own.device if isinstance(own, torch.Generator) else CPU).manual_seed(seed)


def _unchanged(batch: Any) -> Any:
    return batch


def _is_divided(loader: Any) -> bool:
    """Return whether the user or accelerate has divided the data among the ranks."""
    batches = getattr(loader, "batch_sampler", None)
    samplers = getattr(loader, "sampler", None), batches, getattr(batches, "sampler", None)
    split = getattr(getattr(loader, "dataset", loader), "_distributed", None)  # by `split_dataset_by_node`
    counts = [*(getattr(each, "num_replicas", 1) for each in samplers), getattr(split, "world_size", 1)]
    return base_of(loader) is not loader or any(isinstance(each, int) and each > 1 for each in counts)


def _around(loader: Any, base: DataLoader[Any], epoch: int) -> Iterable[Any]:
    """Put a new DataLoader into a copy of accelerate's wrapper, if there is one."""
    return base if base_of(loader) is loader else copy_with(loader, base_dataloader=base, iteration=epoch)


class _Rows:
    """The sampler of a DataLoader whose workers outlast an epoch."""

    rows: Iterable[Any] = ()

    def __iter__(self) -> Iterator[Any]:
        yield from self.rows


class _Epochs:
    """The passes of a map-style dataset."""

    def __init__(self, loader: Any, reader: Reader, generator: torch.Generator | None) -> None:
        self._outer, self._reader, self._rows = loader, reader, _Rows()
        base = base_of(loader)
        self._sampler, self._notified = getattr(base, sampler_name(base)), with_epochs(base.dataset)
        parts = {sampler_name(base): self._rows, KEPT_ITERATOR: None, "generator": generator}
        # Workers that stay would not see the new epoch.
        self._loader = copy_with(base, **parts, persistent_workers=base.persistent_workers and not self._notified)
        length = length_of(self._sampler)
        self.length, self.cycle = length and -(-length // reader.num_ranks), reader.num_ranks

    def read(self, number: int, offset: int, seed: int) -> Iterable[Any]:
        share, rank, num_ranks, *_ = self._reader
        seed = stable_seed(seed, "sampler", number)
        with preserved_generators(), seeded(seed, CPU):
            for each in self._notified:
                each.set_epoch(number)
            rows = whole_epoch(partial(self._in_epoch, number, seed), share)
        if not isinstance(rows, list):
            self._rows.rows = islice(rows, (rank + number) % num_ranks + offset * num_ranks, None, num_ranks)
        else:
            self._rows.rows = [rows[each] for each in every_nth(len(rows), rank + number, num_ranks)[offset:]]
        return _around(self._outer, self._loader, number)

    def _in_epoch(self, number: int, seed: int) -> Any:
        """Return the sampler for an epoch. Those of torch are copied, so that they need neither their generator nor earlier epochs."""
        sampler = self._sampler
        inner = sampler.sampler if type(sampler) is BatchSampler else sampler
        if type(inner) in (*OF_TORCH, DistributedSampler):
            own = copy_with(inner, generator=_generator_like(inner, seed))
            sampler = own if inner is sampler else copy_with(sampler, sampler=own)
        start_epoch(sampler, number)
        return sampler


class _Turns:
    """The passes of a stream, or of any other iterable."""

    length = None

    def __init__(self, data: Any, reader: Reader, generator: torch.Generator | None) -> None:
        self._outer, self._reader, self._generator = data, reader, generator
        self._loader = base_of(data) if is_plain(base_of(data)) else None
        self._stream = data if self._loader is None else self._loader.dataset
        num_workers = getattr(self._loader, "num_workers", 0) or 1
        self._pieces = num_pieces(self._stream, reader.share, num_workers * reader.num_ranks)

    @property
    def cycle(self) -> int:
        return self._pieces or self._reader.share.num_sites * self._reader.num_ranks

    def read(self, number: int, offset: int, seed: int) -> Iterable[Any]:
        share, rank, num_ranks, *_ = self._reader
        epoch = number // (self._pieces or share.num_sites)
        if self._pieces:
            stream = piece_of(self._stream, share, number, self._pieces).shard(num_ranks, (rank + epoch) % num_ranks)
        else:
            stream = Selected(self._stream, partial(one_turn, share=share, turn=number, rank=rank, num_ranks=num_ranks))
        with preserved_generators(), seeded(stable_seed(seed, "set_epoch", epoch), CPU):
            start_epoch(stream, epoch)
        is_empty = True
        for number_in_pass, batch in enumerate(self._batches_of(stream, epoch)):
            is_empty = False
            if number_in_pass >= offset:
                yield batch
        if is_empty and not self._pieces:  # a tiny stream has no batch for each reader
            yield from islice(self._batches_of(self._stream, epoch), offset, None)

    def _batches_of(self, stream: Any, epoch: int) -> Iterable[Any]:
        if self._loader is None:
            return stream  # type: ignore[no-any-return]
        parts = stream_parts(self._loader, stream) | {"generator": self._generator, "persistent_workers": False}
        return _around(self._outer, copy_with(self._loader, **parts), epoch)
