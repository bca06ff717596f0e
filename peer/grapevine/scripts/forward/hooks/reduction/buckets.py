"""A bucketed gradient all-reduce that overlaps with the backward pass, as in DDP.

Buckets move through a pipeline: flatten on the device, all-reduce in the process group, copy to pinned memory, all-reduce through the
daemon, and copy back. The role of the process determines which of these stages it runs.

Unlike in DDP, the process group spans only one host, except with `--trusted-network`. The daemons all-reduce between hosts. A "stream" is
an all-reduce in progress, not a CUDA stream.
"""

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import takewhile
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.all_reduce_request import StreamedAllReduce
from grapevine.scripts.forward.hooks.link import DaemonLink
from grapevine.scripts.forward.hooks.reduction.gradient_layout import GradientLayout, Gradients, get_grads
from grapevine.scripts.forward.hooks.reduction.group import BaseGroup, GroupFailed
from grapevine.scripts.forward.protocol.local_messages import FAILED, Role
from grapevine.scripts.runtime import local_time
from grapevine.scripts.runtime.devices.staging import Staging
from grapevine.scripts.system.torch_internals import accumulation_hooks

#: The target number of buckets. Their size is clamped to the range from MIN_BYTES to MAX_BYTES.
NUM_BUCKETS: Final = 16
MIN_BYTES: Final = 1 << 18
MAX_BYTES: Final = 25 << 20
#: On the CPU, a bucket only saves the time of its own transfer, so it is larger.
MIN_CPU_BYTES: Final = 1 << 22
#: The key in a parameter's table of hooks. A hook with a handle would look like a change that the script made to its model.
HOOK_KEY: Final = -1


class GradientBuckets:
    """Runs one bucketed all-reduce.

    Args:
        layout: The position of each gradient in the flat vector.
        role: The role that this process expects. "vector" uses only the daemon, and "group" only the process group. "gate" is the node
            leader, which uses both and broadcasts the result to each "member".
        link: The connection to the daemon.
        stream: The open all-reduce, with the vector that is shared with the daemon.
        flat: A flat buffer on the device, or None to use the stream's vector directly.
        staging: Pinned memory for transfers, if the role needs it.
        group: The process group, if the role needs it.
        patience: The timeout for the group's collectives, in seconds.

    Attributes:
        sent_stale_gradient: Whether a gradient changed after it was copied into its bucket.
        hook_seconds: How long the hooks delayed a backward pass on the CPU.
    """

    def __init__(
        self,
        layout: GradientLayout,
        role: Role,
        link: DaemonLink,
        stream: StreamedAllReduce,
        flat: Tensor | None,
        staging: Staging | None,
        group: BaseGroup | None,
        patience: float,
    ) -> None:
        self.sent_stale_gradient = False
        self.hook_seconds = 0.0
        self.stream = stream
        self._layout = layout
        self._role = role
        self._link = link
        self._flat = stream.vector if flat is None else flat
        self._vector = stream.vector
        self._staging = staging
        self._group = group
        self._patience = patience
        self._has_failed = False
        min_bytes = MIN_CPU_BYTES if self._flat.is_cpu else MIN_BYTES
        self._waiting = deque(_bucket_ranges(layout, min_bytes))  # not flattened yet
        self._reducing: deque[tuple[slice, Any]] = deque()
        self._copying: deque[tuple[slice, Any]] = deque()
        self._accumulated: list[Tensor] = []  # the parameters whose hooks ran, until they are in `_ready`
        self._ready: Gradients = {}
        self._num_flattened = 0  # parameters at the beginning of the layout
        self._num_returned = 0  # elements of the result received so far
        self._returned_sum = 0.0  # their sum, if `_checks_on_host`
        # A group's result must be read on the device, where an aborted collective may have changed it.
        self._checks_on_host = staging is not None and group is None
        if self._group is not None:
            with self._guarded():
                self._group.start(self._flat.device)

    @contextmanager
    def _guarded(self) -> Iterator[None]:
        """Record a failure of the process group instead of raising it."""
        try:
            yield
        except GroupFailed:
            self._has_failed = True

    @contextmanager
    def abort_on_error(self) -> Iterator[None]:
        """Abort the all-reduce if the `with` block raises an exception."""
        try:
            yield
        except BaseException:
            self._abort()
            raise

    # the backward pass

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Send each bucket as soon as the backward pass inside a `with` block has computed it."""
        parameters = self._layout.parameters
        ends = [bisect_left(self._layout.stops, part.stop) for part in self._waiting][:-1]
        # Python code runs only for the last two parameters of a bucket. Autograd finishes a weight and its bias in either order.
        last = {number for end in ends for number in (end - 1, end)}
        if not self._flat.is_cpu:
            last.add(0)  # the first gradient announces the all-reduce
        watched = {number: each for number, each in enumerate(parameters if ends else ()) if each.requires_grad}
        tables = accumulation_hooks([*watched.values()])
        for number, table in zip(watched, tables, strict=True):
            table[HOOK_KEY] = self._send_complete_buckets if number in last else self._accumulated.append
        try:
            with self.abort_on_error():
                yield
        finally:
            for table in tables:
                del table[HOOK_KEY]

    def _collect_gradients(self) -> None:
        """Mark the gradients that were accumulated since the last call as ready."""
        new = dict(zip(map(id, self._accumulated), get_grads(self._accumulated), strict=True))
        self._accumulated.clear()
        if not new.keys().isdisjoint(self._layout.ids[: self._num_flattened]):
            self.sent_stale_gradient = True
        self._ready |= {key: each for key, each in new.items() if each is not None}

    def _send_complete_buckets(self, parameter: Tensor) -> None:
        """Mark a parameter's gradient as ready, and send the buckets that are complete."""
        layout = self._layout
        began = local_time.monotonic()
        self.stream.announce()
        self._accumulated.append(parameter)
        self._collect_gradients()
        stop = len([*takewhile(self._ready.__contains__, layout.ids)])
        if stop and layout.stops[stop - 1] >= self._waiting[0].stop and not self._has_failed and self.stream.role():
            with self._guarded(), torch.no_grad():
                self._flatten(self._ready, stop)
                self._send(layout.stops[stop - 1])
                self._advance_pipeline(waits=False)
        if self._flat.is_cpu:
            self.hook_seconds += local_time.monotonic() - began

    # the stages

    def _flatten(self, gradients: Gradients, stop: int) -> None:
        """Copy the remaining gradients before parameter index `stop` into the flat buffer."""
        self._layout.write(gradients, self._flat, slice(self._num_flattened, stop))
        self._num_flattened = stop

    def _send(self, stop: int) -> None:
        """Start the pipeline for each bucket that ends at or before element `stop`."""
        while self._waiting and self._waiting[0].stop <= stop:
            part = self._waiting.popleft()
            if self._group is None:
                self._copy_to_host(part, is_computed=False)
            else:
                self._reducing.append((part, self._group.all_reduce(self._flat[part])))

    def _copy_to_host(self, part: slice, *, is_computed: bool) -> None:
        """Start a bucket's device-to-host copy, if this process sends to the daemon."""
        if self._role in ("vector", "gate"):
            copy = self._staging and self._staging.download(self._flat, part, is_computed=is_computed)
            self._copying.append((part, copy))

    def _advance_pipeline(self, *, waits: bool) -> None:
        """Move the buckets to their next stages. With `waits`, block until all are sent."""
        while True:
            if self._group is not None and self._reducing and self._group.has_ended(self._reducing[0][1]):
                self._copy_to_host(self._reducing.popleft()[0], is_computed=True)
            elif self._copying and (waits or self._copying[0][1] is None or self._copying[0][1].query()):
                self._send_to_daemon(*self._copying.popleft())
            elif self._group is not None and self._reducing and waits:
                self._group.wait(self._reducing[0][1], self._patience)
            else:
                return

    def _send_to_daemon(self, part: slice, copy: Any) -> None:
        """Pass a bucket to the daemon once its device-to-host copy completes."""
        if self._staging is not None and not copy.query():
            copy.synchronize()
        if self._link.has_stream:  # otherwise the all-reduce failed
            if self._flat is not self._vector:
                self._vector[part] = (self._flat if self._staging is None else self._staging.memory)[part]
            self._link.send_progress(part.stop)
            self._copy_result_back(waits=False)

    def _copy_result_back(self, *, waits: bool) -> None:
        """Copy newly reduced ranges back to the flat buffer. With `waits`, block until the daemon reports progress."""
        if (stop := self._link.progress(waits=waits)) > self._num_returned:
            part = slice(self._num_returned, stop)
            self._num_returned = stop
            if self._role == "member" or self._flat is self._vector:
                return
            if self._staging is None:
                self._flat[part] = self._vector[part]
            else:
                self._staging.upload(self._vector, self._flat, part)
            if self._checks_on_host:
                self._returned_sum += float(self._vector[part].sum())

    # the end

    def finish(self, gradients: Gradients) -> bool:
        """Send the remaining buckets, and add the all-reduced gradients to `.grad`.

        Args:
            gradients: This process's local gradients. Their memory is reused on success, and left unchanged otherwise.

        Returns:
            False if the all-reduce failed or its result is not finite.
        """
        layout = self._layout
        if self._accumulated:
            self._collect_gradients()
        with self._guarded():
            if not self._has_failed:
                self._flatten(gradients, len(layout.parameters))
                layout.write_flags(gradients, self._flat, torch.nan if self.sent_stale_gradient else 1.0)
                self._send(layout.size)
                self._advance_pipeline(waits=True)
                self._receive()
                if self._group is not None:
                    self._group.confirm()
        if self._has_failed:
            self._abort()
            return False
        if self._staging is not None:
            self._staging.join()
        if self._checks_on_host:
            total, flags = self._returned_sum, layout.flags(self._vector).tolist()
        else:
            total, *flags = torch.cat([self._flat.sum(0, keepdim=True), layout.flags(self._flat)]).cpu().tolist()
        # If another process aborted, the backend may complete its collectives with arbitrary values.
        is_valid = math.isfinite(total) and (self._group is None or self._group.is_intact())
        if is_valid:
            layout.add_to_grad(self._flat, flags, gradients)
        return is_valid

    def _receive(self) -> None:
        """Wait for the rest of the daemon's result, and broadcast it from the node leader to its group."""
        while self._link.has_stream:
            self._copy_result_back(waits=True)
        self._has_failed = self._role != "group" and self._num_returned < self._layout.size
        if self._group is not None and self._role != "group" and not self._has_failed:
            if self._staging is not None:
                self._staging.join()
            self._group.wait(self._group.broadcast(self._flat), self._patience)

    def _abort(self) -> None:
        """Abort the all-reduce, and wait until its buffers are no longer in use."""
        if self._group is not None and (self._waiting or self._reducing):  # the others wait for these buckets
            self._group.fail("a process aborted an all-reduce")
        self.stream.role()
        self._link.send_progress(FAILED)
        while self._link.has_stream:
            self._link.progress(waits=True)
        if self._staging is not None:
            self._staging.wait()


def _bucket_ranges(layout: GradientLayout, min_bytes: int) -> list[slice]:
    """Return the buckets. The last one holds the parameters' has-gradient flags, so it is never complete during the backward pass."""
    num_bytes = min(max(layout.size * layout.dtype.itemsize // NUM_BUCKETS + 1, min_bytes), MAX_BYTES)
    starts = range(0, max(layout.stops[-1], 1), num_bytes // layout.dtype.itemsize)
    return [*map(slice, starts, (*starts[1:], layout.size), strict=True)]
