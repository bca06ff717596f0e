"""Tests that a link is closed when neither end needs it, and only then."""

import asyncio

import pytest
import torch

from grapevine.transport.base import RELEASED, ExchangeKey
from tests.transport.rig import Member, Rig, loss_reasons
from tests.virtual.trainer import in_virtual_time


async def offer(*members: Member) -> None:
    for member in members:
        member.transport.keep_only(())
        await asyncio.sleep(10)


async def test_a_released_link_can_be_opened_again(rig: Rig) -> None:
    a, b = await rig.pair()
    for member in (a, b):
        member.transport.keep_only(())
    await asyncio.gather(a.not_linked_to(1), b.not_linked_to(0))
    assert (a.recorder.links[-1], b.recorder.links[-1]) == ((1, RELEASED), (0, RELEASED))
    a.transport.connect({1: b.address})
    await b.linked_to(0)


@pytest.mark.parametrize("first", [0, 1])
@in_virtual_time
async def test_one_end_alone_keeps_a_link_open(first: int) -> None:
    rig = Rig("memory")
    members = await rig.pair()
    a, b = members[first], members[1 - first]
    await offer(a)
    a.transport.connect({1 - first: b.address})
    await offer(b)
    assert b.recorder.links == [(first, "up")]
    await offer(a)
    assert b.recorder.links == [(first, "up"), (first, RELEASED)]
    await rig.stop()


@pytest.mark.parametrize("atomic", [False, True])
@in_virtual_time
async def test_a_link_stays_open_until_its_exchange_has_ended(atomic: bool) -> None:
    rig, key = Rig("memory"), ExchangeKey(0, 0)
    a, b = await rig.pair()
    sending = a.open(1, key, torch.ones(3), None, atomic=atomic)
    await offer(a, b, a, b)
    assert await loss_reasons(sending, b.open(0, key, None, torch.zeros(3), atomic=atomic)) == [None, None]
    await offer(a, b)
    assert not a.transport.linked()
    await rig.stop()
