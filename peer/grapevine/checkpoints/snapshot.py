"""Snapshots: the complete state of a peer at the beginning of a round, as an object and as bytes.

Checkpoints, joining peers and `grapevine export` use them. The bytes are a safetensors file, which all tools for this format can read. The
metadata of the file contains all values that are not tensors, as JSON. So a snapshot is always a single file.

The random numbers of a run are functions of the seed, the peer, the round and the position in the data (training/data/sampling.py). A
snapshot contains these four values, so it needs no state of a random generator.
"""

import hashlib
import json
import math
import mmap
import os
import zlib
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final

import torch
from torch import Tensor

from grapevine.checkpoints.packing import ALIGNMENT, DTYPES, NO_CHECKSUM, PIECE_BYTES, FileLayout, new_memory
from grapevine.checkpoints.unpacking import DAMAGE, TensorReader, header_size, parse_header, unpack_tensors
from grapevine.members.run_id import Tokens, id_of
from grapevine.system.exit_codes import ConfigError
from grapevine.system.version import __version__

#: The number of the file format, which each file contains. Increase it with a change after which earlier versions of Grapevine would read
#: new files incorrectly. Format 2 adds `task_state`. In format 3, a script's state lacks the weights that `model` has.
#: A snapshot gets the lowest format that it needs.
FORMAT: Final = 3
#: `examine` verifies the checksum of files up to this size.
EXAMINED_BYTES: Final = 256 << 20

#: Nested dicts and lists of tensors, numbers, strings and None, as in the state of a torch optimizer.
type Tree = Any
#: Gets a snapshot without the values of its tensors, and returns the names of the attributes whose tensors are to be loaded.
type Selection = Callable[["Snapshot"], Collection[str]]


class BadSnapshot(ValueError):
    """A snapshot can't be written or read. The message is meant to follow the file name."""


class NewerSnapshot(BadSnapshot):
    """A newer version of Grapevine has written the snapshot, so this version can't read it."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The complete state that a peer needs to continue at the beginning of a round.

    Attributes:
        settings: The name of the run, the task with its options, the algorithm, the topology, the optimizer, the number of peers and
            the seed.
        fingerprint: A hash of the layout of the model. It shows whether a snapshot belongs to the same model.
        samples_clock: The number of samples in all updates of the cluster so far.
        seconds: How long the run has trained so far.
        position: How far the peer has read its data: the number of its samples that are in updates or were dropped.
        model: [d] The parameters, then the float buffers.
        integers: The integer buffers of the model by name.
        optimizer: The `state_dict` of the optimizer that runs the steps.
        algorithm: The attributes of the algorithm that `Algorithm.saved_attributes` names.
        edges: The state that the peer has for each of its neighbours (`Algorithm.edges`). The peer can use it after a restart, but other
            peers can't.
        task_state: The rest of a task's state (`Replica.state_dict`), such as frozen parameters that have changed.
    """

    settings: Mapping[str, Any]
    fingerprint: str
    peer: int
    round: int
    samples_clock: int
    seconds: float
    position: int
    model: Tensor
    integers: Mapping[str, Tensor]
    optimizer: Mapping[str, Tree]
    algorithm: Mapping[str, Tree]
    edges: Mapping[Any, Tree]
    task_state: Mapping[str, Tree] = field(default_factory=dict)

    @property
    def is_quarantined(self) -> bool:
        return bool(self.settings.get("quarantined"))

    @property
    def run_id(self) -> Tokens:
        return id_of(self.settings.get("run id"))

    @property
    def is_behind(self) -> bool:
        return bool(self.settings.get("behind"))

    @property
    def weight_in_mean(self) -> float:
        """The weight of this model in a mean of the peers' models."""
        weight = self.settings.get("weight in mean")
        return weight if isinstance(weight, float) and 0 < weight < math.inf else 1.0

    def pack(self) -> Tensor:
        """Return a copy of this state as the bytes [n] of a file. Raises BadSnapshot if the format does not support a value."""
        return self.layout().pack()

    def layout(self, *, checksum: bool = True) -> FileLayout:
        """Return the layout of this state's file, without a copy. Raises BadSnapshot if the format does not support a value."""
        tensors: dict[str, Tensor] = {}
        names = [each.name for each in fields(self) if self.task_state or each.name != "task_state"]
        tree = _without_tensors({name: getattr(self, name) for name in names}, "", tensors)
        metadata = {
            "grapevine": __version__,
            "format": str(3 if "names" in self.optimizer else 2 if self.task_state else 1),
            "snapshot": json.dumps(tree),
        }
        return FileLayout(tensors, metadata, checksum=checksum)


def pack_tree(tree: Tree) -> Tensor:
    """Return a copy of nested dicts and lists of tensors and numbers, as bytes [n]. Raises BadSnapshot if a value has another type."""
    return tree_layout(tree).pack()


def tree_layout(tree: Tree) -> FileLayout:
    """Return the layout of `pack_tree(tree)`, without a copy. Raises BadSnapshot."""
    tensors: dict[str, Tensor] = {}
    text = json.dumps(_without_tensors(tree, "", tensors))
    return FileLayout(tensors, {"tree": text})


def digest_tree(tree: Tree) -> bytes:
    """Return a hash of all values of a tree. It copies at most one tensor at a time. Raises BadSnapshot."""
    tensors: dict[str, Tensor] = {}
    digest = hashlib.sha256(json.dumps(_without_tensors(tree, "", tensors)).encode())
    for name, tensor in tensors.items():
        digest.update(f"{name} {tensor.dtype} {[*tensor.shape]}".encode())
        plain = tensor.detach()
        if not (type(plain) is Tensor and plain.is_cpu and plain.is_contiguous()) or plain.is_conj() or plain.is_neg():
            plain = torch.empty(plain.shape, dtype=plain.dtype, device="cpu").copy_(plain)
        digest.update(plain.as_strided((plain.numel(),), (1,)).view(torch.uint8).numpy().data)
    return digest.digest()


def unpack_tree(data: bytes | bytearray | memoryview, *, copy: bool = True) -> Tree:
    """Return the value that these bytes encode. Raises BadSnapshot unless they come from `pack_tree`.

    Args:
        copy: If False, the tensors share the memory of `data`, which must be writable.
    """
    try:
        tensors, metadata = unpack_tensors(data, copy=copy)
        return _with_tensors(json.loads(metadata["tree"]), tensors)
    except DAMAGE:
        raise BadSnapshot("is truncated or damaged") from None


class SnapshotReader:
    """Builds a snapshot from its bytes while they arrive, so that they are never in memory beside it. Its methods raise BadSnapshot.

    Each tensor has its own memory, so an optimizer can adopt it.

    Args:
        select: Chooses the parts to load, by default all. The other tensors become `meta` tensors.
    """

    def __init__(self, select: Selection | None = None) -> None:
        self._select = select
        self.content: TensorReader | None = None

    def add(self, piece: memoryview, total: int) -> None:
        """Read the next piece of a snapshot of `total` bytes."""
        self.content = self.content or TensorReader(total, partial(_wanted, self._select))
        try:
            self.content.add(piece)
        except BadSnapshot, ConfigError:  # `select` may refuse the snapshot
            raise
        except DAMAGE:
            raise BadSnapshot("is truncated or damaged") from None

    def close(self) -> None:
        """Free an incomplete snapshot."""
        self.content = None

    def finish(self) -> Snapshot:
        """Return the snapshot. The reader keeps no reference to it."""
        content, self.content = self.content, None
        if content is None or not content.is_complete:
            raise BadSnapshot("is truncated or damaged")
        return _snapshot(content.metadata, content.tensors)


def _wanted(select: Selection | None, metadata: Any) -> Callable[[str], bool]:
    facts = _snapshot(metadata, None)
    parts = None if select is None else select(facts)
    return lambda name: parts is None or name.partition(".")[0] in parts


class SnapshotBuffer:
    """Memory for a snapshot whose bytes arrive in any order.

    Attributes:
        content: [num_bytes] The bytes.
    """

    def __init__(self, num_bytes: int) -> None:
        self._memory = new_memory(max(num_bytes, 1))
        self.content = torch.frombuffer(self._memory, dtype=torch.uint8)[:num_bytes]

    def drain(self) -> Snapshot:
        """Return the snapshot, and free the bytes while it grows. Raises BadSnapshot."""
        reader, data = SnapshotReader(), self.content.numpy().data
        for start in range(0, len(data), PIECE_BYTES):
            reader.add(piece := data[start : start + PIECE_BYTES], len(data))
            if hasattr(mmap, "MADV_DONTNEED"):
                self._memory.madvise(mmap.MADV_DONTNEED, start, len(piece))
        return reader.finish()


def read(path: Path, *, values: bool | Selection = True, on_progress: Callable[[], object] = lambda: None) -> Snapshot:
    """Read a snapshot from a file in pieces, and verify its checksum, if it has one. Raises BadSnapshot.

    Args:
        values: Whether to load the tensors, or which ones. The others become `meta` tensors, which need no memory.
        on_progress: Called after each piece.
    """
    reader = SnapshotReader(values if callable(values) else None if values else lambda facts: ())
    try:
        with path.open("rb") as file:
            total, buffer = os.fstat(file.fileno()).st_size, memoryview(bytearray(PIECE_BYTES))
            reader.add(memoryview(header := _read_header(file, total)), total)
            expected = reader.content and reader.content.metadata.get("crc32")
            checksum = zlib.crc32(header.replace(str(expected).encode(), NO_CHECKSUM.encode(), 1))
            while piece := buffer[: file.readinto(buffer)]:
                reader.add(piece, total)
                checksum = zlib.crc32(piece, checksum)
                on_progress()
    except OSError as error:
        raise BadSnapshot(f"can't be read: {error.strerror or error}") from None
    if expected is not None and expected != f"{checksum:08x}":
        raise BadSnapshot("is truncated or damaged")
    return reader.finish()


def read_facts(path: Path) -> Snapshot:
    """Return the snapshot in a file with `meta` tensors. This reads only its header, so it is quick at any size. Raises BadSnapshot."""
    try:
        with path.open("rb") as file:
            total = os.fstat(file.fileno()).st_size
            header = _read_header(file, total)
    except OSError as error:
        raise BadSnapshot(f"can't be read: {error.strerror or error}") from None
    try:
        _, metadata = parse_header(header, total)
    except DAMAGE:
        raise BadSnapshot("is truncated or damaged") from None
    return _snapshot(metadata, None)


def examine(path: Path) -> Snapshot:
    """Return `read_facts`, and verify a small file. A large one would delay a start for minutes, so only `read` verifies it."""
    with suppress(OSError):  # `read` reports it
        if path.stat().st_size > EXAMINED_BYTES:
            return read_facts(path)
    return read(path, values=False)


def _read_header(file: BinaryIO, total: int) -> bytes:
    length = file.read(ALIGNMENT)
    try:
        header = length + file.read(header_size(length, total) - ALIGNMENT)
        if len(header) <= ALIGNMENT or len(header) != header_size(length, total):
            raise ValueError
    except ValueError:
        raise BadSnapshot("is truncated or damaged") from None
    return header


def _snapshot(metadata: Any, tensors: Mapping[str, Tensor] | None) -> Snapshot:
    """Create a snapshot from a file's metadata and tensors. Raises BadSnapshot.

    Args:
        tensors: The tensors by name, or None to use empty `meta` tensors.
    """
    if not isinstance(metadata, dict) or "snapshot" not in metadata:
        raise BadSnapshot("is not a Grapevine checkpoint")
    try:
        if int(metadata["format"]) > FORMAT:
            raise NewerSnapshot(
                f"has format {metadata['format']}, but this version of Grapevine only reads formats up to {FORMAT}; update Grapevine"
            )
        snapshot = Snapshot(**_with_tensors(json.loads(metadata["snapshot"]), tensors))
    except BadSnapshot:
        raise
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        raise BadSnapshot("is truncated or damaged") from None
    if not _is_valid(snapshot):
        raise BadSnapshot("is truncated or damaged")
    return snapshot


def _is_valid(snapshot: Snapshot) -> bool:
    """Return whether the values of a snapshot that are not tensors are valid."""
    numbers = (snapshot.peer, snapshot.round, snapshot.samples_clock, snapshot.position)
    parts = (
        snapshot.settings,
        snapshot.integers,
        snapshot.optimizer,
        snapshot.algorithm,
        snapshot.edges,
        snapshot.task_state,
    )
    return (
        all(type(number) is int and 0 <= number < 1 << 63 for number in numbers)
        and all(isinstance(part, dict) for part in parts)
        and type(snapshot.seconds) is float
        and 0.0 <= snapshot.seconds < math.inf
    )


def _without_tensors(tree: Tree, path: str, tensors: dict[str, Tensor]) -> Any:
    """Convert a tree to JSON values, and collect its tensors in `tensors`, keyed by their paths.

    A dict becomes a list of pairs, because its keys may be numbers.
    """
    if isinstance(tree, Tensor):
        if tree.dtype not in DTYPES:
            raise BadSnapshot(f"can't store {path}, which is {tree.dtype}")
        tensors[path] = tree
        return {"tensor": path}
    if isinstance(tree, Mapping):
        pairs = [[key, _without_tensors(value, f"{path}.{key}".lstrip("."), tensors)] for key, value in tree.items()]
        return {"dict": pairs}
    if isinstance(tree, list | tuple):
        return {"list": [_without_tensors(value, f"{path}.{i}", tensors) for i, value in enumerate(tree)]}
    if tree is None or isinstance(tree, bool | int | float | str):
        return tree
    raise BadSnapshot(f"can't store {path}, which is a {type(tree).__name__}")


def _with_tensors(tree: Any, tensors: Mapping[str, Tensor] | None) -> Tree:
    if not isinstance(tree, dict):
        return tree
    ((kind, content),) = tree.items()
    if kind == "tensor":
        return torch.empty(0, device="meta") if tensors is None else tensors[content]
    if kind == "dict":
        return {key: _with_tensors(value, tensors) for key, value in content}
    return [_with_tensors(value, tensors) for value in content]
