"""Accumulates the gradients of sharded passes, and all-reduces them lazily.

Each peer accumulates the gradients of its shards outside `.grad`. They are all-reduced and added to `.grad` when the script first reads or
sets any parameter's gradient. The script therefore never sees a partial gradient, and gradient accumulation costs only one all-reduce.
Terms that every peer computes itself, such as a weight penalty, stay exact.

If recent steps predict that a backward pass is the last of its step, the all-reduce of large gradients overlaps with it (buckets.py). A
wrong prediction costs one extra all-reduce.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import lru_cache
from operator import itemgetter
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.all_reduce_request import AllReduceRequest
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.profile.signatures import CallSignature
from grapevine.scripts.forward.hooks.reduction.buckets import GradientBuckets
from grapevine.scripts.forward.hooks.reduction.compressing import GradientCompressor
from grapevine.scripts.forward.hooks.reduction.gradient_layout import (
    GradientLayout,
    Gradients,
    VectorFormat,
    get_grads,
    set_grads,
)
from grapevine.scripts.forward.hooks.reduction.group import HostGroup
from grapevine.scripts.forward.hooks.reduction.network_group import TrustedNetwork
from grapevine.scripts.forward.hooks.reduction.placeholders import GradientPlaceholders
from grapevine.scripts.forward.hooks.reduction.streaming import GradientStreamer
from grapevine.scripts.forward.hooks.tensors.digests import number_of, start_fingerprint
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.messages import GRADIENTS, STREAMED_BYTES, ShardSizes
from grapevine.scripts.runtime import local_time
from grapevine.scripts.runtime.devices.timing import Stopwatch
from grapevine.scripts.system.torch_internals import storage_use_count
from grapevine.sites.core.device_copies import start_fetch, upload
from grapevine.training.torch_internals import storage_id

#: Backward passes are retained until the all-reduce, so that a lost peer's shards can be recomputed. These limits bound their memory and
#: their number.
MAX_BYTES: Final = 1 << 28
MAX_PASSES: Final = 256
#: The vector formats of this many sets of parameters are cached.
NUM_FORMATS: Final = 4


@contextmanager
def captured(parameters: Sequence[Tensor], gradients: Gradients) -> Iterator[None]:
    """Inside a `with` block, backward passes add to these gradients instead of `.grad`."""
    ids = [*map(id, parameters)]
    before = get_grads(parameters)
    set_grads(parameters, map(gradients.get, ids))
    try:
        yield
    finally:
        gradients |= {key: each for key, each in zip(ids, get_grads(parameters), strict=True) if each is not None}
        set_grads(parameters, before)


def _are_held(parameters: Iterable[Tensor]) -> bool:
    """Return whether the script holds a reference to a gradient, through which it could read it without accessing `.grad`."""
    gradients = [each for each in get_grads(parameters) if each is not None and each.layout is torch.strided]
    if not gradients:
        return False
    probe = torch.zeros((), device="cpu")  # its gradient has the usual reference counts
    probe.grad = torch.zeros((), device="cpu")
    gradients.append(probe.grad)
    references = [*map(sys.getrefcount, gradients)]
    storages = [*map(Tensor.untyped_storage, gradients)]
    users = [*map(storage_use_count, map(storage_id, storages))]
    return max(references) > references[-1] or max(users) > users[-1]


class BackwardPass(NamedTuple):
    """A sharded backward pass whose gradients are not all-reduced yet.

    Attributes:
        signature: The call signature of its forward pass.
        parameters: The parameters that it trains.
        rows: The number of samples in each peer's shard.
        grad_outputs: The gradients with respect to the outputs of the forward pass.
        num_bytes: The memory needed to retain the pass.
        add: Accumulates the gradients of a given peer's shard, computing them if necessary.
    """

    signature: CallSignature
    parameters: Sequence[Tensor]
    rows: ShardSizes
    grad_outputs: Sequence[Tensor]
    num_bytes: int
    add: Callable[[int, Gradients], object]


class _Fetched(NamedTuple):
    """The fingerprint of the pending passes, and this peer's flat gradients if they are small."""

    fingerprint: Callable[[], Fingerprint]
    vector: Tensor | None


class PendingGradients:
    """Tracks the backward passes since the last all-reduce, and all-reduces their gradients on demand.

    Attributes:
        placeholders: Intercepts accesses to `.grad`, and provides zero gradients during a fast-forward.
        own: The accumulated gradients of this peer's shards.
        is_eager: Whether to all-reduce after every backward pass.
        compressing: The PowerSGD state.
    """

    def __init__(
        self,
        communicator: Communicator,
        group: HostGroup,
        network: TrustedNetwork | None,
        placeholders: GradientPlaceholders,
    ) -> None:
        self.placeholders = placeholders
        self.own: Gradients = {}
        self.is_eager = False
        self.compressing = GradientCompressor(communicator)
        self._communicator = communicator
        self._streaming = GradientStreamer(communicator, group, network)
        self._format_of = lru_cache(NUM_FORMATS)(VectorFormat)
        self._passes: list[BackwardPass] = []
        self._seconds = 0.0  # the compute time of this peer's shards in the pending passes
        self._last_seconds = 0.0  # the compute time of the last pass
        self._lacks_own = False  # whether an exception invalidated `own`
        self._has_streamed = False  # whether a bucketed all-reduce was already tried for these passes
        self._fetched: _Fetched | None = None
        self._last_upload: tuple[Stopwatch, float] | None = None  # with the time that the host spent on it

    def __bool__(self) -> bool:
        return bool(self._passes)

    def add(self, backward: BackwardPass) -> None:
        """Record a backward pass whose local gradients are already in `own`."""
        self._passes.append(backward)
        self._fetched = None
        self._has_streamed = False
        if len(self._passes) == 1:
            self.placeholders.observe(self._on_grad_access)

    def run(
        self, backward: BackwardPass, compute: Callable[[], object], device: torch.device, *, may_stream: bool
    ) -> float:
        """Run this peer's shard of a backward pass, overlapping it with the all-reduce if possible.

        Args:
            backward: The pass to record.
            compute: Accumulates the local gradients into `own`.
            device: The device that runs the pass.
            may_stream: Whether overlap is safe: no other collective follows in this pass, and each gradient is computed only once.

        Returns:
            The compute time on the device, in seconds.
        """
        communicator = self._communicator
        passes = [*self._passes, backward]
        if backward.parameters:
            self._streaming.num_passes += 1
        is_last = self._streaming.is_last_pass(device)
        may_stream = may_stream and is_last and not communicator.ratio
        if not communicator.is_up_to_date:
            if backward.parameters:
                self.add(backward)
                if may_stream and backward.signature.costs.trained_bytes > STREAMED_BYTES:
                    self._skip_all_reduce()
            return 0.0
        with communicator.inside():
            self._restore_local_gradients()
            opened = None
            # Overlap only if this pass covers all pending parameters. Another thread could be writing the gradients of the others.
            layout = self._layout_of(passes) if is_last and backward.parameters else None
            is_overlapped = False
            self._fetched = None
            if may_stream and layout and layout.is_streamed and len(layout.parameters) == len(backward.parameters):
                is_overlapped = True
                opened = self._streaming.open(
                    layout, self._describe_all_reduce(passes, layout, self._seconds + self._last_seconds)
                )
            stopwatch = Stopwatch(device)
            launched_at = local_time.monotonic()
            try:
                with (
                    opened.watching() if isinstance(opened, GradientBuckets) else nullcontext(),
                    communicator.profiler.breakdown.on("shards"),
                ):
                    compute()
                    stopwatch.stop()
            except BaseException:  # the script may continue, and `own` holds partial gradients of this pass
                self.own.clear()
                self._lacks_own = bool(self._passes)
                raise
            launching = local_time.monotonic() - launched_at
            is_reduced = False
            try:
                if layout is not None and opened is not None:
                    is_reduced = self._streaming.finish(
                        opened, layout, self.own, lambda: stopwatch.seconds() - launching
                    )
            finally:
                if is_reduced:  # accesses to `.grad` need not be intercepted
                    self._passes = passes
                elif backward.parameters:
                    self.add(backward)
                    self._has_streamed = is_overlapped
            if device.type != "cpu":
                self._wait_for_device(stopwatch, None if is_overlapped else layout, device)
            seconds = stopwatch.seconds() - (opened.hook_seconds if isinstance(opened, GradientBuckets) else 0.0)
            self._seconds += seconds
            self._last_seconds = seconds
            if is_reduced and layout is not None:
                self._record_all_reduce(layout)
        return seconds

    def _wait_for_device(self, backward: Stopwatch, layout: GradientLayout | None, device: torch.device) -> None:
        """Wait for a backward pass. If the all-reduce of `layout` comes next, the same synchronization fetches what it sends."""
        breakdown = self._communicator.profiler.breakdown
        if layout is None:
            with breakdown.on("shards"):
                backward.seconds()
            return
        copying = Stopwatch(device)
        digest = self._start_fingerprint(self._passes)
        vector = None
        if layout.device == device and not (layout.is_streamed or self._communicator.ratio):
            flat = torch.empty(layout.size, dtype=layout.dtype, device=device)
            layout.write(self.own, flat)
            vector = start_fetch([flat], itemgetter(0))
        copying.stop()
        with breakdown.on("shards"):
            breakdown.divert("sharing", copying.seconds())
        self._fetched = _Fetched(digest, None if vector is None else vector())

    def _start_fingerprint(self, passes: Sequence[BackwardPass]) -> Callable[[], Fingerprint]:
        return start_fingerprint(self._communicator.settings, (), [each for one in passes for each in one.grad_outputs])

    def _restore_local_gradients(self) -> None:
        """Recompute the local gradients if an exception invalidated them."""
        if self._lacks_own:
            self.own.clear()
            for one in self._passes:
                one.add(self._communicator.slot, self.own)
            self._lacks_own = False

    def step(self) -> None:
        """All-reduce the pending gradients before an optimizer step."""
        self.all_reduce()
        self._streaming.step()

    def add_zeros(self, parameters: Sequence[Tensor]) -> None:
        """Give the parameters placeholder gradients, so that a script which reads them can fast-forward."""
        self.placeholders.assign(parameters, is_eager=self.is_eager)

    def _on_grad_access(self) -> None:
        """All-reduce when the script accesses `.grad`. Accesses by Grapevine or the compiler do not count."""
        if not torch.compiler.is_compiling() and self._communicator.is_in_script_code():
            self.all_reduce()

    def after_backward(self) -> None:
        """All-reduce immediately if the script could read the gradients without being intercepted."""
        if not self._passes:
            return
        if self.is_eager or (self._communicator.is_up_to_date and _are_held(self._passes[-1].parameters)):
            self.all_reduce()

    def limit(self) -> None:
        """All-reduce early if the retained passes exceed `MAX_PASSES` or `MAX_BYTES`."""
        if not self._passes:
            return
        if len(self._passes) >= MAX_PASSES or sum(each.num_bytes for each in self._passes) > MAX_BYTES:
            self.all_reduce()

    def discard(self) -> None:
        """Drop the pending passes and their local gradients."""
        if self._passes:
            self.placeholders.observe(None)
        self._passes = []
        self.own = {}
        self._fetched = None
        self._seconds = 0.0
        self._lacks_own = False

    def all_reduce(self) -> None:
        """All-reduce the gradients of all passes so far, and add them to `.grad`."""
        if not self._passes:
            return
        communicator = self._communicator
        if not communicator.is_up_to_date:
            self._skip_all_reduce()
            return
        largest = max((one.signature.costs for one in self._passes), key=lambda costs: costs.trained_bytes)
        with (
            communicator.profiler.breakdown.also_record_in(largest.call_timer.accounts),
            communicator.inside(),
            torch.inference_mode(False),
            torch.no_grad(),
        ):
            try:
                self._restore_local_gradients()
                layout = self._layout_of(self._passes)
                total = self._describe_all_reduce(self._passes, layout, self._seconds)
                if (codec := self.compressing.codec_for(layout)) is not None:
                    if not self.compressing.all_reduce(
                        codec, total, layout, self.own, self._make_compute(self._passes)
                    ):
                        self.add_zeros(layout.parameters)
                    self._record_all_reduce(layout, num_bytes=4 * sum(codec.sizes))
                    return
                opened = self._streaming.open(layout, total) if layout.is_streamed and not self._has_streamed else None
                if opened is not None and self._streaming.finish(opened, layout, self.own):
                    self._record_all_reduce(layout)
                    return
                if (vector := communicator.all_reduce(total)) is None:
                    self.add_zeros(layout.parameters)
                else:
                    flags = layout.flags(vector).tolist()
                    if layout.device is not None and not layout.is_streamed:
                        vector = self._upload(vector, layout.device)
                    layout.add_to_grad(vector, flags, self.own)
                self._record_all_reduce(layout)
            finally:
                self.discard()

    def _skip_all_reduce(self) -> None:
        """Skip the all-reduce during a fast-forward, and assign placeholders. Later all-reduces keep their positions in the log."""
        communicator = self._communicator
        passes = self._passes
        self.discard()
        communicator.positions.next_all_reduce()
        codec = self.compressing.codec_for(self._layout_of(passes)) if communicator.ratio else None
        if codec is not None and codec.sizes[0]:
            communicator.positions.next_all_reduce()
        for one in passes:
            self.add_zeros(one.parameters)

    def _upload(self, vector: Tensor, device: torch.device) -> Tensor:
        """Copy a result to the device. The copy is asynchronous, so its time is recorded at the next all-reduce."""
        if device.type == "cpu":
            return vector
        if self._last_upload is not None:
            stopwatch, counted = self._last_upload
            queued = max(stopwatch.seconds() - counted, 0.0)
            self._communicator.profiler.add("uploading", queued)
            self._communicator.profiler.breakdown.queue("sharing upload", queued)
        began = local_time.monotonic()
        stopwatch = Stopwatch(device)
        vector = upload(vector, device)
        stopwatch.stop()
        self._last_upload = stopwatch, local_time.monotonic() - began
        return vector

    def _make_compute(self, passes: Sequence[BackwardPass]) -> Callable[[Sequence[int]], None]:
        """Return a function that fills `own` with the gradients of the given peers' shards, reusing those already computed."""
        gradients = self.own
        participants = {peer for one in passes for peer in one.rows}
        done = {self._communicator.slot} & participants

        def compute(peers: Sequence[int]) -> None:
            if not done <= set(peers):
                done.clear()
                gradients.clear()
            for peer in sorted(set(peers) - done):
                with self._communicator.profiler.breakdown.on("shards again"):
                    for one in passes:
                        one.add(peer, gradients)
                done.add(peer)

        return compute

    def _describe_all_reduce(
        self, passes: Sequence[BackwardPass], layout: GradientLayout, seconds: float
    ) -> AllReduceRequest:
        """Describe the all-reduce of these passes."""
        rows = dict[int, int]()
        gradients = self.own
        for one in passes:
            for peer, count in one.rows.items():
                rows[peer] = rows.get(peer, 0) + count
        compute = self._make_compute(passes)
        digest, fetched = self._fetched or (self._start_fingerprint(passes), None)

        def fill(peers: Sequence[int], vector: Tensor) -> None:
            compute(peers)
            if fetched is not None and [*peers] == [self._communicator.slot]:
                vector.copy_(fetched)
            elif layout.is_streamed or layout.device in (None, vector.device):
                # Large gradients get here only after a failure. They are copied one by one, which needs no memory on the device.
                layout.write(gradients, vector)
            else:
                flat = torch.empty_like(vector, device=layout.device)
                layout.write(gradients, flat)
                vector.copy_(flat)
            layout.write_flags(gradients, vector)

        name = f"{GRADIENTS} {number_of([(one.signature.number, one.rows) for one in passes], layout.stops)}"
        shard_sizes = dict(sorted(rows.items()))
        num_flags = len(layout.parameters)
        return AllReduceRequest(
            name,
            passes[0].signature.number,
            lambda: self._communicator.drift.widen(digest()),
            shard_sizes,
            layout.size,
            fill,
            seconds,
            True,
            num_flags,
            layout.dtype,
        )

    def _record_all_reduce(self, layout: GradientLayout, num_bytes: int = 0) -> None:
        """Record a completed all-reduce, and drop its passes. `num_bytes` is the size of the factors if it was compressed."""
        passes = self._passes
        num_bytes = num_bytes or layout.size * layout.dtype.itemsize
        self._communicator.drift.record_all_reduce(layout.parameters)
        for one in passes:
            one.signature.costs.num_sums += 1 / len(passes)
            one.signature.costs.gradient_bytes += num_bytes / len(passes)
        self.discard()

    def _layout_of(self, passes: Sequence[BackwardPass]) -> GradientLayout:
        """Return the layout for the distinct parameters of these passes."""
        distinct: dict[int, Tensor] = {}
        for one in passes:
            distinct.update(zip(map(id, one.parameters), one.parameters, strict=True))
        return GradientLayout([*distinct.values()], self._format_of)
