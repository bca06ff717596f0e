"""Tests what all transports must do. A transport transfers data between peers. Each test runs with each kind of connection."""

import asyncio
import gc
import weakref
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from grpc.aio import StreamStreamCall

from grapevine.members.records import Closed
from grapevine.transport.base import ExchangeHandle, ExchangeKey, LossReason
from grapevine.transport.grpc_stream import GrpcStream
from grapevine.wire import gossip_pb2 as wire
from tests.transport.memory import MemoryStream

from .rig import PATIENCE_SECONDS, Rig, identity, loss_reasons, outcome_of

K = ExchangeKey
BIG = 3_000_000  # elements, so 12 MB, more than the buffers of any connection have room for


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "atomic"), [(0, True), (1, False), (524_288, True), (524_289, False), (1_250_000, True)]
)
async def test_both_peers_receive_the_vector_of_the_other_one(rig: Rig, size: int, atomic: bool) -> None:
    a, b = await rig.pair()
    x, y = torch.randn(size), torch.randn(size)
    at_a, at_b = torch.full((size,), torch.nan), torch.full((size,), torch.nan)
    handles = a.open(1, K(0, 0), x, at_a, atomic=atomic), b.open(0, K(0, 0), y, at_b, atomic=atomic)
    assert await loss_reasons(*handles) == [None, None]
    assert torch.equal(at_a, y)
    assert torch.equal(at_b, x)
    assert a.transport.traffic()[1].bytes_sent > 4 * size
    assert a.transport.traffic()[1].bytes_received > 4 * size


@pytest.mark.slow
async def test_vectors_of_bytes_can_have_any_size(rig: Rig) -> None:
    a, b = await rig.pair()
    sizes = 2_100_001, 13
    x, y = (torch.randint(0, 256, (size,), dtype=torch.uint8) for size in sizes)
    at_a, at_b = torch.zeros_like(y), torch.zeros_like(x)
    assert await loss_reasons(a.open(1, K(0, 0), x, at_a), b.open(0, K(0, 0), y, at_b)) == [None, None]
    assert torch.equal(at_a, y)
    assert torch.equal(at_b, x)


async def test_messages_of_any_size_arrive_in_order(rig: Rig) -> None:
    a, b = await rig.pair()
    sent = [b"small", bytes(range(256)) * 1000, b"last"]
    for data in sent:
        a.transport.send(1, data)
    a.transport.send(2, b"there is no link to this peer")
    await b.recorder.until(lambda: len(b.recorder.messages) == 3)
    assert b.recorder.messages == [(0, data) for data in sent]


async def test_an_invalid_message_closes_the_link(rig: Rig) -> None:
    a, b = await rig.pair()
    a.transport.send(1, b"invalid")
    await b.recorder.until(lambda: "it sent an invalid message" in dict(b.recorder.links).values())
    assert b.recorder.dropped == ["message"]


@pytest.mark.slow
async def test_an_exchange_ignores_a_vote_for_a_vector_that_was_not_sent(rig: Rig) -> None:
    a, b = await rig.pair()
    y, inbox, is_received = torch.ones(9), torch.zeros(9), asyncio.Event()
    at_a = a.transport.exchange(1, K(0, 0), None, inbox, atomic=True, on_received=is_received.set)
    at_b = b.open(0, K(0, 0), y, torch.zeros(BIG))
    b.transport._links[0].control.put(wire.ControlMessage(vote=wire.Vote(round=0, phase=0)))
    b.transport.send_closed(0, Closed(1, 0))
    await a.recorder.until(lambda: bool(a.recorder.closed))
    async with asyncio.timeout(10):
        await is_received.wait()
    assert not at_a.outcome.done()
    at_a.reply(torch.ones(BIG))
    assert await loss_reasons(at_a, at_b) == [None, None]


@pytest.mark.slow
async def test_an_incomplete_vector_is_released_and_does_not_delay_stop(rig: Rig) -> None:
    a, b = await rig.pair()
    gc.freeze()  # makes `gc.collect` fast, because it then checks only the objects of this test
    x = torch.randn(9)
    held = weakref.ref(memory := np.zeros(BIG, np.float32))
    sending = a.open(1, K(0, 0), torch.from_numpy(memory), None)
    del memory
    await b.recorder.until(
        lambda: bool(b.recorder.first_frames)
    )  # the rest of the vector waits until peer 1 opens the exchange
    sending.cancel()
    assert await loss_reasons(sending, a.open(1, K(1, 0), x, None), b.open(0, K(1, 0), None, x.clone())) == [
        LossReason.STALE,
        None,
        None,
    ]
    del sending
    gc.collect()
    gc.unfreeze()
    assert held() is None
    a.open(1, K(2, 0), torch.zeros(BIG), None)
    async with asyncio.timeout(10):
        await a.transport.stop()


@pytest.mark.parametrize("atomic", [True, False])
async def test_a_peer_can_compute_its_vector_from_the_received_one(rig: Rig, atomic: bool) -> None:
    a, b = await rig.pair()
    x, at_a, at_b = torch.randn(70_000), torch.zeros(70_000), torch.zeros(70_000)
    is_received = asyncio.Event()
    request = a.open(1, K(0, 0), x, at_a, atomic=atomic)
    answer = b.transport.exchange(0, K(0, 0), None, at_b, atomic=atomic, on_received=is_received.set)
    async with asyncio.timeout(10):
        await is_received.wait()
    assert not request.outcome.done()
    assert not answer.outcome.done()
    answer.reply(2 * at_b)
    assert await loss_reasons(request, answer) == [None, None]
    assert torch.equal(at_a, 2 * x)


async def test_a_reply_works_before_a_vector_arrives_and_has_no_effect_after_a_cancellation(rig: Rig) -> None:
    a, b = await rig.pair()
    x = torch.ones(9)
    answer = b.transport.exchange(0, K(0, 0), None, torch.zeros(9), atomic=False, on_received=lambda: None)
    answer.reply(x)
    assert await loss_reasons(a.open(1, K(0, 0), x, torch.zeros(9), atomic=False), answer) == [None, None]
    cancelled = b.transport.exchange(0, K(1, 0), None, torch.zeros(9), atomic=False, on_received=lambda: None)
    request = a.open(1, K(1, 0), x, torch.zeros(9), atomic=False)
    cancelled.cancel()
    cancelled.reply(x)
    assert await loss_reasons(cancelled, request) == [LossReason.DEADLINE, LossReason.DECLINED]
    b.transport.advance(K(3, 0))
    assert await loss_reasons(a.open(1, K(2, 0), x, torch.zeros(9), atomic=False)) == [LossReason.STALE]


async def test_a_vector_of_another_dtype_makes_only_its_own_exchange_fail(rig: Rig) -> None:
    a, b = await rig.pair()
    floats, bytes_ = torch.ones(4), torch.ones(16, dtype=torch.uint8)
    handles = a.open(1, K(0, 0), floats, floats.clone()), b.open(0, K(0, 0), bytes_, bytes_.clone())
    assert LossReason.CORRUPT in await loss_reasons(*handles)
    assert "dtype" in a.recorder.dropped + b.recorder.dropped
    assert await loss_reasons(a.open(1, K(1, 0), floats, None), b.open(0, K(1, 0), None, floats.clone())) == [
        None,
        None,
    ]


async def test_three_peers_pass_vectors_around_a_ring(rig: Rig) -> None:
    members = await rig.cluster(3)
    inbox = [torch.empty(70_000) for _ in members]
    for phase in range(4):
        handles = []
        for i, member in enumerate(members):
            outbox = torch.full((70_000,), float(10 * phase + i))
            handles.append(member.open((i + 1) % 3, K(7, 2 * phase + (i == 2)), outbox, None, atomic=False))
            before = (i - 1) % 3
            handles.append(member.open(before, K(7, 2 * phase + (before == 2)), None, inbox[i], atomic=False))
        assert await loss_reasons(*handles) == [None] * 6
        assert [int(v[-1]) for v in inbox] == [10 * phase + 2, 10 * phase, 10 * phase + 1]


async def test_an_atomic_exchange_works_with_one_vector_and_without_any(rig: Rig) -> None:
    a, b = await rig.pair()
    inbox = torch.empty(9)
    handles = a.open(1, K(0, 0), torch.arange(9.0), None), b.open(0, K(0, 0), None, inbox)
    assert await loss_reasons(*handles) == [None, None]
    assert torch.equal(inbox, torch.arange(9.0))
    assert await loss_reasons(a.open(1, K(0, 1), None, None), b.open(0, K(0, 1), None, None)) == [None, None]


@pytest.mark.slow
async def test_a_sender_waits_until_the_receiver_opens_the_exchange_and_nothing_is_lost(rig: Rig) -> None:
    a, b = await rig.pair()
    outbox = [torch.full((BIG,), float(k)) for k in range(3)]
    sent = [a.open(1, K(k, 0), vector, None, atomic=False) for k, vector in enumerate(outbox)]
    await b.recorder.until(lambda: b.recorder.first_frames == [(0, 0)])
    for k in range(3):
        assert not sent[k].outcome.done()  # the vector is larger than the buffers of the connection
        inbox = torch.empty(BIG)
        assert await loss_reasons(b.open(0, K(k, 0), None, inbox, atomic=False)) == [None]
        assert torch.equal(inbox, outbox[k])
        await outcome_of(sent[k])
    assert b.recorder.first_frames == [(0, 0), (0, 1), (0, 2)]


async def test_a_waiting_vector_does_not_block_control_messages(rig: Rig) -> None:
    a, b = await rig.pair()
    blocked = a.open(1, K(5, 0), torch.zeros(BIG), torch.empty(BIG))
    await b.recorder.until(lambda: bool(b.recorder.first_frames))
    for round_ in range(300):
        assert a.transport.send_closed(1, Closed(0, round_))
    await b.recorder.until(lambda: len(b.recorder.closed) == 300)
    assert b.recorder.closed[-1] == (0, Closed(0, 299))
    assert not blocked.outcome.done()
    blocked.cancel()
    assert await loss_reasons(blocked) == [LossReason.DEADLINE]


async def test_advance_drops_late_vectors_and_notifies_the_sender(rig: Rig) -> None:
    a, b = await rig.pair()
    late = a.open(1, K(0, 0), torch.zeros(BIG), torch.empty(BIG))
    await b.recorder.until(lambda: bool(b.recorder.first_frames))
    b.transport.advance(K(1, 0))
    assert await loss_reasons(late) == [LossReason.STALE]
    await b.recorder.until(lambda: "stale" in b.recorder.dropped)
    assert b.transport.traffic()[0].late_payloads == 1, "the frames of one vector count once"
    x = torch.ones(5)
    assert await loss_reasons(a.open(1, K(1, 0), x, torch.empty(5)), b.open(0, K(1, 0), x, torch.empty(5))) == [
        None,
        None,
    ]
    assert await loss_reasons(b.open(0, K(1, 1), x, None, atomic=False)) == [None]
    a.transport.advance(K(4, 0))
    assert await loss_reasons(a.open(1, K(3, 0), x, x)) == [LossReason.STALE]


async def test_advance_ends_open_exchanges(rig: Rig) -> None:
    a, b = await rig.pair()
    x = torch.ones(5)
    here = a.open(1, K(0, 0), None, torch.empty(5))
    there = b.open(0, K(0, 0), None, torch.empty(5))
    a.transport.advance(K(1, 0))
    assert await loss_reasons(here, there) == [LossReason.DEADLINE, LossReason.STALE]
    assert await loss_reasons(a.open(1, K(1, 0), x, x.clone()), b.open(0, K(1, 0), x, x.clone())) == [None, None]


async def test_a_peer_that_is_far_behind_gets_an_answer_for_each_exchange_that_is_over(rig: Rig) -> None:
    """Peer 1 is 300 rounds behind peer 0, for instance after a restart. For each old exchange that it starts, peer 0 must answer that this
    exchange is over. Otherwise peer 1 would wait for each one until its deadline. It makes no difference that peer 0 has cancelled a later
    exchange."""
    a, b = await rig.pair()
    x = torch.zeros(500_000)
    ahead = a.open(1, K(300, 0), x, torch.zeros_like(x))
    ahead.cancel()
    assert await loss_reasons(ahead) == [LossReason.DEADLINE]
    for round in range(5):
        async with asyncio.timeout(30):
            assert await loss_reasons(b.open(0, K(round, 0), x, torch.zeros_like(x))) == [LossReason.STALE]


@pytest.mark.slow
async def test_cancelling_before_the_vote_ends_the_exchange_at_both_peers(rig: Rig) -> None:
    a, b = await rig.pair()
    x = torch.ones(BIG)
    at_b = torch.empty(BIG)
    here = a.open(1, K(0, 0), x, torch.empty(BIG))
    await b.recorder.until(lambda: bool(b.recorder.first_frames))
    here.cancel()
    assert (await outcome_of(here)).lost is LossReason.DEADLINE
    there = b.open(0, K(0, 0), x, at_b)
    assert (await outcome_of(there)).lost is LossReason.DECLINED
    assert await loss_reasons(a.open(1, K(1, 0), x, at_b), b.open(0, K(1, 0), x, torch.empty(BIG))) == [None, None]


@pytest.mark.slow
async def test_an_exchange_can_be_cancelled_after_its_vector_is_announced(rig: Rig) -> None:
    a, b = await rig.pair()
    x = torch.ones(BIG)
    here, there = a.open(1, K(0, 0), x, torch.empty(BIG)), b.open(0, K(0, 0), None, torch.empty(BIG))
    await b.recorder.until(lambda: bool(b.recorder.first_frames))
    there.cancel(LossReason.LEFT)
    assert await loss_reasons(here, there) == [LossReason.DECLINED, LossReason.LEFT]
    at_b = torch.zeros(BIG)
    assert await loss_reasons(a.open(1, K(0, 1), x, None), b.open(0, K(0, 1), None, at_b)) == [None, None]
    assert torch.equal(at_b, x)


async def exchange_with_one_vote(rig: Rig, inbox: torch.Tensor) -> tuple[ExchangeHandle, ExchangeHandle]:
    """Return both handles when peer 0 has received three ones and voted. Peer 1 cannot vote until peer 0 replies."""
    a, b = await rig.pair()
    is_received = asyncio.Event()
    there = b.open(0, K(0, 0), torch.ones(3), torch.empty(3))
    here = a.transport.exchange(1, K(0, 0), None, inbox, atomic=True, on_received=is_received.set)
    async with asyncio.timeout(PATIENCE_SECONDS):
        await is_received.wait()
    return here, there


async def test_cancelling_after_the_vote_waits_for_the_vote_of_the_other_peer(rig: Rig) -> None:
    rig.grace_seconds = PATIENCE_SECONDS
    at_a = torch.zeros(3)
    here, there = await exchange_with_one_vote(rig, at_a)
    here.cancel()
    assert not here.outcome.done()
    here.reply(torch.ones(3))
    assert await loss_reasons(here, there) == [None, None]
    assert torch.equal(at_a, torch.ones(3))


async def test_a_cancelled_exchange_waits_for_a_vote_only_during_the_grace_period(rig: Rig) -> None:
    rig.grace_seconds = 0.05
    here, there = await exchange_with_one_vote(rig, torch.empty(3))
    here.cancel()
    assert not here.outcome.done()
    assert await loss_reasons(here, there) == [LossReason.DEADLINE, LossReason.DECLINED]


async def test_exchanges_end_at_once_when_their_link_ends(rig: Rig) -> None:
    a, b = await rig.pair()
    here = a.open(1, K(0, 0), torch.ones(BIG), torch.empty(BIG))
    there = b.open(0, K(0, 0), None, torch.empty(BIG))
    await b.recorder.until(lambda: bool(b.recorder.first_frames))
    await b.transport.stop()
    assert await loss_reasons(here, there) == [LossReason.LINK_DOWN, LossReason.LINK_DOWN]
    await a.recorder.until(lambda: len(a.recorder.links) == 2)
    assert await loss_reasons(a.open(1, K(0, 1), torch.ones(1), None)) == [LossReason.LINK_DOWN]
    assert not a.transport.send_closed(1, Closed(0, 0))


async def test_a_receiver_does_not_wait_for_vectors_that_were_lost_with_an_earlier_link(rig: Rig) -> None:
    a, b = await rig.pair()
    keys, vector = [K(0, 0), K(0, 1), K(0, 2)], torch.ones(4)
    assert await loss_reasons(*(a.open(1, key, vector, None, atomic=False) for key in keys[:2])) == [None, None]
    for key in keys[:2]:
        a.transport.abort_on_next_link(1, key)
    for member in (a, b):
        for link in vars(member.transport)["_links"].values():
            link.close("cut")
    await a.recorder.until(lambda: a.recorder.links.count((1, "up")) > 1)
    await b.recorder.until(lambda: b.recorder.links.count((0, "up")) > 1)
    a.open(1, keys[2], vector, None, atomic=False)
    handles = [b.open(0, key, None, torch.zeros(4), atomic=False) for key in keys]
    assert await loss_reasons(*handles) == [LossReason.DECLINED, LossReason.DECLINED, None]


async def test_the_last_control_message_before_stop_arrives(rig: Rig) -> None:
    a, b = await rig.pair()
    a.transport.send_closed(1, Closed(0, 9))
    await a.transport.stop()
    await b.recorder.until(lambda: b.recorder.closed == [(0, Closed(0, 9))])
    await b.recorder.until(lambda: len(b.recorder.links) == 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "field", "sentence_at_0", "sentence_at_1"),
    [
        ({"run": "other"}, "run", "peer 1 belongs to run other", "peer 0 belongs to run run"),
        ({"num_peers": 3}, "num_peers", "peer 1 expects 3 peers", "peer 0 expects 2 peers"),
        ({"fingerprint": "beef"}, "fingerprint", "peer 1 trains a different model", "peer 0 trains a different model"),
        ({"settings": {"lr": "0.2"}}, "lr", "peer 1 has --lr 0.2, but this peer has --lr 0.1", "peer 0 has --lr 0.1"),
        ({"settings": {}}, "lr", "peer 1 has no --lr, but this peer has --lr 0.1", "peer 0 has --lr 0.1"),
    ],
)
async def test_both_peers_refuse_a_peer_with_another_training(
    rig: Rig, change: dict[str, object], field: str, sentence_at_0: str, sentence_at_1: str
) -> None:
    a = await rig.start(identity(0))
    b = await rig.start(replace(identity(1), **change))  # type: ignore[arg-type]
    a.transport.connect({1: b.address})
    await a.recorder.until(lambda: len(a.recorder.refused) > 1)  # the peer tries again
    await b.recorder.until(lambda: bool(b.recorder.refused))
    assert a.recorder.refused[0][:2] == (1, field)
    assert sentence_at_0 in a.recorder.refused[0][2]
    assert b.recorder.refused[0][:2] == (0, field)
    assert sentence_at_1 in b.recorder.refused[0][2]
    assert not a.transport.linked()
    assert not b.transport.linked()


def with_delay(read: Callable[[Any], Awaitable[bytes]]) -> Callable[[Any], Awaitable[bytes]]:
    async def read_late(stream: Any) -> bytes:
        await asyncio.sleep(0.05)
        return await read(stream)

    return read_late


@pytest.mark.parametrize("stopping", [0, 1])
async def test_a_refused_peer_gets_the_reason_even_if_the_other_one_stops_at_once(
    rig: Rig, stopping: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A daemon stops when it refuses a peer. The refused peer must receive the reason, although it reads slowly here, as on a busy
    machine."""
    kind: Any = MemoryStream if rig.connection == "memory" else GrpcStream
    fast, slow = kind.read, with_delay(kind.read)

    def read(stream: Any) -> Any:
        is_of_refused_peer = kind is MemoryStream or isinstance(stream._call, StreamStreamCall) == bool(stopping)
        return (slow if is_of_refused_peer else fast)(stream)

    monkeypatch.setattr(kind, "read", read)
    members = [await rig.start(identity(i, lr=lr)) for i, lr in enumerate(("0.1", "0.2"))]
    members[0].transport.connect({1: members[1].address})
    first, second = members[stopping], members[1 - stopping]
    await first.recorder.until(lambda: bool(first.recorder.refused))
    await first.transport.stop()
    await second.recorder.until(lambda: bool(second.recorder.refused))
    assert second.recorder.refused[0][:2] == (stopping, "lr")


async def test_a_peer_reports_that_another_one_answers_at_an_address(rig: Rig) -> None:
    a, c = await rig.start(identity(0, 3)), await rig.start(identity(2, 3))
    a.transport.connect({1: c.address})
    await a.recorder.until(lambda: bool(a.recorder.refused))
    if rig.connection != "memory":  # the TLS handshake fails already, so peer 2 gets no event
        assert a.recorder.refused == [(1, "peer", f"the peer at {c.address} is not the expected one")]
        return
    await c.recorder.until(lambda: bool(c.recorder.refused))
    assert a.recorder.refused[0] == (2, "peer", "peer 2 answers at the address of peer 1")
    assert c.recorder.refused[0] == (
        0,
        "peer",
        "peer 0 refused the connection: peer 2 answers at the address of peer 1",
    )


async def test_a_peer_connects_to_one_that_starts_later(rig: Rig) -> None:
    earlier = await rig.start(identity(1))
    await earlier.transport.stop()
    a = await rig.start(identity(0))
    a.transport.connect({1: earlier.address})
    b = await rig.start(identity(1), listen=earlier.address)
    await asyncio.gather(a.linked_to(1), b.linked_to(0))


@pytest.mark.slow
@pytest.mark.parametrize("restarted", [0, 1])
async def test_a_restarted_peer_replaces_its_link(rig: Rig, restarted: int) -> None:
    members = list(await rig.pair())
    other = members[1 - restarted]
    pending = other.open(restarted, K(0, 0), None, torch.empty(1))
    await members[restarted].transport.stop()
    members[restarted] = await rig.start(identity(restarted), listen=members[restarted].address)
    if restarted == 0:
        members[0].transport.connect({1: members[1].address})
    assert await loss_reasons(pending) == [LossReason.LINK_DOWN]
    await members[restarted].linked_to(1 - restarted)
    await other.recorder.until(lambda: [up for _, up in other.recorder.links if up == "up"] == ["up", "up"])
    x, at_0, at_1 = torch.ones(4), torch.empty(4), torch.empty(4)
    handles = members[0].open(1, K(0, 0), x, at_0), members[1].open(0, K(0, 0), x, at_1)
    assert await loss_reasons(*handles) == [None, None]


async def test_a_second_process_with_the_same_id_is_refused(rig: Rig) -> None:
    a, b = await rig.pair()
    if rig.connection == "memory":
        assert rig.network is not None
        rig.network.listening.pop(a.address)
    twin = await rig.start(identity(0))
    twin.transport.connect({1: b.address})
    await twin.recorder.until(lambda: bool(twin.recorder.refused))
    peer, field, sentence = twin.recorder.refused[0]
    assert (peer, field) == (1, "duplicate")
    explanation = "peer 1 already has a link to another running process of peer 0"
    assert sentence == f"peer 1 refused the connection: {explanation}"
    await b.recorder.until(lambda: [event[:2] for event in b.recorder.refused][:1] == [(0, "duplicate")])
    assert await loss_reasons(a.open(1, K(0, 0), None, None), b.open(0, K(0, 0), None, None)) == [None, None]


async def test_invalid_arguments_raise_an_error_at_once(rig: Rig) -> None:
    a, _ = await rig.pair()
    a.open(1, K(3, 1), torch.ones(1), None)
    with pytest.raises(ValueError, match="opened after"):
        a.open(1, K(3, 1), torch.ones(1), None)
    with pytest.raises(ValueError, match="float32"):
        a.open(1, K(4, 0), torch.ones(1, dtype=torch.float64), None)
    with pytest.raises(ValueError, match="contiguous"):
        a.open(1, K(4, 0), None, torch.ones(4, 4).t())
    with pytest.raises(OSError, match=a.address):
        await rig.start(identity(0), listen=a.address)


async def test_stop_ends_all_tasks(rig: Rig) -> None:
    a, b = await rig.pair()
    a.transport.connect({1: b.address})
    await a.transport.stop()
    await b.transport.stop()
    names = {task.get_name() for task in asyncio.all_tasks()}
    assert not [name for name in names if "peer" in name]
