"""Evaluates the model of a peer on the test set at regular intervals, for the metrics of the peer (`--metrics-eval-every`).

A separate thread evaluates a copy of the parameters, one batch at a time. So the event loop is not blocked, and at the end of the training
the peer waits for one batch at most. If the task's code raises an exception in an evaluation, the peer logs the error and makes no more
evaluations. Training continues. An evaluation takes turns with the training at the peer's one module (training/evaluate.py).
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final

from torch import Tensor

from grapevine.options.config import Config
from grapevine.system.stopping import abandon
from grapevine.training.evaluate import EvaluationResult, Evaluator
from grapevine.training.replica import Replica

log = logging.getLogger("grapevine.evaluation")

#: The maximum fraction of one processor core, and of a peer's training time, that regular evaluations of a model use.
SHARE_OF_A_CORE: Final = 0.1
#: How long an evaluation waits for a copy of the parameters. After that, this evaluation is skipped, and the next one waits twice as long.
SNAPSHOT_SECONDS: Final = 30.0
#: How long a peer waits at the end of the training until the evaluation has finished its batch.
STOP_SECONDS: Final = 2.0


class Evaluation:
    """Periodically evaluates a peer's model during training. Does nothing without `--metrics-eval-every`.

    Args:
        snapshot: Returns the number of finished rounds and a copy [d] of the parameters. Runs on the event loop.
    """

    def __init__(
        self, replica: Replica | None, config: Config, snapshot: Callable[[], Coroutine[Any, Any, tuple[int, Tensor]]]
    ) -> None:
        self._every = config.metrics_eval_every
        self._snapshot, self._snapshot_seconds = snapshot, SNAPSHOT_SECONDS
        self._loop = asyncio.get_running_loop()
        self._evaluator = (
            Evaluator(replica, config.eval_samples, config.batch_size) if replica and self._every else None
        )
        self._stopping = threading.Event()
        self._is_evaluating = self._is_abandoned = False
        self._thread = threading.Thread(target=self._run, name="evaluation", daemon=True)
        self.seconds = (0.0, 0)  # total duration of the evaluations, and their number
        self.newest: tuple[int, EvaluationResult] | None = None  # (number of finished rounds, result)

    def start(self) -> None:
        if self._evaluator is not None:
            self._thread.start()

    def cancel(self) -> None:
        """Stop evaluating. A long `Task.evaluate` is interrupted after STOP_SECONDS."""
        if not self._stopping.is_set() and self._is_evaluating:
            self._loop.call_later(STOP_SECONDS, self._abandon)
        self._stopping.set()

    async def stop(self) -> None:
        """Stop evaluating, and wait briefly for the current evaluation. Idempotent."""
        self._stopping.set()
        if self._thread.is_alive():
            await self._loop.run_in_executor(None, self._thread.join, STOP_SECONDS)
        self._abandon()

    def _abandon(self) -> None:
        if self._thread.is_alive() and self._is_evaluating and not self._is_abandoned:
            self._is_abandoned = True
            abandon(self._thread)

    def current_work(self) -> int | None:
        """Return a number that changes with each batch, or None between evaluations."""
        return self._evaluator.num_batches if self._evaluator is not None and self._is_evaluating else None

    def latest(self) -> dict[str, float]:
        """Return the loss, the accuracy and the task's metrics of the latest evaluation, by name. Empty before the first one."""
        if self.newest is None:
            return {}
        _, result = self.newest
        common = {"loss": result.loss} | ({} if result.accuracy is None else {"accuracy": result.accuracy})
        # the common results come first, and a metric of the task with such a name does not replace them
        return {**common, **result.metrics, **common}

    # on the thread

    def _run(self) -> None:
        assert self._evaluator is not None
        try:
            pause = self._every
            while not self._stopping.wait(pause):
                pause = self._evaluate(self._evaluator)
        except (Exception, SystemExit) as error:  # see `abandon`
            if not self._stopping.is_set():
                self._log_failure(error)

    def _log_failure(self, error: BaseException) -> None:
        log.error("the model is not evaluated any more: %s: %s", type(error).__name__, error)

    def _evaluate(self, evaluator: Evaluator) -> float:
        """Evaluate the current model, and return the seconds to wait before the next evaluation."""
        request = asyncio.run_coroutine_threadsafe(self._snapshot(), self._loop)
        try:
            rounds, model = request.result(self._snapshot_seconds)
        except TimeoutError:
            request.cancel()  # the peer is busy, so try again after the interval
            self._snapshot_seconds *= 2
            return self._every
        began, cpu_began, held = time.monotonic(), time.thread_time(), evaluator.held_seconds
        self._is_evaluating = True
        try:
            self.newest = rounds, evaluator.evaluate(model, self._stopping.is_set)
        finally:
            self._is_evaluating = False
        elapsed = time.monotonic() - began
        self.seconds = self.seconds[0] + elapsed, self.seconds[1] + 1
        return pause_after(elapsed, max(time.thread_time() - cpu_began, evaluator.held_seconds - held), self._every)


def pause_after(seconds: float, busy_seconds: float, every: float) -> float:
    """Return the pause in seconds that keeps evaluations below SHARE_OF_A_CORE.

    Args:
        seconds: Wall time of the last evaluation.
        busy_seconds: Its CPU time, or the time for which it has paused the training if that is longer.
        every: Requested interval between evaluations.
    """
    return max(every - seconds, busy_seconds / SHARE_OF_A_CORE - seconds, 0.0)
