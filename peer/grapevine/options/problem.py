"""The summary of a task's training set and frozen weights that peers compare in the handshake.

It contains sketches (random projections) instead of checksums, because no checksum tolerates the rounding of another CPU.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

#: Two sketches differ if at least this number and this fraction of their values do. Rounding can flip a few computed labels.
MIN_DIFFERENT: Final = 3
MIN_FRACTION: Final = 1 / 16


class Sketch(NamedTuple):
    """A few numbers that stand for a frozen tensor, or for one field of the sampled labels.

    Attributes:
        key: A hash of the name.
        tolerance: The largest difference of a value that counts as rounding.
        name: For error messages. It is not sent.
    """

    key: int
    values: tuple[float, ...]
    tolerance: float
    name: str = ""


class Problem(NamedTuple):
    """What a peer trains on. Only the parts that both peers have are compared, so `Problem()` matches every problem.

    Attributes:
        num_samples: The length of the training set; 0 if it is unknown.
    """

    num_samples: int = 0
    labels: tuple[Sketch, ...] = ()
    frozen: tuple[Sketch, ...] = ()


def difference(local: Problem, remote: Problem) -> str:
    """Describe the first difference as a sentence without its subject, which is the remote peer. Return "" if there is none."""
    own = "if each host has its own data, use --partition own"
    if local.num_samples and remote.num_samples and local.num_samples != remote.num_samples:
        sizes = f"{remote.num_samples} samples instead of {local.num_samples}"
        return f"has different training data: {sizes}; copy the same dataset to all hosts, or {own}"
    for name, count, total in _different(local.labels, remote.labels):
        return (
            f"has different labels: {name} differs in {count} of {total} compared training samples; "
            f"sort the lists of classes and files, and seed the task's own generators, or {own}"
        )
    if names := [name for name, _, _ in _different(local.frozen, remote.frozen)]:
        more = f" and {len(names) - 1} more" if len(names) > 1 else ""
        return f"has different frozen weights: {names[0]!r}{more}; load the same weights on all hosts"
    return ""


def _different(local: Iterable[Sketch], remote: Iterable[Sketch]) -> Iterator[tuple[str, int, int]]:
    """Yield (name, different values, compared values) for each sketch that differs."""
    by_key = {sketch.key: sketch for sketch in remote}
    for ours in local:
        if (theirs := by_key.get(ours.key)) is not None:
            pairs = [*zip(ours.values, theirs.values, strict=False)]  # a slow host reads fewer samples
            count = sum(abs(a - b) > max(ours.tolerance, theirs.tolerance) for a, b in pairs)
            if count >= max(MIN_DIFFERENT, MIN_FRACTION * len(pairs)):
                yield ours.name, count, len(pairs)
