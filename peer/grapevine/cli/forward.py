"""`grapevine forward`: connect peers that accept no connections, from a host that does not train."""

import asyncio
import time
from collections import Counter
from contextlib import AsyncExitStack, suppress
from typing import Final

from grapevine.security.keyring import Keyring
from grapevine.system.event_loop import handling_stops
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.own_process import print_notice
from grapevine.transport.forwarding.standalone import serve_forwarder

#: The status is printed at most this often, and only if it has changed.
REPORT_SECONDS: Final = 1.0


async def forward(listen: str, keyring: Keyring) -> None:
    """Forward until a signal arrives. Raises Fatal."""
    stopped, counts = asyncio.Event(), Counter[str]()
    async with AsyncExitStack() as stack:
        serving = serve_forwarder(listen, keyring.credentials(), on_refused=lambda _: counts.update(["refused"]))
        try:
            forwarder = await stack.enter_async_context(serving)
        except OSError as error:
            raise Fatal(ExitCode.PORT, f"the forwarder can't listen: {error.strerror}") from None
        stack.enter_context(handling_stops(lambda _: stopped.set(), stopped.set))
        print_notice(f"forwarding at {listen}; start each script with --join and the public address of this port")
        shown = ""
        while not stopped.is_set():
            peers = ", ".join(map(str, sorted(forwarder.peers))) or "none"
            status = (
                f"peers: {peers}; tunnels: {forwarder.num_tunnels}; refused requests: {counts['refused']}; "
                f"unauthenticated connections: {forwarder.handshakes.num_failed(time.monotonic())}"
            )
            if status != shown:
                print_notice(shown := status)
            with suppress(TimeoutError):
                await asyncio.wait_for(stopped.wait(), REPORT_SECONDS)
