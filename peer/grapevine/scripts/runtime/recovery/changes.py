"""Detects which tensors a script has created or changed since some moment, at a cost that does not grow with its datasets."""

import gc
import weakref
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from torch import Tensor

from grapevine.checkpoints.tensor_values import Deferred, address_of, compact, dense, spaced
from grapevine.scripts.runtime.recovery.references import CONTAINERS, Reference, elements_of
from grapevine.sites.core.checksums import checksum
from grapevine.system.torch_internals import as_plain_tensors, version_of

#: Writes through `.data` or numpy bypass the version counter. So the smallest tensors get a checksum, up to this size in total. Of each
#: other one, the checksum covers NUM_PROBES elements.
HASHED_BYTES: Final = 16 << 20
NUM_PROBES: Final = 4096
#: Only this many tensors get a checksum, those with the shortest paths. A dataset can have one tensor for each sample.
MAX_HASHED: Final = 4000
#: An exact baseline hashes all tensors, up to this size in total. A mapped file can be much larger than the memory.
EXACT_BYTES: Final = 16 << 30
#: A container with more elements is searched only if its signature has changed. That covers the inside of NUM_OPENED elements.
LONG, NUM_OPENED = 2000, 128


class _Record(NamedTuple):
    tensor: weakref.ref[Tensor]
    num_probes: int | None
    fingerprint: object


class Baseline:
    """The fingerprints of tensors at one moment. A view counts as the recorded tensors whose memory it shares."""

    def __init__(self, tensors: Iterable[Tensor] = (), *, is_exact: bool = False) -> None:
        self._records: dict[int, list[_Record]] = {}
        distinct = [*{id(each): each for each in tensors}.values()]
        count, room = (len(distinct), EXACT_BYTES) if is_exact else (MAX_HASHED, HASHED_BYTES)
        for tensor in sorted(distinct[:count], key=_size):
            room -= _size(tensor)
            self.add(tensor, None if room >= 0 else NUM_PROBES)
        for tensor in distinct[count:]:
            self.add(tensor, 0)

    def add(self, tensor: Tensor, num_probes: int | None = NUM_PROBES) -> None:
        """Record a tensor. Its checksum covers this many elements, or with None all of them."""
        record = _Record(weakref.ref(tensor), num_probes, _fingerprint(tensor, num_probes))
        self._records.setdefault(memory_of(tensor), []).append(record)

    def mark_changed(self, tensor: Tensor) -> None:
        if records := self._records.get(memory_of(tensor)):
            records[:] = [each._replace(fingerprint=None) for each in records]

    def has(self, tensor: Tensor) -> bool:
        """Return whether this very object was recorded, with its present memory."""
        return any(each.tensor() is tensor for each in self._records.get(memory_of(tensor), ()))

    def unchanged(self) -> set[int]:
        """Return `memory_of` each recorded tensor that still has its values."""
        found = set()
        for memory, records in self._records.items():
            alive = [
                (tensor, each)
                for each in records
                if (tensor := each.tensor()) is not None and memory_of(tensor) == memory
            ]
            if alive and all(_fingerprint(tensor, each.num_probes) == each.fingerprint for tensor, each in alive):
                found.add(memory)
        return found


def memory_of(tensor: Tensor) -> int:
    """Return a number that a tensor shares with its views."""
    return address_of(tensor) or id(tensor)


def signature_of(reference: Reference) -> int | None:
    """Return a hash of a long container's elements that a shuffle does not change. Return None for any other object."""
    if not reference.is_a(*CONTAINERS) or len(elements := elements_of(reference.value)) <= LONG:
        return None
    kinds = {kind for kind in set(map(type, elements)) if _has_values(kind)}
    versions = sum(_version(each) for each in elements if type(each) in kinds) if kinds else 0
    opened = sorted(elements, key=id)[:: len(elements) // NUM_OPENED]
    inner = [each for each in opened if type(each) not in kinds]
    for _ in range(2):
        inner = gc.get_referents(*(each for each in inner if type(each) in CONTAINERS))[:LONG]
        opened += inner
    tensors = (_fingerprint(each, NUM_PROBES) for each in opened if _has_values(type(each)))
    return hash((sum(map(id, elements)), versions, *tensors))


def _has_values(kind: type) -> bool:
    return issubclass(kind, Tensor) and not issubclass(kind, Deferred)


def _size(tensor: Tensor) -> int:
    return 0 if (values := dense(tensor)) is None else values.nbytes


def _version(tensor: Tensor) -> int:
    with as_plain_tensors():
        return 0 if tensor.is_inference() else version_of(tensor)


def _fingerprint(tensor: Tensor, num_probes: int | None) -> Any:
    if num_probes == 0 or (values := dense(tensor)) is None or not values.numel():
        return _version(tensor)
    values = compact(values) if num_probes is None else spaced(values, num_probes)
    return _version(tensor), int(checksum(values.resolve_conj().resolve_neg()))
