"""An accelerator with the name "fake", for tests on machines without a GPU. It is torch's PrivateUse1 backend, written in Python.

`install()` changes torch for the whole process, and must come before the first backward pass. So only a process of its own may call it.
This module is then also `torch.get_device_module("fake")`.

The values are in main memory, and the kernels of the CPU compute them at once, with the rounding of a GPU (rounding.py). Only time is
asynchronous: `work` and copies add seconds to a stream, and a synchronisation sleeps until they have passed. Each direction of copies
has one engine.

A race has the same result however fast the device is, because only synchronisations order the host and the streams:

- The target of an asynchronous copy to the host contains nonsense until the host has waited for the copy.
- A stream reads nonsense from a tensor if it has not waited for the stream that wrote it.
- The next synchronisation raises RuntimeError if the host has changed the source of a running copy, or if it has freed a tensor that
  another stream still uses, without `record_stream`.

Unlike on a GPU, a backward pass always uses the default stream, an exception in it aborts the process, and there are no sparse tensors."""

import math
import os
import sys
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cache, partial, wraps
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
import torch.utils._device
from torch import Tensor

from tests.devices import rounding

NAME: Final = "fake"
HOST: Final = torch.device("cpu")


@dataclass(slots=True)
class Settings:
    """The properties of the device. A script may change them at any time."""

    bytes_per_second: float = math.inf
    max_bytes: float = math.inf
    has_float64: bool = True


settings: Final = Settings()
#: "syncs"; "to_host" and "to_device", the numbers of copies, and both with "_bytes"; "bytes" in use and "peak_bytes"; "pinned_bytes", the
#: sum of all pinned allocations; "drains", the synchronisations after which the default stream has no work left.
counts: Final = Counter[str]()
#: The synchronisations, by the "file:line" of the innermost caller outside of torch.
places: Final = Counter[str]()

_lock: Final = threading.RLock()
_thread: Final = threading.local()
_generator: Final = torch.Generator()
_errors: Final[list[str]] = []


# time and order


def _now() -> float:
    """Return `time.monotonic()` of this process. Grapevine would give all peers the same readings of that function."""
    return time.monotonic_ns() / 1e9


#: How many operations of each stream are certain to come before a point of the program: a vector clock.
type Clock = "dict[Stream, int]"


def _merge(clock: Clock, other: Clock) -> None:
    for each, count in other.items():
        if count > clock.get(each, 0):
            clock[each] = count


class _Operation(NamedTuple):
    stream: Stream
    number: int

    def is_before(self, clock: Clock) -> bool:
        return self.number <= max(clock.get(self.stream, 0), _awaited.get(self.stream, 0))


class Stream:
    """A queue of operations, like `torch.cuda.Stream`."""

    def __init__(self, device: object = None, priority: int = 0) -> None:
        self.clock: Clock = {self: 0}
        self.ends_at = 0.0
        _streams.append(self)

    @property
    def device(self) -> torch.device:
        return torch.device(NAME, 0)

    def enqueue(self, seconds: float = 0.0, not_before: float = 0.0) -> _Operation:
        with _lock:
            self.ends_at = max(self.ends_at, not_before, _now()) + seconds
            self.clock[self] += 1
            return _Operation(self, self.clock[self])

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event: Event) -> None:
        with _lock:
            self.ends_at = max(self.ends_at, event.time)
            _merge(self.clock, event.clock)

    def wait_stream(self, other: Stream) -> None:
        self.wait_event(other.record_event())

    def query(self) -> bool:
        return self.record_event().query()

    def synchronize(self) -> None:
        self.record_event().synchronize()

    def is_capturing(self) -> bool:
        return False


class Event:
    """A point in a stream, like `torch.cuda.Event`. time: when the stream reaches it, by `time.monotonic`."""

    def __init__(self, enable_timing: bool = False, blocking: bool = False) -> None:
        self._has_timing = enable_timing
        self.clock: Clock = {}
        self.time = 0.0

    def record(self, stream: Stream | None = None) -> None:
        stream = stream or current_stream()
        with _lock:
            self.clock, self.time = dict(stream.clock), max(stream.ends_at, _now())

    def wait(self, stream: Stream | None = None) -> None:
        (stream or current_stream()).wait_event(self)

    def query(self) -> bool:
        if is_complete := self.time <= _now():
            _complete(self.clock)
        return is_complete

    def synchronize(self) -> None:
        frame = sys._getframe()
        while frame.f_back and (frame.f_globals is globals() or _is_torch(frame.f_globals.get("__name__", ""))):
            frame = frame.f_back
        with _lock:
            counts["syncs"] += 1
            counts["drains"] += self.clock.get(_default_stream) == _default_stream.clock[_default_stream]
            places[f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"] += 1
        if (seconds := self.time - _now()) > 0:
            time.sleep(seconds)
        _complete(self.clock)

    def elapsed_time(self, end: Event) -> float:
        """Return the milliseconds from this event to another one."""
        if not (self._has_timing and end._has_timing and self.clock and end.clock):
            raise ValueError("both events must be recorded, and created with enable_timing=True")
        if max(self.time, end.time) > _now():
            raise RuntimeError("both events must be completed before their elapsed time is read")
        return 1e3 * (end.time - self.time)


def _is_torch(module: str) -> bool:
    return module.partition(".")[0] == "torch"


_streams: Final[list[Stream]] = []
_default_stream: Final = Stream()
#: What the host has waited for.
_awaited: Final[Clock] = {}


def default_stream(device: object = None) -> Stream:
    return _default_stream


def current_stream(device: object = None) -> Stream:
    return getattr(_thread, "stream", _default_stream)


def set_stream(stream: Stream) -> None:
    _thread.stream = stream


@contextmanager
def stream(selected: Stream | None) -> Iterator[None]:
    """Use another stream in this thread, inside a `with` block."""
    before = current_stream()
    set_stream(selected or before)
    try:
        yield
    finally:
        set_stream(before)


def work(seconds: float) -> None:
    """Keep the current stream busy for so many further seconds, and return at once."""
    current_stream().enqueue(seconds)


def synchronize(device: object = None) -> None:
    """Wait for all streams."""
    end = Event()
    with _lock:
        for each in _streams:
            end.time = max(end.time, each.ends_at)
            _merge(end.clock, each.clock)
    end.synchronize()


# memory


@dataclass(slots=True)
class _Memory:
    """An allocation of the device.

    num_bytes: its counted size. A kernel that resizes its output enlarges `values`, which then become a new allocation.
    owner: the stream that has allocated it. writes: the last write to each range of bytes. uses: the last use by each other stream.
    recorded: the arguments of `record_stream`."""

    values: torch.UntypedStorage
    num_bytes: int
    owner: Stream
    writes: dict[tuple[int, int], _Operation] = field(default_factory=dict)
    uses: dict[Stream, _Operation] = field(default_factory=dict)
    recorded: set[Stream] = field(default_factory=set)

    def free(self) -> None:
        with _lock:
            counts["bytes"] -= self.num_bytes
        if any(each not in self.recorded and not use.is_before(self.owner.clock) for each, use in self.uses.items()):
            _errors.append("a tensor was freed while another stream used it; call record_stream")


def _is_on_device(tensor: Tensor) -> bool:
    return not (tensor.is_cpu or tensor.is_meta)


def _memory_of(tensor: Tensor) -> _Memory | None:
    return getattr(tensor.untyped_storage(), "memory", None)


def _to_device(values: Tensor, tensor: Tensor | None = None) -> Tensor:
    """Return a tensor of the device that uses the memory of `values`. tensor: make this one use it."""
    if values.dtype is torch.float64 and not settings.has_float64:
        raise TypeError("the fake device has no float64")
    num_bytes = values.untyped_storage().nbytes()
    memory = _Memory(values.untyped_storage(), num_bytes, current_stream())
    with _lock:
        if counts["bytes"] + num_bytes > settings.max_bytes:
            raise torch.OutOfMemoryError(f"the fake device has no room for {num_bytes} bytes beside {counts['bytes']}")
        counts["bytes"] += num_bytes
        counts["peak_bytes"] = max(counts["peak_bytes"], counts["bytes"])
    construct: Any = torch._C._construct_storage_from_data_pointer
    storage = construct(memory.values.data_ptr(), torch.device(NAME, 0), num_bytes)
    storage.memory = memory
    weakref.finalize(storage, memory.free).atexit = False
    if tensor is None:
        tensor = torch._C._acc.create_empty_tensor((0,), values.dtype)
    layout = values.storage_offset(), values.shape, values.stride()
    _with_cpu_kernel(torch.ops.aten.set_.source_Storage_storage_offset, tensor, storage, *layout)
    return tensor


def _with_cpu_kernel(operator: Any, *args: Any, **options: Any) -> Any:
    return operator.redispatch(_CPU_KEY, *args, **options)


def _use(tensor: Tensor, operation: _Operation, *, reads: bool = True, writes: bool = False) -> Tensor:
    """Return the values of a tensor of the device as a tensor of the host, and record that an operation uses them."""
    values = _empty(0, dtype=tensor.dtype, device=HOST)
    if (memory := _memory_of(tensor)) is None:
        return values.view(tensor.shape)
    values.set_(memory.values, tensor.storage_offset(), tensor.shape, tensor.stride())
    torch._C._set_conj(values, tensor.is_conj())
    with _lock:
        if operation.stream is not memory.owner:
            memory.uses[operation.stream] = operation
        early = [span for span, write in memory.writes.items() if not write.is_before(operation.stream.clock)]
        if writes:
            memory.writes[_span(values)] = operation
    if reads and early:
        start, end = _span(values)
        if any(max(start, first) < min(end, last) for first, last in early):
            return _spoil(values if writes else values.clone())
    return values


def _span(tensor: Tensor) -> tuple[int, int]:
    """Return the range of bytes that a tensor has in its storage."""
    start = int(tensor.storage_offset())
    length = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return start * tensor.itemsize, (start + length * bool(tensor.numel())) * tensor.itemsize


def _spoil(values: Tensor) -> Tensor:
    return values.fill_(math.nan if values.is_floating_point() else 113)


def _record_stream(tensor: Tensor, user: Stream) -> None:
    if not _is_on_device(tensor):
        raise NotImplementedError(f"record_stream needs a tensor of the device, not of {tensor.device}")
    if memory := _memory_of(tensor):
        memory.recorded.add(user)


def _pin(tensor: Tensor) -> Tensor:
    if tensor.device != HOST:
        raise RuntimeError(f"only tensors of the CPU can be pinned, not those of {tensor.device}")
    storage: Any = tensor.untyped_storage()
    storage.is_page_locked = True
    counts["pinned_bytes"] += storage.nbytes()
    return tensor


def _is_pinned(tensor: Tensor, device: object = None) -> bool:
    return tensor.layout is torch.strided and hasattr(tensor.untyped_storage(), "is_page_locked")


def _pin_memory(tensor: Tensor, device: object = None) -> Tensor:
    return tensor if _is_pinned(tensor) else _pin(tensor.clone())


def _with_pinning(create: Callable[..., Tensor]) -> Callable[..., Tensor]:
    @wraps(create)
    def pinning(*args: Any, pin_memory: bool = False, **options: Any) -> Tensor:
        return _pin(create(*args, **options)) if pin_memory else create(*args, **options)

    return pinning


# copies


class _Copy(NamedTuple):
    """An asynchronous copy that the host has not waited for. values: what it transfers from or to `pinned`."""

    operation: _Operation
    pinned: Tensor
    values: Tensor
    is_to_host: bool

    def finish(self) -> None:
        if self.is_to_host:
            with torch.inference_mode():
                self.pinned.copy_(self.values)
        elif not torch.equal(*(each.reshape(-1).view(torch.uint8) for each in (self.pinned.contiguous(), self.values))):
            _errors.append("the host has changed the source of a copy before it has waited for the copy")


_running: Final[list[_Copy]] = []
_engine_ends_at: Final = {"to_host": 0.0, "to_device": 0.0}


def _finish_copies(is_due: Callable[[_Copy], bool]) -> None:
    with _lock:
        due = [each for each in _running if is_due(each)]
        _running[:] = [each for each in _running if not is_due(each)]
        for each in due:
            each.finish()


def _complete(clock: Clock) -> None:
    """Handle that the host has waited for these operations."""
    with _lock:
        _merge(_awaited, clock)
        _finish_copies(lambda copy: copy.operation.is_before(_awaited))
        if _errors:
            raise RuntimeError(_errors.pop())


def _copy_from(source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
    queue, is_to_host = current_stream(), not _is_on_device(target)
    if _is_on_device(source) and not is_to_host:
        operation = queue.enqueue()
        values = _use(source, operation)
        _use(target, operation, reads=False, writes=True).copy_(values)
        return target
    if not target.numel():
        return target
    way, host, num_bytes = ("to_host", target, source.nbytes) if is_to_host else ("to_device", source, target.nbytes)
    with _lock:
        counts.update({way: 1, f"{way}_bytes": num_bytes})
        operation = queue.enqueue(num_bytes / settings.bytes_per_second, _engine_ends_at[way])
        _engine_ends_at[way] = queue.ends_at
    is_asynchronous = non_blocking and _is_pinned(host)
    if not is_asynchronous:
        queue.synchronize()
    if is_to_host:
        values = _use(source, operation)
        if not is_asynchronous:
            return target.copy_(values)
    else:
        _finish_copies(lambda copy: copy.operation.is_before(queue.clock) and _is_target(copy, source))
        _use(target, operation, reads=False, writes=True).copy_(values := source)
    if is_asynchronous:
        with _lock:
            _running.append(_Copy(operation, host.detach(), values.clone().contiguous(), is_to_host))
            if is_to_host:
                _spoil(target)
    return target


def _is_target(copy: _Copy, tensor: Tensor) -> bool:
    return copy.is_to_host and copy.pinned.data_ptr() == tensor.data_ptr()


def _to_copy(tensor: Tensor, *, non_blocking: bool = False, **options: Any) -> Tensor:
    """Like `Tensor.to`, which pins the target of a non-blocking copy to the host."""
    options["pin_memory"] = False
    target = _empty_like(tensor, **options)
    return (_pin(target) if non_blocking and target.device == HOST else target).copy_(tensor, non_blocking)


def _with_storages_of_device(to: Callable[..., Any]) -> Callable[..., Any]:
    """Return a version of `UntypedStorage.to` for `torch.load`. A backend in Python has no allocator for storages."""

    def move(storage: torch.UntypedStorage, *, device: Any, **options: Any) -> Any:
        is_own = torch.device(device).type == NAME
        return _bytes_of(storage).to(device).untyped_storage() if is_own else to(storage, device=device, **options)

    return move


def _clone_storage(storage: torch.UntypedStorage) -> torch.UntypedStorage:
    return _bytes_of(storage).clone().untyped_storage()


def _bytes_of(storage: torch.UntypedStorage) -> Tensor:
    return _empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


# kernels

_CPU_KEY: Final = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_empty: Final = torch.empty
_empty_like: Final = torch.empty_like
#: The host waits for these, because it needs their result or its size.
_SYNCHRONOUS: Final = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "_unique2", "unique_dim", "bincount"}
#: These accept indices from the host.
_INDEXING: Final = {"index", "index_put", "index_put_", "_index_put_impl_"}
#: These do not read the tensor that they write.
_OVERWRITING: Final = {"fill_", "zero_", "normal_", "uniform_", "bernoulli_", "random_"}


class _Schema(NamedTuple):
    """What a kernel must know about an operator. arguments: their names. written, outputs: those that it changes, or only writes."""

    name: str
    arguments: list[str]
    written: set[str]
    outputs: set[str]
    is_random: bool


@cache
def _schema_of(operator: Any) -> _Schema:
    name, arguments = operator._schema.name.partition("::")[2], operator._schema.arguments
    written = {each.name for each in arguments if each.alias_info is not None and each.alias_info.is_write}
    outputs = written if name in _OVERWRITING else {each.name for each in arguments if each.is_out}
    is_random = torch.Tag.nondeterministic_seeded in operator.tags
    return _Schema(name, [each.name for each in arguments], written, outputs, is_random)


@contextmanager
def _own_generator() -> Iterator[None]:
    of_host = torch.get_rng_state()
    torch.set_rng_state(_generator.get_state())
    try:
        yield
    finally:
        _generator.set_state(torch.get_rng_state())
        torch.set_rng_state(of_host)


class _Launch:
    """Converts the arguments of one kernel for the CPU, and its results for the device.

    changed: the values of each tensor that the kernel writes, and that tensor."""

    def __init__(self, schema: _Schema) -> None:
        self._schema = schema
        self._operation = current_stream().enqueue()
        self.changed: list[tuple[Tensor, Tensor]] = []

    def argument(self, name: str, value: Any) -> Any:
        schema = self._schema
        if isinstance(value, list | tuple):
            return [self.argument(name, each) for each in value]
        if not isinstance(value, Tensor):
            return HOST if isinstance(value, torch.device) else value
        if _is_on_device(value):
            values = _use(value, self._operation, reads=name not in schema.outputs, writes=name in schema.written)
            if name in schema.written:
                self.changed.append((values, value))
            return values
        is_index = schema.name in _INDEXING and name == "indices"
        if name in schema.written or (value.dim() and not is_index):
            raise RuntimeError(f"Expected all tensors to be on the same device, but {schema.name} got {NAME} and cpu")
        return value

    def result(self, value: Any) -> Any:
        if isinstance(value, list | tuple):
            return type(value)(map(self.result, value))
        if not isinstance(value, Tensor):
            return value
        tensor = next((tensor for values, tensor in self.changed if values is value), None)
        return self.store(value) if tensor is None else tensor

    def store(self, values: Tensor, tensor: Tensor | None = None) -> Tensor:
        tensor = _to_device(values, tensor)
        if not self._schema.name.startswith(("empty", "resize")):
            _use(tensor, self._operation, reads=False, writes=True)
        return tensor


def _kernel(operator: Any, *args: Any, **options: Any) -> Any:
    """Compute any operator with the kernel of the CPU."""
    schema = _schema_of(operator)
    if schema.name == "set_" and len(args) == 2 and isinstance(args[1], torch.UntypedStorage):
        operator, size = torch.ops.aten.set_.source_Storage_storage_offset, args[1].nbytes() // args[0].itemsize
        args = *args, 0, (size,), (1,)
    if operator.is_view or schema.name == "set_":
        return _with_cpu_kernel(operator, *args, **options)
    launch = _Launch(schema)
    on_host = [*map(launch.argument, schema.arguments, args, strict=False)]
    options = {name: launch.argument(name, value) for name, value in options.items()}
    has_mask = schema.name == "index" and any(each is not None and each.dtype is torch.bool for each in args[1])
    if schema.name in _SYNCHRONOUS or has_mask:
        current_stream().synchronize()
    with _own_generator() if schema.is_random else nullcontext():
        computed = rounding.compute(operator, *on_host, **options)
    for values, tensor in launch.changed:
        if (values.shape, values.stride()) != (tensor.shape, tensor.stride()):  # the kernel has resized it
            launch.store(values, tensor)
    return launch.result(computed)


def _lstm_cell(of_input: Tensor, of_state: Tensor, cell: Tensor, *biases: Tensor | None) -> tuple[Tensor, ...]:
    """The fused step of an LSTM, which torch expects of every accelerator. The CPU has no kernel for it."""
    gates = sum((each for each in biases if each is not None), of_input + of_state)
    enter, forget, candidate, leave = gates.chunk(4, 1)
    cell = forget.sigmoid() * cell + enter.sigmoid() * candidate.tanh()
    return leave.sigmoid() * cell.tanh(), cell, gates


def _can_assign_data(*tensors: Tensor) -> bool:
    """As with a GPU, `tensor.data = ...` can move a tensor to or from the host. So `Module.to` keeps the objects of the parameters."""
    return all(each.layout is torch.strided and not (each.is_meta or each.is_quantized) for each in tensors)


def _autocast(operator: Any, dtype: torch.dtype | None, *args: Any, **options: Any) -> Any:
    """Compute an operator with arguments of this type. None: the type of `torch.autocast`."""
    wanted = dtype or torch.get_autocast_dtype(NAME)
    with torch.autocast(NAME, enabled=False):
        cast = [each.to(wanted) if isinstance(each, Tensor) and each.is_floating_point() else each for each in args]
        return operator(*cast, **options)


# the rest of torch's device module


def is_available() -> bool:
    return True


def is_initialized() -> bool:
    return True


def _is_in_bad_fork() -> bool:
    return False


def device_count() -> int:
    return 1


def current_device() -> int:
    return 0


def set_device(selected: torch.device | str | int) -> None:
    if selected if isinstance(selected, int) else torch.device(selected).index:
        raise RuntimeError(f"there is only one fake device, so {selected} does not exist")


def device(selected: torch.device | str | int) -> AbstractContextManager[None]:
    set_device(selected)
    return nullcontext()


def mem_get_info(device: object = None) -> tuple[int, int]:
    total = int(min(settings.max_bytes, 1 << 40))
    return total - counts["bytes"], total


def empty_cache() -> None:
    """The device caches no memory."""


def manual_seed(seed: int) -> None:
    _generator.manual_seed(seed)


manual_seed_all: Final = manual_seed


def initial_seed() -> int:
    return _generator.initial_seed()


def get_rng_state(device: object = None) -> Tensor:
    return _generator.get_state()


def set_rng_state(state: Tensor, device: object = None) -> None:
    _generator.set_state(state)


def get_amp_supported_dtype() -> list[torch.dtype]:
    return [torch.float16, torch.bfloat16]


#: torch removes the kernels of a library when it is deleted.
_libraries: Final[list[Any]] = []


def install() -> torch.device:
    """Register the device with torch, and return it. Further calls only return it.

    The environment may set FAKE_GBS (gigabytes per second of a copy), FAKE_MB (the memory) and FAKE_NO_FLOAT64 (as on Apple's GPUs)."""
    if not _libraries:
        settings.bytes_per_second = 1e9 * float(os.environ.get("FAKE_GBS", "inf"))
        settings.max_bytes = 1e6 * float(os.environ.get("FAKE_MB", "inf"))
        settings.has_float64 = not os.environ.get("FAKE_NO_FLOAT64")
        _register_kernels()
        _replace_functions()
    return torch.device(NAME, 0)


def _register_kernels() -> None:
    untyped: Any = torch
    untyped.utils.backend_registration._setup_privateuseone_for_python_backend(NAME, sys.modules[__name__])
    aten, others, own = torch.ops.aten, untyped.library.Library("_", "IMPL"), untyped.library.Library("aten", "IMPL")
    _libraries.extend([others, own])
    others.fallback(_kernel, "PrivateUse1")
    own.impl("_copy_from", _copy_from, "PrivateUse1")
    own.impl("_to_copy", _to_copy, "PrivateUse1")
    for key in ("PrivateUse1", "AutogradPrivateUse1"):
        own.impl("_has_compatible_shallow_copy_type", _can_assign_data, key)
    own.impl("_thnn_fused_lstm_cell", _lstm_cell, "AutogradPrivateUse1")
    # For these, torch's generic kernels would take the place of the fallback.
    for operator in (aten.convolution, aten.convolution_backward, aten.native_layer_norm):
        own.impl(operator.default, partial(_kernel, operator.default), "PrivateUse1")
    others.m.fallback_fallthrough("AutocastPrivateUse1")
    for operator in (aten.linear, aten.conv2d, aten.matmul, aten.addmm, aten.cross_entropy_loss):
        dtype = torch.float32 if operator is aten.cross_entropy_loss else None
        own.impl(operator.default, partial(_autocast, operator.default, dtype), "AutocastPrivateUse1")


def _replace_functions() -> None:
    """Replace the functions of torch that need a backend in C++."""
    untyped: Any = torch
    untyped.utils._device._device_constructors()  # `set_default_device` then keeps recognizing the original functions
    for name in ("empty", "empty_like", "zeros", "zeros_like", "ones", "full", "tensor"):
        setattr(torch, name, _with_pinning(getattr(torch, name)))
    for name, method in (("pin_memory", _pin_memory), ("is_pinned", _is_pinned), ("record_stream", _record_stream)):
        setattr(Tensor, name, method)
    untyped.UntypedStorage.to = _with_storages_of_device(torch.UntypedStorage.to)
    untyped.UntypedStorage.clone = _clone_storage
    for function in (synchronize, current_stream, set_stream, empty_cache):
        setattr(torch.accelerator, function.__name__, function)
