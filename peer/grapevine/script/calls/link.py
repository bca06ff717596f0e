"""The requests of a script to its daemon, and the entries of the log that it has received in advance."""

from __future__ import annotations

import time
from bisect import bisect_left, insort
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Final

import torch
from torch import Tensor

from grapevine.calls.messages import Ask, Entry, Message, Notice, Position, View, decode, encode, join, split
from grapevine.sharing import channel
from grapevine.system.own_process import print_notice

#: A script reports to its daemon after so many seconds: before a call that it computes whole, and before one that it shares.
REPORT_SECONDS: Final = 0.05
SHARING_REPORT_SECONDS: Final = 0.5


class Link:
    """view: the last reply. outbox: encoded messages for the next request. on_lost: called if the daemon has ended."""

    def __init__(self, connection: Connection, on_lost: Callable[[], object]) -> None:
        self.is_open = True
        self.view = View()
        self.outbox: list[bytes] = []
        self._connection = connection
        self._on_lost = on_lost
        self._entries: dict[Position, Entry] = {}
        self._positions: list[Position] = []
        self._vector, self._new_file = torch.zeros(0, device="cpu"), ""
        self._replied_at = 0.0
        self._number = 0  # of the last request
        self._is_broken = False

    def is_due(self, *, will_exchange: bool) -> bool:
        """Return whether the script should report to its daemon. An exchange does that too."""
        return time.monotonic() > self._replied_at + (SHARING_REPORT_SECONDS if will_exchange else REPORT_SECONDS)

    def ask(self, ask: Ask, *messages: Message) -> list[Message]:
        """Send a request with these messages, and wait for the reply. Return the answers to them."""
        if self._is_broken:  # a signal has interrupted a message, and the script goes on
            self.close()
            self._on_lost()
        if not self.is_open:
            return []
        data, self.outbox, self._number = join([*self.outbox, *map(encode, messages)]), [], self._number + 1
        try:
            view = self._request(
                ask._replace(cached=self.view.frontier, vector=self._new_file, number=self._number, data=data)
            )
        except (EOFError, OSError):
            self.close()
            self._on_lost()
            return []
        self.view, self._replied_at = view, time.monotonic()
        answers: list[Message] = []
        for message in map(decode, split(view.data)):
            if isinstance(message, Notice):
                print_notice(message.sentence)
            elif not isinstance(message, Entry):
                answers.append(message)
            elif message.position not in self._entries:
                self._entries[message.position] = message
                insort(self._positions, message.position)
        return answers

    def _request(self, ask: Ask) -> View:
        self._is_broken, self._new_file = True, ""
        self._connection.send_bytes(encode(ask))
        while True:
            self._is_broken = False
            self._connection.poll(None)
            self._is_broken = True
            view = decode(self._connection.recv_bytes())
            if isinstance(view, View) and view.number == ask.number:
                self._is_broken = False
                return view

    def entry(self, position: Position) -> Entry | None:
        """Return the entry at this position, or the first one inside the call there. Forget all earlier ones."""
        first = bisect_left(self._positions, position)
        for earlier in self._positions[:first]:
            del self._entries[earlier]
        del self._positions[:first]
        is_inside = self._positions and self._positions[0][: len(position)] == position
        return self._entries[self._positions[0]] if is_inside else None

    def vector(self, size: int) -> Tensor:
        """Return memory for a sum [size], which the daemon can use too. Raises OSError."""
        if size > self._vector.numel():
            path = channel.make_file(4 * size)
            with torch.inference_mode(False):
                self._vector, self._new_file = channel.map_vector(path, size), str(path)
        return self._vector[:size]

    def close(self) -> None:
        self.is_open, self._is_broken, self.view = False, False, View()
        self._entries.clear()
        self._positions.clear()
        self._connection.close()
