"""Holds Ctrl-C and SIGTERM until the end of a step, where a site can write its checkpoint and leave the run in order."""

import os
import signal
import threading
import time
from contextlib import suppress
from types import FrameType
from typing import Any, Final

from grapevine.options.request import CHECKPOINT_AT_STOP_SECONDS
from grapevine.system.own_process import print_notice

DEFAULTS: Final[dict[int, Any]] = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: signal.SIG_DFL}
#: A launcher forwards the Ctrl-C of the terminal. Within this many seconds, that is not a second one.
SAME_SIGNAL_SECONDS: Final = 1.0


class StopSignals:
    """Handles only signals that have their default handler, and gives that back in `close`.

    A signal takes effect at once if it is a second Ctrl-C, or if no step ends within CHECKPOINT_AT_STOP_SECONDS.

    Attributes:
        held: The signal that waits for the end of the step, or 0.
    """

    def __init__(self) -> None:
        self.held, self._held_at, self._pid = 0, 0.0, os.getpid()
        self._timer: threading.Timer | None = None
        self._is_holding = False

    def activate(self) -> None:
        self._is_holding = os.name == "posix" and threading.current_thread() is threading.main_thread()
        for sign, default in DEFAULTS.items() if self._is_holding else ():
            if signal.getsignal(sign) is default:
                signal.signal(sign, self._hold)

    def begin_leaving(self, sign: int) -> None:
        """Hold a signal of rank 0 until `close`."""
        self.held, self._held_at = sign, self._held_at or time.monotonic()

    def stop_holding(self) -> None:
        """Hold no new signal, because no step follows. One that is held waits for `close`, however long the checkpoint takes."""
        self._is_holding = bool(self.held)
        if self._timer is not None:
            self._timer.cancel()

    def close(self) -> None:
        """Restore the handlers, and deliver the held signal. That raises KeyboardInterrupt, or ends the process."""
        held, self.held, self._is_holding = self.held, 0, False
        if self._timer is not None:
            self._timer.cancel()
        for sign, default in DEFAULTS.items():
            if signal.getsignal(sign) == self._hold:
                with suppress(ValueError):  # in another thread. `_hold` then passes the signal on
                    signal.signal(sign, default)
        if held:
            signal.raise_signal(held)
            if signal.getsignal(held) is signal.SIG_DFL:  # the first process of a container survives that
                raise SystemExit(128 + held)

    def _hold(self, sign: int, frame: FrameType | None) -> None:
        is_second = self.held and sign == signal.SIGINT and time.monotonic() >= self._held_at + SAME_SIGNAL_SECONDS
        if is_second or not self._is_holding or os.getpid() != self._pid:
            self.held = sign
            self.close()
        elif not self.held:
            self.held, self._held_at = sign, time.monotonic()
            self._timer = threading.Timer(CHECKPOINT_AT_STOP_SECONDS, self._give_up, [sign])
            self._timer.daemon = True
            self._timer.start()
            with suppress(OSError, RuntimeError):  # the terminal is gone, or the signal has interrupted other output
                hint = "; press Ctrl-C again to stop at once" * (sign == signal.SIGINT)
                print_notice(f"{signal.Signals(sign).name}: leaving the run after this step{hint}")

    def _give_up(self, sign: int) -> None:
        self._is_holding = False
        signal.pthread_kill(threading.main_thread().ident or 0, sign)
