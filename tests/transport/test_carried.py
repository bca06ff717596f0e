"""Tests the exchanges that outlive their round, on each transport."""

import math

import pytest
import torch
from torch import Tensor

from grapevine.transport.base import ExchangeHandle, ExchangeKey, LossReason, Transport
from grapevine.transport.codec import AFTER_ALL_ROUNDS
from grapevine.wire.slice_header import SliceHeader
from tests.transport.rig import Rig, loss_reasons
from tests.transport.test_transport_contract import BIG


def carried(transport: Transport, send: Tensor, receive: Tensor, round: int = 0) -> ExchangeHandle:
    peer = 1 - transport.identity.peer
    return transport.exchange(peer, transport.carried_key(peer), send, receive, atomic=True, weight=0.5, round=round)


@pytest.mark.slow
async def test_an_exchange_continues_from_a_copy_in_later_rounds(rig: Rig) -> None:
    a, b = await rig.pair()
    model, inbox = torch.ones(BIG), torch.empty(BIG)
    early = carried(a.transport, model, torch.empty(BIG), round=3)
    await b.recorder.until(lambda: b.transport.offers() == {0: 3})
    assert early.progress_at == -math.inf
    early.carry(model.clone(), 0.25)
    model.zero_()
    for each in (a, b):
        each.transport.advance(ExchangeKey(9, 0))
    late = carried(b.transport, model, inbox, round=9)
    announced_at = late.progress_at
    assert await loss_reasons(early, late) == [None, None]
    assert bool((inbox == 1).all())
    assert (early.weight, early.remote_weight) == (late.remote_weight, late.weight) == (0.25, 0.5)
    assert (early.remote_round, b.transport.offers()) == (9, {})
    assert -math.inf < announced_at < late.progress_at


async def test_cancelled_exchanges_are_skipped(rig: Rig) -> None:
    a, b = await rig.pair()
    for _ in range(3):
        carried(a.transport, torch.zeros(4), torch.empty(4)).cancel()
    waiting, inbox = carried(a.transport, torch.ones(4), torch.empty(4), round=7), torch.empty(4)
    await b.recorder.until(lambda: b.transport.offers() == {0: 7})
    assert await loss_reasons(waiting, carried(b.transport, torch.zeros(4), inbox)) == [None, None]
    assert inbox.tolist() == [1] * 4


async def test_an_unanswered_exchange_does_not_block_an_ordinary_one(rig: Rig) -> None:
    a, b = await rig.pair()
    unanswered = carried(a.transport, torch.zeros(4), torch.empty(4))
    ordinary = [each.open(1 - i, ExchangeKey(0, 1), torch.zeros(4), torch.empty(4)) for i, each in enumerate((a, b))]
    assert await loss_reasons(unanswered, *ordinary) == [LossReason.DECLINED, None, None]
    again = [carried(each.transport, torch.zeros(4), torch.empty(4)) for each in (a, b)]
    assert await loss_reasons(*again) == [None, None]


async def test_a_peer_that_has_finished_refuses_the_exchange(rig: Rig) -> None:
    a, b = await rig.pair()
    b.transport.advance(ExchangeKey(AFTER_ALL_ROUNDS, 0))
    assert await loss_reasons(carried(a.transport, torch.zeros(4), torch.empty(4))) == [LossReason.STALE]


def sliced(transport: Transport, send: Tensor, max_bytes: int) -> ExchangeHandle:
    peer, header = 1 - transport.identity.peer, SliceHeader(0, len(send), False, send.nbytes, max_bytes, 5, 6, True)
    return transport.exchange(
        peer, transport.carried_key(peer), send, torch.empty_like(send), atomic=True, header=header
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other", "is_discarded"),
    [(torch.ones(4), False), (torch.ones(BIG), True), (torch.ones(0), True), (torch.ones(16, dtype=torch.uint8), True)],
    ids=["equal", "larger", "empty", "encoded"],
)
async def test_both_ends_get_the_headers_even_if_their_slices_differ(
    rig: Rig, other: Tensor, is_discarded: bool
) -> None:
    a, b = await rig.pair()
    first = sliced(a.transport, torch.ones(4), 4 * BIG)
    await b.recorder.until(lambda: bool(b.transport.offers()))
    second = sliced(b.transport, other, 4 * BIG)
    assert await loss_reasons(first, second) == [None, None]
    assert (first.remote_header, second.remote_header) == (second.header, first.header)
    assert first.is_discarded == second.is_discarded == is_discarded


async def test_a_slice_that_is_larger_than_the_model_is_refused(rig: Rig) -> None:
    a, b = await rig.pair()
    first, second = sliced(a.transport, torch.ones(4), 32), sliced(b.transport, torch.ones(9), 32)
    assert await loss_reasons(first, second) == [LossReason.CORRUPT, LossReason.DECLINED]
