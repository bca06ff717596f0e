"""Gives a DataLoader another order of its samples. Its class, workers, `collate_fn` and other options stay."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, get_worker_info

from grapevine.sites.api.shares import Share, all_turns, num_pieces, piece_of, whole_epoch
from grapevine.sites.torch_internals import KEPT_ITERATOR


def base_of(loader: Any) -> Any:
    """Return the DataLoader inside that of accelerate, or else the loader itself."""
    return getattr(loader, "base_dataloader", loader)


def is_plain(loader: object) -> bool:
    """Return whether this is a DataLoader that follows its sampler. A subclass with its own `__iter__` may not."""
    return getattr(type(loader), "__iter__", None) is DataLoader.__iter__


def sampler_name(loader: DataLoader[Any]) -> str:
    """Return the attribute whose items are the keys of whole batches."""
    return "sampler" if loader.batch_sampler is None else "batch_sampler"


def copy_with(original: Any, **attributes: Any) -> Any:
    """Return a shallow copy. A DataLoader refuses to set these attributes, and its subclasses have unknown constructors."""
    made = object.__new__(type(original))
    vars(made).update(vars(original) | attributes)
    return made


class _Wrapper:
    """Shows the attributes of the object that it wraps, such as `set_epoch`."""

    def __init__(self, whole: Any) -> None:
        self.wrapped: Any = whole.wrapped if isinstance(whole, _Wrapper) else whole

    def __getattr__(self, name: str) -> Any:
        if name == "wrapped" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.wrapped, name)

    def __len__(self) -> int:
        return len(self.wrapped)


class Selected(_Wrapper, IterableDataset[Any]):
    """The samples that a function selects from a stream, in the process that reads them."""

    def __init__(self, whole: Any, select: Callable[[Any], Iterable[Any]]) -> None:
        super().__init__(whole)
        self._select = select

    def __iter__(self) -> Iterator[Any]:
        return iter(self._select(self.wrapped))


class _Rotated(_Wrapper, BatchSampler):
    def __init__(self, whole: Any, share: Share, ahead: int) -> None:
        super().__init__(whole)
        self._share, self._ahead = share, ahead

    def __iter__(self) -> Iterator[Any]:
        yield from whole_epoch(lambda: self.wrapped, self._share, self._ahead)


def stream_parts(loader: DataLoader[Any], stream: Any) -> dict[str, Any]:
    """Return the attributes with which a DataLoader reads this stream."""
    return {"dataset": stream, "worker_init_fn": partial(_start_worker, loader.worker_init_fn), KEPT_ITERATOR: None}


def _start_worker(initialize: Callable[[int], None] | None, number: int) -> None:
    """Show the user's code its own dataset as that of this worker, because it may set the worker's range there."""
    info: Any = get_worker_info()
    if isinstance(info.dataset, Selected):
        object.__setattr__(info, "dataset", info.dataset.wrapped)
    if initialize is not None:
        initialize(number)


def rotated_stream(stream: Any, share: Share, num_workers: int = 0) -> Selected:
    """Return a stream with the same samples, which begins with this site's share."""
    return Selected(stream, partial(_all_shares, share, num_workers))


def _all_shares(share: Share, num_workers: int, stream: Any) -> Iterator[Any]:
    if not (pieces := num_pieces(stream, share, num_workers or 1)):
        yield from all_turns(lambda: stream, share)
    for turn in range(pieces):
        piece = piece_of(stream, share, turn, pieces)
        piece.set_epoch(stream.epoch)
        yield from piece


def rotated_parts(loader: DataLoader[Any], share: Share, seed: int, ahead: int) -> dict[str, Any]:
    """Return the attributes with which a framework's DataLoader begins each epoch at this site's share. Its length stays.

    Args:
        seed: That of this site, for the workers.
        ahead: The batches that a restarted site has probably used.
    """
    if isinstance(loader.dataset, IterableDataset):
        parts = stream_parts(loader, rotated_stream(loader.dataset, share, loader.num_workers))
    else:
        name = sampler_name(loader)
        parts = {name: _Rotated(getattr(loader, name), share, ahead), KEPT_ITERATOR: None}
    if (own := loader.generator) is not None:
        parts["generator"] = torch.Generator(own.device).manual_seed(own.initial_seed() ^ seed)
    return parts
