"""`--trusted-network`: a private process group of torch.distributed that spans all hosts.

The group connects in the background while the gradients still travel over gRPC. The leader selects it for an all-reduce once every
member is ready. After a failure or a change of members, the leader announces a new group."""

import re
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor

from grapevine.scripts.forward.hooks.reduction.group import (
    START_SECONDS,
    BaseGroup,
    GroupFailed,
    has_backend,
    make_backend,
)
from grapevine.scripts.forward.hooks.reduction.rendezvous import MessageStore
from grapevine.scripts.forward.protocol.messages import GroupOffer, GroupPlan
from grapevine.system.address import host_of, local_address
from grapevine.system.own_process import print_notice

#: The number of all-reduces between a failure and the next attempt doubles up to this limit.
MAX_BACKOFF: Final = 1024
#: A group that has completed this number of all-reduces resets the backoff.
STABLE_ALL_REDUCES: Final = 32
#: A healthy group is ready after at most this number of all-reduces.
RENDEZVOUS_ALL_REDUCES: Final = 3
#: How long the end of the script waits for the release of the backend.
RELEASE_SECONDS: Final = 1.0


class NetworkGroup(BaseGroup):
    """A multi-host process group with fixed members.

    A background thread connects the backend and later releases it, because both can block.

    Attributes:
        is_ready: Whether all members have connected.
        error: Why the group failed.
        num_sums: The number of completed all-reduces.
        patience: The timeout for a collective, in seconds.
    """

    def __init__(self, plan: GroupPlan, slot: int, device: torch.device) -> None:
        super().__init__(sorted(plan.hosts).index(slot), len(plan.hosts))
        self.plan = plan
        self.device = device
        self.store = MessageStore()
        self.is_ready = False
        self.error = ""
        self.num_sums = 0
        self.patience = 0.0
        self._closed = threading.Event()
        self._works: list[Any] = []
        self._buffer: Tensor | None = None
        hosts = [plan.hosts[slot], *plan.hosts.values()]
        self.thread = threading.Thread(target=self._run, args=[hosts], name="process group", daemon=True)

    def connect(self) -> None:
        """Start to connect, unless that has happened."""
        if self.thread.ident is None:
            self.thread.start()

    def _run(self, hosts: list[str]) -> None:
        """Connect the backend, wait until the group is closed, and release the backend."""
        with suppress(GroupFailed):
            self._backend = self._guarded(
                lambda: make_backend(self.device, self.store, self._rank, self._size, local_address(hosts))
            )
            self._barrier(START_SECONDS)
            self.is_ready = True
        self._closed.wait()
        # Gloo can't abort. Its destructor would wait for these collectives, and delay the exit of the process.
        with suppress(RuntimeError):
            while self.device.type == "cpu" and not all(work.is_completed() for work in self._works):
                time.sleep(0.05)
        self._backend = None
        self._works = []
        self._buffer = None

    def buffer(self, size: int) -> Tensor:
        """Return a reusable vector on the CPU. Each group has its own, because an abandoned all-reduce can still write to it."""
        if self._buffer is None or len(self._buffer) < size:
            self._buffer = torch.empty(size, dtype=torch.float32, device="cpu")
        return self._buffer[:size]

    def start(self, device: torch.device) -> None:
        if not (self.is_ready and self.is_intact()):
            raise GroupFailed

    def all_reduce(self, tensor: Tensor) -> Any:
        options = dist.AllreduceOptions()
        if tensor.is_cpu:  # the timeout ends an abandoned collective
            options.timeout = timedelta(seconds=START_SECONDS + 2 * self.patience)
        work = self._guarded(lambda: self._backend.allreduce([tensor], options))
        self._works.append(work)
        return work

    def wait(self, work: Any, seconds: float) -> None:
        if self.device.type == "cpu" and self.is_ready:  # polling would take processor time from gloo
            self._guarded(lambda: work.wait(timedelta(seconds=seconds)))
        else:
            super().wait(work, seconds)

    def confirm(self) -> None:
        """Validate the all-reduce with a barrier. A process that aborted may have sent arbitrary values, but never enters it."""
        self.num_sums += 1
        try:
            self._barrier(self.patience)
        except BaseException:
            self.fail("an all-reduce was interrupted")
            raise

    def _barrier(self, seconds: float) -> None:
        """Wait for all members, and check that they are at the same all-reduce. Raises GroupFailed."""
        value = self.num_sums % 1024 + 1.0
        total = self._guarded(lambda: torch.full((self._size,), value, dtype=torch.float32, device=self.device))
        self.wait(self.all_reduce(total), seconds)
        if total.tolist() != [self._size * value] * self._size:
            self.fail("a checksum was wrong")
            raise GroupFailed
        self._works = []

    def is_intact(self) -> bool:
        return not self._closed.is_set()

    def fail(self, why: str) -> None:
        if self.is_intact():
            self.error = re.sub(r"^\[.*?\] |\. .*", "", why)  # without gloo's source line and advice
            self.close()

    def close(self) -> None:
        self.store.close()
        super().close()
        self._closed.set()


class TrustedNetwork:
    """Keeps this process in the group that the leader announces. It exists only with `--trusted-network`.

    Args:
        address: Returns this peer's HOST:PORT.

    Attributes:
        selected: The group, if the leader selected it for the current all-reduce.
    """

    def __init__(self, address: Callable[[], str]) -> None:
        self.selected: NetworkGroup | None = None
        self._address = address
        self._group: NetworkGroup | None = None
        self._backoff = self._num_to_skip = self._num_plans = 0

    def offer(self, device: torch.device) -> GroupOffer:
        """Return the state of this process for the leader. Call it once for each all-reduce."""
        self.selected = None
        group = self._group
        if group is not None and not group.is_intact():
            print_notice(
                f"warning: torch.distributed failed ({group.error}); gradients use gRPC until the peers reconnect"
            )
            self._num_to_skip = 0 if group.num_sums >= STABLE_ALL_REDUCES else self._backoff
            self._backoff = min(2 * self._num_to_skip + 1, MAX_BACKOFF)
            self._group = group = None
        offer = GroupOffer(device.type if has_backend(device) else "", host_of(self._address()))
        if self._num_to_skip or (group is not None and group.device != device):
            self._num_to_skip = max(self._num_to_skip - 1, 0)
            return offer._replace(state="unavailable")
        if group is None:
            return offer
        group.connect()
        offer = offer._replace(number=group.plan.number, size=len(group.plan.hosts))
        return offer._replace(state="ready") if group.is_ready else offer._replace(items=group.store.published)

    def follow(self, plan: GroupPlan, slot: int, device: torch.device) -> None:
        """Apply the leader's answer to the offers."""
        if self._group is None or self._group.plan.number != plan.number:
            if self._group is not None:
                self._group.close()
            self._group = NetworkGroup(plan, slot, device)
            if device.type == "cpu":  # NCCL waits for the next offer, because this all-reduce may use the host's group
                self._group.connect()
        self._group.store.receive(plan.items)
        self._num_plans = 0 if plan.is_ready else self._num_plans + 1
        if plan.is_ready:
            self.selected = self._group
            if not self._group.num_sums:
                print_notice(f"{len(plan.hosts)} peers all-reduce gradients with torch.distributed, without encryption")

    @property
    def occupies_device(self) -> bool:
        """Whether the background thread may run a collective on an accelerator. A second NCCL communicator could then deadlock."""
        return self._group is not None and self._group.device.type != "cpu" and not self._group.is_ready

    @property
    def is_ready_soon(self) -> bool:
        """Whether a rendezvous has just begun."""
        return 0 < self._num_plans <= RENDEZVOUS_ALL_REDUCES

    def close(self) -> None:
        """Close the group, and wait briefly for its backend to be released."""
        if self._group is not None:
            self._group.close()
            if self._group.thread.is_alive():
                self._group.thread.join(RELEASE_SECONDS)
        self._group = self.selected = None
