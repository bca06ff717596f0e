"""Tests how a peer receives requests with vectors and replies to them. Requests can be invalid, and their senders can be lost or leave."""

import asyncio
from collections.abc import AsyncIterator
from typing import cast
from unittest.mock import Mock

import pytest
import torch

from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.exchanging import LinkCarrier, LinkExchange
from grapevine.gossip.core.effects import Gather, Reply
from grapevine.gossip.exchange.exchanges import Exchanger
from grapevine.members.records import Member as Record
from grapevine.members.records import State
from grapevine.tasks.peer import TaskPeer
from grapevine.transport.base import ExchangeHandle, ExchangeKey, LossReason
from tests.daemon.rig import config
from tests.transport.rig import Member, Rig, loss_reasons

D = 9


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    created = Rig("memory")
    yield created
    await created.stop()


#: What peer 0 publishes about itself.
RECORD = Record(0, version=1, process=1, state=State.TRAINING)


def control_links(member: Member, algorithm: str = "ad-psgd") -> ControlLinks:
    """Return the `ControlLinks` of peer 1, which use the transport of `member`. Peer 1 does not run."""
    chosen = config(algorithm=algorithm, peers=2, **({"head": 1} if algorithm == "sync-sgd" else {}))
    return TaskPeer(chosen, 1, lambda _: member.transport).control


def make_exchanger(member: Member, algorithm: str = "ad-psgd") -> tuple[ControlLinks, Exchanger, asyncio.Event]:
    """Return the parts with which peer 1 replies to peer 0 in round 4. The event is set when a request has arrived or has failed."""
    control, state_changed = control_links(member, algorithm), asyncio.Event()
    control.round = 4
    control.on_link_up(0, 1)
    control.on_members(0, [RECORD])

    def on_change(exchange: LinkExchange) -> None:
        if exchanger.update(exchange, 0.0):
            state_changed.set()

    exchanger = Exchanger(Mock(), control.coordination, LinkCarrier(control, on_change), Mock())
    return control, exchanger, state_changed


def reply_to_peer_0(exchanger: Exchanger, vector: torch.Tensor) -> ExchangeHandle:
    (exchange,) = exchanger.reply(Reply({0: vector}))
    return cast(LinkExchange, exchange).handle


async def test_a_second_request_in_one_round_is_dropped_and_the_next_round_works(rig: Rig) -> None:
    """A peer may send one request in each round, in an exchange with phase 0. Data with phase 1 look like a second request of the round.
    Peer 1 must drop it, and must still answer the request of the next round."""
    sender, receiver = await rig.pair()
    control, exchanger, state_changed = make_exchanger(receiver)
    effect = Gather({0: D}, enough=1, any_round=True, atomic=True)
    for round in (3, 4):
        x, reply = torch.full((D,), float(round)), torch.zeros(D)
        request = sender.open(1, ExchangeKey(round, 0), x, reply)
        control.on_first_frame(0, round)
        exchanger.expect(effect, 0.0)
        async with asyncio.timeout(10):
            while not exchanger.has_enough(effect):
                state_changed.clear()
                await state_changed.wait()
        assert torch.equal(exchanger.inbox().vectors[0], x)
        replied = reply_to_peer_0(exchanger, -x)
        assert await loss_reasons(request, replied) == [None, None]
        assert torch.equal(reply, -x)

        control.on_first_frame(0, round)  # phase 1 of the same round
        exchanger.expect(effect, 0.0)
        assert not exchanger.expected
        assert exchanger.take_losses() == {0: "stale"}


async def test_a_peer_that_leaves_is_awaited_only_in_the_rounds_before_its_exit(rig: Rig) -> None:
    sender, receiver = await rig.pair()
    control, exchanger, state_changed = make_exchanger(receiver, "sync-sgd")
    exchanger.expect(Gather({0: D}), 0.0)
    control.on_members(0, [RECORD._replace(version=2, state=State.FINISHED, round=5)])
    exchanger.drop_departed_peers()
    assert list(exchanger.expected) == [0], "the peer still takes part in round 4"
    request = sender.open(1, ExchangeKey(4, 0), torch.ones(D), torch.zeros(D), atomic=False)
    async with asyncio.timeout(10):
        while exchanger.expected:
            state_changed.clear()
            await state_changed.wait()
    assert await loss_reasons(request, reply_to_peer_0(exchanger, torch.zeros(D))) == [None, None]
    control.round = 5
    exchanger.expect(Gather({0: D}), 0.0)
    assert (list(exchanger.expected), exchanger.take_losses()) == ([], {0: "left"})


async def test_the_request_of_a_peer_is_dropped_when_the_peer_leaves(rig: Rig) -> None:
    _, receiver = await rig.pair()
    control, exchanger, _ = make_exchanger(receiver, "sync-sgd")
    exchanger.expect(Gather({0: D}), 0.0)
    assert exchanger.expected
    control.on_members(0, [RECORD._replace(version=2, state=State.FINISHED, round=4)])
    exchanger.drop_departed_peers()
    assert not exchanger.expected
    assert exchanger.take_losses() == {0: "left"}
    assert control.coordination.members.has_left(0)


@pytest.mark.parametrize("why", [LossReason.DEADLINE, LossReason.LEFT])
async def test_a_cancelled_request_is_dropped_and_a_missed_deadline_makes_a_suspect(rig: Rig, why: LossReason) -> None:
    sender, receiver = await rig.pair()
    control, exchanger, _ = make_exchanger(receiver, "sync-sgd")
    exchanger.expect(Gather({0: D}), 0.0)
    request = sender.open(1, ExchangeKey(4, 0), None, torch.zeros(D), atomic=False)
    exchanger.give_up(0, why)
    assert not exchanger.expected
    assert exchanger.take_losses() == {0: str(why)}
    assert control.coordination.is_alive(0) is (why is not LossReason.DEADLINE)
    (lost,) = await loss_reasons(request)
    assert lost is not None, "the other end is notified"


async def test_a_new_request_replaces_one_that_was_interrupted(rig: Rig) -> None:
    """The sender was interrupted, so only the beginning of its request has arrived. In a later round, it sends a new request."""
    sender, receiver = await rig.pair()
    control, exchanger, _ = make_exchanger(receiver)
    effect = Gather({0: D}, enough=1, any_round=True, atomic=True)
    control.on_first_frame(0, 3)
    exchanger.expect(effect, 0.0)
    assert list(exchanger.expected) == [0]
    x, reply = torch.ones(D), torch.zeros(D)
    request = sender.open(1, ExchangeKey(4, 0), x, reply)
    control.on_first_frame(0, 4)
    exchanger.expect(effect, 0.0)
    async with asyncio.timeout(10):
        while not exchanger.has_enough(effect):
            await asyncio.sleep(0.001)
    replied = reply_to_peer_0(exchanger, -x)
    assert await loss_reasons(request, replied) == [None, None]
    assert torch.equal(reply, -x)


async def test_a_lost_link_removes_the_request_of_its_peer(rig: Rig) -> None:
    control = control_links((await rig.pair())[1])
    control.on_link_up(0, 1)
    control.on_first_frame(0, 3)
    assert control.coordination.requests == {0: 3}
    control.on_link_down(0, "cut")
    assert control.coordination.requests == {}
