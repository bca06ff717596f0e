"""Store a model as one contiguous vector, which peers send, average and update.

    vector [d] = [trainable parameters [d_params] | persistent float buffers, then offsets [d_buffers]]

All values are finite and float32, in row-major order. Parameters and buffers of the module become views of the vector. Those that are
bfloat16 or not finite, and parameters with other strides, such as `channels_last`, are mirrored instead (mirrors.py). So change the vector
with `FlatModel.load`. The vector does not contain integer buffers (BatchNorm's number of batches) and non-persistent buffers (masks and
caches, equal on all peers). A parameter has an offset if the forward pass writes to it (`WrittenMirror`).
"""

import hashlib
import itertools
import json
import math
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import UninitializedBuffer, UninitializedParameter

from grapevine.checkpoints.registered import Registry
from grapevine.system.torch_internals import non_persistent_buffers
from grapevine.training.devices import has_streams, is_accelerator, synchronize
from grapevine.training.fake_quantizers import derive_scale, fake_quantizers
from grapevine.training.model.checksums import Checksums
from grapevine.training.model.entries import Entries
from grapevine.training.model.fair_lock import FairLock
from grapevine.training.model.mirrors import Mirror, NonFiniteMirror, WrittenMirror
from grapevine.training.model.plain_state import PlainState, from_text
from grapevine.training.model.rollback import Rollback, storage_of
from grapevine.training.task import Task, TaskError

#: The suffix of an offset's name.
OFFSET: Final = " (offset)"
#: The fast kernels of an accelerator need addresses that are multiples of 16 bytes, or of this many elements.
ALIGNMENT: Final = 4
#: A load from the host keeps at most this many elements in pinned memory.
PIECE: Final = 1 << 23


@dataclass(frozen=True, slots=True)
class Layout:
    """The names, shapes and dtypes of the tensors in the flat vector: first the parameters, then the float buffers.

    Attributes:
        num_params: The number of parameter elements.
        num_buffers: The number of buffer elements. `dim` is the sum d of both counts.
        written: The parameters whose offsets are the last buffers.
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]
    dtypes: tuple[str, ...]
    num_params: int
    num_buffers: int
    written: tuple[str, ...] = ()

    @property
    def dim(self) -> int:
        return self.num_params + self.num_buffers

    @property
    def sizes(self) -> list[int]:
        return [math.prod(shape) for shape in self.shapes]

    def fingerprint(self) -> str:
        """Return a hash (SHA-256, in hex) of the names, shapes and dtypes, without the offsets."""
        parts = [each[: len(each) - len(self.written)] for each in (self.names, self.shapes, self.dtypes)]
        text = json.dumps([*parts, self.num_params], separators=(",", ":"))
        return hashlib.sha256(text.encode()).hexdigest()

    def views(self, vector: Tensor) -> dict[str, Tensor]:
        """Return the tensors that a vector [d] contains, by name. They are views: a change of a tensor changes the vector."""
        parts = torch.split(vector, self.sizes)
        return {name: part.view(shape) for name, part, shape in zip(self.names, parts, self.shapes, strict=True)}

    def parameters(self, vector: Tensor) -> dict[str, nn.Parameter]:
        """Return the trainable parameters that a vector [d] contains, by name, for an optimizer of torch. They are views of the vector."""
        views = self.views(vector)
        return {name: nn.Parameter(views[name]) for name in self.parameter_slices()}

    def without(self, parameters: Collection[str]) -> Layout:
        """Return the layout of a vector that lacks these parameters."""
        kept = [each for each in zip(self.names, self.shapes, self.dtypes, strict=True) if each[0] not in parameters]
        names, shapes, dtypes = zip(*kept, strict=True) if kept else ((), (), ())
        num_params = sum(map(math.prod, shapes)) - self.num_buffers
        return replace(self, names=names, shapes=shapes, dtypes=dtypes, num_params=num_params)

    def with_offsets(self, written: Sequence[str]) -> Layout:
        """Return the layout of the same model with offsets for these parameters, and for no others."""
        shapes = dict([*zip(self.names, self.shapes, strict=True)][: len(self.names) - len(self.written)])
        shapes |= {name + OFFSET: shapes[name] for name in written}
        num_buffers = sum(map(math.prod, shapes.values())) - self.num_params
        return Layout(
            (*shapes,), (*shapes.values(),), ("float32",) * len(shapes), self.num_params, num_buffers, (*written,)
        )

    def converted(self, vector: Tensor, source: Layout) -> Tensor:
        """Return a vector of a layout with other offsets in this layout. An offset that this one lacks is added to its parameter."""
        views = self.views(result := vector.new_zeros(self.dim))
        for name, values in source.views(vector).items():
            views[name if name in views else name.removesuffix(OFFSET)].add_(values)
        return result

    def offsets(self, vector: Tensor) -> list[tuple[Tensor, Tensor]]:
        """Return each written parameter in a vector [d] with its offset, as views."""
        views = self.views(vector) if self.written else {}
        return [(views[name], views[name + OFFSET]) for name in self.written]

    def parameter_slices(self) -> dict[str, slice]:
        """Return the position of each trainable parameter in the vector, by name."""
        bounds = zip(self.names, itertools.pairwise(itertools.accumulate(self.sizes, initial=0)), strict=True)
        return {name: slice(start, stop) for name, (start, stop) in bounds if start < self.num_params}


class Binding(NamedTuple):
    """The memory in which a module sees a vector [d]: the place of each entry, and the mirrors of those that are no views, by name."""

    places: dict[str, Tensor]
    mirrors: dict[str, Mirror]


class FlatModel:
    """A module whose parameters and float buffers are stored in one flat working vector [d].

    Args:
        memory: Allocates a zeroed CPU tensor of a given length, for the vector, its gradient and the integer buffers. By default, they
            are on the module's device.
        written: The trainable parameters that a forward pass may write to.
        others: See `Entries`.
        keeps_masters: Whether to store the whole vector. Otherwise the parameters that can't be views of it exist only in the module, which
            saves memory and keeps all parameters aligned. A peer has their float32 values in its own model.

    Attributes:
        integers: The persistent integer buffers by name. They are not in the vector, because batch counters must not be averaged.
        lock: Hold it to use the module, or to load the working vector.
        step_lock: An optimizer step holds it while it runs code of the task. Take `lock` first.
        is_held: Whether the task can reach the module by itself, as with `self.net`.
        progress: The numbers of optimizer steps and of passes that have formed the local state.
        optimizers: The task's own optimizers and schedulers.
        step_parameters: The views of the peer's model that the task gets in place of the module's parameters, with their names.
        plain: The plain values of the module and of `task`.
        shared: See `Rollback`.
        mutable: The ids of the tensors that a forward pass writes to.
        has_float16: Whether the backward pass has float16 gradients, and so needs loss scaling.

    Raises:
        TaskError: If `check_tensors` does.
    """

    def __init__(
        self,
        module: nn.Module,
        memory: Callable[[int], Tensor] | None = None,
        *,
        written: Sequence[str] = (),
        others: Iterable[Tensor] = (),
        registry: Registry | None = None,
        keeps_masters: bool = True,
        task: Task | None = None,
    ) -> None:
        check_tensors(module)
        self.module, self._memory, self.registry = module, memory, registry or Registry()
        self.named_parameters = {name: p for name, p in module.named_parameters() if p.requires_grad}
        persistent = _persistent_buffers(module)
        buffers = {name: each for name, each in persistent.items() if each.is_floating_point()}
        self._non_finite = {name: b.detach().float().clone() for name, b in buffers.items() if not b.isfinite().all()}
        # A model that starts calibrated keeps its scales in the vector, where its checkpoints have them.
        self._quantizers = fake_quantizers(module) if self._non_finite else []
        derived = {id(quantizer.scale) for quantizer in self._quantizers}
        stored = {name: t.detach() for name, t in (self.named_parameters | buffers).items() if id(t) not in derived}
        stored |= {name: NonFiniteMirror.encode(initial) for name, initial in self._non_finite.items()}
        stored |= {name + OFFSET: torch.zeros_like(stored[name]) for name in written}
        num_params = sum(p.numel() for p in self.named_parameters.values())
        self.layout = Layout(
            names=tuple(stored),
            shapes=tuple(tuple(t.shape) for t in stored.values()),
            dtypes=tuple("float32" for _ in stored),
            num_params=num_params,
            num_buffers=sum(t.numel() for t in stored.values()) - num_params,
            written=tuple(written),
        )
        self.device = next(iter(stored.values())).device if memory is None else torch.device("cpu")
        self._separate = set() if keeps_masters else _separate(self.named_parameters, written, self.device)
        self._kept = kept = self.layout.without(self._separate)
        self._vector = memory(kept.dim) if memory else torch.empty(kept.dim, dtype=torch.float32, device=self.device)
        for name, view in kept.views(self._vector).items():
            view.copy_(stored[name])
        separate = {name: stored[name].clone() for name in self._separate}
        self._parts = _parts(self.layout, self._vector, separate)
        self.entries = Entries(module, self.named_parameters | persistent, others)
        self._working = Binding({name: each.data for name, each in self.entries.tensors.items()}, {})
        self._working = self._bind(kept.views(self._vector), self.device)
        self._working.places.update(separate)
        for name, each in persistent.items():
            if memory is not None and each.numel() and not each.is_floating_point():
                shared = memory(2 * each.numel()).view(each.dtype)[: each.numel()]
                self._working.places[name] = shared.view(each.shape).copy_(each)
        self._enter(self._working)
        places = {id(tensor): self._working.places[name] for name, tensor in persistent.items()}
        saved, named = module.state_dict().keys(), module.named_buffers(remove_duplicate=False)
        self.integers = {
            n: places[id(b)] for n, b in named if n in saved and id(b) in places and not b.is_floating_point()
        }
        self._pass_mirrors = [m for name, m in self._working.mirrors.items() if name in buffers or name in written]
        self.lock, self.step_lock = FairLock(), FairLock()
        self.is_held, self.progress = False, [0, 0]
        self.optimizers: list[object] = []
        self.step_parameters: list[tuple[str, Tensor]] = []
        self.shared = {storage_of(self._vector), *map(storage_of, self._working.places.values())}
        self.mutable: Collection[int] = ()
        self.has_float16 = False
        self._parked: Tensor | None = None  # see `_park`
        self._trial: Callable[[], Rollback | None] = lambda: None
        self._deferred: deque[Callable[[], None]] = deque(maxlen=1)
        self.plain = PlainState(task, module, self.step_parameters, self.registry, self.optimizers, self.progress)

    # the working vector

    @property
    def vector(self) -> Tensor:
        """The working vector [d]. Without `keeps_masters`, it can be a copy."""
        if not self._separate:
            return self._vector
        return self.read_vector(torch.empty(self.layout.dim, dtype=torch.float32, device=self.device))

    def _pairs(self, vector: Tensor) -> Iterable[tuple[Tensor, Tensor]]:
        """Return the parts of the working vector, each with the same part of another vector [d]."""
        if not self._separate:
            return [(self._vector, vector)]
        others = torch.split(vector, [part.numel() for part in self._parts])
        return [(part, other.view(part.shape)) for part, other in zip(self._parts, others, strict=True)]

    def load(self, vector: Tensor) -> None:
        """Copy these parameters and buffers [d] into the model."""
        self.load_vector(vector)
        self.derive_scales()

    def load_vector(self, vector: Tensor) -> None:
        """Like `load`, but without using the module. Call `derive_scales` before the next pass."""
        _copy_all([*self._pairs(vector)])
        for mirror in self._working.mirrors.values():
            mirror.load()

    def read_vector(self, out: Tensor) -> Tensor:
        """Copy the parameters and buffers of the model to `out` [d], and return it."""
        for own, other in self._pairs(out):
            other.copy_(own)
        return out

    def derive_scales(self) -> None:
        for quantizer in self._quantizers:
            derive_scale(quantizer)

    def load_buffers(self, buffers: Tensor) -> None:
        """Copy these float buffers [d_buffers] into the model."""
        self.buffers.copy_(buffers)
        for mirror in self._pass_mirrors:
            mirror.load()

    def store_buffers(self) -> None:
        """Bring `buffers` and `integers` up to date after a pass. Raises TaskError."""
        self.entries.keep_assignments(self._working.places)
        for mirror in self._pass_mirrors:
            mirror.store()

    def store(self) -> None:
        """Bring the whole vector up to date after the task has written to the module. Raises TaskError."""
        self._store(self._working)

    def watch_parameters(self) -> tuple[list[str], Checksums]:
        """Return the names and the checksums of the trainable parameters that a pass must not write to."""
        names = [name for name, p in self.named_parameters.items() if p.numel() and name not in self.layout.written]
        are_views = not self._separate and self._working.mirrors.keys().isdisjoint(self.named_parameters)
        return names, Checksums([self._working.places[name] for name in names], self.params if are_views else None)

    # other vectors

    def bind(self, vector: Tensor, *, as_masters: bool = False) -> Binding:
        """Return a binding for a vector [d]. With `as_masters`, all parameters are float32 views, as an optimizer needs them."""
        return self._bind(self.layout.views(vector), vector.device, as_masters=as_masters)

    def _bind(self, views: dict[str, Tensor], device: torch.device, *, as_masters: bool = False) -> Binding:
        binding = Binding({**self._working.places}, {})
        for name in views.keys() & binding.places.keys():
            like, view = binding.places[name], views[name]
            fits = _can_be_view(like) if name in self.named_parameters else like.dtype == torch.float32
            is_view = fits and name not in self._non_finite and name + OFFSET not in views
            if is_view or (as_masters and name in self.named_parameters):
                binding.places[name] = view
                continue
            place = binding.places[name] = torch.empty_like(like, device=device)
            if name in self._non_finite:
                binding.mirrors[name] = NonFiniteMirror(place, view, self._non_finite[name])
            elif name + OFFSET in views:
                binding.mirrors[name] = WrittenMirror(place, view, views[name + OFFSET])
            else:
                binding.mirrors[name] = Mirror(place, view)
        return binding

    @contextmanager
    def bound(self, binding: Binding) -> Iterator[None]:
        """Let the module use another vector inside a `with` block, and keep its writes there. The caller holds `lock`."""
        try:
            self._enter(binding)
            yield
            self._store(binding)
        finally:
            if self.lock.is_owned:
                self.entries.move_to(self._working.places)
            synchronize(self.device)  # the next user of the module may have another stream

    @contextmanager
    def trial(self, task: Task | None, *, watches: bool = False) -> Iterator[Rollback]:
        """Take the module and the task from the training, and undo their changes at the end of a `with` block.

        The block must begin with `show`, unless it runs on the trainer's thread and resets the working vector itself.
        """
        with self.lock, self.step_lock, self.registry.active():
            self.run_deferred()
            self.plain.apply(from_text(self.plain.reported))
            roots: list[object] = [self.module, self.optimizers, self.step_parameters, self.entries.aliases]
            roots += [] if task is None else [task, vars(self.registry)]
            mutable = {*self.mutable, *map(id, self.module.buffers())}
            with Rollback(roots, shared=self.shared, mutable=mutable, watches=watches) as rollback:
                self._trial = weakref.ref(rollback)
                try:
                    yield rollback
                finally:
                    self._unpark()

    def recover(self, seconds: float) -> None:
        """Make the module available. A thread that keeps it this long is abandoned, and its trial is undone."""
        self.lock.evict_after(seconds)
        self.step_lock.evict_after(seconds)
        with self.lock:
            if (rollback := self._trial()) is not None:
                rollback.restore()
            self.entries.move_to(self._working.places)
            self._unpark()

    def show(self, vector: Tensor, *, on_cpu: bool = False) -> None:
        """Let the module use copies of a vector [d] and of the integer buffers, until the end of a `trial`.

        This allocates one vector on the host, and none on an accelerator. With `on_cpu`, the copies are on the host.
        """
        if on_cpu or self.device.type == "cpu":
            binding, views = self.bind(on_host := vector.cpu()), self.layout.views(on_host)
            for name in binding.places.keys() - binding.mirrors.keys():
                if on_host is vector or name not in views:
                    binding.places[name] = binding.places[name].to("cpu", copy=True)
            masters = {name: views[name].clone() for name, _ in self.step_parameters if name in binding.mirrors}
        else:
            self._park()
            self.load_vector(vector)
            binding, masters = Binding({**self._working.places}, {}), {}
            for name in binding.places.keys() - self.layout.names:
                binding.places[name] = binding.places[name].clone()
        self._enter(binding)
        for name, param in self.step_parameters:
            param.data = masters.get(name, binding.places[name])
        self.derive_scales()

    @contextmanager
    def keeping_vector(self, shown: Tensor | None = None) -> Iterator[None]:
        """Discard what a `with` block writes to the entries of the vector. It sees `shown` [d], if given. The caller holds `lock`."""
        if self.device.type == "cpu":  # a gradient process may use the working vector
            vector = torch.empty(self.layout.dim, dtype=torch.float32, device="cpu")
            with self.bound(self.bind(self.read_vector(vector) if shown is None else vector.copy_(shown))):
                yield
            return
        try:
            self._park()
            if shown is not None:
                self.load_vector(shown)
            yield
            self.entries.keep_assignments(self._working.places)
        finally:
            self._unpark()

    def _park(self) -> None:
        """Copy the working vector to the host, so that the owner of `lock` can overwrite it until `_unpark`."""
        if self._parked is None:
            synchronize(self.device)  # the last user may have had another stream
            self._parked = self.read_vector(torch.empty(self.layout.dim, dtype=torch.float32, device="cpu"))

    def _unpark(self) -> None:
        if self._parked is not None and self.lock.is_owned:
            self.load_vector(self._parked)
            synchronize(self.device)
            self._parked = None

    def _enter(self, binding: Binding) -> None:
        for mirror in binding.mirrors.values():
            mirror.load()
        self.entries.move_to(binding.places)

    def _store(self, binding: Binding) -> None:
        self.entries.keep_assignments(binding.places)
        for mirror in binding.mirrors.values():
            mirror.store()
            mirror.load()

    def when_free(self, work: Callable[[], None]) -> None:
        """Run a function with `lock` now, or else leave it to the next user of the module. It replaces a function that still waits."""
        if not self.lock.acquire(0):
            self._deferred.append(work)
            return
        try:
            self._deferred.clear()
            work()
        finally:
            self.lock.release()

    def run_deferred(self) -> None:
        """Run the function of `when_free`. If it fails, it also fails for the next user, so that a pass reports the error."""
        while self._deferred:
            (work := self._deferred[0])()
            with suppress(ValueError):
                self._deferred.remove(work)

    def other_tensors(self) -> dict[str, Tensor]:
        """Return the frozen parameters, and the persistent buffers that did not exist at the start, by name."""
        tensors = dict(self.module.named_parameters()) | _persistent_buffers(self.module)
        return {name: tensor for name, tensor in tensors.items() if name not in self.entries.tensors}

    @cached_property
    def gradient(self) -> Tensor:
        """The memory for the gradient [d], which a gradient worker without a pool fills."""
        return self._vector.new_zeros(self.layout.dim) if self._memory is None else self._memory(self.layout.dim)

    @property
    def params(self) -> Tensor:
        """The parameters [d_params] in the vector."""
        return self.vector[: self.layout.num_params]

    @property
    def buffers(self) -> Tensor:
        """The float buffers [d_buffers] in the vector."""
        return self._vector[self._kept.num_params :]

    def parameters(self) -> list[nn.Parameter]:
        """Return the trainable parameters of the module, in the order of `vector`."""
        return list(self.named_parameters.values())


def _copy_all(pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
    """Copy each (target, source). Copies from the host to an accelerator synchronize once per PIECE elements, and at the end."""
    pairs, pending = [pair for pair in pairs if pair[0].numel()], 0
    for number, (target, source) in enumerate(pairs, 1):
        pending += source.numel()
        if pending < PIECE and number < len(pairs) and source.is_cpu and has_streams(target.device):
            target.copy_(source.pin_memory(), non_blocking=True)
        else:
            target.copy_(source)
            pending = 0


def _can_be_view(param: Tensor) -> bool:
    """Return whether a parameter has the dtype and the strides of a view of the vector."""
    # `is_contiguous` ignores dimensions of size 1, but their strides can select the kernels for `channels_last`.
    return param.dtype == torch.float32 and param.stride() == torch.empty(param.shape, device="meta").stride()


def _separate(parameters: Mapping[str, Tensor], written: Collection[str], device: torch.device) -> set[str]:
    """Return the parameters that get their own memory. On an accelerator, they include those that would misalign the next one."""
    names, offset, last = set(), 0, [*parameters][-1]
    for name, param in parameters.items():
        misaligns = is_accelerator(device) and (offset % ALIGNMENT or (param.numel() % ALIGNMENT and name != last))
        if name not in written and (misaligns or not _can_be_view(param)):
            names.add(name)
        else:
            offset += param.numel()
    return names


def _parts(layout: Layout, kept: Tensor, separate: Mapping[str, Tensor]) -> list[Tensor]:
    """Return the tensors that form a vector [d], in order: the separate parameters, and the slices of `kept` between them."""
    parts, start, sizes = list[Tensor](), 0, dict(zip(layout.names, layout.sizes, strict=True))
    for is_separate, names in itertools.groupby(layout.names, separate.__contains__):
        if is_separate:
            parts += [separate[name] for name in names]
        else:
            parts.append(kept[start : start + sum(sizes[name] for name in names)])
            start += len(parts[-1])
    return parts


def check_tensors(module: nn.Module) -> None:
    """Raise TaskError if a tensor has an unsupported dtype or is not initialised, or if no parameter is trainable or one is not finite."""
    if not (parameters := {name: p for name, p in module.named_parameters() if p.requires_grad}):
        raise TaskError("the model has no trainable parameter.")
    for name, tensor in (parameters | _persistent_buffers(module)).items():
        if name in parameters or tensor.is_floating_point():
            _check(name, tensor)


def _persistent_buffers(module: nn.Module) -> dict[str, Tensor]:
    found: dict[str, Tensor] = {}
    seen: set[int] = set()
    for path, part in module.named_modules():
        for name, buffer in part.named_buffers(recurse=False):
            if name not in non_persistent_buffers(part) and id(buffer) not in seen:
                seen.add(id(buffer))
                found[f"{path}.{name}" if path else name] = buffer
    return found


def _check(name: str, tensor: Tensor) -> None:
    if isinstance(tensor, (UninitializedParameter, UninitializedBuffer)):
        raise TaskError(f"{name!r} is not initialised: send one sample through the lazy modules in model().")
    is_parameter = isinstance(tensor, nn.Parameter)
    if tensor.dtype not in (torch.float32, torch.bfloat16) and (is_parameter or tensor.dtype != torch.float16):
        dtype = str(tensor.dtype).removeprefix("torch.")
        raise TaskError(
            f"{name!r} is {dtype}, but models are trained in float32 or bfloat16: call .float() in model()."
        )
    if is_parameter and not torch.isfinite(tensor).all():
        raise TaskError(f"the parameter {name!r} is not finite; initialise it, or register it as a buffer.")
