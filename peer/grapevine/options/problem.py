"""The fingerprints of what a task computes: its code, data, frozen weights and behaviour. Handshakes and checkpoints carry them.

They contain sketches (random projections) instead of checksums, because no checksum tolerates the rounding of another CPU.

Code and behaviour complement each other. The code of the model, the loss, the optimizer and the hooks must be equal, because no single
batch shows what it does later. The code that loads the data may differ if it returns the same samples. Equal code can still read other
files, libraries or variables, which the samples, the frozen weights and the loss of one batch show.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

#: Two sketches differ if at least this number and this fraction of their values do. Rounding can flip a few computed labels.
MIN_DIFFERENT: Final = 3
MIN_FRACTION: Final = 1 / 16
#: In the sketch of a definition, this value stands for a path. It matches every string.
PATH: Final = -1.0


class Sketch(NamedTuple):
    """A few numbers that stand for a tensor, for one field of some samples, or for a definition in the code.

    Attributes:
        key: A hash of the name.
        tolerance: The largest difference of a value that counts as rounding.
        name: For error messages. It is neither sent nor saved.
    """

    key: int
    values: tuple[float, ...]
    tolerance: float
    name: str = ""


class Problem(NamedTuple):
    """What a peer computes. Only the parts that both sides have are compared, so `Problem()` matches every problem.

    Attributes:
        num_samples: The length of the training set; 0 if it is unknown.
        labels: The labels of some training samples, unless they are random.
        inputs: Their other fields, unless they are random.
        code: The definitions that the training uses.
        loading: The definitions that only the data methods use.
        samples: All fields of some training and test samples after a common seed. They count only if `loading` differs.
        start: The initial weights and one batch. `behaviour` counts only if they are equal.
        behaviour: The loss and a part of the gradient for `start`.
        settings: The hyperparameters of the optimizers and layers in a user's own loop.
    """

    num_samples: int = 0
    labels: tuple[Sketch, ...] = ()
    frozen: tuple[Sketch, ...] = ()
    inputs: tuple[Sketch, ...] = ()
    code: tuple[Sketch, ...] = ()
    loading: tuple[Sketch, ...] = ()
    samples: tuple[Sketch, ...] = ()
    start: tuple[Sketch, ...] = ()
    behaviour: tuple[Sketch, ...] = ()
    settings: tuple[Sketch, ...] = ()

    def sketches(self) -> dict[str, tuple[Sketch, ...]]:
        return {name: getattr(self, name) for name in SKETCHES}

    def to_json(self) -> str:
        parts = {name: [each[:3] for each in sketches] for name, sketches in self.sketches().items()}
        return json.dumps({"num_samples": self.num_samples, **parts}, separators=(",", ":"))

    @classmethod
    def from_json(cls, text: str) -> Problem:
        """Return the problem of `to_json`, without parts that this version does not know."""
        saved = json.loads(text)
        parts = (
            tuple(Sketch(key, tuple(values), tolerance) for key, values, tolerance in saved.get(name, ()))
            for name in SKETCHES
        )
        return cls(saved["num_samples"], *parts)


#: The fields of `Problem` that hold sketches.
SKETCHES: Final = Problem._fields[1:]
#: The key of a checkpoint's problem in its settings. Sketches that are computed in another way need another key.
PROBLEM: Final = "problem 1"


class Difference(NamedTuple):
    """How another peer or a checkpoint differs from this peer.

    Attributes:
        what: A sentence without its subject, which is the other peer or the checkpoint.
        remedy: How hosts get rid of the difference.
    """

    what: str
    remedy: str


def difference(local: Problem, other: Problem) -> Difference | None:
    """Return the first difference between this peer's problem and that of another peer or a checkpoint."""
    own = "if each host has its own data, use --partition own"
    copy = "copy the same version to all hosts, and declare what must differ as an option with per_host=True"
    if names := _edited(local.settings, other.settings):
        return Difference(f"differs in {names[0]}", "create the model and its optimizers alike at all sites")
    if names := _edited(local.code, other.code):
        return Difference(f"has different code: {_listed(names)}", copy)
    loading = _edited(local.loading, other.loading)
    cause = f", and different code in {_listed(loading)}" if loading else ""
    if local.num_samples and other.num_samples and local.num_samples != other.num_samples:
        sizes = f"{other.num_samples} samples instead of {local.num_samples}"
        return Difference(
            f"has different training data: {sizes}{cause}", f"copy the same dataset to all hosts, or {own}"
        )
    for kind, ours, theirs in (("labels", local.labels, other.labels), ("inputs", local.inputs, other.inputs)):
        for name, count, total in _different(ours, theirs):
            remedy = "copy the same files to all hosts, sort the lists of classes and files, and seed the task's own generators"
            what = f"has different {kind}: {name} differs in {count} of {total} compared training samples{cause}"
            return Difference(what, f"{remedy}, or {own}")
    if loading and not _are_equal(local.samples, other.samples):
        return Difference(f"has different code, which may not load the same samples: {_listed(loading)}", copy)
    if names := [repr(name) for name, _, _ in _different(local.frozen, other.frozen)]:
        return Difference(f"has different frozen weights: {_listed(names)}", "load the same weights on all hosts")
    if _are_equal(local.start, other.start):
        for name, _, _ in _different(local.behaviour, other.behaviour):
            remedy = "give the task the same configuration files, environment variables and libraries on all hosts"
            return Difference(f"computes a different {name} from the same batch and the same weights", remedy)
    return None


def _listed(names: Sequence[str]) -> str:
    return names[0] + (f" and {len(names) - 1} more" if len(names) > 1 else "")


def _pairs(local: Iterable[Sketch], other: Iterable[Sketch]) -> Iterator[tuple[Sketch, Sketch]]:
    by_key = {sketch.key: sketch for sketch in other}
    return ((ours, by_key[ours.key]) for ours in local if ours.key in by_key)


def _mismatches(ours: Sketch, theirs: Sketch) -> list[bool]:
    tolerance = max(ours.tolerance, theirs.tolerance)
    pairs = zip(ours.values, theirs.values, strict=False)  # a slow host reads fewer samples
    return [abs(a - b) > tolerance for a, b in pairs]


def _different(local: Iterable[Sketch], other: Iterable[Sketch]) -> Iterator[tuple[str, int, int]]:
    """Yield (name, different values, compared values) for each sketch that differs."""
    for ours, theirs in _pairs(local, other):
        count, total = sum(found := _mismatches(ours, theirs)), len(found)
        if count >= max(MIN_DIFFERENT, MIN_FRACTION * total):
            yield ours.name, count, total


def _are_equal(local: Sequence[Sketch], other: Sequence[Sketch]) -> bool:
    """Return whether both sides have the same sketches, and at least one."""
    pairs = [*_pairs(local, other)]
    return 0 < len(pairs) == len(local) == len(other) and not any(any(_mismatches(*pair)) for pair in pairs)


def _edited(local: Iterable[Sketch], other: Iterable[Sketch]) -> list[str]:
    """Return the names of the definitions that differ. One that only one side has shows in the definition that uses it."""
    return [
        ours.name
        for ours, theirs in _pairs(local, other)
        if any(a != b and PATH not in (a, b) for a, b in zip(ours.values, theirs.values, strict=False))
    ]
