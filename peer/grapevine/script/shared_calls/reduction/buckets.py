"""Sends the gradients of a streamed all-reduce in buckets, and receives their sum. As in DDP, this overlaps with the backward pass.

A bucket passes these stages, each while later buckets are still in an earlier one: flattened on the device, added up in the group of this
host, copied to pinned memory, added up by the daemon, and copied back. The role of the process decides which stages it needs."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from operator import attrgetter
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.protocols.shared_calls.messages import FAILED, Role
from grapevine.script.devices.staging import Staging
from grapevine.script.shared_calls.exchanges import Stream
from grapevine.script.shared_calls.link import Link
from grapevine.script.shared_calls.reduction.gradient_layout import GRAD, Gradients, Layout
from grapevine.script.shared_calls.reduction.group import BaseGroup, GroupFailed

#: A vector has so many buckets, unless they would be smaller or larger than these numbers of bytes.
NUM_BUCKETS: Final = 16
MIN_BYTES, MAX_BYTES = 1 << 18, 25 << 20
#: On the CPU, a bucket only saves the time of its own transfer, so it is larger.
MIN_CPU_BYTES: Final = 1 << 22


class Buckets:
    """One streamed sum. role: the one that this process expects. flat: a vector on the device; None: that of the stream serves.
    staging, group: None if the role needs none. patience: how many seconds it waits for the group.

    is_spoiled: whether a gradient has changed after it had left. hook_seconds: how long this class has delayed a backward pass on the CPU.
    """

    def __init__(
        self,
        layout: Layout,
        role: Role,
        link: Link,
        stream: Stream,
        flat: Tensor | None,
        staging: Staging | None,
        group: BaseGroup | None,
        patience: float,
    ) -> None:
        self.is_spoiled, self.hook_seconds = False, 0.0
        self._layout, self._role, self._link, self.stream = layout, role, link, stream
        self._flat, self._vector = stream.vector if flat is None else flat, stream.vector
        self._staging, self._group, self._patience = staging, group, patience
        self._has_failed = False
        self._waiting = deque(_cut(layout, MIN_CPU_BYTES if self._flat.is_cpu else MIN_BYTES))  # not flattened yet
        self._reducing: deque[tuple[slice, Any]] = deque()
        self._copying: deque[tuple[slice, Any]] = deque()
        self._numbers = {each: number for number, each in enumerate(layout.parameters)}
        self._ready: Gradients = {}
        self._num_ready = self._num_flattened = 0  # parameters at the beginning of the layout
        self._num_returned = 0  # elements
        with self._guarded():
            if self._group is not None:
                self._group.start(self._flat.device)

    @contextmanager
    def _guarded(self) -> Iterator[None]:
        try:
            yield
        except GroupFailed:
            self._has_failed = True

    @contextmanager
    def aborting(self) -> Iterator[None]:
        """Give the sum up if a `with` block raises an exception."""
        try:
            yield
        except BaseException:
            self._abort()
            raise

    # the backward pass

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Send each bucket as soon as the backward pass inside a `with` block has computed it."""
        with self.aborting(), ExitStack() as hooks:
            for each in filter(attrgetter("requires_grad"), self._layout.parameters) if len(self._waiting) > 1 else ():
                hooks.callback(each.register_post_accumulate_grad_hook(self._see).remove)  # type: ignore[no-untyped-call]
            yield

    def _see(self, parameter: Tensor) -> None:
        layout, began = self._layout, time.monotonic()
        self.is_spoiled |= self._numbers[parameter] < self._num_flattened
        if (gradient := GRAD.__get__(parameter)) is not None:
            self._ready[parameter] = gradient
        while self._num_ready < len(layout.parameters) and layout.parameters[self._num_ready] in self._ready:
            self._num_ready += 1
        is_full = self._num_ready and layout.stops[self._num_ready - 1] >= self._waiting[0].stop
        if is_full and not self._has_failed and self.stream.role():
            with self._guarded(), torch.no_grad():
                self._flatten(self._ready, self._num_ready)
                self._send(layout.stops[self._num_ready - 1])
                self._pass_on(waits=False)
        self.hook_seconds += time.monotonic() - began if self._flat.is_cpu else 0.0

    # the stages

    def _flatten(self, gradients: Mapping[Tensor, Tensor], stop: int) -> None:
        self._layout.write(gradients, self._flat, range(self._num_flattened, stop))
        self._num_flattened = stop

    def _send(self, stop: int) -> None:
        while self._waiting and self._waiting[0].stop <= stop:
            part = self._waiting.popleft()
            if self._group is None:
                self._copy_to_host(part, is_computed=False)
            else:
                self._reducing.append((part, self._group.all_reduce(self._flat[part])))

    def _copy_to_host(self, part: slice, *, is_computed: bool) -> None:
        if self._role in ("vector", "gate"):
            copy = self._staging and self._staging.download(self._flat, part, is_computed=is_computed)
            self._copying.append((part, copy))

    def _pass_on(self, *, waits: bool) -> None:
        """Move the buckets to their next stages. waits: until all have left."""
        while True:
            if self._group is not None and self._reducing and self._group.has_ended(self._reducing[0][1]):
                self._copy_to_host(self._reducing.popleft()[0], is_computed=True)
            elif self._copying and (waits or self._copying[0][1] is None or self._copying[0][1].query()):
                self._hand_over(*self._copying.popleft())
            elif self._group is not None and self._reducing and waits:
                self._group.wait(self._reducing[0][1], self._patience)
            else:
                return

    def _hand_over(self, part: slice, copy: Any) -> None:
        if self._staging is not None:
            copy.synchronize()
        if self._link.has_stream:  # otherwise it has failed
            if self._flat is not self._vector:
                self._vector[part] = (self._flat if self._staging is None else self._staging.memory)[part]
            self._link.send_progress(part.stop)
            self._take_back(waits=False)

    def _take_back(self, *, waits: bool) -> None:
        """Copy the ranges of the sum that have arrived. waits: until there is a further one."""
        if (stop := self._link.progress(waits=waits)) > self._num_returned:
            part, self._num_returned = slice(self._num_returned, stop), stop
            if self._role == "member" or self._flat is self._vector:
                return
            if self._staging is None:
                self._flat[part] = self._vector[part]
            else:
                self._staging.upload(self._vector, self._flat, part)

    # the end

    def finish(self, gradients: Gradients) -> bool:
        """Send the remaining buckets, and add the sum to `.grad`. Return False if the sum has failed or is not finite.

        gradients: of this process. They stay as they are unless the result is True."""
        layout = self._layout
        with self._guarded():
            if not self._has_failed:
                self._flatten(gradients, len(layout.parameters))
                layout.write_flags(gradients, self._flat, torch.nan if self.is_spoiled else 1.0)
                self._send(layout.size)
                self._pass_on(waits=True)
                self._receive()
                if self._group is not None:
                    self._group.confirm()
        if self._has_failed:
            self._abort()
            return False
        if self._staging is not None:
            self._staging.join()
        check = torch.cat([self._flat.sum(0, keepdim=True).float(), layout.flags(self._flat).float()]).cpu()
        # After an abort in another process, a backend may end its works with any values.
        if is_finite := bool(check.isfinite().all()) and (self._group is None or self._group.is_intact()):
            layout.add_to_grad(self._flat, check[1:].tolist(), gradients)
        return is_finite

    def _receive(self) -> None:
        while self._link.has_stream:
            self._take_back(waits=True)
        self._has_failed = self._role != "group" and self._num_returned < self._layout.size
        if self._group is not None and self._role != "group" and not self._has_failed:
            if self._staging is not None:
                self._staging.join()
            self._group.wait(self._group.broadcast(self._flat), self._patience)

    def _abort(self) -> None:
        """Give the sum up, and wait until nothing uses its memory."""
        if self._group is not None and (self._waiting or self._reducing):  # the others wait for these buckets
            self._group.fail("a process aborted an all-reduce")
        self.stream.role()
        self._link.send_progress(FAILED)
        while self._link.has_stream:
            self._link.progress(waits=True)
        if self._staging is not None:
            self._staging.wait()


def _cut(layout: Layout, min_bytes: int) -> list[slice]:
    """Return the buckets. The last one has all flags, so it is never complete during the backward pass."""
    num_bytes = min(max(layout.size * layout.dtype.itemsize // NUM_BUCKETS + 1, min_bytes), MAX_BYTES)
    starts = range(0, max(layout.stops[-1], 1), num_bytes // layout.dtype.itemsize)
    return [*map(slice, starts, (*starts[1:], layout.size))]
