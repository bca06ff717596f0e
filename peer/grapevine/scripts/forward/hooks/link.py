"""The script's connection to its daemon, with a cache of the log entries that it received ahead of its position."""

from bisect import bisect_left, insort
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Final

import torch
from torch import Tensor

from grapevine.channel.shared_memory import make_file, map_vector
from grapevine.scripts.forward.hooks.positions import OUTPUTS_INDEX
from grapevine.scripts.forward.protocol.encoding import Message, decode, encode
from grapevine.scripts.forward.protocol.local_messages import FAILED, DaemonReply, ScriptRequest, StreamProgress
from grapevine.scripts.forward.protocol.messages import LogEntry, NewEntry, Notice, Position, ShardReport, join, split
from grapevine.scripts.runtime import local_time
from grapevine.system.own_process import print_notice

#: The intervals at which a script reports to its daemon. The first applies before a replicated forward pass, and the second before
#: one that is sharded or replayed from a checkpoint.
REPORT_SECONDS: Final = 0.05
SHARING_REPORT_SECONDS: Final = 0.5
#: During a lease, a script sends its status, its measurements and its own log entries at an interval of half the lease's age,
#: within these limits. The planner needs the first timings of a plan soonest.
MIN_RENEWAL_SECONDS, MAX_RENEWAL_SECONDS = 0.2, 0.5


class DaemonLink:
    """Sends requests to the daemon, and receives its replies.

    Args:
        connection: The connection to the daemon.
        on_lost: Called if the connection is lost.

    Attributes:
        is_open: Whether the script is still connected.
        has_stream: Whether a streamed all-reduce is in progress.
        view: The last reply.
        outbox: Encoded messages to send with the next request. A function stands for one that waits for the device.
        has_update: Whether the last reply was a `DaemonReply`. During a lease, most replies are only a log entry.
    """

    def __init__(self, connection: Connection, on_lost: Callable[[], object]) -> None:
        self.is_open = True
        self.has_stream = False
        self.view = DaemonReply()
        self.outbox: list[bytes | Callable[[], bytes]] = []
        self.has_update = True
        self._connection = connection
        self._on_lost = on_lost
        self._entries: dict[Position, LogEntry] = {}
        self._positions: list[Position] = []
        self._memory = torch.zeros(0, dtype=torch.uint8, device="cpu")
        self._new_file = ""
        self._is_bfloat16 = False  # whether the vector in that memory is bfloat16
        self._size = 0  # its number of elements
        self._num_reduced = 0  # the completed elements of the streamed all-reduce, or FAILED
        self._replied_at = 0.0
        self._leased_at = 0.0  # the time of the last reply without a lease
        self._last_notice = ""
        self._number = 0  # the sequence number of the last request
        self._is_brief = False  # whether that request was only a report
        self.position: Position = ()  # the position in the last request
        self._is_broken = False  # set during each transfer, so it stays set if the transfer is interrupted

    @property
    def is_idle(self) -> bool:
        """Whether the script can send a request now. A signal handler may run while another request is in progress."""
        return self.is_open and self.view.number == self._number and not (self.has_stream or self._is_broken)

    def is_due(self, *, will_exchange: bool) -> bool:
        """Return whether a status report to the daemon is due. An exchange includes one, so `will_exchange` extends the interval."""
        is_rare = will_exchange or self.view.can_resume
        return local_time.monotonic() > self._replied_at + (SHARING_REPORT_SECONDS if is_rare else REPORT_SECONDS)

    def ask(self, ask: ScriptRequest, *messages: Message) -> list[Message]:
        """Send a request with these messages, and wait for the reply. Return the answers to them."""
        self.send(ask, *messages)
        return self.answers()

    def send(self, ask: ScriptRequest, *messages: Message) -> None:
        """Send a request with the outbox and these messages, without waiting. `answers` receives the reply."""
        if self.is_open and not self._is_broken:
            queued = [each if isinstance(each, bytes) else each() for each in self.outbox]
            data = join([*queued, *map(encode, messages)])
            self.outbox = []
            self._number += 1
            self._is_brief = False
            self.position = ask.position
            file = self._new_file
            self._new_file = ""
            cached = self.view.frontier
            with suppress(OSError):
                self._send(
                    ask._replace(
                        cached=cached, vector=file, is_bfloat16=self._is_bfloat16, number=self._number, data=data
                    )
                )

    @property
    def has_lease(self) -> bool:
        """Whether a report needs no request, unless a renewal is due."""
        return self.view.has_lease and self.is_idle and not self._new_file

    def is_renewal_due(self, renewed_at: float) -> bool:
        now = local_time.monotonic()
        interval = min(max((now - self._leased_at) / 2, MIN_RENEWAL_SECONDS), MAX_RENEWAL_SECONDS)
        return now >= renewed_at + interval

    def send_in_lease(self, report: ShardReport) -> None:
        """Send a report without a request."""
        self._number += 1
        self._is_brief = True
        self.position = report.position
        with suppress(OSError):
            self._send(report)

    def _cache(self, entry: LogEntry) -> None:
        if entry.position not in self._entries:
            self._entries[entry.position] = entry
            insort(self._positions, entry.position)

    def answers(self) -> list[Message]:
        """Wait for the reply to the last request. Cache its log entries, print its notices, and return the remaining messages."""
        if self._is_broken:  # the daemon ended, or a signal interrupted a transfer and the script continued
            self.close()
            self._on_lost()
        if not self.is_open or self.view.number == self._number:
            return []
        try:
            while True:
                view = self._receive(None)
                self.has_update = not isinstance(view, NewEntry)
                if isinstance(view, NewEntry) and self._is_brief:
                    view = self.view._replace(
                        number=self._number,
                        busy=view.busy,
                        data=join([view.data]),
                        has_vector=False,
                        role="",
                        group=None,
                    )
                if isinstance(view, DaemonReply) and view.number == self._number:
                    break
        except EOFError, OSError:
            self.close()
            self._on_lost()
            return []
        self.view = view
        self._replied_at = local_time.monotonic()
        if not view.has_lease:
            self._leased_at = self._replied_at
        self.has_stream = view.role not in ("", "group")
        self._num_reduced = 0
        answers: list[Message] = []
        for message in map(decode, split(view.data)):
            if isinstance(message, Notice):
                self.show(message.text)
            elif isinstance(message, LogEntry):
                self._cache(message)
            else:
                answers.append(message)
        return answers

    def show(self, message: str) -> None:
        """Print a notice, but only once if several peers send it."""
        if message != self._last_notice:
            self._last_notice = message
            print_notice(message)

    def _send(self, message: Message) -> None:
        self._is_broken = True
        self._connection.send_bytes(encode(message))
        self._is_broken = False

    def _receive(self, seconds: float | None) -> Message | None:
        """Return the next message, or None after `seconds`. Waiting without a limit is safe, because the daemon enforces the timeouts."""
        if not self._connection.poll(seconds):
            return None
        self._is_broken = True
        data = self._connection.recv_bytes()
        self._is_broken = False
        return decode(data)

    def send_progress(self, stop: int) -> None:
        """Report to the daemon that the first `stop` elements of the streamed vector are ready, unless the stream has ended."""
        if self._is_broken:
            self.has_stream = False
        if self.has_stream:
            with suppress(OSError):  # the next request notices it
                self._send(StreamProgress(stop))

    def progress(self, *, waits: bool) -> int:
        """Return how many elements of the streamed all-reduce are complete, or FAILED. With `waits`, block until the next update."""
        while self.has_stream:
            try:
                message = StreamProgress(FAILED) if self._is_broken else self._receive(None if waits else 0.0)
            except EOFError, OSError:
                message = StreamProgress(FAILED)
            if message is None:
                break
            if isinstance(message, StreamProgress):
                self._num_reduced = message.stop
                waits = False
                self.has_stream = FAILED < message.stop < self._size
        return self._num_reduced

    def entry(self, position: Position) -> LogEntry | None:
        """Return the cached entry at this position or the first one nested in it, or None. Evict the entries of earlier events."""
        if not self._positions:
            return None
        first = bisect_left(self._positions, position[:2])
        for earlier in self._positions[:first]:
            del self._entries[earlier]
        del self._positions[:first]
        at = bisect_left(self._positions, position)
        depth = len(position)
        if at == len(self._positions) or (found := self._positions[at])[:depth] != position:
            return None
        # Beyond the frontier, the log has gaps: a peer that just connected can have a pass's all-reduce, but not its outputs.
        is_after_gap = position > self.view.frontier and found[depth:] >= (OUTPUTS_INDEX + 1,)
        return None if is_after_gap else self._entries[found]

    def vector(self, size: int, dtype: torch.dtype) -> Tensor:
        """Return a float32 or bfloat16 buffer of `size` elements for the next all-reduce, shared with the daemon. Raises OSError."""
        num_bytes = size * dtype.itemsize
        if num_bytes > len(self._memory):
            path = make_file(num_bytes + 2)  # the daemon uses a multiple of four bytes
            with torch.inference_mode(False):
                self._memory = map_vector(path, num_bytes, torch.uint8)
                self._new_file = str(path)
        self._is_bfloat16 = dtype is torch.bfloat16
        self._size = size
        return self._memory[:num_bytes].view(dtype)

    def close(self) -> None:
        self.is_open = False
        self.has_update = True
        self.has_stream = False
        self._is_broken = False
        self.view = DaemonReply()
        self._entries.clear()
        self._positions.clear()
        self._connection.close()
