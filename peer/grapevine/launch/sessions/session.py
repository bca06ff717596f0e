"""Connects the training loops of this host to a cluster that uses the default engine or loader sharding. Each loop has its own peer."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import secrets
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Final

from grapevine.channel.board import SharedBoard
from grapevine.channel.messages import DEFAULT_ENGINE_OFFSET, DaemonFailed, Joined, LeftCluster, PeerCountChanged
from grapevine.daemon.base_peer import BasePeer, BoundPorts
from grapevine.daemon.shared_batches.checkpoints import LoopCheckpoints
from grapevine.daemon.shared_batches.driver import FINAL_SECONDS, StepDriver
from grapevine.daemon.shared_batches.loop_link import LoopLink
from grapevine.daemon.shared_calls.checkpoints import CallCheckpoints
from grapevine.daemon.shared_calls.driver import CallDriver
from grapevine.daemon.shared_calls.log_store import LogStore
from grapevine.daemon.shared_calls.plan_events import PlanEvents
from grapevine.launch.addresses import page_address, page_port
from grapevine.launch.sessions.listener import ScriptListener
from grapevine.launch.slots import known_peers
from grapevine.launch.slots.process import open_sharing_peer
from grapevine.launch.slots.start import Slot, SlotSearch
from grapevine.options.config import SCRIPT
from grapevine.options.plug_ins import PlugInFailed
from grapevine.options.request import OF_LOGS, SHARED_BATCH, SLOTS, ClusterRequest
from grapevine.options.run_names import run_id, seed_of
from grapevine.protocols.shared_batches.steps import Steps
from grapevine.protocols.shared_calls.leader import LeaderOptions
from grapevine.protocols.shared_calls.local_messages import ScriptTotals
from grapevine.protocols.shared_calls.log import TAIL_BYTES, ReplicatedLog
from grapevine.protocols.shared_calls.member import Member
from grapevine.protocols.shared_calls.replica import LogReplica
from grapevine.protocols.shared_calls.windows import DirectWindows
from grapevine.security.keyring import find_keyring, is_loopback
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.own_process import print_notice

log = logging.getLogger("grapevine.peer")

#: The options with which the first host begins a run.
NEW_RUN: Final = {"peers": SLOTS, "algorithm": SHARED_BATCH}
#: How often the daemon checks whether the number of peers has changed, in seconds.
COUNT_SECONDS: Final = 0.25


class Session:
    """Connects this host's training loops to the cluster. `GossipSession` overrides it for gossip.

    Args:
        stopped: Set when the user stops the loops, so that their exit does not count as a failure.

    Attributes:
        joined: Indices of the loops that joined the cluster.
    """

    def __init__(self, request: ClusterRequest, stopped: asyncio.Event | None = None) -> None:
        self.joined: set[int] = set()
        self._request = request
        self._stopped = stopped or asyncio.Event()
        self._first_listens = asyncio.Event()
        self._is_complete = False
        self._other_runs: set[str] = set()
        self._arrived = [asyncio.Event() for _ in range(request.num_loops)]  # a loop has joined, or never will

    @cached_property
    def search(self) -> SlotSearch:
        """The search for the slots of all loops. Raises ConfigError."""
        request = self._request
        certificates, secret_file = (
            None if path is None else Path(path) for path in (request.certificates, request.secret_file)
        )
        chosen = find_keyring(certificates, secret_file, os.environ)
        seed = next(each for each in (request.run_seed, request.seed, secrets.randbits(32)) if each is not None)
        new_run = {**NEW_RUN, "run": run_id(request.run, request.script, seed)}
        return SlotSearch(
            request.addresses,
            chosen,
            print_notice,
            new_run=new_run,
            listen=request.listen,
            name=request.run,
            announce=request.announce,
        )

    @cached_property
    def _sharing(self) -> Sharing:
        return Sharing(self._request)

    def forget(self, number: int) -> None:
        """Handle the end of a loop's process. The first step no longer waits for it."""
        self._sharing.expect_one_less()

    async def report_absence(self, number: int, code: int) -> None:
        """Hook for a loop that exited with `code` before it joined. Only gossip needs to act on it."""

    async def connect(self, number: int, listener: ScriptListener) -> None:
        """Connect one loop to the cluster until it has ended. Errors are reported to the loop."""
        try:
            if number:  # the first loop of this host may have to start the run
                await self._first_listens.wait()
            await self.search.run(options_of(self._request, number), partial(self._serve, number, listener))
        except Exception as error:
            self._first_listens.set()
            loop = LoopLink(await listener.loop(number), lambda _: None)
            loop.send(self._failure(error))
            loop.close()
        finally:
            self._arrived[number].set()

    async def _serve(self, number: int, listener: ScriptListener, slot: Slot) -> None:
        """Run the peer until its loop has ended."""
        leaving: list[asyncio.Future[None]] = []

        async def leave(has_ended: bool) -> None:
            await self._wait_for_other_loops(number)
            self._is_complete |= loop.is_complete and not number
            if calling.checkpoints is not None:
                await calling.checkpoints.record_job_end(calling.member)
            if has_ended:
                if calling.checkpoints is not None:
                    await calling.checkpoints.finish()
                if loop.checkpoints is not None:
                    await loop.checkpoints.saver.finish()
                await loop.stepping.wait_until_needless()
                loop.send(LeftCluster())
                host.request_stop("the training loop has ended", is_complete=True)
            elif loop.is_complete:
                host.request_stop("the training is complete", is_complete=True)
            elif loop.was_interrupted or self._stopped.is_set():
                host.request_stop("the training loop was interrupted")
            else:
                host.request_stop("the training loop failed or was killed", has_failed=True)

        loop = LoopLink(
            await listener.loop(number), lambda has_ended: leaving.append(asyncio.ensure_future(leave(has_ended)))
        )
        loop.is_stopped = self._stopped.is_set

        def joined() -> None:
            message = self._join(number, slot, host)
            loop.send(message)
            loop.run()
            calling.serve(calls)
            host.on_evicted = lambda fatal: loop.send(self._failure(fatal))  # or the script would continue alone
            _report_others(host, loop, message.num_others)

        calls = await listener.loop(number + DEFAULT_ENGINE_OFFSET)
        num_local = 0 if self._request.seed is None else self._request.num_loops
        async with open_sharing_peer(slot, loop, num_local) as host:
            host.on_start.append(joined)
            host.control.stepping = loop.stepping = self._sharing.make_stepping(number, host, loop)
            host.control.calling = calling = self._sharing.make_calling(number, host, loop)
            await calling.resume()
            await self._run(number, slot, host)

    # shared by all engines

    def _failure(self, error: Exception) -> DaemonFailed:
        if not isinstance(error, Fatal | ConfigError):
            log.error("a training loop lost the connection to its cluster", exc_info=error)
        code = error.code if isinstance(error, Fatal) else ExitCode.CONFIG
        return DaemonFailed(
            str(error), int(code), is_refusal=isinstance(error, PlugInFailed) or code is ExitCode.EVICTED
        )

    async def _run(self, number: int, slot: Slot, host: BasePeer) -> None:
        """Run the peer of a loop until it stops. Raises Fatal, also if it has stopped before `_join`."""

        async def listening(bound: BoundPorts) -> Mapping[int, str]:
            self._first_listens.set()
            return slot.address_book(bound.address)

        host.on_training_caller = partial(self._on_caller, slot, host)
        async with self._remembering(number, host):
            await host.run(listening)
        if number not in self.joined:
            raise Fatal(ExitCode.ABSENT, f"peer {slot.number} stopped: {host.stop_reason}")

    def _join(self, number: int, slot: Slot, host: BasePeer) -> Joined:
        """Record that a loop has joined the cluster, and return the message for it."""
        self.joined.add(number)
        self._arrived[number].set()
        port = host.bound.metrics_port
        page = page_address(slot.config.listen, port, slot.keyring) if port > 0 else ""
        first = self._request.addresses[0]
        address, entry = slot.address(host.bound.address), first if first in slot.forwarders else ""
        return Joined(seed_of(slot.config.run), slot.number, host.num_ready() - 1, address, page, entry=entry)

    async def _wait_for_other_loops(self, number: int) -> None:
        """Keep the first loop in the cluster until the others of this host have joined. Otherwise they would begin a new one."""
        with suppress(TimeoutError):
            async with asyncio.timeout(FINAL_SECONDS):
                for arrived in () if number else self._arrived:
                    await arrived.wait()

    def _on_caller(self, slot: Slot, host: BasePeer, address: str, run: str) -> None:
        """Handle an introduction from a peer that is training.

        If the first host is about to begin a run, it joins that peer's run instead.
        """
        if slot.begins and host.state == "starting" and self.search.add_hint(address):
            host.request_stop("an earlier run is still training")
        elif (
            host.state == "training"
            and run != slot.config.run
            and run not in self._other_runs
            and len(self._other_runs) < SLOTS
        ):
            self._other_runs.add(run)
            print_notice(
                f"the peer at {address} is still training in an earlier run, which this peer could not reach; stop one of the two runs"
            )

    @asynccontextmanager
    async def _remembering(self, number: int, host: BasePeer) -> AsyncIterator[None]:
        """Persist the peers' addresses until training completes, so that a restarted host can rejoin. Local-only runs skip this."""
        if number or self._request.seed is not None:
            yield
            return
        first, has_ended = self._request.addresses[0], asyncio.Event()

        async def keep() -> None:
            stored = None
            while not has_ended.is_set():
                peers = known_peers.KnownPeers(host.config.run, tuple(host.control.neighbors.addresses.values()))
                if host.state == "training" and peers != stored:
                    stored = peers
                    with suppress(OSError):  # the file is only a hint
                        await asyncio.to_thread(known_peers.remember, first, peers)
                with suppress(TimeoutError):
                    await asyncio.wait_for(has_ended.wait(), COUNT_SECONDS)

        keeping = asyncio.create_task(keep())
        try:
            yield
        finally:
            has_ended.set()
            await keeping
            if self._is_complete:
                known_peers.forget(first)


class Sharing:
    """Creates the protocols of the default engine and of loader sharding for the loops of this host.

    They reach each other without the network.
    """

    def __init__(self, request: ClusterRequest) -> None:
        self._request = request
        self._neighbors: dict[int, StepDriver] = {}
        self._callings: dict[int, CallDriver] = {}
        self._windows = DirectWindows(SharedBoard.create)
        self._store = LogStore()
        self._min_peers = request.min_peers
        self._number = secrets.randbits(52)  # of this host

    def expect_one_less(self) -> None:
        """Expect one peer fewer for the first step."""
        self._min_peers -= 1
        for calling in self._callings.values():
            calling.member.leader.options = calling.member.leader.options._replace(min_machines=self._min_peers)
        for stepping in list(self._neighbors.values()):
            stepping.expect(self._min_peers)

    def make_stepping(self, number: int, host: BasePeer, loop: LoopLink) -> StepDriver:
        """Return the protocol for `--split loader`. A script may select it later, with `grapevine.part`."""
        request = self._request
        steps = Steps(
            host.peer,
            self._min_peers,
            stragglers="wait",
            can_rest=not request.whole_batches,
            is_secondary=number > 0,
            has_slow_links=None if request.full_precision else False,
            short_seconds=request.short_seconds,
            ratio=request.compress_ratio,
        )
        stepping = StepDriver(steps, host.transport, loop, self._neighbors, project=loop.project)
        stepping.pace.is_whole = request.whole_batches
        if request.checkpoint is not None and request.splits_loader:
            loop.checkpoints = LoopCheckpoints(request, seed_of(host.config.run))
        return stepping

    def make_calling(self, number: int, host: BasePeer, loop: LoopLink) -> CallDriver:
        def count(before: ScriptTotals, now: ScriptTotals) -> None:
            steps, loss = max(now.steps - before.steps, 0), None if math.isnan(now.loss) else now.loss
            loop.count(steps, now.samples - before.samples, now.seconds - before.seconds, loss)

        options = LeaderOptions(self._min_peers, not self._request.full_precision)
        has_checkpoints = self._request.checkpoint is not None and not self._request.splits_loader
        # Additional workers keep a longer tail in memory, so that the first worker's entries reach the shared store first.
        replica = LogReplica(ReplicatedLog(self._store, tail_bytes=2 * TAIL_BYTES if number else TAIL_BYTES))
        member = Member(host.peer, options, host=self._number, is_secondary=number > 0, replica=replica)
        calling = CallDriver(
            member,
            host.transport,
            self._callings,
            self._windows,
            host.control.neighbors.addresses,
            count,
            PlanEvents(host.peer, host.control.spans),
        )
        if has_checkpoints and not number:
            calling.checkpoints = CallCheckpoints(self._request, seed_of(host.config.run), member.log)
        return calling


def _report_others(host: BasePeer, loop: LoopLink, before: int, peers: Sequence[int] = ()) -> None:
    """Send the number of other peers to the loop, now and whenever it changes.

    Args:
        before: The count that was last sent to the loop.
        peers: The peers that were ready at the previous call.
    """
    coordination = host.control.coordination
    now = max(host.num_ready() - 1, 0)
    if loop.stepping.steps.plan is not None:  # then it has a link to each of them, and a lost one does not count
        now = min(now, len(loop.stepping.steps.links))
    if now != before:
        loop.send(PeerCountChanged(now, coordination.departure(peers)))
    if host.state in ("starting", "ready", "training"):
        asyncio.get_running_loop().call_later(COUNT_SECONDS, _report_others, host, loop, now, coordination.ready())


def options_of(request: ClusterRequest, number: int) -> Mapping[str, object]:
    """Return the options for the peer of a loop."""
    is_local = all(is_loopback(address.rpartition(":")[0]) for address in request.addresses)
    return {
        "preset": request.preset or ("local" if is_local else "lan"),
        "task": SCRIPT,
        "algorithm": SHARED_BATCH,
        "batch_size": 1,
        "chunks": 1,
        "min_peers": 1,
        "metrics_port": page_port(request.metrics_port, number),
        "log_level": "error",
        **{name: request.options[name] for name in OF_LOGS if name in request.options},
    }
