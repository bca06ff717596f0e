"""The daemon's end of the connection to a script that is the trainer of a gossip algorithm (sites/channel/gossip.py)."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Final

from torch import Tensor

from grapevine.channel.shared_memory import take_bytes
from grapevine.members.offer import Offer
from grapevine.sites.channel.connection import ENCODING, Message
from grapevine.sites.channel.gossip import (
    FrozenWeightsFile,
    LoopEnded,
    MetricsReport,
    ShiftFound,
    StepReached,
    WritingState,
)
from grapevine.sites.channel.messages import Interrupt, ProgressReport, StateWritten
from grapevine.sites.daemon.script_socket import ScriptSocket

#: At the end, the daemon waits this many seconds until the script closes the connection, so that it can read the last message.
CLOSE_SECONDS: Final = 1.0


class ScriptConnection:
    """Reads the messages of a script on the event loop.

    Attributes:
        on_advanced: Called with each progress report.
        on_saved: Called with the script's packed optimizer state (or None) and its step count.
        num_written: How often the script has reported progress with writing a state.
        was_interrupted: Whether it has sent `Interrupt`.
    """

    def __init__(self, connection: Connection) -> None:
        self.was_interrupted, self.num_written = False, 0
        self.on_advanced: Callable[[ProgressReport], object] = lambda advanced: None
        self.on_saved: Callable[[Tensor | None, int], object] = lambda state, steps: None
        self.on_frozen: Callable[[FrozenWeightsFile], object] = lambda reply: None
        self.on_ended: Callable[[LoopEnded], object] = lambda ended: None
        self.on_metrics: Callable[[MetricsReport], object] = lambda report: None
        self.on_offer: Callable[[Offer], object] = lambda offer: None
        self.on_step: Callable[[StepReached], object] = lambda reached: None
        self.on_shift: Callable[[], object] = lambda: None
        self.closed = asyncio.Event()
        self._is_awaited, self._num_received = False, 0
        self._socket = ScriptSocket(connection)
        self._requests: asyncio.Queue[Message | None] = asyncio.Queue()  # messages that need a reply
        self._socket.listen(ENCODING.decode, self._receive, self._close)

    @property
    def is_closed(self) -> bool:
        return self.closed.is_set()

    async def request(self) -> Message | None:
        """Return the next message that needs a reply. None: the script has ended."""
        self._is_awaited = True
        try:
            return None if self.is_closed and self._requests.empty() else await self._requests.get()
        finally:
            self._is_awaited = False

    def current_work(self) -> int | None:
        """Return a number that changes while the script makes steps, or None while it waits for a reply."""
        return self._num_received if self._is_awaited else None

    def send(self, message: Message) -> None:
        self._socket.write(ENCODING.encode(message))

    async def finish(self) -> None:
        try:
            with suppress(TimeoutError):
                await asyncio.wait_for(self.closed.wait(), CLOSE_SECONDS)
        finally:
            self._close()

    def _close(self) -> None:
        if not self.is_closed:
            self._socket.close()
            self.closed.set()
            self._requests.put_nowait(None)

    def _receive(self, message: Message) -> None:
        self._num_received += 1
        match message:
            case ProgressReport():
                self.on_advanced(message)
            case StepReached():
                self.on_step(message)
            case FrozenWeightsFile():
                self.on_frozen(message)
            case LoopEnded():
                self.on_ended(message)
            case MetricsReport():
                self.on_metrics(message)
            case Offer():
                self.on_offer(message)
            case ShiftFound():
                self.on_shift()
            case Interrupt():
                self.was_interrupted = True
            case WritingState():
                self.num_written += 1
            case StateWritten(path, steps):
                state = take_bytes(path) if path else None
                self.on_saved(state, steps)
            case _:
                self._requests.put_nowait(message)
