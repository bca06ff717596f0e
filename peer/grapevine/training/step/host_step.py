"""Moves an optimizer's state and its steps from an accelerator to the host if the memory runs out. No step is lost.

An arbitrary optimizer can fail after it has changed some parameters. So its tensors are backed up on the host until a step has
succeeded with its complete state, and whenever the device has less free memory than then. The built-in optimizers need no backup, because
they allocate all memory before they change a value. Nor does a task's step hook, in which only the failed operator is repeated.
"""

import logging
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Final

from rich import filesize
from torch import Tensor

from grapevine.system.logs import event
from grapevine.training.devices import CPU, free_bytes, is_out_of_memory
from grapevine.training.model.references import tensors_in
from grapevine.training.model.rollback import Rollback, storage_of
from grapevine.training.step.optimizer_forms import groups_of
from grapevine.training.task import Optimizer
from grapevine.training.torch_internals import TorchDispatchMode

log = logging.getLogger("grapevine.peer")

#: A step is assumed to need at most this many vectors of temporary memory.
AMPLE_VECTORS: Final = 8
#: Smaller changes of the free memory, as a fraction of a vector, cause no backup.
TOLERANCE: Final = 1 / 16


class HostFallback:
    """Runs the steps of optimizers whose parameters are views of a vector [d] on an accelerator. They move to the host together.

    Args:
        others: Objects that the optimizers may refer to, but whose tensors are not their state.

    Attributes:
        is_on_host: Whether the state and the steps have moved to the host. They stay there.
    """

    def __init__(self, vector: Tensor, others: Collection[object], *, is_builtin: bool) -> None:
        self.is_on_host = False
        self._vector, self._others, self._is_builtin = vector, others, is_builtin
        self._enough_bytes = math.inf  # of free memory, for a step without a backup

    def step(self, optimizers: Sequence[Optimizer], step: Callable[[], object]) -> None:
        """Call `step`, which steps all optimizers, on the device if possible."""
        if self.is_on_host or not self._try_on_device(optimizers, step):
            self.move_to_host(optimizers)
            with self.placed(optimizers):
                step()

    def _try_on_device(self, optimizers: Sequence[Optimizer], step: Callable[[], object]) -> bool:
        """Return False, with all optimizers and parameters unchanged, if the step can't run on the device."""
        device, size = self._vector.device, self._vector.nbytes
        free = math.inf if self._is_builtin else free_bytes(device)
        needs_backup = free < self._enough_bytes
        restore = self._back_up(optimizers) if needs_backup else None
        try:
            step()
        except (RuntimeError, TypeError) as error:
            is_for_cpu = "device" in str(error) and self._enough_bytes == math.inf  # it creates its state on the host
            if restore is not None and (is_out_of_memory(error) or is_for_cpu):
                restore()
            elif self._is_builtin and is_out_of_memory(error):
                _drop_incomplete_state(optimizers)
            else:
                raise
            return False
        # If the state has grown, the next step can have a higher peak.
        if needs_backup and (left := free_bytes(device)) >= min(free - TOLERANCE * size, AMPLE_VECTORS * size):
            self._enough_bytes = min(free, left, AMPLE_VECTORS * size) - TOLERANCE * size
        return True

    def making_room(self, optimizers: Sequence[Optimizer]) -> AbstractContextManager[object]:
        """Return a context in which an operator that runs out of memory moves the optimizer to the host, and is repeated."""
        if self.is_on_host or not 0 < free_bytes(self._vector.device) < AMPLE_VECTORS * self._vector.nbytes:
            return nullcontext()
        return _Retry(partial(self.move_to_host, optimizers))

    def _back_up(self, optimizers: Sequence[Optimizer]) -> Callable[[], None]:
        """Copy all that a step may change to the host. Return a function that restores it."""
        gradients = [(param, param.grad) for param in _parameters(optimizers)]
        tensors = [*self._state(optimizers), *(each for pair in gradients for each in pair if each is not None)]
        copies = [(each.data, each.detach().to(CPU, copy=True)) for each in tensors]
        rollback = Rollback(optimizers, shared={*map(storage_of, tensors)})

        def restore() -> None:
            rollback.restore()
            for place, values in copies:
                place.copy_(values)
            for param, gradient in gradients:
                param.grad = gradient

        return restore

    def _state(self, optimizers: Sequence[Optimizer]) -> list[Tensor]:
        tensors = tensors_in(optimizers, without=[*self._others, *_parameters(optimizers)])
        return [each for each in tensors if storage_of(each) not in (0, storage_of(self._vector))]

    def move_to_host(self, optimizers: Sequence[Optimizer]) -> bool:
        """Free the optimizer's memory on the device. Return False if that has happened before."""
        if self.is_on_host:
            return False
        self.is_on_host = True
        self._move_state(optimizers)
        log.warning(
            "the optimizer can't run on %s, usually for lack of memory, so it continues on the host. Each step now copies %s "
            "between them, and runs on the CPU, which takes some seconds per billion parameters; to avoid this, use activation "
            "checkpointing, or an optimizer with less state",
            *(self._vector.device, filesize.decimal(3 * self._vector.nbytes)),
            extra=event("optimizer-on-host", bytes=3 * self._vector.nbytes),
        )
        return True

    def _move_state(self, optimizers: Sequence[Optimizer]) -> None:
        for each in self._state(optimizers):
            if not each.is_cpu:
                each.data = each.data.to(CPU)

    @contextmanager
    def placed(self, optimizers: Sequence[Optimizer]) -> Iterator[None]:
        """Put the parameters and their gradients beside the state inside a `with` block, and keep the parameters' changes."""
        places = [(param, param.data, param.grad) for param in _parameters(optimizers)] if self.is_on_host else []
        try:
            if places:
                self._move_state(optimizers)  # the end of an evaluation may have restored it
            for param, place, gradient in places:
                param.grad, param.data = None, place.to(CPU)
                param.grad = None if gradient is None else gradient.to(CPU)
            yield
            for param, place, _ in places:
                place.copy_(param.data)
        finally:
            for param, place, gradient in places:
                param.grad, param.data = None, place
                param.grad = gradient


class _Retry(TorchDispatchMode):
    """Repeats an operator that has run out of memory, if a function can make room for it."""

    supports_higher_order_operators = True

    def __init__(self, make_room: Callable[[], bool]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._make_room = make_room

    def _dispatch(self, operator: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        try:
            return operator(*args, **options or {})
        except RuntimeError as error:
            if not (is_out_of_memory(error) and self._make_room()):
                raise
        return operator(*args, **options or {})


# torch would wrap a method with this name in a function that imports the compiler, which takes seconds.
_Retry.__torch_dispatch__ = _Retry._dispatch  # type: ignore[method-assign,assignment]


def _parameters(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    """Return the parameters that a step can change."""
    return [param for group in groups_of(optimizers) for param in group["params"] if param.requires_grad]


def _drop_incomplete_state(optimizers: Sequence[Optimizer]) -> None:
    """Remove what Adam has begun to allocate for the first step of a parameter."""
    for optimizer in optimizers:
        for param, state in [*optimizer.state.items()]:
            if not state.get("step", 1):
                del optimizer.state[param]
