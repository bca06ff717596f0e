"""`Link`: the connection to one other peer after a successful handshake, with the exchanges of vectors that are in progress on it.

A link has two message streams. The frame stream carries vectors, which are split into frames. The control stream carries all other
messages. The task that reads the control stream never waits for a vector, so it handles each control message at once.

**Back-pressure.** The link does not store frames of an exchange that this peer has not opened yet. It stops reading the frame stream, the
buffers of the connection fill, and the remote peer has to wait. The reader continues when this peer opens the exchange, when `advance` ends
the exchange, or when the remote peer aborts it.

**Why this can not deadlock.**

- Exchanges of a link are opened in increasing order of their keys (`open` enforces it), so vectors arrive in this order.
- Suppose that peer B has stopped reading the frames of peer A, because B has not opened exchange K yet. B has then read all frames of A for
  exchanges before K. Votes and aborts are not blocked either, because they use the control stream.
- So B does not need any data that A sends after the beginning of K. Before B opens K, it can only wait for other links, or for peers that
  are still at an exchange before K.
- Consider the open exchange with the smallest key in the whole cluster. No reader has stopped at this exchange or at an earlier one. So
  this exchange makes progress, or a peer cancels it. The same then holds for the next exchange.

**Carried exchanges** outlive their round, and have their own sequence of keys (`carried_key`). So their frames could block those of an
ordinary exchange for which this peer waits. In that case the link declines the carried exchange.

**Order of messages.** Each stream keeps its order, so an ABORT message never overtakes a vote. But there is no order between the two
streams: an ABORT message can arrive before the frames of its exchange. If the exchange is not open yet, the link stores the abort, drops
these frames, and lets the exchange fail when it is opened. The link also stores votes that arrive before their exchange is opened.
"""

import asyncio
import math
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

from grapevine.members.records import Closed, Member, Tally
from grapevine.transport.codec import (
    FIRST_CARRIED,
    FRAME_BYTES,
    HEADER_BYTES,
    ExchangeKey,
    Frame,
    Malformed,
    decode,
    encode_header,
)
from grapevine.transport.control import ControlSender, Traffic
from grapevine.transport.deflate import Inflater
from grapevine.transport.exchange import ExchangeHandle, LossReason
from grapevine.transport.handshake import Handshake, parse_control
from grapevine.transport.message_stream import MessageStream, StreamClosed
from grapevine.transport.records import decode_closed, from_wire
from grapevine.transport.release import Release
from grapevine.wire import gossip_pb2 as wire
from grapevine.wire.slice_header import SliceHeader

MAX_EARLY: Final = 1024
"""The maximum number of votes and ABORT messages that a link stores for exchanges that this peer has not opened yet."""

MAX_DATA: Final = 1 << 24
"""The maximum size of a message that `Transport.send` accepts, in bytes."""

PART_BYTES: Final = 48 * 1024
"""`Transport.send` splits a message into parts of this size. Each part is sent as one control message."""

MAX_MALFORMED: Final = 100
"""After this number of invalid messages from the remote peer, the link is closed."""

ANNOUNCED_BYTES: Final = 256 * 1024
"""A BEGIN message announces atomic exchanges, and other vectors from this size on. It would slow down a ring with small slices."""

_NO_KEY: Final = ExchangeKey(-1, 0)


@dataclass(slots=True)
class _Sequence:
    """The newest keys of the ordinary or the carried exchanges on a link.

    Attributes:
        opened: The newest exchange that this peer has opened.
        begun: The newest one that the remote peer has announced.
        begun_in: The round of the remote peer at that time.
        header: Its header of that exchange.
    """

    opened: ExchangeKey
    begun: ExchangeKey = _NO_KEY
    begun_in: int = -1
    header: SliceHeader | None = None


class Listener(Protocol):
    """Receives the events of a transport. The methods run on the event loop, and must not block.

    Their argument `peer` is the neighbour that sent or forwarded the message, or None if it is unknown.
    """

    def on_closed(self, peer: int, closed: Closed) -> None: ...

    def on_tally(self, peer: int, tally: Tally) -> None: ...

    def on_members(self, peer: int, members: Sequence[Member]) -> None:
        """Handle membership records, which the transport has already validated."""

    def on_link_up(self, peer: int, process: int) -> None: ...

    def on_link_down(self, peer: int, reason: str) -> None: ...

    def on_refused(self, peer: int | None, field: str, message: str) -> None:
        """Handle a connection that one of the two peers has refused (`Refusal`)."""

    def on_dropped(self, peer: int | None, reason: str) -> None:
        """Count a received message that was invalid or came too late. README.md lists the reasons."""

    def on_first_frame(self, peer: int, round: int) -> None:
        """Handle the announcement or the first bytes of a vector. They show that the peer has reached this round."""

    def on_message(self, peer: int, data: bytes) -> str:
        """Handle a message of `Transport.send`. Return "" if it is valid. Otherwise return what is wrong, which closes the link."""

    def on_trace(self, peer: int, key: ExchangeKey, traceparent: str) -> None:
        """Handle the id of the OpenTelemetry span that the peer records for an exchange. The transport has not checked the text."""


class Link:
    """The connection to one other peer. `run` transfers its messages until it ends.

    Args:
        oldest_valid: All exchanges with a smaller key are over.
        local_control: A faster control stream between two peers on one host. The link then sends on this one, and reads both.

    Attributes:
        down: A future with the reason for the end of the link.
        is_faulty: Whether the remote peer has sent invalid data, which ended it.
    """

    def __init__(
        self,
        session: Handshake,
        control: MessageStream,
        frames: MessageStream,
        listener: Listener,
        traffic: Traffic,
        oldest_valid: ExchangeKey,
        local_control: MessageStream | None = None,
    ) -> None:
        self.session = session
        self.peer = session.peer
        self.down: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.is_faulty = False
        self.control = ControlSender(
            local_control or control, self.down, traffic, self.close, compresses=local_control is None
        )
        self.release = Release(self.control.put, self.close, session.grace_seconds)
        self._controls_in = (control,) if local_control is None else (control, local_control)
        self._frames = frames
        self._listener = listener
        self._traffic = traffic
        self._oldest_valid = oldest_valid
        self._open: dict[ExchangeKey, ExchangeHandle] = {}
        # Exchanges that only the remote peer has opened: the weight in its vote, or the reason why it has cancelled the exchange.
        self._early: dict[ExchangeKey, LossReason | float] = {}
        self._ordinary, self._carried = _Sequence(_NO_KEY), _Sequence(ExchangeKey(FIRST_CARRIED - 1, 0))
        self._newest_aborted = self._newest_received = _NO_KEY
        self._latest_late = _NO_KEY  # the exchange of the latest vector that arrived too late
        self._num_malformed = self._num_written = 0
        self._parts: list[bytes] = []  # the received parts of a `Transport.send` message that is not complete yet
        self._to_send: asyncio.Queue[ExchangeHandle] = asyncio.Queue()
        self._may_read = asyncio.Event()  # wakes the reader, which may now be able to pass on or drop its frame

    # methods for the transport

    @property
    def has_open_exchange(self) -> bool:
        return bool(self._open) or self.offered_round() is not None

    def carried_key(self) -> ExchangeKey:
        """Return the key of the next carried exchange. It skips those that the remote peer has already given up."""
        opened, begun = self._carried.opened, self._carried.begun
        return begun if self.offered_round() is not None else ExchangeKey(max(opened, begun).round + 1, 0)

    def offered_round(self) -> int | None:
        """Return the round in which the remote peer has opened a carried exchange that waits for this peer, or None."""
        carried = self._carried
        return carried.begun_in if carried.begun > carried.opened and self._can_be_opened(carried.begun) else None

    @property
    def is_idle(self) -> bool:
        """Whether no exchange is open, and no received vector waits for one."""
        return not self.has_open_exchange and not self._can_be_opened(self._newest_received)

    def open(self, exchange: ExchangeHandle) -> None:
        """Begin an exchange. Raises ValueError if its key is not greater than those of all earlier exchanges on this link."""
        key, sequence = exchange.key, self._sequence(exchange.key)
        if key <= sequence.opened:
            raise ValueError(f"exchange {key} with peer {self.peer} opened after {sequence.opened}")
        exchange.link = self
        self.release.withdraw()
        if self.down.done():
            exchange.fail(LossReason.LINK_DOWN)
            return
        sequence.opened = key
        if key < self._oldest_valid:
            exchange.fail(LossReason.STALE, wire.ABORT_REASON_STALE)
            return
        early = self._early.get(key)
        self._forget_early(before=ExchangeKey(key.round, key.phase + 1))
        if isinstance(early, LossReason):
            exchange.fail(early)
        else:
            self._open[key] = exchange
            if sequence.begun == key:
                exchange.remote_begins(sequence.begun_in, sequence.header)
            if exchange.atomic:
                self._announce(exchange)
            if exchange.payload is not None:
                self.send_payload(exchange)
            exchange.update(remote_vote=early)  # it can end at once if it expects no vector
        self._may_read.set()

    def _sequence(self, key: ExchangeKey) -> _Sequence:
        return self._carried if key.is_carried else self._ordinary

    def _announce(self, exchange: ExchangeHandle) -> None:
        (round, phase), sends = exchange.key, exchange.payload is not None
        header = None if exchange.header is None else wire.Slice(**exchange.header._asdict())
        begin = wire.Begin(round=round, phase=phase, sender_round=exchange.round, sends=sends, slice=header)
        self.control.put(wire.ControlMessage(begin=begin))

    def advance(self, key: ExchangeKey) -> None:
        """Cancel all exchanges with a smaller key than this one. Data that still arrives for them is dropped."""
        if key <= self._oldest_valid:
            return
        self._oldest_valid = key
        for exchange in [e for opened, e in self._open.items() if opened < key]:
            exchange.cancel(LossReason.DEADLINE, wire.ABORT_REASON_STALE)
        self._forget_early(before=key)
        self._may_read.set()

    def _forget_early(self, before: ExchangeKey) -> None:
        if self._early:
            self._early = {
                key: result
                for key, result in self._early.items()
                if key >= before or key.is_carried != before.is_carried
            }

    def _add_early(self, key: ExchangeKey, result: LossReason | float) -> bool:
        """Store a vote or an ABORT message. Return False if there is no room for it."""
        has_room = len(self._early) < MAX_EARLY
        if has_room:
            self._early[key] = result
        return has_room

    def send(self, data: bytes) -> None:
        """Send a message of the daemon. It is split into parts, because a control message must not be larger than MAX_CONTROL_BYTES."""
        for start in range(0, len(data), PART_BYTES):
            end = start + PART_BYTES
            self.control.put(wire.ControlMessage(part=wire.Part(data=data[start:end], last=end >= len(data))))

    def close(self, reason: str, *, is_faulty: bool = False) -> None:
        """End the link. Its exchanges fail as LINK_DOWN at once, and `run` returns soon."""
        self.is_faulty |= is_faulty
        if not self.down.done():
            self.down.set_result(reason)
            for exchange in list(self._open.values()):
                exchange.fail(LossReason.LINK_DOWN)

    async def run(self) -> None:
        loops = [self._read_frames(), self._write_frames(), *map(self._read_control, self._controls_in)]
        loops += [self.control.keep_writing(), self.control.keep_pinging()]
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(self._until_closed(loop), name=f"link to {self.peer}") for loop in loops]
                await asyncio.wait((self.down,))  # if this task is cancelled, `await self.down` would cancel `down` too
                for task in tasks:
                    task.cancel()
        finally:
            self.close("the connection ended")

    # methods for exchanges

    def send_payload(self, exchange: ExchangeHandle) -> None:
        self._to_send.put_nowait(exchange)

    def send_abort(self, key: ExchangeKey, reason: wire.AbortReason.ValueType) -> None:
        self._newest_aborted = max(self._newest_aborted, key)
        self.control.put(wire.ControlMessage(abort=wire.Abort(round=key.round, phase=key.phase, reason=reason)))

    def on_exchange_ended(self, exchange: ExchangeHandle) -> None:
        """Remove an exchange that has ended. From now on the link must not use its vectors, because the daemon may change them."""
        self._open.pop(exchange.key, None)

    # frame stream

    async def _write_frames(self) -> None:
        while True:
            await self._write_payload(await self._to_send.get())

    async def _write_payload(self, exchange: ExchangeHandle) -> None:
        """Send the vector of an exchange piece by piece. Stop early if the exchange ends."""
        if exchange.payload is None:
            return
        total, frames = len(exchange.payload), self._frames
        if not exchange.atomic and total >= ANNOUNCED_BYTES:
            self._announce(exchange)
        for offset in range(0, max(total, 1), FRAME_BYTES):
            num_bytes = HEADER_BYTES + min(FRAME_BYTES, total - offset)
            await frames.wait_for_room(num_bytes)
            if not exchange.is_open:  # then the daemon may already change the vector
                return
            header = encode_header(exchange.key, self.session.tag_out, total, offset, exchange.dtype)
            # `carry` may have replaced the payload by a copy since the last frame.
            await frames.write(header, exchange.payload[offset : offset + FRAME_BYTES])
            exchange.frame_written()
            self._num_written += 1
            self._traffic.bytes_sent += num_bytes
            if not exchange.is_open:
                return
        if not exchange.atomic:
            self.control.frames_needed = self._num_written
        exchange.payload = None
        exchange.update()

    async def _read_frames(self) -> None:
        while True:
            message = await self._frames.read()
            self._traffic.bytes_received += len(message)
            frame = decode(message, self.session.tag_in)
            if isinstance(frame, Malformed):
                self._refuse_frame(frame)
            else:
                await self._handle_frame(frame)
            self.control.count_read_frames()
            del message, frame  # releases 2 MiB before the wait for the next message

    async def _handle_frame(self, frame: Frame) -> None:
        key = frame.key
        if frame.offset == 0 and not key.is_carried:
            self._vector_begins(key)
        while self._can_be_opened(key):
            if key.is_carried and any(not (e.key.is_carried or e.has_received_all) for e in self._open.values()):
                self._add_early(key, LossReason.DECLINED)
                self.send_abort(key, wire.ABORT_REASON_DECLINED)
                break
            self._may_read.clear()
            await self._may_read.wait()
        if (exchange := self._open.get(key)) is None:
            self._drop_late_frame(key)
        elif (refusal := exchange.add_frame(frame)) is not None:
            self._refuse_frame(Malformed(refusal, key))

    def _vector_begins(self, key: ExchangeKey) -> None:
        if key >= self._oldest_valid and key > self._newest_received:
            self._newest_received = key
            self._listener.on_first_frame(self.peer, key.round)

    def _can_be_opened(self, key: ExchangeKey) -> bool:
        """Return whether this peer can still open an exchange: it is neither over, nor opened or skipped, nor cancelled."""
        is_new = key >= self._oldest_valid and key > self._sequence(key).opened
        return is_new and not isinstance(self._early.get(key), LossReason)

    def _drop_late_frame(self, key: ExchangeKey) -> None:
        """Count a frame that arrived after the end of its exchange. For the first one, send ABORT, so that the rest is not sent."""
        is_stale = key < self._oldest_valid
        self._listener.on_dropped(self.peer, "stale" if is_stale else "late")
        if key == self._latest_late:
            return
        self._latest_late = key
        self._traffic.late_payloads += 1
        is_over = is_stale or key <= self._sequence(key).opened
        if is_over and key != self._newest_aborted:  # a second ABORT for an older exchange does no harm
            self.send_abort(key, wire.ABORT_REASON_STALE)

    def _refuse_frame(self, malformed: Malformed) -> None:
        """Count an invalid frame. Let its exchange fail, now or when it is opened, unless its vector is already complete."""
        key = malformed.key
        if key is not None:
            exchange = self._open.get(key)
            if exchange is not None:
                if not exchange.has_received_all:
                    exchange.fail(LossReason.CORRUPT, wire.ABORT_REASON_CORRUPT)
            elif self._can_be_opened(key) and self._add_early(key, LossReason.CORRUPT):
                self.send_abort(key, wire.ABORT_REASON_CORRUPT)
        self._refuse(malformed.reason)

    # control stream

    async def _read_control(self, control: MessageStream) -> None:
        inflater = Inflater()
        while True:
            message = await control.read()
            self._traffic.bytes_received += len(message)
            parsed = parse_control(message)
            is_bundle = parsed is not None and parsed.HasField("bundle")
            for each in map(parse_control, parsed.bundle.messages) if parsed and is_bundle else [parsed]:
                if each is not None and each.HasField("deflated"):
                    if (inflated := inflater.inflate(each.deflated)) is None:
                        self._listener.on_dropped(self.peer, "control")
                        self.close("it sent an invalid compressed message", is_faulty=True)
                        return
                    each = parse_control(inflated)
                if (refusal := "control" if each is None else self._handle(each)) is not None:
                    self._refuse(refusal)
                if self.down.done():
                    break

    def _handle(self, message: wire.ControlMessage) -> str | None:
        """Handle a control message. Return None if it is valid, otherwise the reason under which it is counted."""
        match message.WhichOneof("body"):
            case "begin":
                return self._handle_begin(message.begin)
            case "vote" if not math.isfinite(message.vote.weight):
                return "control"
            case "vote":
                return self._handle_result(ExchangeKey(message.vote.round, message.vote.phase), message.vote.weight)
            case "abort":
                lost = LossReason.STALE if message.abort.reason == wire.ABORT_REASON_STALE else LossReason.DECLINED
                return self._handle_result(ExchangeKey(message.abort.round, message.abort.phase), lost)
            case "part":
                return self._handle_part(message.part)
            case "closed":
                return self._handle_closed([message.closed])
            case "closed_batch":
                return self._handle_closed(message.closed_batch.closed)
            case "tally":
                tally = Tally._make(getattr(message.tally, name) for name in Tally._fields)
                if not tally.is_valid(self.session.num_peers):
                    return "control"
                self._listener.on_tally(self.peer, tally)
            case "ping":
                self.control.on_ping(message.ping)
            case "goodbye":
                self.control.on_goodbye(message.goodbye)
            case "release":
                self.release.on_offer()
            case "trace":
                trace = message.trace
                self._listener.on_trace(self.peer, ExchangeKey(trace.round, trace.phase), trace.traceparent)
            case "members":
                members = from_wire(message.members, self.session.num_peers)
                if len(members) < len(message.members.members):
                    # This does not count towards MAX_MALFORMED, because the remote peer may only have forwarded the invalid record.
                    self._listener.on_dropped(self.peer, "member")
                self._listener.on_members(self.peer, members)
            case _:
                return "control"
        return None

    def _handle_closed(self, batch: Sequence[wire.Closed]) -> str | None:
        for message in batch:
            if (closed := decode_closed(message, self.session.num_peers)) is None:
                return "closed"
            self._listener.on_closed(self.peer, closed)
        return None

    def _handle_begin(self, begin: wire.Begin) -> str | None:
        key = ExchangeKey(begin.round, begin.phase)
        sequence = self._sequence(key)
        if key.is_carried and not sequence.begun.round < key.round <= self.carried_key().round + MAX_EARLY:
            return "control"
        header = None
        if begin.HasField("slice"):
            header = SliceHeader._make(getattr(begin.slice, name) for name in SliceHeader._fields)
        if key > sequence.begun:
            sequence.begun, sequence.begun_in, sequence.header = key, begin.sender_round, header
        if (exchange := self._open.get(key)) is not None:
            exchange.remote_begins(begin.sender_round, header)
        if key.is_carried:
            self._listener.on_first_frame(self.peer, begin.sender_round)
        elif begin.sends:
            self._vector_begins(key)
        if key < self._oldest_valid and exchange is None:
            self.send_abort(key, wire.ABORT_REASON_STALE)
        return None

    def _handle_result(self, key: ExchangeKey, result: LossReason | float) -> str | None:
        """Handle an ABORT message, or a vote for a weight. Both are valid after the end of their exchange, because messages can cross."""
        if (exchange := self._open.get(key)) is not None:
            if isinstance(result, LossReason):
                exchange.fail(result)
            else:
                exchange.update(remote_vote=result)
        elif self._can_be_opened(key):
            if not self._add_early(key, result):
                return "early"
            self._may_read.set()
        return None

    def _handle_part(self, part: wire.Part) -> str | None:
        self._parts.append(part.data)
        if len(self._parts) * PART_BYTES > MAX_DATA or len(part.data) > PART_BYTES:
            self._parts.clear()
            return "message"
        if part.last:
            data = b"".join(self._parts)
            self._parts.clear()
            if fault := self._listener.on_message(self.peer, data):
                self._listener.on_dropped(self.peer, "message")
                self.close(fault, is_faulty=True)
        return None

    # both streams

    def _refuse(self, reason: str) -> None:
        """Count an invalid message of the remote peer. Close the link after MAX_MALFORMED invalid messages."""
        self._listener.on_dropped(self.peer, reason)
        self._num_malformed += 1
        if self._num_malformed >= MAX_MALFORMED:
            self.close(f"{MAX_MALFORMED} malformed messages, the last one: {reason}", is_faulty=True)

    async def _until_closed(self, transfer: Coroutine[Any, Any, None]) -> None:
        """Run one of the tasks that read or write a stream of this link. When the stream ends, close the link."""
        try:
            await transfer
        except StreamClosed as ended:
            if ended.refused and not self.down.done():
                self._listener.on_dropped(self.peer, ended.refused)
            self.close(str(ended))
