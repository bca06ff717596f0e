"""The daemon's end of the connection to a script that is the trainer of a gossip algorithm (grapevine/channel/messages.py)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from grapevine.channel import messages as channel

#: At the end, the daemon waits so many seconds until the script closes the connection, so that it can read the last message.
CLOSE_SECONDS: Final = 1.0


class ScriptConnection:
    """Reads the messages of a script on the event loop.

    on_advanced: gets its progress. on_saved: gets the state of its optimizers or None, and the number of its steps.
    was_interrupted: whether it has sent `Interrupt`."""

    def __init__(self, connection: Connection) -> None:
        self.was_interrupted = False
        self.on_advanced: Callable[[channel.Advanced], object] = lambda advanced: None
        self.on_saved: Callable[[Tensor | None, int], object] = lambda state, steps: None
        self.on_frozen: Callable[[channel.Frozen], object] = lambda reply: None
        self.on_ended: Callable[[channel.Ended], object] = lambda ended: None
        self.closed = asyncio.Event()
        self._connection = connection
        self._requests: asyncio.Queue[channel.Message | None] = asyncio.Queue()  # it waits for the reply to each
        asyncio.get_running_loop().add_reader(connection.fileno(), self._read)

    @property
    def is_closed(self) -> bool:
        return self.closed.is_set()

    async def request(self) -> channel.Message | None:
        """Return the next message that needs a reply. None: the script has ended."""
        return None if self.is_closed and self._requests.empty() else await self._requests.get()

    def send(self, message: channel.Message) -> None:
        with suppress(OSError, ValueError):  # `_read` notices that the script has ended
            channel.send(self._connection, message)

    async def finish(self) -> None:
        try:
            with suppress(TimeoutError):
                await asyncio.wait_for(self.closed.wait(), CLOSE_SECONDS)
        finally:
            self._close()

    def _close(self) -> None:
        if not self.is_closed:
            asyncio.get_running_loop().remove_reader(self._connection.fileno())
            self._connection.close()
            self.closed.set()
            self._requests.put_nowait(None)

    def _read(self) -> None:
        try:
            message = channel.receive(self._connection)
        except (EOFError, OSError, ValueError):
            self._close()
            return
        match message:
            case channel.Advanced():
                self.on_advanced(message)
            case channel.Frozen():
                self.on_frozen(message)
            case channel.Ended():
                self.on_ended(message)
            case channel.Interrupt():
                self.was_interrupted = True
            case channel.Saved(path, steps):
                state = channel.take_vector(Path(path), Path(path).stat().st_size, torch.uint8) if path else None
                self.on_saved(state, steps)
            case _:
                self._requests.put_nowait(message)
