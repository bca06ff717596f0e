"""The daemon of one or more training loops on this machine. It connects each loop to the cluster, as a peer of its own.

`grapevine run` runs the daemon in its own process, beside the scripts. `grapevine.join` starts this module as a process, with a
`ClusterRequest` as its argument. It prints the address for the loop.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import secrets
import signal
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, cast

import torch

from grapevine.assembly import make_real_scenario, make_schedule
from grapevine.cluster.start import (
    Slot,
    address_here,
    address_to_listen_at,
    can_listen,
    page_address,
    request_invitation,
    take_slot,
)
from grapevine.config import SCRIPT, Config, ConfigError, validated
from grapevine.daemon.joining import SlotTaken
from grapevine.daemon.loop_link import LoopLink
from grapevine.daemon.peer import BoundPorts, Peer
from grapevine.daemon.peer_parts import Parts, identity
from grapevine.daemon.process import open_peer, run_loop
from grapevine.daemon.stepping import Stepping
from grapevine.exit_codes import ExitCode, Fatal
from grapevine.gossip.algorithm import PeerState
from grapevine.gossip.algorithms.shared_batch import ScriptSteps
from grapevine.gossip.closing import make_closing
from grapevine.keyring import find_keyring, is_loopback, keyrings_for
from grapevine.logs import configure_logs_from
from grapevine.loop.channel import DaemonFailed, Joined, Left, Others
from grapevine.session.cluster import print_notice
from grapevine.session.door import SLOTS, ClusterRequest, Door
from grapevine.sharing.steps import Steps
from grapevine.training.trainer import ChunkEvent, Trainer
from grapevine.transport.base import Transport
from grapevine.transport.client import NotAdmitted

log = logging.getLogger("grapevine.peer")

#: The longest wait for the machine that starts the run, and the pause between two attempts, in seconds.
WAIT_SECONDS, RETRY_SECONDS = 600.0, 0.25
#: If no machine has answered after so many seconds, a line informs the user about possible reasons.
SILENT_SECONDS: Final = 10.0


class Session:
    """Connects the loops of this machine to the cluster. joined: the numbers of the loops that have joined it."""

    def __init__(self, request: ClusterRequest) -> None:
        self.joined: set[int] = set()
        self._request = request
        self._neighbors: dict[int, Stepping] = {}
        self._tried: set[int] = set()
        self._finding = asyncio.Lock()
        # done when the first peer listens
        self._first: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def connect(self, number: int, connection: asyncio.Future[Connection]) -> None:
        """Connect one loop to the cluster until it has ended. Errors are reported to the loop."""
        try:
            await self._connect(number, connection)
        except Exception as error:
            if not self._first.done():
                self._first.set_result(None)
            code = int(error.code) if isinstance(error, Fatal) else int(ExitCode.CONFIG)
            if not isinstance(error, Fatal | ConfigError):
                log.exception("a training loop has lost its cluster")
            sentence = error.sentence if isinstance(error, Fatal) else str(error)
            loop = LoopLink(number, await connection, lambda _: None)
            loop.send(DaemonFailed(sentence, code))
            loop.close()

    async def _connect(self, number: int, connection: asyncio.Future[Connection]) -> None:
        until = time.monotonic() + WAIT_SECONDS
        same_port = True
        while True:
            if number:  # the first loop of this machine may have to start the run
                await asyncio.wait([self._first])
            async with self._finding:
                slot = await self._find_slot(number, same_port=same_port)
            configure_logs_from(slot.config)
            try:
                await self._serve(slot, number, connection)
                return
            except SlotTaken:
                continue
            except Fatal as fatal:
                if fatal.code is ExitCode.PORT and not slot.begins and same_port:
                    same_port = False  # another process of this machine took the port at the same time
                    self._tried.discard(slot.number)
                    continue
                lost_port = fatal.code is ExitCode.PORT and slot.begins and not can_listen(slot.config.listen)
                cluster_ended = fatal.code is ExitCode.ABSENT and not slot.begins
                if not (lost_port or cluster_ended) or time.monotonic() > until:
                    raise
                await asyncio.sleep(RETRY_SECONDS)

    async def _find_slot(self, number: int = 0, *, same_port: bool = True) -> Slot:
        """Find a slot for a loop in the run of the cluster. If no machine of the cluster answers, and the first address belongs to this
        machine, start a new run. same_port: as in `take_slot`. Raises Fatal or ConfigError."""
        request, own = self._request, _options(self._request, number)
        certificates, secret_file = (
            None if path is None else Path(path) for path in (request.certificates, request.secret_file)
        )
        chosen = find_keyring(certificates, secret_file, os.environ)
        first, *others = request.addresses
        here = request.listen or address_to_listen_at(first)
        # If a router passes connections on to this machine, the machine itself may not be able to use the address of the router.
        near = [address_here(here, here.rpartition(":")[2])] if request.listen else []
        began = time.monotonic()
        is_silent = True
        while True:
            is_own = can_listen(here)
            refusal: Fatal | None = None
            for address in others if is_own else [*near, *request.addresses]:
                try:
                    answer = await request_invitation(address, keyrings_for(address, chosen))
                    return take_slot(address, answer, self._tried, own, is_script=True, same_port=same_port)
                except Fatal as error:
                    if error.code is not ExitCode.ABSENT or isinstance(error.__cause__, NotAdmitted):
                        raise
                    refusal = error
            if is_own:
                run = {"run": f"script-{secrets.token_hex(4)}", "peers": SLOTS, "algorithm": "shared-batch"}
                config = validated({**run, **own, "listen": here})
                return Slot(0, config, keyrings_for(first, chosen)[0], {0: first})
            assert refusal is not None
            seconds = time.monotonic() - began
            if is_silent and seconds > SILENT_SECONDS:
                is_silent = False
                print_notice(f"{refusal.sentence}. {_advice(first)}")
            if seconds > WAIT_SECONDS:
                sentence = f"no machine of the cluster has answered within {WAIT_SECONDS:g} s: {refusal.sentence}"
                raise Fatal(ExitCode.ABSENT, sentence)
            await asyncio.sleep(RETRY_SECONDS)

    async def _serve(self, slot: Slot, number: int, connection: asyncio.Future[Connection]) -> None:
        """Run the peer until its loop has ended."""
        leaving: list[asyncio.Future[None]] = []

        def finished(has_ended: bool) -> None:
            if has_ended:
                leaving.append(asyncio.ensure_future(_leave(host, loop)))
            else:
                host.request_stop("the training loop has failed or was interrupted")

        loop = LoopLink(slot.number, await connection, finished)

        def make_peer(config: Config, slot_number: int) -> Peer:
            return Peer(config, slot_number, partial(make_parts, loop), begins=slot.begins)

        async def listening(bound: BoundPorts) -> Mapping[int, str]:
            if not self._first.done():
                self._first.set_result(None)
            return slot.address_book(bound.address)

        def make_stepping(transport: Transport) -> Stepping:
            can_rest, is_slow = not self._request.whole_batches, self._request.local_steps > 1
            steps = Steps(
                slot.number, self._request.min_peers, can_rest=can_rest, is_copy=number > 0, has_slow_links=is_slow
            )
            loop.stepping = Stepping(steps, transport, loop, self._neighbors)
            loop.stepping.pace.is_whole = self._request.whole_batches
            return loop.stepping

        def joined() -> None:
            port, num_others = host.bound.metrics_port, host.num_ready() - 1
            page = page_address(slot.config.listen, port, slot.keyring) if port > 0 else ""
            self.joined.add(number)
            seed = int(slot.config.run.rpartition("-")[2], 16)  # all machines of the run have this number
            loop.send(Joined(seed, slot.number, num_others, slot.address(host.bound.address), page))
            loop.run()
            _report_others(host, loop, num_others)

        async with open_peer(slot.config, slot.number, slot.keyring, make_peer) as (host, transport):
            host.on_start.append(joined)
            host.make_stepping = make_stepping
            await host.run(transport, listening)


def _report_others(host: Peer, loop: LoopLink, before: int) -> None:
    """Send the number of other machines to the loop, now and whenever it changes. before: the number that the loop has."""
    now = max(host.num_ready() - 1, 0)
    if now != before:
        loop.send(Others(now))
    if host.state in ("starting", "ready", "training"):
        asyncio.get_running_loop().call_later(RETRY_SECONDS, _report_others, host, loop, now)


async def _leave(host: Peer, loop: LoopLink) -> None:
    """Leave the cluster after the loop has ended normally, when no other machine needs its final state any more."""
    await loop.stepping.wait_until_needless()
    loop.send(Left())
    host.request_stop("the training loop has ended", is_complete=True)


def make_parts(loop: LoopLink, config: Config, peer: int, notify: Callable[[ChunkEvent], None]) -> Parts:
    """Create the parts of a peer whose training loop is a script of the user."""
    state = PeerState(
        peer=peer,
        num_peers=1,  # only this peer starts now; others join later
        params=torch.zeros(0),
        optimizer=cast(Any, loop),
        batch_size=1,
        weighting=config.weighting,
    )
    schedule = make_schedule(config)
    return Parts(
        task=None,
        schedule=schedule,
        scenario=make_real_scenario(config),
        algorithm=ScriptSteps(state),
        closing=make_closing("none"),
        trainer=cast(Trainer, loop),
        trainer_kind="process",
        fingerprint=SCRIPT,
        identity=identity(config, peer, schedule, SCRIPT),
        integers={},
        data=None,
    )


def _advice(first: str) -> str:
    """Return what the user can do if no machine answers at the first address, as sentences."""
    host, _, port = first.rpartition(":")
    if can_listen(f"{host}:0"):
        problem = f"Another program of this machine uses port {port}, so choose another port"
    else:
        problem = "Start the machine that has this address"
    return (
        f"{problem}. If a router, a container or that program passes connections on to this machine, add --listen 0.0.0.0:PORT here, with "
        "the port at which they arrive"
    )


def _options(request: ClusterRequest, number: int) -> Mapping[str, object]:
    """Return the options for the peer of a loop. If the user has chosen a port for the web page, the first loop of this machine has this
    port, and the others have the next ones."""
    is_local = all(is_loopback(address.rpartition(":")[0]) for address in request.addresses)
    port = request.metrics_port
    return {
        "preset": request.preset or ("local" if is_local else "lan"),
        "task": SCRIPT,
        "batch_size": 1,
        "chunks": 1,
        "min_peers": 1,
        "metrics_port": port + number if port > 0 else port,
        "log_level": "error",
    }


async def main() -> None:
    """Connect one loop, which has started this process, to its cluster."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # ctrl-C interrupts only the loop, which ends this process
    door = Door()
    print(door.variable, flush=True)  # noqa: T201
    session = Session(ClusterRequest(**json.loads(sys.argv[1])))
    await session.connect(0, door.loop(0))
    door.close()


if __name__ == "__main__":
    run_loop(main())
