"""`MessageStream`: messages to and from another peer, over any kind of connection. `SlowStream` emulates a slow network on one."""

import asyncio
import math
import random
import struct
import time
from dataclasses import dataclass, field
from typing import Protocol

type Bytes = bytes | memoryview


class StreamClosed(Exception):
    """A stream has ended.

    Args:
        refused: If an invalid message ended it, the reason under which the daemon counts this message.
    """

    def __init__(self, why: str, refused: str = "") -> None:
        super().__init__(why)
        self.refused = refused


class MessageStream(Protocol):
    """One end of a stream. At most one task may read and one may write at the same time. All methods raise `StreamClosed`."""

    async def read(self) -> Bytes:
        """Return the next message. Its memory is valid only until the next call."""

    async def wait_for_room(self, num_bytes: int) -> None:
        """Wait until `write` can copy a message of this size without blocking. The sender can then check that its data is still valid."""

    async def write(self, *parts: Bytes) -> None:
        """Send these parts as one message. Wait while the remote peer does not read, so that the data in transit is limited."""


_DUE = struct.Struct("<d")


@dataclass(slots=True)
class SlowNetwork:
    """The emulated network connection of one peer, for example for `grapevine up --scenario wan`. Lost packets are not emulated.

    Attributes:
        latency: The fixed delay of a message, in seconds.
        jitter: The mean of an additional, exponentially distributed delay.
        bandwidth: In bytes per second.
    """

    latency: float
    jitter: float = 0.0
    bandwidth: float = math.inf
    seed: int = 0
    _uplink_free: float = 0.0
    _random: random.Random = field(init=False)

    def __post_init__(self) -> None:
        self._random = random.Random(self.seed)

    def due(self, num_bytes: int, now: float, *, shares_uplink: bool) -> float:
        """Return the arrival time of a message that is sent now.

        Args:
            shares_uplink: Whether the message queues behind earlier ones. Control messages don't.
        """
        sent = now
        if shares_uplink and self.bandwidth < math.inf:
            sent = self._uplink_free = max(now, self._uplink_free) + num_bytes / self.bandwidth
        return sent + self.latency + (self._random.expovariate(1 / self.jitter) if self.jitter else 0.0)


class SlowStream:
    """Delays the messages of a stream to emulate a slow network.

    The sender stamps each message with its arrival time, and the receiver waits until then. So both must run on the same host.
    """

    def __init__(self, stream: MessageStream, network: SlowNetwork, *, shares_uplink: bool) -> None:
        self._stream = stream
        self._network = network
        self._shares_uplink = shares_uplink
        self._last_due = 0.0

    async def read(self) -> Bytes:
        message = await self._stream.read()
        (due,) = _DUE.unpack_from(message)
        remaining = due - time.monotonic()
        if remaining > 0:
            await asyncio.sleep(remaining)
        return message[_DUE.size :]

    async def wait_for_room(self, num_bytes: int) -> None:
        await self._stream.wait_for_room(_DUE.size + num_bytes)

    async def write(self, *parts: Bytes) -> None:
        due = self._network.due(sum(map(len, parts)), time.monotonic(), shares_uplink=self._shares_uplink)
        self._last_due = max(due, self._last_due)
        await self._stream.write(_DUE.pack(self._last_due), *parts)
