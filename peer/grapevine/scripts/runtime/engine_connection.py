"""The connection between an unchanged script and its daemon, for all engines. A script can lend it to a child process."""

import json
import os
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Final

from torch import Tensor

from grapevine.balancing.pace import FIX_UNCOMPRESSED, slow_link_message
from grapevine.channel.events import PageServed, emit
from grapevine.channel.shared_memory import make_file, map_vector
from grapevine.checkpoints.snapshot import Tree, pack_tree
from grapevine.scripts.channel.engines import DEFAULT_ENGINE_OFFSET, ENGINE_ENCODING, Export, Exported
from grapevine.scripts.channel.shared_batches import CheckpointState, GradientReduced, PeerIdle, SharedVectorFile, Start
from grapevine.sites.channel.connection import Message, receive
from grapevine.sites.channel.messages import DaemonFailed, Joined, StateWritten
from grapevine.sites.core.daemon_connection import ClusterError, DaemonConnection, connect, write_packed
from grapevine.system.own_process import print_notice

LENT: Final = "lent "
ROUNDED: Final = "a link is slow, so gradients are quantized to int8; --full-precision disables this"


class PeerNotNeeded(SystemExit):
    """Ends an additional peer of a host, whose results are no longer needed because the host's first peer has ended."""


class EngineConnection(DaemonConnection):
    """Adds the messages and notices of the default engine and of loader sharding, and the phases of a gossip script.

    Args:
        variable: The daemon's address and key, or the result of `lend`.

    Attributes:
        address: The daemon's address and key, also in a child process.
        must_export: Whether the daemon is waiting for a call of `export`.
    """

    _encoding = ENGINE_ENCODING

    def __init__(self, connection: Connection, variable: str = "") -> None:
        super().__init__(connection)
        self.must_export = False
        self.address: str = json.loads(variable.removeprefix(LENT))[2] if variable.startswith(LENT) else variable
        self._vectors: dict[int, int] = {}  # address of a vector -> its number
        self.fix = FIX_UNCOMPRESSED  # the fix to suggest for a slow link
        self._has_rested = self._has_rounded = False
        self._is_far_behind = False  # this peer is idle because of a slow link, and has received no state since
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

    def join_again(self) -> Joined:
        """Wait until the daemon has joined the next phase of a gossip run. Raises ClusterError."""
        self.can_go_on = False
        if not isinstance(joined := self.receive(), Joined):
            raise ClusterError("the Grapevine daemon of this loop ended before the next phase")
        self._joined, self.num_others, page = joined, joined.num_others, self.join().page
        if joined.page != page:
            emit(PageServed(joined.page))
        return joined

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

    def send_state(self, packed: Tensor) -> None:
        if path := write_packed(packed, "another peer can't join yet"):
            self.send(StateWritten(path))

    def send_checkpoint(self, state: CheckpointState, packed: Tensor | None) -> None:
        self.send(state._replace(path="" if packed is None else write_packed(packed, "no checkpoint")))

    def export(self, weights: Tree) -> None:
        """Send the result of `weights.exported`."""
        self.must_export = False
        self.send(Exported(write_packed(pack_tree(weights), "the export failed")))

    def raise_refusal(self) -> None:
        """Raise ClusterError if the last messages of a lost daemon forbid the script to continue alone."""
        with suppress(EOFError, OSError, ValueError):
            while self.is_open and self.has_message(0):
                if (
                    isinstance(message := receive(self._connection, self._encoding), DaemonFailed)
                    and message.is_refusal
                ):
                    raise ClusterError(*message[:2])

    def see_news(self) -> None:
        """Print what the daemon has reported, without waiting."""
        if self._joined is not None:
            self.receive(waits=False)

    def _is_for_loop(self, message: Message) -> bool:
        if isinstance(message, PeerIdle):
            self._report_rest(message.link_seconds)
            return False
        if isinstance(message, Export):
            self.must_export = True
            return False
        if self._is_far_behind and isinstance(message, Start | GradientReduced):
            print_notice("the peer that was training is lost; this peer continues with its own, older model")
        if isinstance(message, GradientReduced) and message.has_quantized and not self._has_rounded:
            self._has_rounded = True
            print_notice(ROUNDED)
        self._is_far_behind = False
        return True

    def _report_rest(self, link_seconds: float) -> None:
        self._is_far_behind = link_seconds > 0
        if not self._has_rested:
            self._has_rested = True
            reason = slow_link_message(link_seconds, self.fix) if link_seconds else "the steps are faster without it"
            print_notice(f"this peer is idle and receives the model later, because {reason}")


def connect_or_inherit(variable: str, number: int) -> Connection:
    """Do the same as `connect`, but also accept the result of `EngineConnection.lend`.

    Args:
        number: The local rank of the loop, plus `DEFAULT_ENGINE_OFFSET` for the connection of the default engine.
    """
    if not variable.startswith(LENT):
        return connect(variable, number)
    descriptor = json.loads(variable.removeprefix(LENT))[0][number >= DEFAULT_ENGINE_OFFSET]
    os.set_inheritable(descriptor, False)
    return Connection(descriptor)
