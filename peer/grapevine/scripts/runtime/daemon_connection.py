"""The connection between a training loop and its daemon. It also prints the daemon's notices, such as membership changes."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Final

from torch import Tensor

from grapevine.balancing.pace import FIX_UNCOMPRESSED, slow_link_message
from grapevine.channel.events import ClusterJoined, ClusterStarted, PageServed, emit
from grapevine.channel.shared_memory import make_file, map_vector, remove_file
from grapevine.checkpoints.snapshot import Tree, pack_tree
from grapevine.scripts.channel.connection import Message, open_connection, receive, send
from grapevine.scripts.channel.gossip import FrozenWeightsFile
from grapevine.scripts.channel.messages import (
    DEFAULT_ENGINE_OFFSET,
    DaemonFailed,
    Export,
    Exported,
    Finish,
    Joined,
    LeftCluster,
    PeerCountChanged,
    RegisterLoop,
    SaveState,
    StateWritten,
)
from grapevine.scripts.channel.shared_batches import CheckpointState, GradientReduced, PeerIdle, SharedVectorFile, Start
from grapevine.system.own_process import print_notice

#: Grapevine prints a notice if no peer answers within this many seconds.
SILENT_SECONDS: Final = 30.0
#: The interval of `DaemonConnection.on_wait`, in seconds.
WAIT_SECONDS: Final = 10.0
LENT: Final = "lent "
DEPARTURES: Final = {"": "", "ended": "a peer left; ", "lost": "a peer is lost; "}
ROUNDED: Final = "a link is slow, so gradients are quantized to int8; --full-precision disables this"
#: Whether `grapevine run` started this process. scripts/script_process.py sets it.
is_launched = False


class PeerNotNeeded(SystemExit):
    """Ends an additional peer of a host, whose results are no longer needed because the host's first peer has ended."""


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


class DaemonConnection:
    """Exchanges control messages with the daemon of this training loop.

    The first method that needs the cluster waits until the daemon has joined it, and raises ClusterError if that fails.

    Args:
        connection: The open connection to the daemon.
        variable: The daemon's address and key, or the result of `lend`.

    Attributes:
        address: The daemon's address and key, also in a child process.
        on_lost: Called with the reason if the daemon exits.
        on_wait: Called regularly while the loop waits for a message, if it is set.
        can_go_on: Whether the loop continues alone if the daemon fails.
        must_export: Whether the daemon is waiting for a call of `export`.
    """

    def __init__(self, connection: Connection, variable: str = "") -> None:
        self.is_open, self.can_go_on, self.num_others = True, False, 0
        self.must_export = False
        self._connection = connection
        self.address: str = json.loads(variable.removeprefix(LENT))[2] if variable.startswith(LENT) else variable
        self.on_lost: Callable[[str], object] = lambda reason: None
        self.on_frozen: Callable[[FrozenWeightsFile], object] = lambda message: None
        self.on_wait: Callable[[], object] | None = None
        self._vectors: dict[int, int] = {}  # address of a vector -> its number
        self.fix = FIX_UNCOMPRESSED  # the fix to suggest for a slow link
        self._has_rested = self._has_rounded = False
        self._is_far_behind = False  # this peer is idle because of a slow link, and has received no state since
        self._joined: Joined | ClusterError | None = None
        if variable.startswith(LENT) and (joined := json.loads(variable.removeprefix(LENT))[1]):
            self._joined = Joined(*joined)
            self.num_others = self._joined.num_others

    def lend(self, for_calls: Connection, *, joins: bool) -> tuple[str, list[int]]:
        """Prepare to hand both daemon connections to a child process.

        Args:
            for_calls: The default engine's connection.
            joins: Whether the daemon joins the cluster before the first step.

        Returns:
            The value of the child's environment variable, and the file descriptors that it must inherit.
        """
        joined = self.join()._replace(num_others=self.num_others) if joins else None
        descriptors = [self._connection.fileno(), for_calls.fileno()]
        return LENT + json.dumps([descriptors, joined, self.address]), descriptors

    def join(self) -> Joined:
        """Wait until the daemon has joined the cluster. Raises ClusterError."""
        try:
            self._joined = self._joined or self._join()
        except ClusterError as error:
            self._joined = error
        if isinstance(self._joined, ClusterError):
            raise self._joined
        return self._joined

    def join_again(self) -> Joined:
        """Wait until the daemon has joined the next phase of a gossip run. Raises ClusterError."""
        self.can_go_on = False
        if not isinstance(joined := self.receive(), Joined):
            raise ClusterError("the Grapevine daemon of this loop ended before the next phase")
        self._joined, self.num_others, page = joined, joined.num_others, self.join().page
        if joined.page != page:
            emit(PageServed(joined.page))
        return joined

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

    def allocate(self, num_elements: int) -> Tensor:
        """Allocate a vector in memory that is shared with the daemon."""
        self.join()  # it is the daemon that deletes the file
        path = make_file(4 * num_elements)
        vector = map_vector(path, num_elements)
        self._vectors.setdefault(vector.data_ptr(), len(self._vectors))  # a freed vector's address can be reused
        self.send(SharedVectorFile(self.number_of(vector), str(path), num_elements))
        return vector

    def number_of(self, vector: Tensor) -> int:
        return self._vectors[vector.data_ptr()]

    def send(self, message: Message) -> None:
        if self.is_open:
            with suppress(OSError, ValueError):  # `receive` notices that the daemon has ended
                send(self._connection, message)

    def send_state(self, packed: Tensor) -> None:
        if path := _write(packed, "another peer can't join yet"):
            self.send(StateWritten(path))

    def send_checkpoint(self, state: CheckpointState, packed: Tensor | None) -> None:
        self.send(state._replace(path="" if packed is None else _write(packed, "no checkpoint")))

    def send_frozen(self, request: FrozenWeightsFile, packed: Tensor) -> None:
        self.send(request._replace(path=_write(packed, "another peer can't join yet")))

    def export(self, weights: Tree) -> None:
        """Send the result of `weights.exported`."""
        self.must_export = False
        self.send(Exported(_write(pack_tree(weights), "the export failed")))

    def has_message(self, seconds: float) -> bool:
        return self._connection.poll(seconds)

    def raise_refusal(self) -> None:
        """Raise ClusterError if the last messages of a lost daemon forbid the script to continue alone."""
        with suppress(EOFError, OSError, ValueError):
            while self.is_open and self.has_message(0):
                if isinstance(message := receive(self._connection), DaemonFailed) and message.is_refusal:
                    raise ClusterError(*message[:2])

    def see_news(self) -> None:
        """Print what the daemon has reported, without waiting."""
        if self._joined is not None:
            self.receive(waits=False)

    def receive(self, *, waits: bool = True) -> Message | None:
        """Handle notices, and return the next other message. Return None if the connection is lost. Raises ClusterError."""
        while self.is_open and (waits or self.has_message(0)):
            try:
                message = self._next()
            except (EOFError, OSError, ValueError):
                self.lose("the Grapevine daemon of this loop exited")
                return None
            match message:
                case DaemonFailed(text, code, is_refusal):
                    if is_refusal or not self.can_go_on:
                        raise ClusterError(text, code)
                    self.lose(text)
                case PeerIdle(link_seconds):
                    self._report_rest(link_seconds)
                case Export():
                    self.must_export = True
                case FrozenWeightsFile():
                    self.on_frozen(message)
                case PeerCountChanged(num_others, departure):
                    if num_others != self.num_others:
                        cause = DEPARTURES[departure] * (num_others < self.num_others)
                        print_notice(f"{cause}connected to {_peers(num_others)} now")
                    self.num_others = num_others
                case _:
                    if self._is_far_behind and isinstance(message, Start | GradientReduced):
                        print_notice(
                            "the peer that was training is lost; this peer continues with its own, older model"
                        )
                    if isinstance(message, GradientReduced) and message.has_quantized and not self._has_rounded:
                        self._has_rounded = True
                        print_notice(ROUNDED)
                    self._is_far_behind = False
                    return message
        return None

    def _next(self) -> Message:
        while self.on_wait is not None and not self.has_message(WAIT_SECONDS):
            self.on_wait()
        return receive(self._connection)

    def lose(self, reason: str) -> None:
        self.close()
        self.on_lost(reason)

    def _report_rest(self, link_seconds: float) -> None:
        self._is_far_behind = link_seconds > 0
        if not self._has_rested:
            self._has_rested = True
            reason = slow_link_message(link_seconds, self.fix) if link_seconds else "the steps are faster without it"
            print_notice(f"this peer is idle and receives the model later, because {reason}")


def _write(packed: Tensor, consequence: str) -> str:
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
    """Connect to the daemon of this loop.

    Args:
        variable: `HOST:PORT:KEY` of the daemon's listener, or the result of `DaemonConnection.lend`.
        number: The local rank of the loop, plus `DEFAULT_ENGINE_OFFSET` for the connection of the default engine.

    Raises:
        ClusterError: If the daemon is unreachable.
    """
    if variable.startswith(LENT):
        descriptor = json.loads(variable.removeprefix(LENT))[0][number >= DEFAULT_ENGINE_OFFSET]
        os.set_inheritable(descriptor, False)
        return Connection(descriptor)
    host, port, key = variable.rsplit(":", 2)
    try:
        connection = open_connection((host, int(port)), bytes.fromhex(key))
        send(connection, RegisterLoop(number))
    except (OSError, EOFError, ValueError) as error:
        raise ClusterError(f"can't connect to the Grapevine daemon of this loop: {error}") from None
    return connection
