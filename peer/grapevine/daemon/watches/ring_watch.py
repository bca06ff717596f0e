"""Finds the link that limits a ring all-reduce, and warns about it.

All peers of a ring wait about equally long, so their waits do not show the slow link. Instead, in some rounds a peer announces each vector
with a control message. The receiver counts only the time after the announcement, which excludes the wait for peers further up the ring.
"""

import logging
import math
import struct
import time
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from grapevine.balancing.gossip_advice import traffic_fixes
from grapevine.system.logs import event
from grapevine.system.own_process import print_notice
from grapevine.transport.base import ExchangeHandle, ExchangeKey, Transport

log = logging.getLogger("grapevine.peer")

#: Begins each announcement, and distinguishes it from the messages of other protocols.
PREFIX: Final = b"\xfa"
_KEY: Final = struct.Struct("<QQ")
#: After the first rounds, only one in this many is measured.
SAMPLE_EVERY: Final = 16
#: A link limits the ring if its transfers take this fraction of each measured round, for this many of them and this many seconds.
MIN_FRACTION, MIN_ROUNDS, MIN_SECONDS = 0.4, 3, 10.0
FIX: Final = "Use --algorithm dpsgd, which trains on during slow transfers, or send less with {}"
FIX_NON_IID: Final = "Send less often, with gradient accumulation or larger batches"


@dataclass(slots=True)
class _Incoming:
    """The measurements of the link from one neighbour.

    Attributes:
        announced: The newest exchange that the neighbour has announced.
        awaited: The newest exchange that this peer has opened.
        announced_at: When the announcement of `awaited` arrived.
        seconds: The duration of the transfers of this round.
        num_slow: The number of consecutive measured rounds that the link has limited.
        slow_since: When the first of them began.
    """

    announced: tuple[int, int] = (-1, 0)
    awaited: tuple[int, int] = (-1, 0)
    announced_at: float = math.inf
    seconds: float = 0.0
    num_slow: int = 0
    slow_since: float = math.inf
    is_reported: bool = False


def _is_measured(round: int) -> bool:
    return round < SAMPLE_EVERY or round % SAMPLE_EVERY == 0


class RingWatch:
    """Measures the incoming links of one peer, and warns once about each slow one.

    Args:
        options: The options of the run, by name.
        prints: Whether to also print the warning, because scripts hide the log.
        is_iid: Whether the data of all peers is alike. Otherwise local steps cost much more accuracy than larger batches.
    """

    def __init__(self, transport: Transport, options: Mapping[str, Any], *, prints: bool, is_iid: bool = True) -> None:
        self._transport, self._prints = transport, prints
        self._fix = FIX.format(" or ".join(traffic_fixes(options))) if is_iid else FIX_NON_IID
        self._incoming: defaultdict[int, _Incoming] = defaultdict(_Incoming)

    def watch(self, peer: int, handle: ExchangeHandle, *, sends: bool, receives: bool) -> None:
        """Handle an exchange that this peer has just opened."""
        key, opened_at = handle.key, time.monotonic()
        if not _is_measured(key.round) or not self._transport.uses_network(peer):
            return
        if sends:
            self._transport.send(peer, PREFIX + _KEY.pack(*key))
        if not receives:
            return
        link, latency = self._incoming[peer], self._transport.traffic()[peer].min_round_trip_seconds / 2
        link.awaited, link.announced_at = key, opened_at if link.announced >= key else math.inf

        def count(_: object) -> None:
            if handle.outcome.result().lost is None:
                now = time.monotonic()
                link.seconds += now - max(min(link.announced_at, now) - latency, opened_at)

        handle.outcome.add_done_callback(count)

    def receive(self, peer: int, data: bytes) -> str:
        """Handle an announcement. Return "" if it is valid, otherwise what is wrong with it."""
        if len(data) != len(PREFIX) + _KEY.size:
            return "it sent an invalid message"
        link = self._incoming[peer]
        link.announced = ExchangeKey(*_KEY.unpack_from(data, len(PREFIX)))
        if link.announced == link.awaited:
            link.announced_at = time.monotonic()
        return ""

    def round_ends(self, round: int, seconds: float) -> None:
        """Evaluate a round that took this many seconds."""
        if not _is_measured(round):
            return
        now = time.monotonic()
        for peer, link in self._incoming.items():
            if link.seconds > MIN_FRACTION * seconds:
                link.num_slow, link.slow_since = link.num_slow + 1, min(link.slow_since, now - seconds)
            else:
                link.num_slow, link.slow_since = 0, math.inf
            if link.num_slow >= MIN_ROUNDS and now - link.slow_since >= MIN_SECONDS and not link.is_reported:
                link.is_reported = True
                self._warn(peer, link.seconds, seconds)
            link.seconds = 0.0

    def _warn(self, peer: int, transfer_seconds: float, round_seconds: float) -> None:
        message = (
            f"the link from peer {peer} to peer {self._transport.identity.peer} limits the ring all-reduce: its transfers take "
            f"{transfer_seconds:.3g} s of a round of {round_seconds:.3g} s. {self._fix}"
        )
        log.warning("%s", message, extra=event("slow-link", neighbor=peer, seconds=transfer_seconds))
        if self._prints:
            print_notice(f"warning: {message}")
