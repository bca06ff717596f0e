"""Selects accelerators and uses their random generators, in the same way for all backends of torch."""

import threading
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import cache
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.system.exit_codes import ConfigError
from grapevine.system.torch_internals import custom_backend_name, default_device

CPU: Final = torch.device("cpu")
#: Larger vectors are not pinned, because torch rounds a pinned allocation up to a power of two.
MAX_PINNED_BYTES: Final = 1 << 27
_task_default: torch.device | None = None


def num_devices(kind: str) -> int:
    """Return how many devices of this type torch finds. `is_available` would initialize CUDA, and then no forked process could use it."""
    return getattr(getattr(torch, kind, None), "device_count", int)()


def accelerator_type() -> str:
    """Return the type of this host's accelerators, or "" if torch finds none."""
    return next(filter(num_devices, ("cuda", "xpu", "mps", custom_backend_name())), "")


def device_of_peer(name: str, peer: int) -> torch.device:
    """Return the device that `--device` means for a peer. Raises ConfigError if torch does not find it."""
    if name == "auto":
        name = accelerator_type() or "cpu"
    if name == "cpu":
        return torch.device(name)
    kind, _, index = name.partition(":")
    if not (count := num_devices(kind)):
        raise ConfigError(
            f"--device: torch {torch.__version__} finds no {kind.upper()} device here; use cpu, or a host with a GPU and a matching "
            "torch build"
        )
    if index and int(index) >= count:
        raise ConfigError(f"--device: there is no {name}; the last device here is {kind}:{count - 1}")
    return torch.device(kind, int(index) if index else peer % count)


def use_cores(count: int) -> None:
    """Let the operators of this thread use several cores. Other threads keep their setting."""
    default = torch.get_num_threads()
    torch.set_num_threads(count)
    # That call has also changed the default of threads that have not used torch yet.
    (reset := threading.Thread(target=torch.set_num_threads, args=(default,))).start()
    reset.join()


def is_accelerator(device: torch.device) -> bool:
    return device.type not in ("cpu", "meta")


@cache
def is_supported(kind: str) -> bool:
    """Return whether work on this type of device can be sharded. Its backend must compute eagerly, and have the functions used here."""
    if kind in ("cpu", "meta"):
        return True
    needed = "manual_seed", "get_rng_state", "set_rng_state", "synchronize"
    return kind not in ("xla", "lazy") and all(hasattr(getattr(torch, kind, None), name) for name in needed)


def accelerators_of(tensors: Iterable[Tensor]) -> list[torch.device]:
    """Return the accelerators that contain these tensors, in the order of their first tensors."""
    return [*filter(is_accelerator, dict.fromkeys(each.device for each in tensors))]


def share_default_device() -> None:
    """Remember an accelerator that a task has made the default device. torch applies that to one thread, but a peer has several."""
    global _task_default
    if is_accelerator(device := default_device()):
        _task_default = device


def as_task_default(device: torch.device) -> AbstractContextManager[object]:
    """Return a context in which this is the default device. It has no effect unless the task has set one."""
    is_needless = _task_default is None or default_device() == device
    return nullcontext() if is_needless else device


def selected(device: torch.device) -> AbstractContextManager[object]:
    """Return a context in which a type of device without an index, such as "cuda", means this device.

    It also has the default device of the task, with the index of this device if their types are equal.
    """
    select = getattr(torch.get_device_module(device.type), "device", None) if is_accelerator(device) else None
    index = nullcontext() if select is None or device.index is None else select(device)  # mps has only one device
    return index if _task_default is None else _with_default(index, device, _task_default)


@contextmanager
def _with_default(index: AbstractContextManager[object], device: torch.device, default: torch.device) -> Iterator[None]:
    wanted = device if device.type == default.type and default.index is not None else default
    with index, as_task_default(wanted):
        yield


def seed_accelerator(device: torch.device, seed: int) -> None:
    """Seed the generator of one accelerator, and no other."""
    with selected(device):
        torch.get_device_module(device.type).manual_seed(seed)


def generator_state(device: torch.device) -> Tensor:
    """Return the state of an accelerator's generator, on the CPU."""
    state: Tensor = torch.get_device_module(device.type).get_rng_state(device)
    return state


def restore_generator(device: torch.device, state: Tensor) -> None:
    torch.get_device_module(device.type).set_rng_state(state, device)


def synchronize(device: torch.device) -> None:
    """Wait until a device has done all its work."""
    if is_accelerator(device):
        torch.get_device_module(device).synchronize(*(() if device.type == "mps" else (device,)))


def has_streams(device: torch.device) -> bool:
    """Return whether a device can copy while it computes. The streams of MPS have another interface, and can't record events."""
    backend = getattr(torch, device.type, None)
    return has_pinned_memory(device) and all(hasattr(backend, name) for name in ("Stream", "Event", "current_stream"))


def is_single_threaded(device: torch.device) -> bool:
    """Return whether only one thread at a time may use a device. That is the thread with `FlatModel.lock`."""
    return is_accelerator(device) and not has_streams(device)


def has_pinned_memory(device: torch.device) -> bool:
    """Return whether the device supports non-blocking copies through pinned memory. MPS does not."""
    return device.type not in ("cpu", "mps")


def host_vector(length: int, device: torch.device) -> Tensor:
    """Return an empty float32 vector on the host, for copies from and to a device."""
    is_pinned = has_streams(device) and 4 * length <= MAX_PINNED_BYTES
    return torch.empty(length, dtype=torch.float32, device=CPU, pin_memory=is_pinned)


def free_bytes(device: torch.device) -> int:
    """Return the memory of an accelerator that this process can still allocate, or 0 if its backend does not tell."""
    backend, free = torch.get_device_module(device), 0
    with suppress(AttributeError, RuntimeError):
        free = int(backend.mem_get_info(device)[0])
        free += backend.memory_reserved(device) - backend.memory_allocated(device)  # torch's cache
    return free


def current_stream(device: torch.device) -> Any:
    """Return this thread's stream, or None on a device without streams."""
    return torch.get_device_module(device).current_stream(device) if has_streams(device) else None


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an allocation has failed. Only some backends raise a specific exception."""
    phrases = "out of memory", "can't allocate memory", "ALLOC_FAILED"
    has_phrase = isinstance(error, RuntimeError) and any(phrase in str(error) for phrase in phrases)
    return has_phrase or isinstance(error, torch.OutOfMemoryError | MemoryError)


class SideStream:
    """A context whose operations do not queue behind those of the trainer. They are finished when it ends.

    It has no effect on a device without streams. Only one thread may be inside at a time.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._backend: Any = torch.get_device_module(device) if has_streams(device) else None
        self._stream = self._backend and self._backend.Stream(device, priority=-1)  # the higher one
        self._ready: Any = None
        self._exit = ExitStack()

    def record_input(self) -> None:
        """Make the next context wait for the operations that this thread has queued so far."""
        if self._stream is not None:
            self._ready = current_stream(self._device).record_event()

    def __enter__(self) -> None:
        if self._stream is not None:
            if self._ready is not None:
                self._stream.wait_event(self._ready)
            self._exit.enter_context(selected(self._device))  # otherwise a new thread initializes the first GPU too
            self._exit.enter_context(self._backend.stream(self._stream))
            self._exit.callback(self._stream.synchronize)

    def __exit__(self, *error: object) -> None:
        self._exit.close()


class ModelLock:
    """The lock of a peer's model. On an accelerator, its holder works on a `SideStream`, so a straggler mixes during a long pass.

    Attributes:
        mutex: The lock without the stream.
    """

    def __init__(self, device: torch.device) -> None:
        self.mutex = threading.Lock()
        self._stream = SideStream(device)

    def __enter__(self) -> None:
        self.mutex.acquire()
        try:
            self._stream.__enter__()
        except BaseException:
            self.mutex.release()
            raise

    def __exit__(self, *error: object) -> None:
        try:
            self._stream.__exit__(*error)
        finally:
            self.mutex.release()
