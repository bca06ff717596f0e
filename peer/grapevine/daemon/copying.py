"""Connects to a peer to copy its state, and tells the other peers while a long copy makes progress, so that they keep waiting."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from grapevine.daemon.control_links import ControlLinks
from grapevine.transport.client import PeerClient

#: Shorter copies are not announced.
ANNOUNCE_SECONDS: Final = 1.0


@asynccontextmanager
async def copying_from(
    control: ControlLinks, peer: int, on_progress: Callable[[], object] = lambda: None
) -> AsyncIterator[PeerClient]:
    """Yield a client for that peer. `on_progress` is called for each frame that arrives."""
    members, now = control.coordination.members, asyncio.get_running_loop().time
    announce_at = now() + ANNOUNCE_SECONDS

    def on_frame() -> None:
        on_progress()
        if now() >= announce_at and not members.own.is_copying:
            control.announce(members.own.state, is_copying=True)

    try:
        async with control.transport.donor(control.neighbors.addresses[peer], peer) as donor:
            donor.on_frame = on_frame
            yield donor
    finally:
        if members.own.is_copying:
            control.announce(members.own.state, is_copying=False)
