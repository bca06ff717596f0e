"""Passes the state of a gossip script to its daemon and back, in temporary files with the format of `pack_tree`.

The state is written in pieces, and the reader maps the file. So neither process needs memory for a copy.
"""

import mmap
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from grapevine.channel.shared_memory import make_file, map_vector, remove_file
from grapevine.checkpoints.packing import PIECE_BYTES, FileLayout, copy_bytes, pieces_of
from grapevine.checkpoints.snapshot import Tree, tree_layout

#: A writer reports its progress after this many bytes.
PROGRESS_BYTES: Final = 32 << 20


class StateWriter:
    """Writes one tree. The tree can contain placeholders, whose values are read only while it is written."""

    def __init__(self) -> None:
        self._contents: dict[int, tuple[Tensor, Iterator[memoryview]]] = {}
        self._buffer = bytearray()

    def packed(self, tree: Tree) -> Tensor:
        """Return a placeholder for `pack_tree(tree)`. Raises BadSnapshot."""
        layout = tree_layout(tree)
        return self._placeholder(layout.nbytes, torch.uint8, self._file(layout))

    def joined(self, tensors: Sequence[Tensor], read: Callable[[Tensor], Tensor] = lambda each: each) -> Tensor:
        """Return a placeholder for the float32 vector with all elements of these tensors, as `read` returns them."""
        pieces = (piece.float() for each in tensors for piece in pieces_of(read(each)))
        return self._placeholder(sum(each.numel() for each in tensors), torch.float32, self._bytes(pieces))

    def deferred(self, like: Tensor, read: Callable[[], Tensor]) -> Tensor:
        """Return a placeholder for the result of `read`, which has the shape and dtype of `like`."""
        pieces = (piece for each in (read,) for piece in pieces_of(each()))
        return self._placeholder(like.shape, like.dtype, self._bytes(pieces))

    def write(self, tree: Tree, on_progress: Callable[[], object]) -> Path:
        """Write a tree to a new temporary file, and return its path. Raises BadSnapshot and OSError."""
        layout = tree_layout(tree)
        path, unreported = make_file(layout.nbytes, is_filled=False), 0
        try:
            with path.open("wb") as file:
                for piece in self._file(layout):
                    if (unreported := unreported + file.write(piece)) >= PROGRESS_BYTES:
                        unreported = 0
                        on_progress()
        except BaseException:
            remove_file(path)
            raise
        finally:
            self._contents.clear()  # they refer to this object and to the script's tensors
        return path

    def _placeholder(self, size: int | torch.Size, dtype: torch.dtype, content: Iterator[memoryview]) -> Tensor:
        placeholder = torch.empty(size, dtype=dtype, device="meta")
        self._contents[id(placeholder)] = placeholder, content
        return placeholder

    def _file(self, layout: FileLayout) -> Iterator[memoryview]:
        yield memoryview(layout.header)
        for each in layout.tensors.values():
            yield from self._contents[id(each)][1] if id(each) in self._contents else self._bytes(pieces_of(each))

    def _bytes(self, pieces: Iterable[Tensor]) -> Iterator[memoryview]:
        for piece in pieces:
            if len(self._buffer) < piece.nbytes:
                self._buffer = bytearray(max(piece.nbytes, min(2 * len(self._buffer), PIECE_BYTES)))
            copy_bytes(torch.frombuffer(self._buffer, dtype=torch.uint8, count=piece.nbytes), piece)
            yield memoryview(self._buffer)[: piece.nbytes]


def move_to_file(packed: Tensor | None) -> tuple[str, Tensor | None]:
    """Write a packed state [n] to a new temporary file. Return its path, and the mapped file, which can replace `packed`.

    Without a state, the path is empty. Raises OSError.
    """
    if packed is None or not packed.numel():
        return "", None
    path = make_file(packed.nbytes, is_filled=False)
    try:
        path.write_bytes(packed.numpy().data)
        return str(path), map_vector(path, packed.nbytes, torch.uint8)
    except OSError:
        remove_file(path)
        raise


def take_state(path: str) -> memoryview | None:
    """Map the file from `move_to_file`, and delete it. Writing to the result does not change the other process's state."""
    if not path:
        return None
    with Path(path).open("rb") as file:
        content = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
    remove_file(Path(path))
    return memoryview(content)
