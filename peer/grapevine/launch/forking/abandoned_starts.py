"""Keep the fork server from printing a traceback if the launcher exits while it requests a process, as after an early Ctrl-C."""

import sys
import traceback
from types import TracebackType


def _print_unless_abandoned(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
    modules = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(frames)}
    if not (kind is EOFError and modules <= {"multiprocessing.forkserver", "multiprocessing.spawn"}):
        sys.__excepthook__(kind, error, frames)


sys.excepthook = _print_unless_abandoned
