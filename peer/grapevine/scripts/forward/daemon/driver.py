"""Connects the default engine's protocol (scripts/forward/protocol) to the network, the clock and one script."""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from grapevine.channel.shared_memory import make_file, remove_file, take_bytes
from grapevine.daemon.watches.link_watch import longest_round_trip
from grapevine.scripts.forward.daemon.checkpoints import CallCheckpoints
from grapevine.scripts.forward.daemon.host_sum import HostReduce
from grapevine.scripts.forward.daemon.plan_events import PlanEvents
from grapevine.scripts.forward.daemon.sums import CallReducer
from grapevine.scripts.forward.protocol.actions import Action, DownloadState, ReplyToScript, StartAllReduce, StateSaved
from grapevine.scripts.forward.protocol.encoding import Message, decode, encode
from grapevine.scripts.forward.protocol.local_messages import DaemonReply, ScriptRequest, ScriptTotals, StreamProgress
from grapevine.scripts.forward.protocol.member import Member
from grapevine.scripts.forward.protocol.messages import NewEntry, Probe, ProbeRequest, ShardReport
from grapevine.scripts.system.run_queue import waited_seconds
from grapevine.sites.daemon.script_socket import ScriptSocket
from grapevine.system.event_loop import spawn
from grapevine.transport.base import Transport
from grapevine.transport.client import PeerUnreachable

log = logging.getLogger("grapevine.peer")

#: Larger replies are sent from a thread, because a suspended script would otherwise block the daemon.
INLINE_BYTES: Final = 1 << 15
#: A saved training state is kept for this many seconds, and beyond that while any peer is downloading a state.
STATE_SECONDS: Final = 5.0
#: The round-trip time to the leader is the minimum of this many recent measurements, which filters out those that span a pause.
NUM_DELAYS: Final = 3
MAX_DELAY_SECONDS: Final = 2.0


class CallDriver:
    """Does the I/O for one peer's `Member`: it feeds in events, sends the resulting messages, and executes the actions.

    All public methods run on the event loop.

    Args:
        member: The protocol's state machine.
        transport: The connections to other peers.
        neighbors: The drivers of this daemon by peer id, which are reached without the network. This driver adds itself.
        addresses: The addresses of all peers.
        on_totals: Called with the script's previous and current totals.
        changes: Logs changes of the leader and the plan.

    Attributes:
        totals: The script's latest totals.
        state: The training state that the script last saved, for another peer or a checkpoint.
        checkpoints: Set by the caller if checkpoints are enabled.
        sums: Performs the large all-reduces.
    """

    def __init__(
        self,
        member: Member,
        transport: Transport,
        neighbors: dict[int, CallDriver],
        addresses: Mapping[int, str],
        on_totals: Callable[[ScriptTotals, ScriptTotals], object],
        changes: PlanEvents,
    ) -> None:
        self.member = member
        self.totals = ScriptTotals()
        self.state: Tensor | None = None
        self.checkpoints: CallCheckpoints | None = None
        self._is_closed = False
        self._transport = transport
        self._neighbors = neighbors
        self._addresses = addresses
        self._on_totals = on_totals
        self._changes = changes
        self._event_loop = asyncio.get_running_loop()
        self._script: ScriptSocket | None = None
        self._writer = ThreadPoolExecutor(1, "reply to the script")
        self.sums = CallReducer(
            member.slot,
            transport,
            lambda: {slot: each.sums for slot, each in neighbors.items()},
            self._writer,
            lambda progress: self._write(encode(progress)),
        )
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = 0.0  # uvloop's handles do not always have a time
        self._tasks: set[asyncio.Task[None]] = set()
        self._files: list[Path] = []
        self._saved_at = 0.0
        self._delays: deque[float] = deque(maxlen=NUM_DELAYS)
        neighbors[member.slot] = self

    async def resume(self) -> None:
        """Continue from the newest of `checkpoints`, if any. Call this before `serve`. Raises ConfigError."""
        if self.checkpoints is not None:
            await self.checkpoints.resume(self.member, self._store_state)

    def serve(self, script: Connection) -> None:
        """Answer the requests of the script from now on."""
        self._script = ScriptSocket(script)
        self._script.listen(decode, self._on_request, self.close)

    def close(self) -> None:
        """Leave the cluster, and release all resources."""
        if self._is_closed:
            return
        self.sums.leave_stream()
        self.member.leave(self._event_loop.time())
        self._flush()
        self._is_closed = True
        self._neighbors.pop(self.member.slot, None)
        if self._script is not None:
            self._script.close(self._writer)
        self._writer.shutdown(wait=False)
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()
        self.state = None
        for file in self._files:
            remove_file(file)

    def current_work(self) -> int | None:
        """Return a number that changes with each message of the script, or None while it waits for a reply."""
        if self._script is None:
            return 0
        return None if self.member.is_script_waiting else self._script.num_received

    def parts(self) -> dict[int, float]:
        """Return each peer's fraction of the batch in the most expensive sharded forward pass."""
        costs = self.member.status.costs
        throughputs = self.member.plan.throughputs
        measured = throughputs.keys() & costs.keys()
        if not measured:
            return {}
        longest = max(measured, key=lambda signature_id: costs[signature_id].replicated_seconds)
        rates = throughputs[longest]
        return {slot: rate / sum(rates.values()) for slot, rate in rates.items()}

    # events

    def link_up(self, peer: int) -> None:
        if not self._is_closed:
            self.member.link_up(peer, self._event_loop.time())
            self._flush()

    def link_down(self, peer: int) -> None:
        if not self._is_closed:
            self.member.link_down(peer, self._event_loop.time())
            self._flush()

    def receive(self, peer: int, data: bytes) -> str:
        """Handle a message of another peer. Return "" if it is valid, otherwise what is wrong with it."""
        try:
            self._receive(peer, decode(data))
        except ValueError:
            return "it sent an invalid message"
        return ""

    def _receive(self, peer: int, message: Message) -> None:
        if not self._is_closed:
            if isinstance(message, ProbeRequest) or (isinstance(message, Probe) and not message.num_left):
                self.member.peers.waited = waited_seconds()
            self.member.receive(peer, message, self._event_loop.time())
            self._flush()

    def _on_request(self, ask: Message) -> None:
        """Handle a message from the script: map the files that it names, and pass it on to the protocol."""
        if isinstance(ask, StreamProgress):
            self.sums.fill(ask)
            return
        assert isinstance(ask, ScriptRequest | ShardReport)
        self.sums.leave_stream()
        self.sums.forget_before(ask.position)
        self.sums.dtype = torch.bfloat16 if ask.is_bfloat16 else torch.float32
        if isinstance(ask, ShardReport):
            self.member.report(ask, self._event_loop.time())
            self._flush()
            return
        if ask.vector:
            self.sums.memory = take_bytes(ask.vector)
        if ask.saved:
            self.state = take_bytes(ask.saved)
            self._saved_at = self._event_loop.time()
        if ask.totals is not None:
            before, self.totals = self.totals, ask.totals
            self._on_totals(before, ask.totals)
        if self.checkpoints is not None and ask.until == "end" and not self.member.status.has_ended:
            self.member.request_state()
        self.member.ask(ask, self._event_loop.time())
        self._flush()

    def _tick(self) -> None:
        """Refresh the round-trip times, free an expired state, and run the timers of checkpoints and the protocol."""
        now = self._event_loop.time()
        peers = self.member.peers
        self._timer = None
        peers.local = set(self._neighbors)
        leader = peers.leader(now)
        self._changes.report_leader(leader, self.totals.steps)
        delay = getattr(self._transport.traffic().get(leader), "round_trip_seconds", math.nan)
        if not math.isnan(delay) and delay not in self._delays:
            self._delays.append(delay)
        peers.delay = 0.0 if leader in peers.local or not self._delays else min(*self._delays, MAX_DELAY_SECONDS)
        peers.round_trip = longest_round_trip(self._transport)
        if now > self._saved_at + STATE_SECONDS and not any(each.is_copying for each in peers.statuses.values()):
            self.state = None
        if self.checkpoints is not None:
            self.checkpoints.tick(self.member, now)
        self.member.tick(now)
        self._flush()

    # actions

    def _flush(self) -> None:
        """Send the protocol's pending messages, execute its actions, and schedule the next tick."""
        member = self.member
        messages, member.outbox = member.outbox, []
        actions, member.actions = member.actions, []
        encoded: dict[int, bytes] = {}  # a broadcast is encoded only once
        for peer, message in messages:
            if (neighbor := self._neighbors.get(peer)) is not None:
                self._event_loop.call_soon(neighbor._receive, member.slot, message)
            else:
                if id(message) not in encoded:
                    encoded[id(message)] = encode(message)
                self._transport.send(peer, encoded[id(message)])
        for action in actions:
            self._execute(action)
        self._event_loop.call_soon(member.trim)  # after the neighbors have answered their scripts
        self._changes.report_plan(member.plan, member.status.costs, self.totals.steps)
        if self._timer is None or member.next_at < self._due_at:
            if self._timer is not None:
                self._timer.cancel()
            self._due_at = member.next_at
            self._timer = self._event_loop.call_later(max(member.next_at - self._event_loop.time(), 0.001), self._tick)

    def _execute(self, action: Action) -> None:
        """Execute one action of the protocol, in the background if it could block."""
        match action:
            case StartAllReduce(_, reduce_plan, route, can_take_part=False):
                self.sums.refuse(reduce_plan, route)
            case StartAllReduce(_, reduce_plan, route):
                spawn(self._tasks, self._reduce(action, self.sums.join(reduce_plan, route)), "all-reduce a vector")
            case DownloadState():
                spawn(self._tasks, self._download(action), "fetch a state")
            case StateSaved(offer) if self.checkpoints is not None:
                self.checkpoints.save(action, self.state if offer.num_bytes else None)
            case ReplyToScript(view, sum_at) if sum_at is not None and self.sums.has(sum_at):
                reply = partial(self._write, encode(view._replace(has_vector=True)))
                self.sums.deliver(sum_at, reply, is_short=len(view.data) <= INLINE_BYTES)
            case ReplyToScript(view):
                self._reply(view)
            case NewEntry():
                self._reply(action)

    def _reply(self, reply: DaemonReply | NewEntry) -> None:
        if len(reply.data) > INLINE_BYTES:
            self._writer.submit(self._write, encode(reply))
        else:
            self._write(encode(reply))

    def _write(self, data: bytes) -> None:
        if self._script is not None:
            self._script.write(data)

    async def _reduce(self, reduce: StartAllReduce, host_sum: HostReduce | None) -> None:
        """Wait for an all-reduce, and notify the protocol even if it failed."""
        self.member.peers.num_transfers += 1
        try:
            if host_sum is not None:
                await self.sums.all_reduce(host_sum, reduce.position, reduce.reduce_plan, reduce.route)
        except Exception:  # the script then computes the result itself
            log.exception("peer %d can't all-reduce a vector", self.member.slot)
        self.member.peers.num_transfers -= 1
        self.member.reduced(reduce.position, self._event_loop.time())
        self._flush()

    async def _download(self, download: DownloadState) -> None:
        """Download another peer's training state to a file, and notify the protocol even if that failed."""
        file = ""
        try:
            if (neighbor := self._neighbors.get(download.donor)) is not None and neighbor.state is not None:
                content = neighbor.state.numpy().data
            else:
                async with self._transport.donor(self._addresses[download.donor], download.donor) as donor:
                    content = memoryview(await donor.complete_snapshot(2 * download.num_bytes, of_script=True))
            file = str(await asyncio.to_thread(self._store_state, content))
        except (PeerUnreachable, OSError, KeyError) as error:
            log.warning("peer %d can't copy the state of peer %d: %s", self.member.slot, download.donor, error)
        except Exception:  # the script, and perhaps all others, wait for the end of this copy
            log.exception("peer %d can't copy the state of peer %d", self.member.slot, download.donor)
        self.member.downloaded(file, self._event_loop.time())
        self._flush()

    def _store_state(self, content: memoryview) -> Path:
        """Write a training state to a temporary file for the script, and delete all but the two newest of these files."""
        path = make_file(content.nbytes)
        for old in self._files[:-1]:  # left over if the script sent another request instead of loading it
            remove_file(old)
        self._files = [*self._files[-1:], path]
        path.write_bytes(content)
        return path
