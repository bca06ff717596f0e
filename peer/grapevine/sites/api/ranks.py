"""Lets rank 0 run code that needs the help of the other ranks."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, Final, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor

from grapevine.sites.api.rank_group import RankGroup
from grapevine.sites.core.daemon_connection import ClusterError

#: While rank 0 waits for other sites, it shows this often in each timeout that it is alive.
SIGNS_OF_LIFE: Final = 10
#: In `meet`, rank 0 waits at most this long for the others. They wait longer for it, because it often evaluates or saves alone.
MEETING: Final = timedelta(minutes=1)
#: Keeps the messages of `add_up` apart from the transfers of tensors.
SUMS_TAG: Final = 1


class _Request(NamedTuple):
    name: str
    arguments: tuple[Any, ...]


class _Done(NamedTuple):
    result: Any
    error: ClusterError | None = None


class Ranks:
    """The processes of a site. All of them create this object, and call `lead` and `all_gather` in the same order.

    A rank waits for another one as long as in the script's own process group, and then raises RuntimeError.
    """

    def __init__(self) -> None:
        is_group = dist.is_available() and dist.is_initialized()
        self.size, self.rank = (dist.get_world_size(), dist.get_rank()) if is_group else (1, 0)
        self._group: Any = RankGroup() if self.size > 1 else None
        self._handlers: dict[str, Callable[..., object]] = {}
        self._is_asking = self._is_leading = False
        self._announced_at = time.monotonic()

    def serve(self, *handlers: Callable[..., object]) -> None:
        """Allow `asking` and `everywhere` to call these methods. Their names must differ."""
        self._handlers |= {each.__name__: each for each in handlers}

    def lead[T](self, work: Callable[[], T]) -> T:
        """Run a function on rank 0, while the others serve its requests. All ranks return its result, or raise its error."""
        if self.rank:
            return cast(T, self._follow())
        self._is_leading = True
        try:
            result = work()
        except Exception as error:
            if (
                not self._is_asking
            ):  # otherwise the others are in the middle of a transfer, and fail when this rank closes
                failure = error if isinstance(error, ClusterError) else ClusterError(f"rank 0 failed: {error!r}")
                with suppress(RuntimeError):  # another rank has died
                    self._announce(_Done(None, failure))
            raise
        finally:
            self._is_leading = False
        self._announce(_Done(result))
        return result

    def _follow(self) -> object:
        while not isinstance(message := self._announce(None), _Done):
            if message is not None:
                self._handlers[message.name](*message.arguments)
        if message.error is not None:
            raise message.error
        return message.result

    def _announce(self, message: _Request | _Done | None) -> _Request | _Done | None:
        if self.size > 1:
            message, self._announced_at = self._group.broadcast_object(message), time.monotonic()
        return message

    def all_gather[T](self, value: T) -> list[T]:
        return self._group.all_gather_object(value) if self.size > 1 else [value]

    def meet(self) -> bool:
        """Return whether all ranks make this call. They don't if one calls `pass_by` instead, or keeps rank 0 waiting."""
        if self.size == 1:
            return True
        count, timeout = torch.ones(1, device="cpu"), self._group.timeout
        try:
            self._add_up(count, timeout if self.rank else min(timeout, MEETING)).wait()
        except RuntimeError:
            return False
        return int(count) == self.size

    def pass_by(self) -> None:
        """Tell a rank that is in `meet` that this one does not come. All ranks call this at the same places, and it does not wait."""
        if self.size > 1:
            self._add_up(torch.zeros(1, device="cpu"), self._group.timeout)

    def _add_up(self, count: Tensor, timeout: timedelta) -> Any:
        options = dist.AllreduceOptions()
        options.timeout = timeout
        return self._group.backend.allreduce([count], options)

    def add_up(self, numbers: Sequence[float], seconds: float | None = None) -> Sequence[float]:
        """Return the sums of these numbers over all ranks. Raises RuntimeError after `seconds`, and the group is broken then."""
        if self.size == 1:
            return numbers
        # Only the transfers between two ranks can have a timeout of their own.
        timeout, backend = self._group.timeout, self._group.backend
        timeout = timeout if seconds is None else min(timeout, timedelta(seconds=seconds))
        rows = torch.tensor(numbers, dtype=torch.float64, device="cpu").repeat(self.size, 1)

        def transfer(start: Callable[..., Any], pairs: Sequence[tuple[Tensor, int]]) -> None:
            for work in [start([values], rank, SUMS_TAG) for values, rank in pairs]:
                work.wait(timeout)

        if self.rank:
            transfer(backend.send, [(rows[0], 0)])
            transfer(backend.recv, [(sums := rows[1], 0)])
        else:
            transfer(backend.recv, [(rows[rank], rank) for rank in range(1, self.size)])
            sums = rows.sum(0)
            transfer(backend.send, [(sums, rank) for rank in range(1, self.size)])
        return sums.tolist()

    def close(self) -> None:
        """Free the group. This needs no other rank."""
        self._group, self._handlers = None, {}

    # inside `lead`

    @contextmanager
    def asking(self, handler: Callable[..., object], *arguments: object) -> Iterator[None]:
        """Let the other ranks run a handler. The block is the part of rank 0."""
        self._is_asking = True
        self._announce(_Request(handler.__name__, arguments))
        yield
        self._is_asking = False

    def everywhere[T](self, handler: Callable[..., T], *arguments: object) -> T:
        """Run a handler on all ranks, and return the result of rank 0."""
        with self.asking(handler, *arguments):
            return handler(*arguments)

    def keep_alive(self) -> None:
        """Restart the timeout of the ranks that wait for this one, if that is due."""
        others_wait = self.size > 1 and self._is_leading and not self._is_asking
        if others_wait and time.monotonic() - self._announced_at > self._group.timeout.total_seconds() / SIGNS_OF_LIFE:
            self._announce(None)

    def send(self, values: Tensor, rank: int) -> None:
        self._group.backend.send([values.view(torch.uint8)], rank, 0).wait()

    def receive(self, values: Tensor, rank: int) -> None:
        self._group.backend.recv([values.view(torch.uint8)], rank, 0).wait()

    def broadcast(self, values: Tensor) -> None:
        self._group.backend.broadcast([values.view(torch.uint8)]).wait()
