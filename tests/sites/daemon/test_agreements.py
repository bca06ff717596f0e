"""Tests the agreements after the final mean, with links and records in memory."""

import asyncio
import math
from typing import Any

import pytest
import torch

from grapevine.members.loop_progress import LoopProgress
from grapevine.members.offer import Offer, chosen
from grapevine.members.records import Held, Member, State, invalid_member_field
from grapevine.sites.channel.gossip import Agreed
from grapevine.sites.daemon.agreements import Agreements
from grapevine.sites.daemon.script_end import STUCK_SECONDS
from tests.daemon.test_mean_model import LATENCY, SIZE, Links, Network
from tests.virtual.trainer import in_virtual_time

AVERAGE = Offer(1, has_weights=True, steps=100)
BEST = Offer(1, has_weights=True, is_best=True, metric=7)


class Site:
    """Takes the place of `ControlLinks`, its coordination and its table of members."""

    def __init__(self, sites: Sites, peer: int) -> None:
        self.sites, self.peer, self.transport = sites, peer, Links(sites, peer)
        self.coordination = self.members = self
        loop = LoopProgress(mean=1, ranks=1)
        self.held = {j: Held(Member(j, state=State.TRAINING, loop=loop), 0.0) for j in range(len(sites.models))}
        control: Any = self
        agreements = Agreements(control, sites.models[peer], 60.0)
        self.agree, self.has_missed = agreements.agree, agreements.has_missed

    @property
    def own(self) -> Member:
        return self.held[self.peer].member

    def register(self, prefix: bytes, handlers: Any) -> None:
        self.sites.peers[self.peer] = handlers

    def connected(self) -> set[int]:
        return {j for j in self.held if j != self.peer and self.sites.links[j]}

    def announce(self, state: State, **changes: Any) -> None:
        self.held[self.peer] = held = Held(self.own._replace(**changes), 0.0)
        assert invalid_member_field(held.member, len(self.held)) is None
        for each in self.sites.all:
            if each is not self:
                asyncio.get_running_loop().call_later(2 * LATENCY, each.held.update, {self.peer: held})


class Sites(Network):
    def __init__(self, topology: str, num_sites: int) -> None:
        super().__init__(topology, num_sites)
        self.offered, self.all = self.models.clone(), [Site(self, j) for j in range(num_sites)]

    async def agree(self, *offers: Offer) -> list[Agreed]:
        return await asyncio.gather(*(site.agree(each) for site, each in zip(self.all, offers, strict=False)))


def test_a_lagging_average_is_left_out_and_scores_that_cannot_be_compared_give_the_median_step() -> None:
    assert chosen({0: AVERAGE._replace(steps=30), 1: AVERAGE, 2: AVERAGE._replace(steps=90), 3: Offer(1)}) == [1, 2]
    offers = {j: BEST._replace(steps=steps, score=j) for j, steps in enumerate((10, 30, 20))}
    assert chosen(offers) == [0]
    assert chosen({j: each._replace(metric=0) for j, each in offers.items()}) == [2]
    assert chosen(offers | {1: offers[1]._replace(metric=8)}) == [2]
    assert chosen({0: Offer(1)}) == []


@in_virtual_time
async def test_all_get_the_best_weights_and_their_score() -> None:
    sites = Sites("ring", 4)
    sites.models[1, 5] = math.nan
    replies = await sites.agree(BEST._replace(has_weights=False), *(BEST._replace(score=each) for each in (-9, -2, 1)))
    assert all(each.equal(sites.offered[2]) for each in sites.models)
    assert replies == [Agreed(j != 2, j != 2, -2.0) for j in range(4)]


@in_virtual_time
async def test_averages_are_averaged_and_equal_weights_are_not_sent() -> None:
    sites = Sites("ring", 3)
    await sites.agree(Offer(1), Offer(1), Offer(1))
    assert (sites.models.equal(sites.offered), sites.num_bytes) == (True, {})
    await sites.agree(Offer(2), AVERAGE._replace(stage=2), AVERAGE._replace(stage=2))
    torch.testing.assert_close(sites.models, sites.offered[1:].mean(0).expand(3, SIZE))
    await asyncio.sleep(1)
    sites.num_bytes.clear()
    assert await sites.agree(*[AVERAGE._replace(stage=3)] * 3) == [Agreed()] * 3
    assert not sites.num_bytes


@in_virtual_time
async def test_a_site_that_leaves_out_a_stage_forwards_it_and_catches_up_later() -> None:
    sites = Sites("star", 3)

    async def both(site: Site) -> None:
        await asyncio.sleep(100 * site.peer)
        await site.agree(BEST._replace(score=-site.peer))
        await site.agree(AVERAGE._replace(stage=2))

    await asyncio.gather(sites.all[0].agree(Offer(2)), *map(both, sites.all[1:]))
    assert all(each.equal(sites.offered[2]) for each in sites.models)
    assert not any(each.has_missed() for each in sites.all)


@pytest.mark.parametrize("has_weights", [False, True])
@pytest.mark.parametrize("is_informed", [False, True])
@in_virtual_time
async def test_a_late_site_fails_if_the_others_have_agreed_on_weights(
    has_weights: bool, is_informed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grapevine.sites.daemon.agreements.STUCK_SECONDS", 10.0)
    sites = Sites("complete", 3)
    late, before = sites.all[2], {**sites.all[2].held}
    late.announce(State.STARTING)
    await asyncio.sleep(1)
    await sites.agree(*[AVERAGE._replace(has_weights=has_weights)] * 2)
    await sites.agree(Offer(2), Offer(2))
    await asyncio.sleep(1)
    late.announce(State.TRAINING)
    assert [each.has_missed() for each in sites.all] == [False, False, has_weights]
    if not is_informed:  # the records arrive after its offer
        asyncio.get_running_loop().call_later(1, late.held.update, {j: late.held[j] for j in range(2)})
        late.held.update({j: before[j] for j in range(2)})
    assert (await late.agree(AVERAGE)).is_missed == has_weights


@pytest.mark.parametrize("lost", [0, 2])
@in_virtual_time
async def test_the_others_agree_if_the_leader_or_the_best_site_is_lost(lost: int) -> None:
    sites = Sites("complete", 3)
    sites.piece_seconds.default_factory = lambda: 1.0
    tasks = [asyncio.create_task(each.agree(BEST._replace(score=-each.peer))) for each in sites.all]
    await asyncio.sleep(1)
    tasks.pop(lost).cancel()
    sites.lose(lost)
    best = 1 if lost == 2 else 2
    assert [each.score for each in await asyncio.gather(*tasks)] == [-best] * 2
    assert all(sites.models[j].equal(sites.offered[best]) for j in range(3) if j != lost)


@in_virtual_time
async def test_no_site_waits_for_one_that_has_finished_or_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.sites.daemon.agreements.CHECK_SECONDS", 1.0)
    sites, now = Sites("complete", 3), asyncio.get_running_loop().time
    began = now()
    await sites.agree(AVERAGE, AVERAGE)
    assert STUCK_SECONDS <= now() - began < STUCK_SECONDS + 30
    torch.testing.assert_close(sites.models[1], sites.offered[:2].mean(0))
    sites.all[2].announce(State.TRAINING, loop=LoopProgress(ranks=1, has_finished=True))
    began = now()
    await sites.agree(Offer(2), Offer(2))
    assert now() - began < 30
