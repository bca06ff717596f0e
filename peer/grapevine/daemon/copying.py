"""Connects to a peer to copy its state, and tells the other peers while a long copy makes progress, so that they keep waiting."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Final

from grapevine.daemon.control_links import ControlLinks
from grapevine.transport.client import PeerClient

#: Shorter copies are not announced.
ANNOUNCE_SECONDS: Final = 1.0


@contextmanager
def announcing_progress(control: ControlLinks) -> Iterator[Callable[[], None]]:
    """Yield a function to call on the event loop whenever a part of a state has arrived, from a peer or from the disk."""
    members, now = control.coordination.members, asyncio.get_running_loop().time
    announce_at = now() + ANNOUNCE_SECONDS

    def on_progress() -> None:
        if now() >= announce_at and not members.own.is_copying:
            control.announce(members.own.state, is_copying=True)

    try:
        yield on_progress
    finally:
        announce_at = math.inf  # a thread may still be reading
        if members.own.is_copying:
            control.announce(members.own.state, is_copying=False)


@asynccontextmanager
async def copying_from(
    control: ControlLinks, peer: int, on_progress: Callable[[], object] = lambda: None
) -> AsyncIterator[PeerClient]:
    """Yield a client for that peer. `on_progress` is called for each frame that arrives."""
    with announcing_progress(control) as announce:

        def on_frame() -> None:
            on_progress()
            announce()

        async with control.transport.donor(control.neighbors.addresses[peer], peer) as donor:
            donor.on_frame = on_frame
            yield donor
