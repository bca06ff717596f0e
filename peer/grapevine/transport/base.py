"""`Transport`: the interface between the daemon, which runs a peer, and the code that transfers data between peers.

A link is a connection on which both peers have accepted each other. There is at most one to each peer. It carries control messages and
exchanges, in which two peers send each other a vector at the same time. README.md has the rules that hold for every transport."""

import asyncio
import contextlib
import itertools
import math
import time
from abc import ABC, abstractmethod
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from grapevine.members.records import Closed, Member, Tally
from grapevine.transport import handshake
from grapevine.transport.codec import FIRST_CARRIED
from grapevine.transport.codec import ExchangeKey as ExchangeKey
from grapevine.transport.control import Traffic as Traffic
from grapevine.transport.exchange import ExchangeHandle as ExchangeHandle
from grapevine.transport.exchange import LossReason as LossReason
from grapevine.transport.exchange import Outcome as Outcome
from grapevine.transport.grpc_channel import FIRST_BACKOFF_SECONDS, LAST_BACKOFF_SECONDS
from grapevine.transport.handshake import (
    Handshake,
    Refusal,
)
from grapevine.transport.handshake import Identity as Identity
from grapevine.transport.link import Link
from grapevine.transport.link import Listener as Listener
from grapevine.transport.message_stream import MessageStream, SlowNetwork, SlowStream, StreamClosed
from grapevine.transport.model_difference import pack
from grapevine.transport.records import encode_closed, to_wire
from grapevine.transport.release import RELEASED as RELEASED
from grapevine.wire import gossip_pb2 as wire
from grapevine.wire.slice_header import SliceHeader

if TYPE_CHECKING:
    from torch import Tensor

    from grapevine.transport.client import PeerClient

#: The first and the longest ban of a process that sent invalid data, in seconds. Each additional fault multiplies the time by 4.
FAULT_SECONDS: Final = (1.0, 60.0)

#: While a link is forwarded, the peers retry a direct connection at this interval.
DIRECT_RETRY_SECONDS: Final = 30.0

#: A generous estimate of the time to open a link: this many seconds, and this many round trips.
OPEN_SECONDS, OPEN_ROUND_TRIPS = 0.5, 12

#: When a link is replaced, the transport aborts up to this many of the latest unacknowledged sends.
MAX_UNCONFIRMED: Final = 64

FLUSH_SECONDS: Final = 0.3
"""How long `stop` waits until a remote peer has read the last control messages."""

READ_SECONDS: Final = 2.0
"""How long `stop` waits until a remote peer has read the last vectors, or the reason why this peer refused its connection."""
#: The reason for the end of a link if both ends have connected at once, or a direct link follows a forwarded one.
REPLACED: Final = "replaced by another link to the same process"


class _Fault(NamedTuple):
    """The temporary ban of a process that sent invalid data.

    Attributes:
        times: The number of faults of its peer so far.
        until: When the ban ends (`time.monotonic`).
    """

    process: int
    times: int
    until: float


#: Tells a peer over a new connection that this one exits. `Transport.stop` calls it if their link does not answer.
AnnounceExit = Callable[[int], Coroutine[Any, Any, Any]]


class Transport(ABC):
    """The links of one peer to other peers. Call all methods on the event loop. They raise no exception for errors of the network.

    Args:
        timeout: Seconds for one attempt to connect.
        network: An emulated slow network, or None.

    Attributes:
        grace_seconds: How long a cancelled atomic exchange still waits for the vote of the neighbour (exchange.py). With a higher value, an
            exchange succeeds less often for only one of the two peers, but cancelling takes longer.
        authorities: The PEM certificates of the trusted authorities. Empty without TLS.
    """

    def __init__(self, identity: Identity, *, timeout: float = 2.0, network: SlowNetwork | None = None) -> None:
        self.identity = identity
        self.authorities = b""
        self._banned: set[int] = set()
        self._slow_network = network
        self.grace_seconds = timeout / 2
        self._connect_seconds = timeout
        self._listener: Listener  # `start` sets it
        self._links: dict[int, Link] = {}
        self._traffic: dict[int, Traffic] = {}
        self._oldest_valid = ExchangeKey(0, 0)  # exchanges before this one are over
        self._unconfirmed: dict[int, deque[ExchangeKey]] = defaultdict(lambda: deque(maxlen=MAX_UNCONFIRMED))
        self._addresses: dict[int, list[str]] = {}  # the last two addresses of each peer, the newest one first
        self._connectors: dict[int, asyncio.Task[None]] = {}  # the tasks that keep a link to each peer
        self._faults: dict[int, _Fault] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        # The handshakes that have failed, but whose reason the remote peer may not have read yet. Each future is done when it has.
        self._open_refusals: set[asyncio.Future[None]] = set()

    @abstractmethod
    async def start(self, listener: Listener) -> str:
        """Start to accept connections. Return the address of this peer as "host:port". Raises OSError if the port is in use."""

    @abstractmethod
    def donor(self, address: str, peer: int) -> PeerClient:
        """Return a client for requests to a peer, at that address or else through a forwarder. The caller must close it."""

    @abstractmethod
    async def _connect_once(self, peer: int, address: str) -> bool:
        """Try once to connect to a peer. After a successful handshake, run the link until it ends. Return whether there was a link."""

    # methods for the daemon

    def connect(self, addresses: Mapping[int, str]) -> None:
        """Connect to these peers too, and connect again whenever a link breaks, until `keep_only` or `stop`.

        Args:
            addresses: Maps peer ids to addresses.
        """
        if not hasattr(self, "_listener"):
            raise RuntimeError("connect before start")
        for peer, address in addresses.items():
            if (link := self._links.get(peer)) is not None:
                link.release.withdraw()
            known = self._addresses.get(peer, [])
            if peer == self.identity.peer or known[:1] == [address]:
                continue
            self._addresses[peer] = [address, *known[:1]]
            if peer in self._connectors and (link is not None or not known):
                continue  # the next attempt uses the new address
            if (old := self._connectors.pop(peer, None)) is not None:
                old.cancel()
            self._connectors[peer] = self._spawn(self._keep_connected(peer), f"connect to peer {peer}")

    def keep_only(self, peers: Collection[int]) -> None:
        """Stop connecting to all other peers, and offer to close the links to them (release.py).

        Call this regularly, because it skips links with an exchange in progress."""
        self._addresses = {peer: known for peer, known in self._addresses.items() if peer in peers}
        for peer, link in self._links.items():
            if peer not in peers and link.is_idle:
                link.release.offer()
            else:
                link.release.withdraw()

    def ban(self, peer: int) -> None:
        """Refuse an evicted peer from now on. Close its link when it has read the pending control messages, or does not answer."""

        async def close(link: Link) -> None:
            await link.control.is_alive(self._connect_seconds)
            self._remove_link(link, "it was evicted")

        self._banned.add(peer)
        if (link := self._links.get(peer)) is not None:
            self._spawn(close(link), f"evict peer {peer}")

    def uses_network(self, peer: int) -> bool:
        """Return whether there is a link to a peer whose vectors cross a real or emulated network, and not only shared memory."""
        return peer in self._links and (self._traffic[peer].data_plane != "local" or self._slow_network is not None)

    def seconds_to_connect(self, peer: int) -> float:
        """Estimate how long it would take to open the link to a peer again."""
        if (link := self._links.get(peer)) is None:
            return self._connect_seconds
        timeouts = 4 if link.session.forwarder else 0 if link.session.is_from_lower else 1
        traffic = self._traffic[peer]
        round_trip = traffic.min_round_trip_seconds or traffic.round_trip_seconds
        latency = self._connect_seconds if math.isnan(round_trip) else OPEN_ROUND_TRIPS * round_trip
        return timeouts * self._connect_seconds + OPEN_SECONDS + latency

    def set_members(self, addresses: Mapping[int, str]) -> None:  # noqa: B027
        """Set the addresses of all known peers, including non-neighbours. Any of them can act as a forwarder."""

    def has_route(self, peer: int) -> bool:
        """Return whether a forwarder can reach this peer, so that a link to it is about to come up."""
        return False

    async def is_silent(self, address: str, peer: int) -> bool:
        """Return whether the host of a lost peer neither accepts nor refuses a connection, as behind a network cut."""
        return False

    def num_unauthenticated(self) -> int:
        """Return how many connections have made no authenticated request."""
        return 0

    def linked(self) -> Collection[int]:
        return self._links.keys()

    def send_closed(self, peer: int, *closed: Closed) -> bool:
        batch = [*map(encode_closed, closed)]
        if len(batch) == 1:
            return self._offer(peer, wire.ControlMessage(closed=batch[0]))
        return self._offer(peer, wire.ControlMessage(closed_batch=wire.ClosedBatch(closed=batch)))

    def send_tally(self, peer: int, tally: Tally) -> bool:
        return self._offer(peer, wire.ControlMessage(tally=wire.Tally(**tally._asdict())))

    def send_members(self, peer: int, members: Sequence[Member], *, at_once: bool) -> bool:
        return self._offer(peer, wire.ControlMessage(members=to_wire(members)), at_once=at_once)

    def send(self, peer: int, data: bytes) -> None:
        """Send a message of at most MAX_DATA bytes. While the link exists, all messages arrive in order. Without it, they are dropped.

        A link on which too many messages wait is closed. So the caller must limit the data that the peer has not acknowledged."""
        if (link := self._links.get(peer)) is not None:
            link.send(data)

    def send_trace(self, peer: int, key: ExchangeKey, traceparent: str) -> None:
        """Send the id of the OpenTelemetry span that this peer records for an exchange. It may be dropped."""
        trace = wire.Trace(round=key.round, phase=key.phase, traceparent=traceparent)
        self._offer(peer, wire.ControlMessage(trace=trace))

    def _offer(self, peer: int, message: wire.ControlMessage, *, at_once: bool = True) -> bool:
        link = self._links.get(peer)
        return link is not None and link.control.offer(message, at_once=at_once)

    def exchange(
        self,
        peer: int,
        key: ExchangeKey,
        send: Tensor | None,
        receive: Tensor | None,
        *,
        atomic: bool,
        on_received: Callable[[], None] | None = None,
        weight: float = 0.0,
        round: int | None = None,
        header: SliceHeader | None = None,
    ) -> ExchangeHandle:
        """Open an exchange with a peer: send it the vector `send` [k], and at the same time write its vector into `receive` [k'].

        Without a link, the exchange fails at once as LINK_DOWN.

        Args:
            key: The other peer must use the same one. The keys on one link must increase; otherwise the method raises ValueError.
            send: A contiguous float32 or uint8 CPU tensor, or None to send nothing. It must not change until the exchange ends.
            receive: A buffer with the same requirements, or None. Only the transport may use it until the exchange ends. If the incoming
                vector has a different size or dtype, the exchange fails as CORRUPT.
            atomic: Whether either both peers succeed or both fail (exchange.py).
            on_received: For request-reply exchanges: called when the remote vector has arrived. The caller then supplies its own vector
                with `ExchangeHandle.reply`.
            weight: The mixing weight that this peer proposes in its vote.
            round: The current round, if the key is from `carried_key`.
            header: Describes `send` in an atomic exchange of slices. A vector that does not fit is then discarded, without a failure.
        """
        exchange = ExchangeHandle(
            peer, key, send, receive, atomic=atomic, on_received=on_received, weight=weight, round=round, header=header
        )
        if (link := self._links.get(peer)) is None:
            exchange.fail(LossReason.LINK_DOWN)
        else:
            link.open(exchange)
        return exchange

    def carried_key(self, peer: int) -> ExchangeKey:
        """Return the key for the next exchange with a peer that may outlive its round."""
        return self._links[peer].carried_key() if peer in self._links else ExchangeKey(FIRST_CARRIED, 0)

    def offers(self) -> dict[int, int]:
        """Return the peers that have already opened the exchange with `carried_key`, each with its round at that time."""
        return {peer: round for peer, link in self._links.items() if (round := link.offered_round()) is not None}

    def abort_on_next_link(self, peer: int, key: ExchangeKey) -> None:
        """Abort this exchange if the link is replaced. Call this for a vector that is not confirmed, and that is never sent again.

        The old link may have lost the vector before the peer has opened the exchange. The peer would then wait for it on the new one."""
        self._unconfirmed[peer].append(key)

    def advance(self, key: ExchangeKey) -> None:
        """End all exchanges with a smaller key than this one. They fail as STALE, also at a peer whose vector arrives later."""
        self._oldest_valid = max(self._oldest_valid, key)
        for link in list(self._links.values()):
            link.advance(self._oldest_valid)

    def traffic(self) -> Mapping[int, Traffic]:
        return self._traffic

    async def goodbye(self) -> None:
        """Wait without a time limit until the neighbours have read all vectors that they need. Open no more exchanges after this."""
        senders = [link.control for link in self._links.values()]
        await asyncio.gather(*(sender.goodbye() for sender in senders if sender.has_unread_vectors))

    async def stop(self, announce_exit: AnnounceExit | None = None) -> None:
        """Give the neighbours up to READ_SECONDS to read pending vectors. Then close all links, and stop accepting connections."""
        links = list(self._links.values())
        bypasses = [self._bypass_if_congested(link, announce_exit) for link in links if announce_exit is not None]
        await asyncio.gather(*map(self._finish_link, links), *bypasses)
        if self._open_refusals:
            await asyncio.wait(self._open_refusals, timeout=READ_SECONDS)
        for link in links:
            self._remove_link(link, "stopped")
        for task in self._connectors.values():
            task.cancel()
        self._connectors.clear()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=1.0)

    async def _finish_link(self, link: Link) -> None:
        """Before a link is closed, give the remote peer time to read its last vectors and control messages."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(READ_SECONDS if link.control.has_unread_vectors else FLUSH_SECONDS):
                await link.control.goodbye()
        await link.control.is_alive(FLUSH_SECONDS)

    async def _bypass_if_congested(self, link: Link, announce_exit: AnnounceExit) -> None:
        """On a slow link, the announcement of the exit queues behind seconds of data. Without it, this peer would count as lost."""
        if await link.control.is_alive(FLUSH_SECONDS) or link.down.done():
            return
        announcing = self._spawn(announce_exit(link.peer), "announce the exit")
        try:
            await asyncio.wait((announcing, link.down), timeout=READ_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        finally:
            announcing.cancel()

    # links

    async def _handshake(
        self,
        stream: MessageStream,
        expected_peer: int | None,
        token: int,
        *,
        socket_name: str = "",
        forwarder: str = "",
        certificate_names: Collection[str] | None = None,
    ) -> Handshake | None:
        """Perform the handshake on a new connection, without a time limit. Return None after a refusal. Raises `StreamClosed`.

        Args:
            expected_peer: The peer that was dialed, or None for an incoming connection.
            certificate_names: The names in the remote TLS certificate, which must include the remote peer's id. None skips this check.
            token: The random tag that the remote peer must put into each frame.
        """
        await stream.write(handshake.encode_hello(self.identity, token, forwarder))
        message = handshake.parse_control(await stream.read())
        if message is None or message.WhichOneof("body") != "hello":
            invalid = Refusal("hello", "the first message of the remote peer is not a valid hello")
            await self._refuse(stream, None, invalid, is_client=expected_peer is not None)
            return None
        hello, remote = message.hello, handshake.identity_in(message.hello)
        refusal = (
            handshake.check_protocol(hello)
            or handshake.check_hello(self.identity, remote, expected_peer, certificate_names)
            or await self._check_duplicate(remote)
        )
        if refusal is not None:
            await self._refuse(stream, remote.peer, refusal, is_client=expected_peer is not None)
            return None
        await stream.write(wire.ControlMessage(verdict=wire.Verdict(socket_name=socket_name)).SerializeToString())
        answer = await stream.read()
        refusal = handshake.refusal_in_verdict(remote.peer, answer)
        if refusal is not None:
            self._report_refusal(remote.peer, refusal)
            return None
        if not self.identity.run_id.meet(remote.run_id.tokens):  # another link has set the id meanwhile
            return None
        return Handshake(
            remote.peer,
            self.identity.max_peers,
            tag_out=hello.session,
            tag_in=token,
            process=remote.process,
            grace_seconds=self.grace_seconds,
            socket_name=wire.ControlMessage.FromString(bytes(answer)).verdict.socket_name,
            is_from_lower=(expected_peer is None) == (remote.peer < self.identity.peer),
            forwarder=forwarder or handshake.forwarder_in(hello),
        )

    def _report_refusal(self, peer: int | None, refusal: Refusal) -> None:
        is_valid = peer is not None and peer < self.identity.max_peers
        self._listener.on_refused(peer if is_valid else None, refusal.field, refusal.message)

    async def _refuse(self, stream: MessageStream, peer: int | None, refusal: Refusal, *, is_client: bool) -> None:
        """Send the remote peer the reason why this peer refuses the connection. Wait until the remote peer has read it."""
        is_of_model = refusal.field == "fingerprint"  # the verdict of the remote peer then has the details
        if not is_of_model:
            self._report_refusal(peer, refusal)
        over: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._open_refusals.add(over)
        tensors = pack(self.identity.tensors) if is_of_model else b""
        verdict = wire.Verdict(field=refusal.field, message=refusal.message, tensors=tensors)
        answer = None
        try:
            with contextlib.suppress(StreamClosed):
                await stream.write(wire.ControlMessage(verdict=verdict).SerializeToString())
                answer = await stream.read()  # the verdict of the remote peer
                if is_of_model:
                    self._report_refusal(peer, handshake.with_model_difference(refusal, self.identity, answer))
                if is_client:
                    await stream.read()  # ends when the accepting peer has read the reason and closed the stream
        finally:
            if is_of_model and answer is None:
                self._report_refusal(peer, refusal)
            self._open_refusals.discard(over)
            over.set_result(None)

    async def _check_duplicate(self, remote: Identity) -> Refusal | None:
        """Refuse a process that is evicted or has recently sent invalid data, or if another process with its id answers on a link."""
        peer = remote.peer
        if peer in self._banned:
            return Refusal("evicted", f"peer {peer} was evicted from this run")
        fault = self._faults.get(peer)
        if fault is not None and fault.process == remote.process and fault.until > time.monotonic():
            return Refusal("data", f"peer {peer} sent invalid data to peer {self.identity.peer}")
        link = self._links.get(peer)
        if link and link.session.process != remote.process and await link.control.is_alive(self._connect_seconds / 2):
            message = f"peer {self.identity.peer} already has a link to another running process of peer {peer}"
            return Refusal("duplicate", message)
        return None

    async def _run_link(
        self,
        session: Handshake,
        control: MessageStream,
        frames: MessageStream,
        plane: str,
        over: asyncio.Future[None] | None = None,
        local_control: MessageStream | None = None,
    ) -> None:
        """Run a link until it ends, in place of an older link to the same peer.

        Args:
            plane: How vectors are sent: "grpc", "local" (shared memory) or "memory" (within one process).
            over: Completes when the vector stream ends. A reader that is paused for an unopened exchange would not notice that.
        """
        peer = session.peer
        if self._slow_network is not None:
            control = SlowStream(control, self._slow_network, shares_uplink=False)
            frames = SlowStream(frames, self._slow_network, shares_uplink=True)
        if await self._is_redundant(session) or peer in self._banned:
            return
        if (old := self._links.get(peer)) is not None:
            self._remove_link(old, REPLACED if old.session.process == session.process else "replaced by a newer link")
        traffic = self._traffic.setdefault(peer, Traffic())
        traffic.data_plane, traffic.forwarder = plane, session.forwarder
        link = Link(session, control, frames, self._listener, traffic, self._oldest_valid, local_control)
        self._links[peer] = link
        for key in self._unconfirmed.pop(peer, ()):
            link.send_abort(key, wire.ABORT_REASON_DECLINED)
        if over is not None:
            over.add_done_callback(lambda _: link.close("the connection ended"))
        try:
            self._listener.on_link_up(peer, session.process)
            await link.run()
        finally:
            self._remove_link(link, "closed")

    async def _is_redundant(self, session: Handshake) -> bool:
        """Return whether a new link is not needed, because there is another one to the same process that must be kept.

        This happens when both peers connect at about the same time. Both then keep the direct link, or else that from the lower id. If
        each peer kept the newer link, they could choose different ones, and both links would end."""
        old = self._links.get(session.peer)
        if old is None or old.session.process != session.process:
            return False
        return old.session.preference > session.preference and await old.control.is_alive(3 * self._connect_seconds)

    def _remove_link(self, link: Link, reason: str) -> None:
        """Close a link and notify the listener. Do nothing if the link has been removed before."""
        link.close(reason)
        if self._links.get(link.peer) is link:
            del self._links[link.peer]
            if link.is_faulty:
                before = self._faults.get(link.peer)
                times = 1 + (before.times if before is not None else 0)
                seconds = min(FAULT_SECONDS[0] * 4.0 ** (times - 1), FAULT_SECONDS[1])
                self._faults[link.peer] = _Fault(link.session.process, times, time.monotonic() + seconds)
            is_released = link.release.is_expected and not link.is_faulty
            self._listener.on_link_down(link.peer, RELEASED if is_released else link.down.result())

    # tasks

    async def _keep_connected(self, peer: int) -> None:
        """Connect to a peer whenever there is no link to it. Runs until it is cancelled, or the link is no longer needed.

        Of two peers, the one with the lower id connects. The other one waits for `connect_seconds`, and connects only if there is still no
        link. This is necessary if it accepts no connections itself, for instance behind a router.

        The attempts alternate between the last two addresses of the peer, because the newest one may be a name that only other hosts can
        resolve.
        """
        delay = FIRST_BACKOFF_SECONDS
        for attempt in itertools.count():
            if peer < self.identity.peer:
                await asyncio.sleep(self._connect_seconds)
            while (link := self._links.get(peer)) is not None:
                await asyncio.wait([link.down], timeout=DIRECT_RETRY_SECONDS if link.session.forwarder else None)
                if not link.down.done():
                    break
            if (addresses := self._addresses.get(peer)) is None or peer in self._banned:
                del self._connectors[peer]
                return
            was_up = await self._connect_once(peer, addresses[attempt % len(addresses)])
            delay = FIRST_BACKOFF_SECONDS if was_up else min(2 * delay, LAST_BACKOFF_SECONDS)
            fault = self._faults.get(peer)
            await asyncio.sleep(max(delay, fault.until - time.monotonic() if fault is not None else 0.0))

    def _spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Start a background task that `stop` waits for. If it raises, the event loop's exception handler is called."""
        task = asyncio.get_running_loop().create_task(work, name=f"{name} (peer {self.identity.peer})")
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            message = {"message": f"the task '{task.get_name()}' failed", "exception": error, "task": task}
            task.get_loop().call_exception_handler(message)
