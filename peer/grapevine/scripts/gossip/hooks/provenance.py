"""Tells whether weights that a gossip script saves or loads are a mean of the cluster or its local replica."""

import os
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Sequence
from itertools import chain
from traceback import walk_stack
from typing import Any, Final

import torch
from torch import Tensor, nn

from grapevine.scripts.runtime.file_access.paths import is_path
from grapevine.scripts.runtime.patching import unpatched
from grapevine.sites.core.checksums import checksum, has_checksum
from grapevine.system.own_process import print_warning

#: This many means are remembered, in each of the dtypes in which scripts save them.
KEPT: Final = 2048
DTYPES: Final = torch.float32, torch.float16, torch.bfloat16
SAMPLE_SIZE: Final = 512
#: A parameter is no probe if more than this many have its shape, as in the blocks of a transformer.
MAX_ALIKE: Final = 4
#: The largest relative distance between versions of a parameter. That of an unrelated tensor is at least 1.
NEAR: Final = 0.8
MAX_NAMES: Final = 8
FIRST_FILE: Final = (
    "{} holds weights that are not the cluster's mean: {}. With --algorithm ring-all-reduce and no --local-steps, all "
    "peers have the same weights"
)
NO_MEAN: Final = "no mean was available in time, so the script used this peer's local replica"
DERIVED: Final = "the script copied or computed them on this peer, for instance as an EMA or by clipping"
ALL_FILES: Final = "saved with local weights instead of the cluster's mean: {}"


def tensors_in(content: object) -> list[Tensor]:
    """Return the dense tensors in nested containers and modules, except for the state of optimizers."""
    found, seen, stack = [], set[int](), [content]
    while stack:
        if isinstance(each := stack.pop(), Tensor):
            found.append(each)
        elif isinstance(each, nn.Module | dict | list | tuple) and id(each) not in seen:
            seen.add(id(each))
            if isinstance(each, nn.Module):
                found += nn.Module.parameters(each)
            elif not isinstance(each, dict):
                stack += each
            elif "param_groups" not in each:
                stack += each.values()
    return [each for each in found if has_checksum(each) and not each.is_nested]


def _number(scalar: Tensor) -> int:
    return int(unpatched(Tensor, "item")(scalar))  # a patched read would be recorded and replayed


def _sample(tensor: Tensor) -> Tensor:
    """Return a float32 copy of up to SAMPLE_SIZE evenly spaced elements."""
    flat = tensor.detach().real.flatten()
    return flat[:: len(flat) // SAMPLE_SIZE + 1 | 1].to("cpu", torch.float32, copy=True)


def _mark(sample: Tensor) -> int:
    return _number(checksum(sample.float()))


class Provenance:
    """Recognizes versions of the model by samples of some parameters, the probes.

    A tensor is a version of a probe if it has its shape, and is near a value that the probe has had. This also holds for clones and
    moving averages. A version is local unless it is a known mean or the initial value.

    Attributes:
        means: The checksums of the probes in the means that the script has seen.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        usable = [each for each in parameters if has_checksum(each)]
        if any(each.ndim > 1 and each.requires_grad for each in usable):  # the scales of all norm layers look alike
            usable = [each for each in usable if each.ndim > 1]
        counts = Counter(each.shape for each in usable)
        most = max(MAX_ALIKE, min(counts.values(), default=0))
        self._probes = [each for each in usable if counts[each.shape] <= most]
        self.means = deque[int](maxlen=KEPT * len(DTYPES) * len(self._probes))
        self._initial: set[int] = set()
        self._replicas = deque[int](maxlen=self.means.maxlen)  # the checksums of those that the script may have copied
        self._history: dict[int, list[tuple[torch.Size, Tensor]]] = {}

    def add_initial(self) -> None:
        """Record weights that this peer has not trained."""
        self._initial.update(self._marks())
        self.see_step(0)

    def add_mean(self, copies: Sequence[Tensor] | None = None) -> None:
        """Record that the model holds a mean now, or that these copies of its weights do."""
        self.means.extend(self._marks(copies))

    def add_replica(self) -> None:
        """Record that the script evaluates or copies its local weights."""
        self._replicas.extend(self._marks())

    def see_step(self, steps: int) -> None:
        """Record the probes whenever the number of steps has doubled."""
        if steps.bit_length() not in self._history:
            self._history[steps.bit_length()] = self._samples()

    @property
    def is_mean(self) -> bool:
        return {*self.means}.issuperset(_mark(sample) for _, sample in self._samples())

    def is_average(self, tensors: Iterable[Tensor]) -> bool:
        """Return whether these tensors are a local version of the model, and no plain copy of it."""
        return self.has_local(tensors, ignored=self._replicas)

    def has_local(self, tensors: Iterable[Tensor], ignored: Iterable[int] = ()) -> bool:
        """Return whether any of these tensors is a local version of a probe, except for those with the `ignored` checksums."""
        values, common = defaultdict[torch.Size, list[Tensor]](list), self._initial.union(self.means, ignored)
        for shape, sample in chain(self._samples(), *self._history.values()):
            values[shape].append(sample)
        for each in tensors:
            if each.shape in values and _mark(sample := _sample(each)) not in common:
                known = torch.stack(values[each.shape])
                if _number(((known - sample).norm(dim=1) < NEAR * known.norm(dim=1)).any()):
                    return True
        return False

    def _samples(self) -> list[tuple[torch.Size, Tensor]]:
        return [(each.shape, _sample(each)) for each in self._probes if has_checksum(each)]

    def _marks(self, copies: Sequence[Tensor] | None = None) -> list[int]:
        shapes = {each.shape for each in self._probes}
        chosen = (each for each in copies or self._probes if has_checksum(each) and each.shape in shapes)
        return [_mark(sample.to(dtype)) for sample in map(_sample, chosen) for dtype in DTYPES]


class LocalFiles:
    """Names the files whose latest version holds local weights: the first one at once, and all at the end."""

    def __init__(self) -> None:
        self.names: dict[str, None] = {}
        self._has_warned = False

    def see(self, file: object, *, is_local: bool, lacks_time: bool) -> None:
        if not (is_local or self.names):
            return
        self.names.pop(name := _name_of(file), None)
        if is_local:
            self.names[name] = None
            if not self._has_warned:
                self._has_warned = True
                print_warning(FIRST_FILE.format(name, NO_MEAN if lacks_time else DERIVED))

    def report(self) -> None:
        if names := [*self.names]:
            earlier = f" and {len(names) - MAX_NAMES} earlier files" * (len(names) > MAX_NAMES)
            print_warning(ALL_FILES.format(", ".join(names[-MAX_NAMES:]) + earlier))


def _name_of(file: Any) -> str:
    if not is_path(file):
        # Lightning saves into a buffer, which it then writes to its file.
        savers = (frame for frame, _ in walk_stack(sys._getframe()) if frame.f_code.co_name == "_atomic_save")
        file = next((each.f_locals.get("filepath") for each in savers), getattr(file, "name", None))
    return os.fsdecode(file) if is_path(file) else "a checkpoint in memory"
