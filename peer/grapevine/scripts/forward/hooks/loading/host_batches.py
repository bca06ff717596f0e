"""Passes the batches of the first process of `--local` to the other ones, through shared memory.

A DataLoader worker of the first process writes each batch into a nameless file, and sends its descriptor to the others. They map it
copy-on-write, so an in-place change stays in its process. The memory is freed with its last user, also after `kill -9`.

The first process never waits for the others. A process that does not get a batch loads it itself."""

import io
import mmap
import os
import pickle
import select
import shutil
import socket
import sys
import threading
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final, NamedTuple
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.loading.outline import is_plain_tensor

SHARED_MEMORY: Final = "/dev/shm"
#: A lagging process buffers this many batches beyond those that it prefetched. It buffers more small ones, up to both limits.
SPARE_BATCHES: Final = 8
MAX_BATCHES: Final = 128
MAX_BYTES: Final = 1 << 28
#: How long a worker waits for room in the queue of a socket.
SEND_SECONDS: Final = 0.1
POLL_SECONDS: Final = 0.01
ALIGNMENT: Final = 64
# Bound at import, because Grapevine later patches `os.open` to intercept the script's file access.
_open: Final = os.open


@dataclass(frozen=True)
class BatchId:
    """Identifies a batch among the processes of a host.

    Attributes:
        serial: How many batches the script has requested from all its loaders, including this one.
        key: A checksum of the loader, its seed and the indices.
    """

    serial: int
    key: int


class BatchDestination(NamedTuple):
    """Where a worker sends a batch.

    Attributes:
        sockets: The paths of the processes that have room for it.
        reserve: For how many such batches shared memory must keep room, so that each process can still use its own workers.
    """

    ticket: BatchId
    sockets: list[str]
    reserve: int


class HostBatches:
    """One process's end of the exchange. Raises OSError.

    Args:
        folder: The private folder of this command. Other users must not have access, because batches are pickled.
        number: The number of this process. Process 0 sends, and all others receive.
    """

    def __init__(self, folder: Path, number: int, num_processes: int) -> None:
        self.is_receiver = number > 0
        self._number = number
        self._paths = [str(folder / f"batches-{each}") for each in range(num_processes)]
        # One integer for each process: how many batches the first one has consumed, and whether each other one is full.
        with os.fdopen(_open(self._paths[0], os.O_RDWR | os.O_CREAT), "r+b") as file:
            os.posix_fallocate(file.fileno(), 0, 8 * num_processes)
            self._shared_status = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        self._num_requested = 0
        self._num_consumed = 0
        self._pending: WeakValueDictionary[int, BatchId] = WeakValueDictionary()
        self._arrived: dict[BatchId, mmap.mmap] = {}
        self._recent: deque[BatchId] = deque(maxlen=MAX_BATCHES)  # also those that came too late
        self._changed = threading.Condition()
        self._socket: socket.socket | None = None

    @staticmethod
    def open(folder: Path | None, number: int, num_processes: int) -> HostBatches | None:
        """Return None if there is only one process, or if this system can't share batches."""
        with suppress(OSError):
            if folder is not None and num_processes > 1 and sys.platform == "linux":
                return HostBatches(folder, number, num_processes)
        return None

    def listen(self) -> None:
        """Begin to receive, if this is not the first process."""
        if not self.is_receiver or self._socket is not None:
            return
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        with suppress(OSError):  # for instance, the path is too long
            self._socket.bind(self._paths[self._number])
            threading.Thread(target=self._keep_receiving, name="batches", daemon=True).start()

    def close(self) -> None:
        with self._changed:
            if self._socket is not None:
                self._shared_status[self._number] = True
                self._socket.close()
            self._socket = None
            self._arrived.clear()

    def request(self, key: int) -> BatchId:
        """Register a batch whose indices the sampler has drawn. It is expected as long as the caller keeps the ticket."""
        self._num_requested += 1
        ticket = BatchId(self._num_requested, key)
        self._pending[self._num_requested] = ticket
        return ticket

    def destination(self, ticket: BatchId, num_prefetched: int) -> BatchDestination | None:
        """Return where a worker should publish a batch, or None if this process is a receiver or no receiver has room."""
        sockets = [path for number, path in enumerate(self._paths) if number and not self._shared_status[number]]
        if self.is_receiver or not sockets:
            return None
        return BatchDestination(ticket, sockets, (num_prefetched + 2) * len(self._paths))

    def take(self, ticket: BatchId, seconds: float) -> Any:
        """Return a published value. Return None if it does not arrive in time, or if process 0 consumed it without sending it."""
        deadline = time.monotonic() + seconds
        with self._changed:
            while True:
                is_passed = self._shared_status[0] > self._num_consumed
                self._receive()
                if ticket in self._arrived:
                    memory = self._arrived.pop(ticket)
                    break
                if is_passed or time.monotonic() > deadline or self._socket is None:
                    return None
                self._changed.wait(POLL_SECONDS)
        return _Reader(memory).load()

    def was_published(self, ticket: BatchId) -> bool:
        """Return whether this batch arrived recently, even if it came too late to be used."""
        with self._changed:
            return ticket in self._recent

    def consume(self, ticket: BatchId) -> None:
        """Record that the script has got a batch from any source, and free those that it will never need."""
        self._num_consumed += 1
        self._pending.pop(ticket.serial, None)
        if not self.is_receiver:
            self._shared_status[0] = self._num_consumed
            return
        with self._changed:
            for each in list(self._arrived):
                if each.serial <= self._num_requested and each.serial not in self._pending:
                    del self._arrived[each]
            self._receive()

    def _keep_receiving(self) -> None:
        """Empty the socket, whose queue is shorter than that of a DataLoader."""
        poller = select.poll()
        with self._changed:
            if self._socket is not None:
                poller.register(self._socket, select.POLLIN)
        while self._socket is not None:
            poller.poll(1000)
            with self._changed:
                self._receive()
                self._changed.notify()

    def _receive(self) -> None:
        """Map all batches that are queued in the socket, and update this process's "full" flag. The caller holds the lock."""
        if self._socket is None:
            return
        with suppress(OSError):  # the queue is empty
            while True:
                text, descriptors, _, _ = socket.recv_fds(self._socket, 64, 1)
                for descriptor in descriptors:
                    ticket = BatchId(*map(int, text.split()))
                    try:
                        self._arrived[ticket] = mmap.mmap(descriptor, 0, access=mmap.ACCESS_COPY)
                    finally:
                        os.close(descriptor)
                    self._recent.append(ticket)
        is_large = len(self._arrived) >= MAX_BATCHES or sum(map(len, self._arrived.values())) > MAX_BYTES
        self._shared_status[self._number] = is_large and len(self._arrived) > len(self._pending) + SPARE_BATCHES


def publish(value: object, destination: BatchDestination) -> None:
    """Send a value to the other processes, unless it can't be pickled or shared memory is too small."""
    with suppress(Exception), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        writer = _Writer(value)
        if writer.is_slice:  # of a dataset in memory, which each process has itself
            return
        space = shutil.disk_usage(SHARED_MEMORY)
        if space.free - writer.num_bytes < max(space.total // 2, destination.reserve * writer.num_bytes):
            return
        sender.settimeout(SEND_SECONDS)
        with io.BufferedWriter(io.FileIO(_open(SHARED_MEMORY, os.O_TMPFILE | os.O_RDWR, 0o600), "w")) as file:
            writer.write(file)
            text = f"{destination.ticket.serial} {destination.ticket.key}".encode()
            for path in destination.sockets:
                with suppress(OSError):  # this process has not started yet, has ended or is paused
                    sender.connect(path)
                    socket.send_fds(sender, [text], [file.fileno()])


class _Writer(pickle.Pickler):
    """Writes the storages of a value's tensors, then the pickled rest, and last the offset of that rest."""

    def __init__(self, value: object) -> None:
        self._rest = io.BytesIO()
        self._storages: dict[tuple[int, int], tuple[int, Tensor]] = {}  # the offset in the file, and the bytes
        self._end = 0
        self._used_bytes = 0
        super().__init__(self._rest, pickle.HIGHEST_PROTOCOL)
        self.dump(value)
        self.num_bytes = self._end + self._rest.tell()
        self.is_slice = self._end > 4 * self._used_bytes + (1 << 20)

    def persistent_id(self, value: Any) -> Any:
        """Reserve space in the file for a tensor's storage, and return a reference to it. Other values are pickled as usual."""
        if not is_plain_tensor(value) or not value.numel():
            return None
        storage = value.untyped_storage()  # views still share their memory in the receiver
        key = storage.data_ptr(), storage.nbytes()
        if key not in self._storages:
            self._storages[key] = self._end, torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage)
            self._end += storage.nbytes() + -storage.nbytes() % ALIGNMENT
        layout = value.storage_offset(), tuple(value.shape), value.stride()
        self._used_bytes += value.nbytes
        return self._storages[key][0], storage.nbytes(), value.dtype, layout

    def write(self, file: IO[bytes]) -> None:
        for offset, data in self._storages.values():
            file.seek(offset)
            file.write(data.numpy().data)
        file.seek(self._end)
        file.write(self._rest.getvalue() + self._end.to_bytes(8, "little"))
        file.flush()


class _Reader(pickle.Unpickler):
    """Unpickles a file written by `_Writer`. Large tensors use the mapped memory without a copy."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory
        self._storages: dict[int, torch.UntypedStorage] = {}
        super().__init__(io.BytesIO(memory[int.from_bytes(memory[-8:], "little") : -8]))

    def persistent_load(self, description: Any) -> Tensor:
        offset, num_bytes, dtype, layout = description
        if offset not in self._storages:
            data = torch.frombuffer(self._memory, dtype=torch.uint8, count=num_bytes, offset=offset)
            # A script that keeps its labels must not keep the images in shared memory too.
            self._storages[offset] = (data.clone() if 8 * num_bytes < len(self._memory) else data).untyped_storage()
        return torch.empty(0, dtype=dtype, device="cpu").set_(self._storages[offset], *layout)
