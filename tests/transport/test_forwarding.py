"""Tests links and requests through a forwarder, and whom it refuses. The direct addresses of the peers lead nowhere."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import suppress

import grpc.aio
import pytest
import torch

from grapevine.members.records import Member as Record
from grapevine.monitoring.terminal.crawl import Crawl
from grapevine.security.certificates import Credentials
from grapevine.security.keyring import new_keyring
from grapevine.transport.base import ExchangeKey
from grapevine.transport.client import PeerClient, PeerUnreachable
from grapevine.transport.forwarding.fallback import HEAD_START_SECONDS, Fallback
from grapevine.transport.forwarding.registrations import Route
from grapevine.transport.forwarding.standalone import CLAIM_SECONDS, StandaloneForwarder, serve_forwarder
from grapevine.transport.forwarding.tunnel import CHUNK_BYTES, SERVICE, open_stream, route_to
from grapevine.transport.grpc import GrpcTransport
from grapevine.transport.grpc_channel import WINDOW_BYTES, open_channel
from grapevine.wire import gossip_pb2 as wire
from tests.ports import free_address
from tests.transport.rig import KEYRING, PATIENCE_SECONDS, Member, Recorder, StubService, identity, loss_reasons


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(3 * PATIENCE_SECONDS):
        while not condition():
            await asyncio.sleep(0.02)


class Star:
    """A standalone forwarder and its peers."""

    def __init__(self, forwarder: StandaloneForwarder, refusals: list[str]) -> None:
        self.forwarder, self.refusals, self.address = forwarder, refusals, f"127.0.0.1:{forwarder.port}"
        self.members: list[Member] = []

    async def add(self, peer: int) -> Member:
        service, recorder = StubService(wire.StatusReply(peer=peer), torch.full((9,), float(peer))), Recorder()
        transport = GrpcTransport(
            identity(peer),
            "127.0.0.1:0",
            service=service,
            credentials=KEYRING.credentials(peer),
            forwarders=[self.address],
        )
        self.members.append(member := Member(transport, recorder, await transport.start(recorder)))
        vars(transport)["_local_socket"].name = ""  # so that vectors take gRPC
        transport.set_members({})
        await until(lambda: peer in self.forwarder.peers)
        return member


@pytest.fixture
async def star() -> AsyncIterator[Star]:
    refusals: list[str] = []
    async with serve_forwarder("127.0.0.1:0", KEYRING.credentials(), on_refused=refusals.append) as forwarder:
        yield (star := Star(forwarder, refusals))
        await asyncio.gather(*(each.transport.stop() for each in star.members))


def register(channel: grpc.aio.Channel, peer: int) -> grpc.aio.UnaryStreamCall[bytes, bytes]:
    method: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(f"/{SERVICE}/Register")
    return method(wire.Registration(peer=peer).SerializeToString())


@pytest.mark.slow
async def test_a_forwarded_link_carries_vectors_until_a_direct_one_replaces_it(
    star: Star, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grapevine.transport.base.DIRECT_RETRY_SECONDS", 0.05)
    a, b = await star.add(0), await star.add(1)
    a.transport.connect({1: free_address()})
    await asyncio.gather(a.linked_to(1), b.linked_to(0))
    ends = a.transport.traffic()[1], b.transport.traffic()[0]
    assert [each.forwarder for each in ends] == [star.address] * 2
    sent, received, key = torch.randn(2, 3_000_000), torch.empty(2, 3_000_000), ExchangeKey(0, 0)
    assert await loss_reasons(a.open(1, key, sent[0], received[1]), b.open(0, key, sent[1], received[0])) == [None] * 2
    assert received.equal(sent)
    a.transport.connect({1: b.address})
    await until(lambda: not (ends[0].forwarder or ends[1].forwarder or star.forwarder.num_tunnels))


async def test_a_state_comes_from_the_right_peer_if_two_have_the_same_private_address(star: Star) -> None:
    await star.add(1)
    own = await star.add(0)
    await until(lambda: vars(own.transport)["_registrations"].routes(1))
    async with own.transport.donor(own.address, 1) as donor:
        model = torch.frombuffer(await donor.complete_snapshot(36), dtype=torch.float32)
    assert model.tolist() == [1] * 9


async def test_top_finds_a_peer_of_a_large_cluster_through_the_forwarder_of_its_neighbour(star: Star) -> None:
    own, hidden = await star.add(0), await star.add(1)
    await until(lambda: own.transport.has_route(1))
    replies = [vars(each.transport)["_service"].reply for each in (own, hidden)]
    replies[0].num_peers = replies[1].num_peers = 64
    replies[0].neighbors.add(peer=1, address=own.address)  # the same private address
    crawl = Crawl(own.address, [KEYRING], PATIENCE_SECONDS)
    await crawl.refresh()
    await crawl.close()
    assert [status.peer for status in crawl.answering] == [0, 1]


async def test_a_client_without_the_secret_is_refused_and_counted(star: Star) -> None:
    await star.add(0)
    assert star.forwarder.handshakes.num_failed(math.inf) == 0
    other = new_keyring().credentials(1)
    stranger = Credentials(KEYRING.credentials().authorities, other.certificate, other.key)
    async with PeerClient(route_to(0, star.address), stranger) as client:
        with pytest.raises(PeerUnreachable):
            await client.status()
    assert star.forwarder.handshakes.num_failed(math.inf) > 0
    assert vars(star.members[0].transport)["_tunnel_server"] is None


async def test_a_peer_refuses_and_counts_a_client_without_the_secret(
    star: Star, monkeypatch: pytest.MonkeyPatch
) -> None:
    member, other = await star.add(0), new_keyring().credentials(1)
    monkeypatch.setattr("grapevine.transport.grpc_server.HANDSHAKE_SECONDS", 0.0)
    assert member.transport.num_unauthenticated() == 0
    stranger = Credentials(KEYRING.credentials().authorities, other.certificate, other.key)
    async with open_channel(member.address, stranger) as channel:
        assert await register(channel, 1).code() is grpc.StatusCode.UNAVAILABLE
    assert member.transport.num_unauthenticated() > 0


async def test_a_forwarder_reaches_only_registered_peers(star: Star) -> None:
    member = await star.add(0)
    for target in ("1", member.address):
        async with PeerClient(f"{target}@{star.address}", KEYRING.credentials()) as client:
            with pytest.raises(PeerUnreachable):
                await client.status()


async def test_a_peer_registers_only_with_the_id_in_its_certificate(star: Star) -> None:
    async with open_channel(star.address, KEYRING.credentials(1)) as channel:
        assert await register(channel, 0).code() is grpc.StatusCode.PERMISSION_DENIED
    assert (len(star.refusals), star.forwarder.peers) == (1, [])


@pytest.mark.slow
async def test_a_peer_that_does_not_read_stops_the_sender(star: Star) -> None:
    async with open_channel(star.address, KEYRING.credentials(1)) as channel:
        updates, num_bytes = aiter(register(channel, 1)), 0
        await anext(updates)
        with open_stream(channel, "Connect", "1") as sender:
            (token,) = wire.ForwarderUpdate.FromString(await anext(updates)).tokens
            with open_stream(channel, "Accept", token), suppress(TimeoutError):
                while num_bytes < 8 * WINDOW_BYTES:
                    await asyncio.wait_for(sender.write(bytes(CHUNK_BYTES)), 1.0)
                    num_bytes += CHUNK_BYTES
    assert num_bytes < 3 * WINDOW_BYTES


def test_only_one_script_may_begin_a_run() -> None:
    forwarder = StandaloneForwarder(KEYRING.credentials(), print, -math.inf)
    assert [forwarder.claim(now) for now in (0, 1, CLAIM_SECONDS)] == [True, False, True]
    forwarder.vacated_at = 100  # its peers may be between two phases
    assert [forwarder.claim(now) for now in (101, 110)] == [False, True]


def test_a_direct_connection_gets_a_head_start_and_then_the_forwarders_take_turns() -> None:
    rule, routes = Fallback(0), [Route("2@a:1", "a"), Route("2@b:1", "b")]
    assert rule.choose({2: []}, -100) == {}
    chosen = [rule.choose({2: routes}, tick * HEAD_START_SECONDS) for tick in range(4)]
    assert chosen == [{}, {2: routes[0]}, {}, {2: routes[1]}]


async def test_a_peer_takes_no_link_record_or_registration_of_another_run(star: Star) -> None:
    own, sleeper = await star.add(0), await star.add(1)
    own.transport.identity.run_id.meet(frozenset({1}))
    sleeper.transport.identity.run_id.meet(frozenset({2}))
    async with sleeper.transport.donor(own.address, 0) as donor:
        with pytest.raises(PeerUnreachable, match="another run"):
            await donor.introduce(sleeper.transport.identity, Record(1))
    async with open_channel(own.address, KEYRING.credentials(1)) as channel:
        method: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(f"/{SERVICE}/Register")
        call = method(vars(sleeper.transport)["_registrations"]._own.SerializeToString())
        assert await call.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert not await sleeper.transport._connect_once(0, own.address)
