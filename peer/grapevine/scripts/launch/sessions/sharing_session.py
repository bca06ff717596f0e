"""Connects the training loops of this host to a cluster that uses the default engine or loader sharding. Each loop has its own peer."""

import asyncio
import math
import secrets
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import cached_property, partial

from grapevine.daemon.base_peer import BasePeer
from grapevine.daemon.step_driver import StepDriver
from grapevine.launch.addresses import page_port
from grapevine.launch.slots.process import check_open_files, grpc_transport, prepare_process, serving_web
from grapevine.launch.slots.start import Slot
from grapevine.monitoring.tracing import open_tracing
from grapevine.options.config import SCRIPT
from grapevine.options.request import OF_LOGS, SHARED_BATCH, ClusterRequest
from grapevine.options.run_names import seed_of
from grapevine.options.sources import default_preset
from grapevine.scripts.channel.engines import DEFAULT_ENGINE_OFFSET
from grapevine.scripts.forward.daemon.checkpoints import CallCheckpoints
from grapevine.scripts.forward.daemon.driver import CallDriver
from grapevine.scripts.forward.daemon.log_store import LogStore
from grapevine.scripts.forward.daemon.plan_events import PlanEvents
from grapevine.scripts.forward.protocol.leader import LeaderOptions
from grapevine.scripts.forward.protocol.local_messages import ScriptTotals
from grapevine.scripts.forward.protocol.log import TAIL_BYTES, ReplicatedLog
from grapevine.scripts.forward.protocol.member import Member
from grapevine.scripts.forward.protocol.replica import LogReplica
from grapevine.scripts.loader.daemon.checkpoints import LoopCheckpoints
from grapevine.scripts.loader.daemon.loop_link import LoopLink
from grapevine.scripts.sharing_peer import SharingPeer
from grapevine.shared_batch.rules import Rules
from grapevine.shared_batch.steps import Steps
from grapevine.sites.channel.messages import LeftCluster, PeerCountChanged
from grapevine.sites.daemon.listener import ScriptListener
from grapevine.sites.daemon.session import COUNT_SECONDS, Session
from grapevine.sites.daemon.stop_requests import Saver
from grapevine.system.exit_codes import Fatal


class SharingSession(Session):
    @cached_property
    def _sharing(self) -> Sharing:
        return Sharing(self._request)

    def forget(self, number: int) -> None:
        self._sharing.expect_one_less()
        self._stops.forget(number)

    async def connect(self, number: int, listener: ScriptListener) -> None:
        listener.on_stop_request = self._stops.add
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
            if call_driver.checkpoints is not None:
                await call_driver.checkpoints.record_job_end(call_driver.member)
            if has_ended:
                if call_driver.checkpoints is not None:
                    await call_driver.checkpoints.finish()
                if loop.checkpoints is not None:
                    await loop.checkpoints.saver.finish()
                await loop.driver.wait_until_needless()
                loop.send(LeftCluster())
                peer.request_stop("the training loop has ended", is_complete=True)
            elif loop.is_complete:
                peer.request_stop("the training is complete", is_complete=True)
            elif loop.was_interrupted or self._stopped.is_set():
                peer.request_stop("the training loop was interrupted")
            else:
                peer.request_stop("the training loop failed or was killed", has_failed=True)

        loop = LoopLink(
            await listener.loop(number), lambda has_ended: leaving.append(asyncio.ensure_future(leave(has_ended)))
        )
        loop.is_stopped = self._stopped.is_set

        def joined() -> None:
            message = self._join(number, slot, peer)
            loop.send(message)
            loop.run()
            call_driver.serve(calls)
            if not number and (checkpoints := call_driver.checkpoints or loop.checkpoints):
                self._stops.savers[number] = Saver(checkpoints.saver.save_soon, peer.checkpoint_seconds)
            _report_others(peer, loop, message.num_others)

        def evicted(fatal: Fatal) -> None:
            if number in self.joined:  # or the script would continue alone
                loop.send(self._failure(fatal))

        calls = await listener.loop(number + DEFAULT_ENGINE_OFFSET)
        num_local = 0 if self._request.seed is None else self._request.num_loops
        on_caller = partial(self._on_caller, slot)
        make = partial(SharingPeer, script=loop, num_local=num_local, on_caller=on_caller, on_evicted=evicted)
        async with open_sharing_peer(slot, make) as peer:
            peer.on_start.append(joined)
            loop.driver = self._sharing.make_step_driver(number, peer, loop)
            call_driver = self._sharing.make_call_driver(number, peer, loop)
            peer.attach(loop.driver, call_driver)
            await call_driver.resume()
            await self._run(number, slot, peer)


@asynccontextmanager
async def open_sharing_peer(slot: Slot, make_peer: Callable[..., SharingPeer]) -> AsyncIterator[SharingPeer]:
    """Open the peer of a script that uses the default engine or loader sharding, and serve its web page and metrics inside a `with` block.

    Raise Fatal or ConfigError.
    """
    prepare_process(slot.config)
    spans = open_tracing(slot.config, slot.number)
    try:
        peer = make_peer(slot.config, slot.number, partial(grpc_transport, slot), begins=slot.begins, spans=spans)
        check_open_files(len(peer.schedule.links(0, slot.number)))
        async with serving_web(slot.config, peer, slot.keyring):
            yield peer
    finally:
        if spans is not None:
            await spans.close()


class Sharing:
    """Creates the protocols of the default engine and of loader sharding for the loops of this host.

    They reach each other without the network.
    """

    def __init__(self, request: ClusterRequest) -> None:
        self._request = request
        self._neighbors: dict[int, StepDriver] = {}
        self._call_drivers: dict[int, CallDriver] = {}
        self._store = LogStore()
        self._min_peers = request.min_peers
        self._number = secrets.randbits(52)  # of this host

    def expect_one_less(self) -> None:
        """Expect one peer fewer for the first step."""
        self._min_peers -= 1
        for call_driver in self._call_drivers.values():
            call_driver.member.leader.options = call_driver.member.leader.options._replace(min_peers=self._min_peers)
        for step_driver in list(self._neighbors.values()):
            step_driver.expect(self._min_peers)

    def make_step_driver(self, number: int, peer: BasePeer, loop: LoopLink) -> StepDriver:
        """Return the protocol for `--split loader`. A script may select it later, with `grapevine.part`."""
        request = self._request
        rules = Rules(
            stragglers="wait",
            can_rest=not request.whole_batches,
            is_secondary=number > 0,
            has_slow_links=None if request.full_precision else False,
            short_seconds=request.short_seconds,
            ratio=request.compress_ratio,
        )
        steps = Steps(peer.peer, self._min_peers, rules=rules)
        step_driver = StepDriver(steps, peer.transport, loop, self._neighbors, project=loop.project)
        step_driver.pace.is_whole = request.whole_batches
        if request.checkpoint is not None and request.splits_loader:
            loop.checkpoints = LoopCheckpoints(request, seed_of(peer.config.run))
            peer.health.checkpoints = loop.checkpoints.saver.health
        return step_driver

    def make_call_driver(self, number: int, peer: BasePeer, loop: LoopLink) -> CallDriver:
        def count(before: ScriptTotals, now: ScriptTotals) -> None:
            steps, loss = max(now.steps - before.steps, 0), None if math.isnan(now.loss) else now.loss
            loop.count(steps, now.samples - before.samples, now.seconds - before.seconds, loss)

        options = LeaderOptions(self._min_peers, not self._request.full_precision)
        has_checkpoints = self._request.checkpoint is not None and not self._request.splits_loader
        # Additional workers keep a longer tail in memory, so that the first worker's entries reach the shared store first.
        replica = LogReplica(ReplicatedLog(self._store, tail_bytes=2 * TAIL_BYTES if number else TAIL_BYTES))
        member = Member(peer.peer, options, host=self._number, is_secondary=number > 0, replica=replica)
        call_driver = CallDriver(
            member,
            peer.transport,
            self._call_drivers,
            peer.control.neighbors.addresses,
            count,
            PlanEvents(peer.peer, peer.control.spans),
        )
        if has_checkpoints and not number:
            call_driver.checkpoints = CallCheckpoints(self._request, seed_of(peer.config.run), member.log)
            peer.health.checkpoints = call_driver.checkpoints.saver.health
        return call_driver


def _report_others(peer: BasePeer, loop: LoopLink, before: int, peers: Sequence[int] = ()) -> None:
    """Send the number of other peers to the loop, now and whenever it changes.

    Args:
        before: The count that was last sent to the loop.
        peers: The peers that were ready at the previous call.
    """
    coordination = peer.control.coordination
    now = max(peer.num_ready() - 1, 0)
    if loop.driver.steps.plan is not None:  # then it has a link to each of them, and a lost one does not count
        now = min(now, len(loop.driver.steps.links))
    if now != before:
        loop.send(PeerCountChanged(now, coordination.departure(peers)))
    if peer.state in ("starting", "ready", "training"):
        asyncio.get_running_loop().call_later(COUNT_SECONDS, _report_others, peer, loop, now, coordination.ready())


def options_of(request: ClusterRequest, number: int) -> Mapping[str, object]:
    """Return the options for the peer of a loop."""
    return {
        "preset": request.preset or default_preset(request.addresses),
        "task": SCRIPT,
        "algorithm": SHARED_BATCH,
        "batch_size": 1,
        "chunks": 1,
        "min_peers": 1,
        "metrics_port": page_port(request.metrics_port, number),
        "log_level": "error",
        **{name: request.options[name] for name in OF_LOGS if name in request.options},
    }
