"""Run one peer of a local cluster in a process that the launcher has forked.

The peer sends the fields of `launcher.Child` (channel.py), and the launcher sends: addresses, request, cancel, drop, stop, exit. After
its training, the peer answers requests until `exit`. If the connection breaks, the launcher has ended, and the peer stops too.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, NoReturn

from grapevine.daemon.base_peer import BoundPorts
from grapevine.launch.slots.process import open_peer
from grapevine.launch.slots.start import Slot
from grapevine.members.validation import Validation
from grapevine.monitoring.report.model_file import expected_bytes
from grapevine.system.event_loop import STOPPING, add_signal_handler, first_of, run_loop
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.system.own_process import exit_at_once
from grapevine.system.stopping import exit_after_sigterm
from grapevine.tasks.launch.channel import Channel
from grapevine.tasks.launch.model_service import METHODS, ModelService
from grapevine.tasks.launch.replica_service import ReplicaService
from grapevine.tasks.peer import TaskPeer
from grapevine_topology import Solutions, reuse_solutions

log = logging.getLogger("grapevine.cluster")

#: The interval of the heartbeats to the launcher.
HEARTBEAT_SECONDS: Final = 0.5


async def _run(slot: Slot, end: socket.socket) -> ExitCode:
    """Run the peer until it stops, and send its summary to the launcher. Return the exit code."""
    channel, code = await Channel.open(end), ExitCode.OK
    reading = None
    try:
        async with open_peer(slot, partial(TaskPeer, shares_log=True), TaskPeer.prepare) as peer:
            channel.send("model", _describe_model(peer))
            addresses: asyncio.Future[Sequence[str]] = asyncio.get_running_loop().create_future()
            models = ModelService(peer, channel)
            obeying = first_of(_obey(peer, channel, models, addresses), _send_heartbeats(peer, channel))
            reading = asyncio.create_task(obeying, name="launcher")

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

            def validated(seen: Validation) -> None:
                if seen.peer == peer.peer:  # the others may have only some of the task's metrics
                    channel.send("validation", seen.as_dict())

            peer.validator.listeners.append(validated)
            peer.on_start.append(training)
            summary = await peer.run(address_book, linger=finished)
        channel.send("missing_sites", peer.missing_sites)
        channel.send("code_warnings", peer.code.summary())
        channel.send("lowest", peer.validator.good_model.lowest)
        channel.send("best", await asyncio.to_thread(peer.validator.best_model.described))
        channel.send("split", peer.split)
        channel.send("summary", summary.as_dict())
    except Fatal as fatal:
        channel.send("fatal", (int(fatal.code), fatal.message))
        code = fatal.code
    if reading is not None:
        models.has_ended = True
        channel.send("progress", peer.replica.model.progress)
        await reading
    await channel.close()
    return code


def _describe_model(peer: TaskPeer) -> dict[str, object]:
    """Return what the launcher needs to know about the model. Raise Fatal if it can't be saved."""
    try:
        num_bytes = 0 if peer.config.save is None else expected_bytes(peer.replica)
    except ConfigError as error:
        raise Fatal(ExitCode.CONFIG, str(error)) from None
    return {
        "elements": peer.replica.model.layout.dim,
        "file_bytes": num_bytes,
        "fingerprint": peer.parts.identity.fingerprint,
        "lr": peer.replica.lr,
        "stop_seconds": peer.stop_seconds,
        "memory": peer.parts.memory,
        "workload": peer.parts.algorithm.state.plan.workload._asdict(),
        "chunks": peer.parts.algorithm.state.plan.chunks,
    }


async def _send_heartbeats(peer: TaskPeer, channel: Channel) -> NoReturn:
    while True:
        await asyncio.sleep(HEARTBEAT_SECONDS)
        channel.send("is_hung", "trainer_hung" in peer.health.problems)
        await channel.drain()


async def _obey(
    peer: TaskPeer, channel: Channel, models: ModelService, addresses: asyncio.Future[Sequence[str]]
) -> None:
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
    service = ReplicaService(peer.config, peer.replica, lambda: peer.runner.master.params, peer.validator)
    peer.health.watch("evaluation", service.current_work)
    async for kind, content in channel.messages():
        if kind == "exit":
            break
        if kind == "stop":
            stop(**content)
        elif kind == "request" and content["method"] in METHODS:
            models.start(content)
        elif kind == "drop":
            models.drop()
        elif kind == "request":
            service.start(content, channel)
        elif kind == "cancel":
            service.cancel(content)
        elif kind == "addresses" and not addresses.done():
            addresses.set_result(content)
        del content  # it may contain a model
    else:
        stop("the launcher has ended")
    await service.close()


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
