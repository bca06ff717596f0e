"""A private torch.distributed process group that all-reduces within one host, so that gradients stay on their devices.

It is not the default group, so the script and its frameworks do not see it. The leader decides for each all-reduce whether the processes
use it. network_group.py extends it to several hosts.
"""

import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.cuda import nccl

from grapevine.scripts.system.torch_internals import set_timeout
from grapevine.sites.torch_internals import gloo_options
from grapevine.system.own_process import print_notice

#: "on": also use a group on the CPU, where the daemon is faster. "off": use none.
SWITCH: Final = "GRAPEVINE_GROUP"
#: The timeout for connecting the group, and for its test all-reduce.
START_SECONDS: Final = 30.0
#: The backend's own timeout. It exceeds every wait in this module.
BACKEND_SECONDS: Final = 600.0
#: With any of these, torch's watchdog or its monitor ends the process after an error of NCCL.
FATAL_NCCL_SWITCHES: Final = (
    "TORCH_NCCL_ASYNC_ERROR_HANDLING",
    "TORCH_NCCL_ENABLE_MONITORING",
    "TORCH_NCCL_DUMP_ON_TIMEOUT",
)
#: The timeout for a call of a non-blocking communicator. torch's default is 30 minutes.
NCCL_CALL_SECONDS: Final = 60
#: The non-blocking communicators of this version hang at random (https://github.com/pytorch/pytorch/pull/154055).
BLOCKING_NCCL: Final = (2, 26)
POLL_SECONDS: Final = 2e-4
LATE: Final = "a process did not answer in time"


class GroupFailed(Exception):
    """The process group failed, and will not be used again."""


class BaseGroup(ABC):
    """The collectives of a backend, with deadlines."""

    def __init__(self, rank: int, size: int) -> None:
        self._rank, self._size = rank, size
        self._backend: Any = None

    @abstractmethod
    def start(self, device: torch.device) -> None:
        """Prepare the group for an all-reduce. Raises GroupFailed."""

    @abstractmethod
    def confirm(self) -> None:
        """Finish an all-reduce. Its result is valid if the group is intact afterwards. Raises GroupFailed."""

    @abstractmethod
    def is_intact(self) -> bool:
        """Return whether the group can still be used."""

    @abstractmethod
    def fail(self, why: str) -> None:
        """Mark the group as failed, and abort its collectives."""

    def all_reduce(self, tensor: Tensor) -> Any:
        """Start an in-place all-reduce, and return its `torch.distributed.Work` handle. Raises GroupFailed."""
        return self._guarded(lambda: self._backend.allreduce([tensor]))

    def broadcast(self, tensor: Tensor) -> Any:
        """Start a broadcast from the node leader, and return its `torch.distributed.Work` handle. Raises GroupFailed."""
        return self._guarded(lambda: self._backend.broadcast([tensor]))

    def wait(self, work: Any, seconds: float) -> None:
        """Wait up to `seconds` for a collective to complete. Raises GroupFailed."""
        deadline = time.monotonic() + seconds
        while not self.has_ended(work):
            if time.monotonic() > deadline:
                self.fail(LATE)
            if not self.is_intact():
                raise GroupFailed
            time.sleep(POLL_SECONDS)

    def has_ended(self, work: Any) -> bool:
        """Return whether a collective has completed. Raises GroupFailed."""
        if has_ended := bool(self._guarded(work.is_completed)):
            self._guarded(work.wait)  # raises its error
        return has_ended

    def _guarded(self, function: Callable[[], Any]) -> Any:
        """Call into the backend. On an error, mark the group as failed and raise GroupFailed."""
        try:
            return function()
        except (RuntimeError, ValueError, TypeError, AttributeError) as error:
            # The type of the error depends on the backend and the version of torch.
            self.fail(str(error).partition("\n")[0][:200])
            raise GroupFailed from None

    def close(self) -> None:
        """Abort all pending collectives, which would otherwise block the device."""
        with suppress(RuntimeError, AttributeError):
            self._backend.abort()


class HostGroup(BaseGroup):
    """The process group of one host.

    Args:
        folder: A private folder for the rendezvous. None disables the group.
        rank: This process's local rank. Rank 0 is the node leader.
        size: The number of processes.
        trusts_network: Whether NCCL may listen on the network. NCCL selects its interfaces once, for all groups of a process.
    """

    def __init__(
        self, folder: Path | None = None, rank: int = 0, size: int = 1, *, trusts_network: bool = False
    ) -> None:
        super().__init__(rank, size)
        self._folder = folder
        self._trusts_network = trusts_network
        self._device: torch.device | None = None
        self._has_failed = folder is None or size < 2 or not dist.is_available() or os.environ.get(SWITCH) == "off"

    def size_for(self, device: torch.device) -> int:
        """Return the number of processes, or 0 if the group can't all-reduce on this device."""
        if not self.is_intact() or self._device not in (None, device):
            return 0
        is_usable = os.environ.get(SWITCH) == "on" if device.type == "cpu" else has_backend(device)
        return self._size if is_usable else 0

    def start(self, device: torch.device) -> None:
        """Connect the processes on first use, and verify the group with a small all-reduce. Raises GroupFailed."""
        if self._device is not None:
            return
        self._device = device
        probe_results = list[Any]()

        def begin() -> None:
            with suppress(GroupFailed):
                self._backend = self._guarded(partial(self._connect, device))
                probe = torch.full((self._size,), self._rank + 1.0, dtype=torch.float32, device=device)
                self.wait(self.all_reduce(probe), START_SECONDS)
                probe_results.extend(probe.tolist())

        # NCCL connects in its first operation, and a blocking communicator has no time limit there.
        thread = threading.Thread(target=begin, name="start the group", daemon=True)
        thread.start()
        thread.join(START_SECONDS)
        if probe_results != [self._size * (self._size + 1) / 2] * self._size:
            self.fail("its test all-reduce gave a wrong result" if probe_results else LATE)
            raise GroupFailed

    def _connect(self, device: torch.device) -> Any:
        """Create the backend, using a file for the rendezvous."""
        assert self._folder is not None
        store = dist.FileStore(str(self._folder / "group"), self._size)  # type: ignore[attr-defined]
        store.set_timeout(timedelta(seconds=START_SECONDS))
        if device.type == "cuda" and not self._trusts_network:
            os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")  # by default, NCCL listens on the network
        return make_backend(device, store, self._rank, self._size, "127.0.0.1")

    def confirm(self) -> None:
        """Do nothing: `is_intact` already detects an abort through a marker file."""

    def is_intact(self) -> bool:
        """Return whether no process has aborted the group."""
        if not self._has_failed and self._device is not None and self._failure.exists():
            self.fail("another process aborted the group")
        return not self._has_failed

    @property
    def _failure(self) -> Path:
        assert self._folder is not None
        return self._folder / "group-failed"

    def fail(self, why: str) -> None:
        if not self._has_failed:
            self._has_failed = True
            with suppress(OSError):
                self._failure.touch()
            print_notice(
                f"warning: torch.distributed failed ({why}); the processes of this host now all-reduce gradients through the daemon"
            )
            self.close()


def has_backend(device: torch.device) -> bool:
    return dist.is_available() and _backend_class(device) is not None


def make_backend(device: torch.device, store: Any, rank: int, size: int, address: str) -> Any:
    """Create the backend for a device. Gloo listens on `address`."""
    make = _backend_class(device)
    if device.type == "cpu":
        options = gloo_options(address, timedelta(seconds=START_SECONDS))
    else:
        options = make.Options()
        if device.type == "cuda":
            _configure_nccl(options)
        set_timeout(options, timedelta(seconds=BACKEND_SECONDS))
    return make(store, rank, size, options)


def _configure_nccl(options: Any) -> None:
    """Let this process survive the failure of another one."""
    os.environ.update(dict.fromkeys(FATAL_NCCL_SWITCHES, "0"))
    os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(NCCL_CALL_SECONDS))
    # The abort of a blocking communicator can hang. Builds with an old NCCL have no other kind.
    if hasattr(options, "config"):
        options.config.blocking = int(nccl.version()[:2] == BLOCKING_NCCL)  # type: ignore[no-untyped-call]


def _backend_class(device: torch.device) -> Any:
    """Return the class of torch's default backend for a device, such as NCCL, or None."""
    name = dist.Backend.default_device_backend_map.get(device.type, "")
    if name == "gloo":
        return getattr(dist, "ProcessGroupGloo", None) if device.type == "cpu" else None
    return getattr(dist, f"ProcessGroup{name.upper()}", None) if name else None
