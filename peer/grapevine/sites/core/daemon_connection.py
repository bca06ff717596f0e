"""The connection between a training loop and its daemon. It also prints the daemon's notices, such as membership changes."""

import math
import time
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Final

from torch import Tensor

from grapevine.channel.events import ClusterJoined, ClusterStarted, PageServed, emit
from grapevine.channel.shared_memory import make_file, remove_file
from grapevine.sites.channel.connection import ENCODING, Message, open_connection, receive, send
from grapevine.sites.channel.gossip import FrozenWeightsFile
from grapevine.sites.channel.messages import (
    DaemonFailed,
    Finish,
    Joined,
    LeftCluster,
    PeerCountChanged,
    RegisterLoop,
    SaveState,
    StartAgain,
)
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice

#: Grapevine prints a notice if no peer answers within this many seconds.
SILENT_SECONDS: Final = 30.0
#: The interval of `DaemonConnection.on_wait`, in seconds.
WAIT_SECONDS: Final = 0.25
DEPARTURES: Final = {"": "", "ended": "a peer left; ", "lost": "a peer is lost; "}
#: Whether `grapevine run` started this process. scripts/script_process.py sets it.
is_launched = False


class ClusterError(Exception):
    """Raised when a training loop can't join its cluster, or can't stay in it.

    Args:
        sentence: The error message, which `str(error)` returns.
        code: The value of the attribute `code`.

    Attributes:
        code: The exit code for a program that can't continue without the cluster. See docs/reference/exit-codes.md.

    Example:
        ```python
        try:
            grapevine.join(model, optimizer, "127.0.0.1:7000", preset="moon")
        except grapevine.ClusterError as error:
            print(f"can't join (exit code {error.code}): {error}")
        ```
    """

    def __init__(self, sentence: str, code: int = 1) -> None:
        super().__init__(sentence)
        self.code = code


class ModelRefused(ClusterError):
    """The run or its checkpoint has other tensors than the model vector of this loop."""


class Outdated(ClusterError):
    """The daemon has left its run for the newer state of another site. The loop must send its model, and join again."""


class DaemonConnection:
    """Exchanges control messages with the daemon of this training loop.

    The first method that needs the cluster waits until the daemon has joined it, and raises ClusterError if that fails.

    Attributes:
        on_lost: Called with the reason if the daemon exits.
        on_wait: Called regularly while the loop waits for a message, if it is set.
        can_go_on: Whether the loop continues alone if the daemon fails.
        waited: The seconds that the loop has spent in `has_message` and `pause`.
    """

    _encoding = ENCODING

    def __init__(self, connection: Connection) -> None:
        self.is_open, self.can_go_on, self.num_others = True, False, 0
        self._connection, self.waited = connection, 0.0
        self.on_lost: Callable[[str], object] = lambda reason: None
        self.on_frozen: Callable[[FrozenWeightsFile], object] = lambda message: None
        self.on_wait: Callable[[], object] | None = None
        self._joined: Joined | ClusterError | None = None

    def join(self) -> Joined:
        """Wait until the daemon has joined the cluster. Raises ClusterError."""
        try:
            self._joined = self._joined or self._join()
        except Outdated:
            raise  # the next call waits for the new peer
        except ClusterError as error:
            self._joined = error
        if isinstance(self._joined, ClusterError):
            raise self._joined
        return self._joined

    def _join(self) -> Joined:
        if not self.has_message(SILENT_SECONDS):
            print_notice("no answer yet; trying again")
        joined = self.receive()
        if not isinstance(joined, Joined):
            raise ClusterError("the Grapevine daemon of this loop ended before it joined the cluster")
        self.num_others = joined.num_others
        if self.num_others:
            emit(ClusterJoined(joined.peer, self.num_others))
        else:
            emit(ClusterStarted(joined.peer, joined.entry or joined.address, joined.address.startswith("127.")))
        if joined.page:
            emit(PageServed(joined.page))
        return joined

    def close(self) -> None:
        self.is_open = False
        self._connection.close()

    def finish(self, save: Callable[[], object]) -> LeftCluster:
        """Report that training is complete, and wait until the daemon leaves the cluster.

        Args:
            save: Sends the final state. It is called if other peers need that state.
        """
        if self._joined is None:  # the loop has made no step
            return LeftCluster()
        self.send(Finish())
        with suppress(EOFError, OSError, ValueError):
            while not isinstance(message := self._next(), LeftCluster):
                if isinstance(message, SaveState):
                    save()
                elif isinstance(message, FrozenWeightsFile):
                    self.on_frozen(message)
            return message
        return LeftCluster()

    def send(self, message: Message) -> None:
        if self.is_open:
            with suppress(OSError, ValueError):  # `receive` notices that the daemon has ended
                send(self._connection, message, self._encoding)

    def send_frozen(self, request: FrozenWeightsFile, packed: Tensor) -> None:
        self.send(request._replace(path=write_packed(packed, "another peer can't join yet")))

    def has_message(self, seconds: float) -> bool:
        since = time.monotonic()
        try:
            while self.on_wait is not None and (left := seconds - (time.monotonic() - since)) > 0:
                self.on_wait()
                if self._connection.poll(min(left, WAIT_SECONDS)):
                    return True
            return self._connection.poll(seconds if self.on_wait is None else 0)
        finally:
            self.waited += time.monotonic() - since

    def pause(self, seconds: float, unless: Callable[[], object]) -> None:
        """Wait for another site. Messages stay unread."""
        since = time.monotonic()
        while (left := seconds - (time.monotonic() - since)) > 0 and not unless():
            if self.on_wait is not None:
                self.on_wait()
            time.sleep(min(left, WAIT_SECONDS))
        self.waited += time.monotonic() - since

    def receive(self, *, waits: bool = True) -> Message | None:
        """Handle notices, and return the next other message. Return None if the connection is lost. Raises ClusterError."""
        while self.is_open and (waits or self.has_message(0)):
            try:
                message = self._next()
            except EOFError, OSError, ValueError:
                self.lose("the Grapevine daemon of this loop exited")
                return None
            match message:
                case DaemonFailed(text, code, is_refusal, has_other_model):
                    if is_refusal or not self.can_go_on:
                        raise (ModelRefused if has_other_model else ClusterError)(text, code)
                    self.lose(text)
                case StartAgain(reason):
                    self._joined = None
                    raise Outdated(reason, ExitCode.INCOMPLETE)
                case FrozenWeightsFile():
                    self.on_frozen(message)
                case PeerCountChanged(num_others, departure):
                    if num_others != self.num_others:
                        cause = DEPARTURES[departure] * (num_others < self.num_others)
                        print_notice(f"{cause}connected to {_peers(num_others)} now")
                    self.num_others = num_others
                case _ if self._is_for_loop(message):
                    return message
        return None

    def _is_for_loop(self, message: Message) -> bool:
        """Hook for a subclass with notices of its own."""
        return True

    def _next(self) -> Message:
        if self.on_wait is not None:
            self.has_message(math.inf)
        return receive(self._connection, self._encoding)

    def lose(self, reason: str) -> None:
        self.close()
        self.on_lost(reason)


def write_packed(packed: Tensor, consequence: str) -> str:
    """Write a packed state to a new file, and return its path. On failure, print a warning and return "", so that training continues."""
    path = None
    try:
        path = make_file(packed.numel())
        path.write_bytes(packed.numpy().data)
    except OSError as error:
        print_notice(f"{consequence}: can't write the training state: {error.strerror}")
        if path is not None:
            remove_file(path)
        return ""
    return str(path)


def _peers(num_others: int) -> str:
    return f"{num_others} other peers" if num_others > 1 else f"{'one' if num_others else 'no'} other peer"


def connect(variable: str, number: int) -> Connection:
    """Connect the loop with this local rank to its daemon, which listens at `HOST:PORT:KEY`. Raises ClusterError."""
    host, port, key = variable.rsplit(":", 2)
    try:
        connection = open_connection((host, int(port)), bytes.fromhex(key))
        send(connection, RegisterLoop(number))
    except (OSError, EOFError, ValueError) as error:
        raise ClusterError(f"can't connect to the Grapevine daemon of this loop: {error}") from None
    return connection
