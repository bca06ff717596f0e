"""Trains unequal sites of `grapevine.Gossip` with real daemons, and compares the model with that of the fastest site alone."""

import asyncio
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, cast
from unittest import mock

import pytest
import torch
from torch import Tensor

from grapevine.options.request import ClusterRequest
from grapevine.sites.channel.gossip import LoopEnded, SiteFacts, StepsReport
from grapevine.sites.channel.messages import Finish, LeftCluster
from grapevine.sites.core.step_rates import RateScales
from tests.virtual.gossip import cluster
from tests.virtual.gossip.cluster import Fault, Plan, simulate
from tests.virtual.gossip.oracles import common_model
from tests.virtual.gossip.script import STEP_SECONDS, LocalScript, Problem

pytestmark = pytest.mark.slow

STEPS, LR = 120, 0.01
#: The weight CLOCK has the same gradient everywhere, so it adds up the rates. Those from NOISE on have random gradients.
CLOCK, NOISE, SIZE = 0, 1, 200


def _gradient(peer: int, step: int, weights: Tensor) -> Tensor:
    noise = torch.randn(SIZE - NOISE, generator=torch.Generator().manual_seed(STEPS * peer + step))
    return torch.cat([-torch.ones(NOISE), noise])


PROBLEM: Final = Problem(torch.zeros(SIZE), _gradient, LR)


class Site(NamedTuple):
    """A site whose steps take `slowness` times as long, and have this `share` of its batch. With 0 `ranks`, it is an unchanged script."""

    slowness: float = 1.0
    batch_size: int = 16
    share: float = 1.0
    weight: float = 0.0
    ranks: int = 1


class SiteScript(LocalScript):
    """Models `Gossip` with SGD. `scales` has the factor for the rate of each step."""

    def __init__(self, peer: int, request: ClusterRequest, site: Site, *, normalizes_steps: bool) -> None:
        super().__init__(peer, request, PROBLEM, site.slowness)
        facts = SiteFacts(site.ranks, site.batch_size, weight=site.weight, total=STEPS) if site.ranks else SiteFacts()
        self.model = self.model._replace(site=facts, normalizes_steps=normalizes_steps)
        self.scales: list[float] = []
        self._site, self._scales = site, RateScales()

    async def run(self, planned: int, before_step: object) -> None:
        await self._report()
        while self.steps < planned and not self.reply.is_over:
            await asyncio.sleep(self._slowness * STEP_SECONDS)
            self._seconds = self._slowness * STEP_SECONDS
            self.scales.append(self.reply.standing.rate_scale(self._site.share))
            self._scales.add_step(self.reply, self._site.share)
            gradient = self.scales[-1] * _gradient(self.peer, self.steps, self.weights)
            await self._step(gradient, round(self._site.share * self._site.batch_size))
            self.steps = max(self.steps, min(self.reply.standing.step, planned))
        await self._end_loop()
        self.socket.send(LoopEnded(False))
        self.left = await self._ask(Finish(), LeftCluster)

    async def _ask(self, request: Any, kind: type) -> Any:
        if isinstance(request, StepsReport):
            request = self._scales.complete(request._replace(site=self.model.site, fraction=1.0, batch_size=0))
        return await super()._ask(request, kind)


def train(sites: Sequence[Site], *, normalizes_steps: bool = False, **options: Any) -> tuple[float, list[SiteScript]]:
    """Return the mean rate of the final model, relative to the user's, and the sites."""

    def make(peer: int, request: ClusterRequest, *_: object) -> SiteScript:
        return SiteScript(peer, request, sites[peer], normalizes_steps=normalizes_steps)

    options = {"algorithm": "dpsgd", "whole_batches": True, **options}
    absent = [Fault("join", 1, 2 * STEPS)] if len(sites) == 1 else []
    plan = Plan(PROBLEM, options, absent, peers=len(sites) + len(absent), steps=STEPS)
    with mock.patch.object(cluster, "LocalScript", make):
        result = simulate(plan)
    rate = float(common_model(result, range(len(sites)))[CLOCK]) / (LR * STEPS)
    return rate, cast(list[SiteScript], result.scripts)


@pytest.mark.parametrize(
    ("others", "options"),
    [
        ([Site(4.2)], {}),
        ([Site(4.2)] * 3, {"local_steps": 5}),
        ([Site(share=0.25)] * 3, {"algorithm": "matcha"}),
        ([Site(batch_size=4)], {}),
    ],
    ids=["slow", "rounds of many steps", "chunks", "small batch"],
)
def test_slow_sites_keep_the_rate_of_the_fastest_one_alone(others: list[Site], options: dict[str, Any]) -> None:
    rate, _ = train([Site(), *others], **options)
    assert rate == pytest.approx(1, abs=0.12)


def test_each_fresh_sample_counts_the_same() -> None:
    _, sites = train([Site(), Site(share=0.5), Site(batch_size=12)])
    assert [each.scales[-5] for each in sites] == pytest.approx([16 / 12, 8 / 12, 1], rel=0.05)


def test_a_lone_site_keeps_its_rate_exactly() -> None:
    _, (site,) = train([Site(batch_size=7)], normalizes_steps=True, local_steps=3, min_peers=1)
    assert {*site.scales} == {1.0}


@pytest.mark.parametrize("local_steps", [1, 5])
def test_independent_steps_raise_the_rate_of_all_sites_by_at_most_the_root_of_their_number(local_steps: int) -> None:
    _, sites = train([Site()] * 3, normalizes_steps=True, local_steps=local_steps)
    factors = [each.scales[-10] for each in sites]
    assert 1.4 < min(factors) <= max(factors) < 1.05 * 3**0.5


@pytest.mark.parametrize(
    ("other", "options", "expected"),
    [
        (Site(batch_size=4), {"closing": "barrier"}, (1 + 1 / 4) / 2),
        (Site(ranks=0), {}, 1.0),
        (Site(weight=0.5), {"weighting": "peers", "closing": "barrier"}, (1 + 0.5) / 2),
    ],
    ids=["barrier", "unchanged script", "weight"],
)
def test_these_runs_have_no_factor(other: Site, options: dict[str, Any], expected: float) -> None:
    rate, sites = train([Site(), other], normalizes_steps=True, **options)
    assert {scale for each in sites for scale in each.scales} == {1.0}
    assert rate == pytest.approx(expected, abs=0.02)


def test_a_given_weight_replaces_that_of_the_samples() -> None:
    rate, (_, weighted) = train([Site(), Site(weight=0.5)])
    assert {*weighted.scales} == {1.0}
    assert rate == pytest.approx(0.75, abs=0.03)
