"""Decides when the all-reduce of large gradients is streamed in buckets (buckets.py), and provides the memory for it."""

import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.all_reduce_request import AllReduceRequest, StreamedAllReduce
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.reduction.buckets import MAX_BYTES, GradientBuckets
from grapevine.scripts.forward.hooks.reduction.gradient_layout import GradientLayout, Gradients
from grapevine.scripts.forward.hooks.reduction.group import START_SECONDS, HostGroup
from grapevine.scripts.forward.hooks.reduction.network_group import TrustedNetwork
from grapevine.scripts.forward.protocol.local_messages import Role
from grapevine.scripts.forward.protocol.messages import GroupPlan
from grapevine.scripts.runtime import local_time
from grapevine.scripts.runtime.devices.staging import Staging
from grapevine.training.devices import has_streams

#: The process group's timeout is GROUP_SECONDS plus GROUP_FACTOR times the duration of the backward passes.
GROUP_SECONDS: Final = 2.0
GROUP_FACTOR: Final = 3.0
#: Between hosts, the timeout also includes a bucket's transfer time at this many bytes per second.
MIN_RATE: Final = 5e6
#: The number of all-reduce names that are remembered, to recognize shard sizes that ran before.
NUM_NAMES: Final = 64


class GradientStreamer:
    """Predicts the last backward pass of a step, and sets up bucketed all-reduces.

    Attributes:
        num_passes: The number of backward passes in the current step so far. The caller increments it.
    """

    def __init__(self, communicator: Communicator, group: HostGroup, network: TrustedNetwork | None) -> None:
        self.num_passes = 0
        self._communicator = communicator
        self._group = group
        self._network = network
        self._last_passes = deque([0, 0], maxlen=2)  # the number of backward passes in each of the last two steps
        self._may_overlap = True
        self._names: deque[str] = deque(maxlen=NUM_NAMES)
        self._staging: Staging | None = None

    def step(self) -> None:
        """Record the step of an optimizer."""
        if self.num_passes:
            self._last_passes.append(self.num_passes)
        self.num_passes = 0

    def is_last_pass(self, device: torch.device) -> bool:
        """Return whether the all-reduce should overlap with the current backward pass."""
        is_usual = self._last_passes.count(self.num_passes) == 2
        return is_usual and self._may_overlap and (device.type == "cpu" or has_streams(device))

    def open(self, layout: GradientLayout, total: AllReduceRequest) -> GradientBuckets | StreamedAllReduce | None:
        """Start a bucketed all-reduce.

        Returns:
            Its buckets, only the stream if this peer does not contribute, or None if no stream could be opened.
        """
        assert layout.device is not None
        flat = None
        has_memory = True
        offer = None if self._network is None else self._network.offer(layout.device)
        is_occupied = self._network is not None and self._network.occupies_device
        group_size = 0 if is_occupied else self._group.size_for(layout.device)
        has_group = bool(group_size) or (offer is not None and offer.state == "ready")
        if self._communicator.slot in total.rows and (group_size or layout.device.type != "cpu"):
            try:  # a process group accumulates in the vector's dtype, so it gets float32
                flat = torch.empty(
                    layout.size, dtype=torch.float32 if has_group else layout.dtype, device=layout.device
                )
            except torch.OutOfMemoryError:
                self._may_overlap = has_memory = False
        opened = self._communicator.open_stream(
            total,
            group_size,
            takes_part=has_memory,
            offer=offer,
            on_group=partial(self._follow, layout.device),
            is_on_device=layout.device.type != "cpu",
        )
        if opened is None:
            return None
        # The backward pass does not wait for the leader's answer, unless a group of processes depends on it.
        is_sender = self._communicator.slot in total.rows and has_memory and not has_group
        role: Role | None = "vector" if is_sender else opened.role()
        if not role:
            return opened
        # The name depends on the shard sizes. New sizes can trigger slow compilation or cuDNN autotuning in one of the processes.
        patience = (GROUP_SECONDS if total.name in self._names else START_SECONDS) + GROUP_FACTOR * total.seconds
        if total.name not in self._names:
            self._names.append(total.name)
        selected = None if self._network is None else self._network.selected
        if selected is not None:
            if layout.device.type == "cpu":
                flat = selected.buffer(layout.size)
                patience = GROUP_SECONDS + GROUP_FACTOR * total.seconds
            selected.patience = patience + min(4 * layout.size, MAX_BYTES) / MIN_RATE
            return GradientBuckets(
                layout, role, self._communicator.link, opened, flat, None, selected, selected.patience
            )
        staging = self._staging_for(layout.device, role, opened.vector)
        group = None if role == "vector" else self._group
        return GradientBuckets(layout, role, self._communicator.link, opened, flat, staging, group, patience)

    def _follow(self, device: torch.device, plan: GroupPlan) -> None:
        """Join the multi-host process group that the leader announced."""
        if self._network is not None:  # without --trusted-network, no message can make this process listen
            self._network.follow(plan, self._communicator.slot, device)
            if self._network.is_ready_soon:  # the speed of gRPC must not decide whether sharding pays
                for signature in self._communicator.profiler.signatures:
                    signature.costs.call_timer.skip()

    def _staging_for(self, device: torch.device, role: Role, vector: Tensor) -> Staging | None:
        """Return pinned memory for transfers to and from the daemon, or None if this device or role needs none."""
        if device.type == "cpu" or role in ("group", "member"):
            return None
        if self._staging is None or self._staging.device != device or not self._staging.use_for(vector):
            self._staging = Staging(device, vector.nbytes)
            self._staging.use_for(vector)
        return self._staging

    def finish(
        self,
        opened: GradientBuckets | StreamedAllReduce,
        layout: GradientLayout,
        gradients: Gradients,
        queued: Callable[[], float] = float,
    ) -> bool:
        """Complete a bucketed all-reduce, and add its result to `.grad`.

        Args:
            opened: The result of `open`.
            layout: The position of each gradient in the flat vector.
            gradients: This peer's local gradients. Their memory is reused on success.
            queued: Returns how many seconds of the wait the device still spent on the backward pass.

        Returns:
            Whether the all-reduce succeeded with a finite result.
        """
        with torch.no_grad():
            stream = opened if isinstance(opened, StreamedAllReduce) else opened.stream
            if isinstance(opened, StreamedAllReduce) or not stream.role():
                is_reduced = stream.role() is not None and math.isfinite(stream.vector.sum())
                if is_reduced:
                    layout.add_to_grad(stream.vector, layout.flags(stream.vector).tolist(), gradients)
                return is_reduced
            with opened.abort_on_error(), self._communicator.profiler.breakdown.on("link gradients"):
                is_reduced = opened.finish(gradients)
                self._communicator.profiler.breakdown.divert("shards", queued())
        self._communicator.last_exchange_at = local_time.monotonic()
        if opened.sent_stale_gradient:
            self._may_overlap = False
        return is_reduced
