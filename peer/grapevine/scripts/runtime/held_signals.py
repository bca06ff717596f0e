"""Delays a signal that stops a script until the daemon has written a checkpoint.

An engine can save its state only at a step. So the training continues, while a thread asks the daemon for the checkpoint. After the answer
or CHECKPOINT_AT_STOP_SECONDS, the script gets the signal as it would under `python`. The script sees only its own handlers.

With long steps or a large state, the daemon sends a later deadline. It does not delay a handler of the script, because a scheduler may kill
the process before then.
"""

import os
import signal
import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from time import sleep
from types import FrameType
from typing import Any, Final

from grapevine.options.request import CHECKPOINT_AT_STOP_SECONDS
from grapevine.scripts.runtime import local_time
from grapevine.scripts.runtime.global_hooks import IN_FORKED_CHILD, hooked
from grapevine.scripts.runtime.loader.worker_shield import WorkerShield
from grapevine.scripts.runtime.patching import Method, patched, unpatched
from grapevine.scripts.runtime.stop_signals import SAME_SIGNAL_SECONDS, STOPPING
from grapevine.scripts.system.passed_signals import Receipts
from grapevine.sites.channel.messages import FOR_SCRIPT, STOP_REQUEST
from grapevine.sites.core.daemon_connection import ClusterError, connect
from grapevine.system.own_process import print_notice, print_warning

#: A scheduler's warnings stop a script that has no handler for them.
SIGNALS: Final = STOPPING | {each for each in FOR_SCRIPT if each.name != "SIGURG"}
#: How long the main thread has to deliver a signal. Native code can keep it from running any handler.
DELIVERY_SECONDS: Final = 2.0


class HeldSignals:
    """Holds the first stop of a script, between `activate` and `close`.

    Args:
        address: The daemon's address and key.
        can_save: Returns whether the script has a state that is worth a checkpoint. Any thread may call it.

    Attributes:
        receipts: Records a Ctrl-C from the terminal. Otherwise the launcher would forward it, which looks like a second one.
    """

    def __init__(self, address: str, can_save: Callable[[], bool]) -> None:
        self._address, self._can_save = address, can_save
        self._handlers: dict[int, Any] = {}  # the script's, for each intercepted signal
        self._held: dict[int, float] = {}  # when each signal arrived
        self._is_due = False
        self.receipts: Receipts | None = None
        self._patches, self._shield, self._pid = ExitStack(), WorkerShield(SIGNALS), os.getpid()

    def activate(self) -> None:
        if os.name == "nt" or threading.current_thread() is not threading.main_thread():
            return
        reader, self._waker = socket.socketpair()
        self._patches.enter_context(self._waker).setblocking(False)
        # With this, Python wakes the thread even while the main thread runs native code.
        if (other := signal.set_wakeup_fd(self._waker.fileno(), warn_on_full_buffer=False)) != -1:
            signal.set_wakeup_fd(other)
        self._patches.callback(self._restore)
        for sign in SIGNALS:
            self._intercept(sign)
        self._patches.enter_context(patched(signal, "signal", self._setting))
        self._patches.enter_context(patched(signal, "getsignal", self._getting))
        self._patches.enter_context(self._shield.active())
        self._patches.enter_context(hooked(IN_FORKED_CHILD, self._patches.close))
        threading.Thread(target=self._watch, args=(reader,), name="stop signals", daemon=True).start()

    def close(self) -> None:
        """Give the signals back to the script, and deliver the held ones. Their handlers can raise any exception."""
        if os.getpid() != self._pid or threading.current_thread() is not threading.main_thread():
            return
        self._patches.close()
        self._restore_handlers()  # another signal may have interrupted an earlier call
        held, self._held = self._held, {}
        for sign in held:
            if signal.getsignal(sign) is signal.SIG_DFL:
                self._shield.end_workers()
            signal.raise_signal(sign)

    # the handlers

    def _intercept(self, sign: int) -> None:
        handler = unpatched(signal, "getsignal")(sign)
        if handler is signal.SIG_DFL or (callable(handler) and sign in STOPPING):
            self._handlers[sign] = handler
            unpatched(signal, "signal")(sign, self._hold)
        else:
            self._handlers.pop(sign, None)

    def _restore_handlers(self) -> None:
        for sign, handler in [*self._handlers.items()]:
            unpatched(signal, "signal")(sign, handler)
        self._handlers.clear()

    def _restore(self) -> None:
        self._restore_handlers()
        if (other := signal.set_wakeup_fd(-1)) != self._waker.fileno():
            signal.set_wakeup_fd(other)

    def _setting(self, set_handler: Method) -> Method:
        def new(signalnum: int, handler: Any) -> Any:
            before = self._handlers.get(signalnum, set_handler(signalnum, handler))
            if signalnum in SIGNALS:
                self._intercept(signalnum)
            return before

        return new

    def _getting(self, get_handler: Method) -> Method:
        return lambda signalnum: self._handlers.get(signalnum, get_handler(signalnum))

    def _hold(self, sign: int, frame: FrameType | None) -> None:
        now = local_time.monotonic()
        is_repeated = now - self._held.setdefault(sign, now) >= SAME_SIGNAL_SECONDS
        if self._is_due or (is_repeated and sign == signal.SIGINT) or not self._can_save():
            self.close()
        else:
            if sign == signal.SIGINT and self.receipts is not None:
                self.receipts.record(sign)
            with suppress(OSError):  # an event loop of the script may have replaced the wakeup descriptor
                self._waker.send(bytes([sign]))

    # the thread

    def _watch(self, reader: socket.socket) -> None:
        with reader:
            while (data := reader.recv(1)) and data[0] not in self._handlers:
                pass
            if not data:
                return
            sign = signal.Signals(data[0])
            if self._can_save():
                with suppress(OSError):  # the terminal may be gone
                    hint = "; press Ctrl-C again to skip it" * (sign is signal.SIGINT)
                    print_notice(f"{sign.name}: stopping after a checkpoint{hint}")
                with suppress(OSError, ClusterError):
                    self._wait_for_checkpoint(sign)
            self._is_due = True
            # Until then, the main thread has yet to run `_hold`, which now delivers at once.
            if sign in self._held and sign in self._handlers:
                signal.pthread_kill(threading.main_thread().ident or 0, sign)
            sleep(DELIVERY_SECONDS)
            if self._handlers.get(sign) is signal.SIG_DFL:
                os._exit(128 + sign)

    def _wait_for_checkpoint(self, sign: int) -> None:
        with (
            connect(self._address, STOP_REQUEST) as request,
            suppress(EOFError),
        ):  # the daemon closes it when it has saved
            seconds = CHECKPOINT_AT_STOP_SECONDS
            while request.poll(seconds):
                later = float(request.recv_bytes())
                if self._handlers.get(sign) in (signal.SIG_DFL, signal.default_int_handler):
                    seconds = later
            if self._handlers:
                print_warning(
                    f"the checkpoint was not ready within {seconds:.0f} s; a restart uses the last complete one"
                )
