"""Notices that a script has handled SIGINT, SIGTERM or SIGHUP. Many then save their model and exit with 0, which a scheduler or the next
command would take for the end of the training."""

from __future__ import annotations

import signal
from contextlib import AbstractContextManager
from functools import wraps
from types import FrameType
from typing import Any, Final

from grapevine.script.patching import Method, patched

STOPPING: Final = {getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name)}

#: The signals that have reached a handler.
received: Final[set[signal.Signals]] = set()


def noticed_signals() -> AbstractContextManager[None]:
    """Record the signals of all handlers that are set inside a `with` block."""

    def replace(set_handler: Method) -> Method:
        @wraps(set_handler)
        def new(signalnum: int, handler: Any) -> Any:
            def handle(number: int, frame: FrameType | None) -> Any:
                received.add(signal.Signals(number))
                return handler(number, frame)

            is_new = callable(handler) and getattr(handler, "__code__", None) is not handle.__code__
            return set_handler(signalnum, handle if signalnum in STOPPING and is_new else handler)

        return new

    return patched(signal, "signal", replace)
