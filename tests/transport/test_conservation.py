"""Tests atomic exchanges. They must succeed at both peers or fail at both, although vectors are lost or damaged and connections break.

peer/grapevine/transport/exchange.py describes the protocol and its only exception.
"""

import asyncio
import random

import pytest
import torch

from grapevine.transport.base import ExchangeKey, LossReason, Outcome
from grapevine.transport.codec import FRAME_BYTES
from tests.transport.faulty import FaultyWiring
from tests.virtual.trainer import in_virtual_time

from .rig import PATIENCE_SECONDS, Member, Rig, without

pytestmark = pytest.mark.slow

SIZE = 600_000  # two frames
ROUNDS = 40
Record = dict[tuple[int, int, int], Outcome]  # how each exchange ended, by (round, peer, other peer)


async def run_rounds(rig: Rig, members: list[Member], first: int, rounds: int, *, cutting: bool = False) -> Record:
    """Let all peers exchange vectors with each other in each round. Return how each exchange ended at each peer.

    cutting: whether to break a random connection in each round.

    The result does not depend on the speed of the machine: each peer waits for all exchanges without a planned fault, and then cancels the
    others. Each vector has its own value, so that a wrong vector is detected."""
    generator = random.Random(5)
    record: Record = {}
    for k in range(first, first + rounds):
        cut: asyncio.TimerHandle | None = None
        if cutting:
            await heal_all(members, rig.wiring)
            i, j = sorted(generator.sample(range(3), 2))
            cut = asyncio.get_running_loop().call_later(generator.random() * 0.008, rig.wiring.cut, i, j)
        async with asyncio.timeout(PATIENCE_SECONDS):
            ended = await asyncio.gather(*(run_round(rig.wiring, members, me, k) for me in range(len(members))))
        record |= {(k, i, j): outcome for i, outcomes in enumerate(ended) for j, outcome in outcomes.items()}
        if cut is not None:
            cut.cancel()
    return record


async def heal_all(members: list[Member], wiring: FaultyWiring) -> None:
    """Restore all connections, and wait until the peers have connected again.

    A peer does not notice a cut at once. Until then, its broken link looks like a new one."""
    others = [without(dict.fromkeys(range(len(members)), ""), i).keys() for i in range(len(members))]
    for i, member in enumerate(members):
        await member.not_linked_to(*(j for j in others[i] if not wiring.reachable(i, j)))
    for i, member in enumerate(members):
        for j in others[i]:
            wiring.heal(i, j)
        await member.linked_to(*others[i])


async def run_round(wiring: FaultyWiring, members: list[Member], me: int, k: int) -> dict[int, Outcome]:
    others = [j for j in range(len(members)) if j != me]
    key, outbox = ExchangeKey(k, 0), torch.full((SIZE,), float(100 * k + me))
    inbox = {j: torch.zeros(SIZE) for j in others}
    handles = {j: members[me].open(j, key, outbox, inbox[j]) for j in others}
    for j in others:
        if not is_dropped(wiring, me, j, key):
            await handles[j].outcome
    for handle in handles.values():
        handle.cancel()
    outcomes = {j: await handle.outcome for j, handle in handles.items()}
    for j, outcome in outcomes.items():
        if outcome.lost is None:  # the received vector must be complete and correct
            assert torch.equal(inbox[j], torch.full((SIZE,), float(100 * k + j)))
    members[me].transport.advance(ExchangeKey(k + 1, 0))
    return outcomes


def is_dropped(wiring: FaultyWiring, i: int, j: int, key: ExchangeKey) -> bool:
    """Return whether a part of a vector gets lost in this exchange."""
    return any(wiring.dropped_from(*ends, key, 4 * SIZE) is not None for ends in ((i, j), (j, i)))


def is_damaged(wiring: FaultyWiring, i: int, j: int, key: ExchangeKey) -> bool:
    """Return whether a frame gets damaged in this exchange."""
    offsets = range(0, 4 * SIZE, FRAME_BYTES)
    return any(wiring.is_damaged(*ends, key, offset) for ends in ((i, j), (j, i)) for offset in offsets)


def disagreements(record: Record) -> list[tuple[Outcome, Outcome]]:
    """Return the results of the exchanges that succeeded at one peer and failed at the other one."""
    pairs = [(outcome, record[k, j, i]) for (k, i, j), outcome in record.items() if i < j]
    return [pair for pair in pairs if (pair[0].lost is None) != (pair[1].lost is None)]


@in_virtual_time
async def test_both_peers_get_the_same_result_if_vectors_are_lost_or_damaged() -> None:
    rig = Rig("memory", FaultyWiring(1, drop=0.15, corrupt=0.03, delay_seconds=0.001), grace_seconds=0.1)
    try:
        record = await run_rounds(rig, await rig.cluster(3), 0, ROUNDS)
    finally:
        await rig.stop()
    assert disagreements(record) == []
    for (k, i, j), outcome in record.items():
        key = ExchangeKey(k, 0)
        has_fault = is_dropped(rig.wiring, i, j, key) or is_damaged(rig.wiring, i, j, key)
        assert (outcome.lost is not None) == has_fault, (k, i, j)
    lost = [outcome.lost for outcome in record.values()]
    assert {None, LossReason.CORRUPT, LossReason.DECLINED, LossReason.DEADLINE} <= set(lost)
    assert rig.wiring.counts.payloads_dropped > 10
    assert rig.wiring.counts.frames_corrupted > 3


@in_virtual_time
async def test_a_cut_link_causes_at_most_one_different_result() -> None:
    """If a connection breaks at the wrong moment, an exchange can succeed at one peer and fail at the other one. This may happen only once
    for each broken connection. The reason at the failing peer must be LINK_DOWN."""
    rig = Rig("memory", FaultyWiring(7, drop=0.05), grace_seconds=0.1)
    try:
        members = await rig.cluster(3)
        record = await run_rounds(rig, members, 0, ROUNDS, cutting=True)
        rig.wiring.cut(0, 1)  # the last cut can also come after all exchanges of its round
        await heal_all(members, rig.wiring)
        rig.wiring.drop = 0.0
        after = await run_rounds(rig, members, ROUNDS, 3)
    finally:
        await rig.stop()
    assert {outcome.lost for outcome in after.values()} == {None}
    different = disagreements(record)
    assert len(different) < rig.wiring.counts.cuts
    for pair in different:
        assert {outcome.lost for outcome in pair} == {None, LossReason.LINK_DOWN}
    lost = [outcome.lost for outcome in record.values()]
    assert lost.count(None) >= 2 * ROUNDS  # two of three links are not cut in a round, and few vectors are lost
