"""Reports a script's device and training progress to the daemon.

Nothing is patched for this. After a step of an optimizer, at most once a second, the module reads the counters of the object that runs the
training: a Trainer of Hugging Face or Lightning, an Engine of Ignite, or else the open bars of tqdm."""

import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from torch.optim.optimizer import Optimizer

from grapevine.scripts.runtime.global_hooks import AFTER_STEP, hooked
from grapevine.scripts.runtime.state.heap import referrers_of
from grapevine.sites.channel.messages import ProgressReport
from grapevine.sites.core.device_names import devices_text
from grapevine.sites.core.optimizers import parameters_of

REPORT_SECONDS: Final = 1.0


def _of_trainer(trainer: Any) -> float:
    return float(trainer.state.global_step / trainer.state.max_steps) if trainer.is_in_train else math.nan


def _of_lightning(trainer: Any) -> float:
    """Return a Lightning trainer's progress. `global_step` counts all optimizers together, so it is comparable only to `max_steps`."""
    if not trainer.training:
        return math.nan
    epochs = trainer.current_epoch + trainer.fit_loop.batch_idx / trainer.num_training_batches
    limits = (epochs, trainer.max_epochs), (trainer.global_step, trainer.max_steps)
    return float(max((done / total for done, total in limits if total and total > 0), default=math.nan))


def _of_ignite(engine: Any) -> float:
    """Return an Ignite engine's progress, ignoring engines that have not started and evaluators that have finished."""
    state = engine.state
    done, total = state.iteration, getattr(state, "max_iters", None) or state.max_epochs * state.epoch_length
    return float(done / total) if 0 < done < total else math.nan


#: For each trainer class: its module, its name, its display name, and a function that returns the completed fraction.
FRAMEWORKS: Final[tuple[tuple[str, str, str, Callable[[Any], float]], ...]] = (
    ("transformers.trainer", "Trainer", "Trainer", _of_trainer),
    ("lightning.pytorch", "Trainer", "Lightning", _of_lightning),
    ("pytorch_lightning", "Trainer", "Lightning", _of_lightning),
    ("ignite.engine", "Engine", "Ignite", _of_ignite),
)


class ProgressReporter:
    """An optimizer step hook that passes progress reports to `send`."""

    def __init__(self, send: Callable[[ProgressReport], object]) -> None:
        self._send = send
        self._pid = os.getpid()
        self._report_at = -math.inf
        self._num_misses = 0  # reports in a row without the progress of a framework
        self._runners: list[tuple[str, Callable[[Any], float], weakref.ref[Any]]] = []

    def after_step(self, optimizer: Optimizer, *_: object) -> None:
        if time.monotonic() < self._report_at or os.getpid() != self._pid:
            return
        self._report_at = time.monotonic() + REPORT_SECONDS
        self._num_misses = 0 if (progress := self._of_framework()) else self._num_misses + 1
        if self._num_misses.bit_count() == 1:  # a heap scan can be slow, so back off exponentially
            self._runners = [(name, read, weakref.ref(each)) for name, read, each in _search()]
            progress = self._of_framework()
        self._send(
            ProgressReport(
                devices_text(parameters_of(optimizer)), *(progress or _checked("tqdm bar", _of_bars) or ("", 0.0))
            )
        )

    def _of_framework(self) -> tuple[str, float] | None:
        return next(filter(None, (_checked(name, read, runner()) for name, read, runner in self._runners)), None)


def _search() -> Iterator[tuple[str, Callable[[Any], float], object]]:
    """Yield the objects of the frameworks that the script has imported."""
    for module, attribute, name, read in FRAMEWORKS:
        if isinstance(base := getattr(sys.modules.get(module), attribute, None), type):
            classes = set(_with_subclasses(base))
            yield from ((name, read, each) for each in referrers_of(*classes) if type(each) in classes)


def running_frameworks() -> list[tuple[str, object]]:
    """Return the objects that run a training now, with their names in FRAMEWORKS."""
    return [(name, each) for name, read, each in _search() if _checked(name, read, each)]


@contextmanager
def counted_steps(path: str) -> Iterator[Callable[[int], None]]:
    """Write the total number of optimizer steps to a file after each step, inside a `with` block.

    Yields:
        A function that writes a given step count, for scripts without an optimizer.
    """
    count, lock = 0, threading.RLock()
    with open(path, "wb", buffering=0) as file:

        def write(steps: int) -> None:
            with lock, suppress(OSError, ValueError):  # the disk may be full, or the file closed
                os.pwrite(file.fileno(), (count or steps).to_bytes(8), 0)

        def after_step(*_: object) -> None:
            nonlocal count
            write(count := count + 1)

        with hooked(AFTER_STEP, after_step):
            yield write


def _with_subclasses(base: type) -> Iterator[type]:
    yield base
    subclasses: list[type] = base.__subclasses__()
    for each in subclasses:
        yield from _with_subclasses(each)


def _checked(name: str, read: Callable[..., float], *runner: object) -> tuple[str, float] | None:
    """Return the name and the fraction, or None if that is unknown. Another version of a framework must not stop the training."""
    with suppress(Exception):
        if 0 <= (fraction := read(*runner)) <= 1:
            return name, fraction
    return None


def _of_bars() -> float:
    """Estimate progress from the tqdm bars that are open during a step. Each subdivides an iteration of the bar opened before it."""
    bars = [bar for bar in list(sys.modules["tqdm"].tqdm._instances) if not bar.disable and bar.n < (bar.total or 0)]
    fraction = 0.0 if bars else math.nan
    for bar in sorted(bars, key=lambda bar: -bar.start_t):
        fraction = (bar.n + fraction) / bar.total
    return min(fraction, 1.0)
