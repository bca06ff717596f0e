"""Passes a large checkpoint in pieces from the thread that has stopped the training to the thread that writes the file.

The training continues as soon as the last piece is copied. The writer already works during the copy, and frees each piece that it has
written. The copy waits for the writer while half of the state is in memory, but only if the disk or its cache is fast. With a slow
disk, the rest is copied too, so that the training does not wait for it.
"""

import errno
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterator
from typing import Final

import torch
from torch import Tensor

from grapevine.checkpoints.packing import PIECE_BYTES, FileLayout, copy_bytes, new_memory, pieces_of, with_checksum

#: A state of at most this size is simply copied whole, and no limit for copies applies to it.
SMALL_BYTES: Final = 16 << 20
#: The copy waits for a writer that reaches this many bytes per second, or this share of the copy's own speed, as on a busy host.
FAST_DISK_BYTES, FAST_SHARE = 200e6, 0.25
#: The time that the writer may lag behind that speed.
START_SECONDS: Final = 1.0


class Spool:
    """A bounded queue for the bytes of one file. One thread calls `fill`, and another one iterates over `parts`.

    Attributes:
        nbytes: The size of the file.
        is_needed: Whether the copy rather waits for a slow disk than gives up the file.
        held: The bytes of the copied pieces that are not written yet.
        written: The bytes that the writer has finished.
    """

    def __init__(self, nbytes: int, *, is_needed: bool = False) -> None:
        self.nbytes, self.is_needed = nbytes, is_needed
        self.held = self.written = 0
        self._pieces: deque[tuple[memoryview, int]] = deque()  # (the bytes, their share of `held`)
        self._changed = threading.Condition()
        self._failure = ""

    def fill(self, layout: FileLayout, constant: Collection[str], elsewhere: Callable[[], int], seconds: float) -> None:
        """Pass on all bytes of a file. The tensors may change when this returns.

        Args:
            constant: The names of the tensors that never change, and so need no copy.
            elsewhere: Returns the size of the other copies of the state. Together with them, the queue never exceeds the size of the file.
                If the writer is too slow for that, the file is given up.
            seconds: The longest wait for the writer in all, or for each piece of a needed file that has no other way.
        """
        uncopied = {name for name in constant if _has_plain_bytes(layout.tensors[name])}
        half = sum(tensor.nbytes for name, tensor in layout.tensors.items() if name not in uncopied) // 2
        began, copy_seconds, num_copied = time.monotonic(), 0.0, 0

        def reserve(size: int) -> bool:
            with self._changed:
                while not self._failure and self.held and self.held + size > max(half - elsewhere(), SMALL_BYTES):
                    per_byte = max(1 / FAST_DISK_BYTES, copy_seconds / num_copied / FAST_SHARE)
                    left = began + min(START_SECONDS + self.written * per_byte, seconds) - time.monotonic()
                    if left > 0:
                        self._changed.wait(left)
                    elif self.held + size <= self.nbytes - elsewhere():
                        break
                    elif not (self.is_needed and self._changed.wait(seconds)):
                        self.cancel("the disk is too slow while another peer copies the state")
                return not self._failure

        try:
            self._put(memoryview(layout.header), 0)
            for name, tensor in layout.tensors.items():
                for piece in pieces_of(tensor):
                    if name in uncopied:
                        self._put(piece.view(-1).view(torch.uint8).numpy().data, 0)
                    elif reserve(piece.nbytes):
                        before = time.monotonic()
                        self._put(_copy_of(piece), piece.nbytes)
                        copy_seconds, num_copied = copy_seconds + time.monotonic() - before, num_copied + piece.nbytes
                    else:
                        return
        except BaseException as error:
            self.cancel(f"the state could not be copied ({error})")
            raise

    def _put(self, data: memoryview, held: int) -> None:
        with self._changed:
            if not self._failure:
                self._pieces.append((data, held))
                self.held += held
                self._changed.notify_all()

    def parts(self) -> Iterator[tuple[int, memoryview]]:
        """Yield (offset, bytes) for all pieces, and at last for the header with its checksum. Raises OSError after `cancel`."""
        header, checksum = b"", 0
        while self.written < self.nbytes:
            with self._changed:
                self._changed.wait_for(lambda: self._pieces or self._failure)
                if self._failure:
                    raise OSError(errno.ECANCELED, self._failure)
                data, held = self._pieces.popleft()
            header, checksum = header or bytes(data), zlib.crc32(data, checksum)
            yield self.written, data
            with self._changed:
                self.held, self.written = max(self.held - held, 0), self.written + len(data)
                self._changed.notify_all()
        yield 0, memoryview(with_checksum(header, checksum))

    def cancel(self, why: str) -> None:
        """Free all pieces, and end both threads. A file whose pieces are all written is still finished."""
        with self._changed:
            self._failure, self.held = self._failure or why, 0
            self._pieces.clear()
            self._changed.notify_all()


def _has_plain_bytes(tensor: Tensor) -> bool:
    is_lazy = tensor.is_conj() or tensor.is_neg()
    return type(tensor) is Tensor and tensor.is_cpu and tensor.is_contiguous() and not is_lazy


def _copy_of(piece: Tensor) -> memoryview:
    # malloc would keep freed pieces. But the number of mappings is limited, so small pieces get none.
    memory = new_memory(piece.nbytes) if piece.nbytes >= PIECE_BYTES // 8 else bytearray(piece.nbytes)
    copy_bytes(torch.frombuffer(memory, dtype=torch.uint8), piece)
    return memoryview(memory)
