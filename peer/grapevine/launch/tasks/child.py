"""Run one peer of a local cluster in a process that the launcher has forked.

They exchange JSON messages, one per line, over a pair of sockets. The peer sends the fields of `launcher.Child`, and the launcher sends:
addresses, stop. If the connection breaks, the launcher has ended, and the peer stops too.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import socket
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.daemon.peer import BoundPorts, Peer
from grapevine.launch.slots.process import open_peer
from grapevine.launch.slots.start import Slot
from grapevine.system.event_loop import STOPPING, add_signal_handler, run_loop
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.system.own_process import exit_at_once
from grapevine.system.stopping import exit_after_sigterm
from grapevine_topology import Solutions, reuse_solutions

log = logging.getLogger("grapevine.cluster")

#: Maximum size, in elements, of an integer buffer that a peer sends to the launcher on exit. Small buffers are counters. Larger ones are
#: constant tables such as masks, which the launcher already has.
MAX_INTEGERS: Final = 4096
#: The request with which the launcher fetches the model on which the peers have agreed.
FINAL_MODEL: Final = b"final model"
#: The length of the longest message, in bytes. A summary with the losses of 100,000 rounds has 3 MB.
MAX_MESSAGE_BYTES: Final = 1 << 30


class Channel:
    """One end of the connection between the launcher and a peer."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, end: socket.socket) -> Channel:
        connect = asyncio.open_connection if os.name == "nt" else asyncio.open_unix_connection
        return cls(*await connect(sock=end, limit=MAX_MESSAGE_BYTES))

    def send(self, kind: str, content: object) -> None:
        """Send a message. If the other process has ended, do nothing."""
        if not self._writer.is_closing():
            self._writer.write(json.dumps({"kind": kind, "content": content}).encode() + b"\n")

    async def messages(self) -> AsyncIterator[tuple[str, Any]]:
        """Yield the kind and the content of each message, until the other process closes the connection."""
        with suppress(EOFError, OSError):
            while True:
                message = json.loads(await self._reader.readuntil())
                yield message["kind"], message["content"]

    async def close(self) -> None:
        """Close the connection when all messages were sent."""
        self._writer.close()
        with suppress(OSError):
            await self._writer.wait_closed()


async def _run(slot: Slot, end: socket.socket) -> ExitCode:
    """Run the peer until it stops, and send its summary to the launcher. Return the exit code."""
    channel, code = await Channel.open(end), ExitCode.OK
    try:
        async with open_peer(slot, Peer, warns=slot.number == 0) as peer:
            addresses: asyncio.Future[Sequence[str]] = asyncio.get_running_loop().create_future()
            reading = asyncio.create_task(_obey(peer, channel, addresses), name="launcher")

            async def address_book(bound: BoundPorts) -> Mapping[int, str]:
                channel.send("metrics_port", bound.metrics_port)
                channel.send("address", bound.address)
                return dict(enumerate(await addresses))

            def training() -> None:
                channel.send("resumed", peer.resumed)
                channel.send("ready_at", time.monotonic())

            def finished() -> None:
                channel.send("split", peer.split)
                channel.send("has_final_model", peer.outcome is not None)

            async def final_model(question: bytes) -> Tensor | None:
                return peer.final_model()[0].view(torch.uint8) if question == FINAL_MODEL else None

            peer.on_start.append(training)
            peer.answer = final_model
            peer.on_finished = finished
            peer.fault_watch.is_repeating = lambda: any(j < peer.peer for j in peer.control.coordination.connected())
            summary = await peer.run(address_book, linger=True)
            reading.cancel()
        _, integers = peer.final_model()
        counters = {name: value.tolist() for name, value in integers.items() if value.numel() <= MAX_INTEGERS}
        channel.send("integers", counters)
        channel.send("missing_sites", peer.missing_sites)
        channel.send("split", peer.split)
        channel.send("summary", summary.as_dict())
    except Fatal as fatal:
        channel.send("fatal", (int(fatal.code), fatal.message))
        code = fatal.code
    await channel.close()
    return code


async def _obey(peer: Peer, channel: Channel, addresses: asyncio.Future[Sequence[str]]) -> None:
    """Handle the messages of the launcher.

    Args:
        addresses: Gets the addresses of all peers, or an empty list if the peer must stop first.
    """

    def stop(reason: str, *, is_complete: bool = False) -> None:
        peer.request_stop(reason, is_complete=is_complete)
        if not addresses.done():
            addresses.set_result([])

    add_signal_handler(signal.SIGTERM, stop, "SIGTERM")
    exit_after_sigterm(peer.stop_seconds)
    async for kind, content in channel.messages():
        if kind == "stop":
            stop(**content)
        elif not addresses.done():
            addresses.set_result(content)
    stop("the launcher has ended")


def child_main(slot: Slot, end: socket.socket, solved: Solutions) -> None:
    """Run the forked process of a peer. This function never returns.

    Args:
        end: The socket to the launcher.
        solved: Expensive parts of the communication schedule, precomputed once by the launcher.
    """
    # The terminal sends these signals to all processes. The peers ignore them, because the launcher stops the peers.
    for sign in STOPPING:
        if sign is not signal.SIGTERM:
            signal.signal(sign, signal.SIG_IGN)
    os.environ.pop("PYTHONSAFEPATH", None)  # it was for the fork server, not for programs that the task starts
    code = ExitCode.BUG
    try:
        reuse_solutions(solved)
        code = run_loop(_run(slot, end))
    except Exception:
        log.exception(
            "peer %d: stopped by an internal error", slot.number, extra=event("failed", code=int(code), exit=code.name)
        )
    finally:
        end.close()
        logging.shutdown()
        exit_at_once(code)  # the regular shutdown of torch and the interpreter would take long
