"""Detects that a script handled SIGINT, SIGTERM or SIGHUP.

Many scripts then save their model and exit with 0, which a scheduler or the next command would mistake for completed training.
"""

import os
import signal
from contextlib import AbstractContextManager
from functools import wraps
from types import FrameType
from typing import Any, Final

from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.system.passed_signals import Receipts
from grapevine.sites.channel.messages import FOR_SCRIPT

STOPPING: Final = {getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name)}
#: A second SIGINT within this many seconds counts as a duplicate of the first.
SAME_SIGNAL_SECONDS: Final = 1.0

#: The signals that have reached a handler.
received: Final[set[signal.Signals]] = set()


def noticed_signals(receipts: Receipts | None) -> AbstractContextManager[None]:
    """Record the signals of all handlers that are set inside a `with` block. `receipts` is None in a script's child process."""
    pid, noticed = os.getpid(), {*STOPPING, *FOR_SCRIPT}

    def replace(set_handler: Method) -> Method:
        @wraps(set_handler)
        def new(signalnum: int, handler: Any) -> Any:
            def handle(number: int, frame: FrameType | None) -> Any:
                # Workers inherit this handler, and a later handler may call it.
                if receipts is not None and os.getpid() == pid and signal.getsignal(signalnum) is handle:
                    receipts.record(signalnum)
                if signalnum in STOPPING:
                    received.add(signal.Signals(signalnum))
                return handler(number, frame)

            is_new = callable(handler) and getattr(handler, "__code__", None) is not handle.__code__
            return set_handler(signalnum, handle if signalnum in noticed and is_new else handler)

        return new

    return patched(signal, "signal", replace)
