"""Finds the calls of `step` around the current one, so that a site can wait until all optimizer wrappers have returned."""

import inspect
import sys
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Final

from torch.optim import Optimizer

#: The code of the function with which torch runs the hooks around each `step`.
_HOOKED_STEP: Final = Optimizer.profile_hook_step(print).__code__
#: The wrappers of these packages leave the weights to the optimizer inside.
KNOWN_WRAPPERS: Final = ("accelerate.", "lightning", "opacus.", "pytorch_lightning.", "torch.")


def is_nested_step() -> bool:
    """Return whether the current step runs inside that of another `Optimizer`. A counter would be wrong after an exception."""
    return sum(frame.f_code is _HOOKED_STEP for frame, _ in traceback.walk_stack(sys._getframe())) > 1


def wrapper_frame() -> FrameType | None:
    """Return the outermost running `step()` of a wrapper for which torch runs no hooks, usually because it is not an `Optimizer`."""
    found = None
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code.co_name != "step" or frame.f_globals.get("__name__", "").startswith(KNOWN_WRAPPERS):
            continue
        arguments = inspect.getargvalues(frame)
        owner = arguments.locals.get(arguments.args[0]) if arguments.args else None
        has_optimizer = any(isinstance(each, Optimizer) for each in getattr(owner, "__dict__", {}).values())
        # The `step(batch)` of a trainer class is not a wrapper.
        if has_optimizer and (hasattr(owner, "zero_grad") or arguments.args[1:] in ([], ["closure"])):
            found = frame
    return found


def call_on_return(frame: FrameType, callback: Callable[[], object]) -> None:
    """Call a function when a running frame returns. This stops a profiler that is not written in Python."""
    previous = sys.getprofile()

    def profile(current: FrameType, event: str, _: object) -> None:
        if current is frame and event == "return":
            sys.setprofile(previous if callable(previous) else None)
            callback()

    sys.setprofile(profile)
