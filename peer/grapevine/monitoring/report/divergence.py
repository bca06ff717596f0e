"""Decides whether a run has diverged.

The final model is compared with the untrained one. So the result depends neither on the unit or the sign of the loss, nor on a resume.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from grapevine.system.exit_codes import ExitCode, Fatal

#: A loss has exploded if it exceeds this number, and this multiple of the untrained model's loss in magnitude.
EXPLOSION: Final = 1000.0


def is_suspicious(loss: float) -> bool:
    return not -math.inf < loss <= EXPLOSION


def divergence(loss: float, untrained_loss: Callable[[], float]) -> Fatal | None:
    """Return the error for a run that ends with this loss, or None. `untrained_loss` is called only if the loss is suspicious."""
    if not is_suspicious(loss) or not math.isfinite(first := untrained_loss()) or abs(loss) <= EXPLOSION * abs(first):
        return None
    return diverged(f"the loss is {loss:.3g}, and was {first:.3g} before the training")


def diverged(evidence: str) -> Fatal:
    return Fatal(ExitCode.NONFINITE, f"the training has diverged: {evidence}; lower --lr or check the data")
