"""Decides whether a run has diverged or collapsed.

The final model is compared with the untrained one. So the result depends neither on the unit or the sign of the loss, nor on a resume.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from grapevine.system.exit_codes import ExitCode, Fatal

#: A loss has exploded if it exceeds this number, and this multiple of the untrained model's loss in magnitude.
EXPLOSION: Final = 1000.0
#: A loss is worse than another one if it exceeds that by this fraction of its magnitude.
LOSS_TOLERANCE: Final = 0.1
#: A model that keeps this fraction of its accuracy has not collapsed, whatever its loss is.
KEPT_ACCURACY: Final = 0.98
#: A final test loss that exceeds the lowest one by this fraction of its magnitude is a sign of overfitting.
OVERFITTING: Final = 0.02


class Lowest(NamedTuple):
    """The validation with the lowest loss, and the peer that has made it."""

    loss: float
    accuracy: float | None
    round: int
    peer: int
    num_sites: int = 0


def is_worse(loss: float, lowest: float) -> bool:
    """Return whether a loss is clearly higher than `lowest`, or is not finite."""
    return not (math.isfinite(loss) and loss <= lowest + LOSS_TOLERANCE * abs(lowest))


def has_stopped_improving(report: Mapping[str, Any]) -> bool:
    """Return whether the run of a report was stopped early, or its test loss has risen. A higher learning rate does not help then."""
    losses = (each["loss"] for each in report["validations"] if each["counts"] and math.isfinite(each["loss"]))
    lowest, final = min(losses, default=math.inf), report["test_loss"]
    has_risen = final is not None and final > lowest + OVERFITTING * abs(lowest)
    return has_risen or str(report["stop_reason"]).startswith("stopped early")


def has_collapsed(
    lowest: Lowest,
    test: tuple[float, float | None],
    train_loss: Callable[[], float],
    untrained_loss: Callable[[], float],
    untrained_loss_now: Callable[[], float] | None = None,
) -> bool:
    """Return whether a final model has lost more than half of the run's gain. The functions are called only if that is possible.

    Overfitting raises only the test loss, so the training loss must have risen too.

    Args:
        test: The loss and the accuracy of the final model on the test set.
        untrained_loss_now: Like `untrained_loss`, but with the task's current attributes. If that differs, the task has changed its loss
            function, as with a rising KL weight. Then only a model that is no better than the untrained one has collapsed.
    """
    loss, accuracy = test
    is_accurate = bool(lowest.accuracy) and (accuracy or 0.0) >= KEPT_ACCURACY * (lowest.accuracy or 0.0)
    if is_accurate or not is_worse(loss, lowest.loss) or not is_worse(train := train_loss(), lowest.loss):
        return False
    first = untrained_loss()
    middle = (first + lowest.loss) / 2
    if not (math.isfinite(first) and is_worse(first, lowest.loss)) or loss <= middle or train <= middle:
        return False
    now = first if untrained_loss_now is None else untrained_loss_now()
    return math.isclose(now, first, rel_tol=1e-5) or not (train < now or math.isnan(now))


def collapsed(lowest: Lowest, loss: float | None) -> Fatal:
    """Return the error for a collapse. `loss` is that of the final model, if it is comparable."""
    before = f"the loss was {lowest.loss:.3g} in round {lowest.round}" + (
        "" if loss is None else f", and is {loss:.3g} now"
    )
    advice = "check the learning-rate schedule and the data"
    return Fatal(ExitCode.NONFINITE, f"the final model has lost most of what the run had learned: {before}; {advice}")


def is_suspicious(loss: float) -> bool:
    return not -math.inf < loss <= EXPLOSION


def divergence(loss: float, untrained_loss: Callable[[], float]) -> Fatal | None:
    """Return the error for a run that ends with this loss, or None. `untrained_loss` is called only if the loss is suspicious."""
    if not is_suspicious(loss) or not math.isfinite(first := untrained_loss()) or abs(loss) <= EXPLOSION * abs(first):
        return None
    return diverged(f"the loss is {loss:.3g}, and was {first:.3g} before the training")


def diverged(evidence: str) -> Fatal:
    return Fatal(ExitCode.NONFINITE, f"the training has diverged: {evidence}; lower --lr or check the data")
