"""Makes the validation for the hooks of the last epoch, which may be slow, but must not hang.

It has its own thread. On the math thread, a slow one would count as a hung optimizer, and the other peers would end without this one.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from torch import Tensor

from grapevine.members.health import HangDetector
from grapevine.system.event_loop import IsCancelled, first_of
from grapevine.tasks.validation.evaluation import EvaluationThread
from grapevine.training.evaluate import Cancelled, EvaluationResult, Evaluator
from grapevine.training.task import TaskError, explained

#: It hangs if it makes no progress for this long, and for this many times the duration of an earlier one.
HUNG_SECONDS, HUNG_FACTOR = 600.0, 3.0
CHECK_SECONDS: Final = 0.5


async def validate_last(
    snapshot: Callable[[], Awaitable[tuple[int, Tensor]]],
    timeout: float,
    usual_seconds: float,
    evaluator: Evaluator,
    cancelled: IsCancelled,
) -> EvaluationResult:
    """Evaluate the model of `snapshot`. Raises TaskError and Cancelled.

    Args:
        timeout: The value of `--round-timeout`.
        usual_seconds: How long the earlier validations took.
    """
    seconds = max(HUNG_SECONDS, timeout, HUNG_FACTOR * usual_seconds)
    model, thread, progress = (await snapshot())[1], EvaluationThread(), 0

    def evaluate(is_cancelled: IsCancelled) -> EvaluationResult:
        def check() -> bool:  # called after each batch, and before each layer in `Task.evaluate`
            nonlocal progress
            progress += 1
            return is_cancelled()

        with explained("the task failed in a validation"):
            return evaluator.evaluate(model, check, may_interrupt=True)

    async def watch() -> EvaluationResult:
        detector, awake = HangDetector(seconds), 0.0
        while not detector.check(progress, awake):
            await asyncio.sleep(CHECK_SECONDS)
            awake += CHECK_SECONDS  # excludes the time for which the process was suspended
            if cancelled():
                raise Cancelled
        what = f"its last validation has made no progress for {seconds:.0f} s"
        raise TaskError(f"{what}; check evaluate() and the test set, or raise --round-timeout")

    try:
        return await first_of(thread.run(evaluate), watch())
    finally:
        await thread.stop()
