"""Tests the ring all-reduce of scripts against the weighted mean, without processes."""

import math
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import torch

from grapevine.allreduce.pending import AccumulatedGradients
from grapevine.checkpoints.script_optimizer import ScriptOptimizer
from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.gossip.core.algorithm import PeerState, Update
from grapevine.gossip.core.effects import Accumulate, Accumulated, GetView, Inbox, View
from grapevine.gossip.core.round import advance
from grapevine.sites.channel.gossip import AFTER, NUM_MARKS, GradientReady
from grapevine.sites.daemon.gradient_log import MAX_SUMS, SumLog
from grapevine.sites.daemon.gradient_ring import GradientRing
from grapevine.sites.daemon.gradient_trainer import CommonOptimizer
from grapevine.sites.daemon.state_copy import StateCopy
from grapevine.system.exit_codes import Fatal
from grapevine.transport.client import PeerUnreachable
from tests.sites.daemon.allocations import Allocations

SHAPES = (200, 130), (7,), (5,), (3,)
SIZES = [*map(math.prod, SHAPES)]
SLOTS = [0, 1, 3]


class Site:
    def __init__(self, peer: int, ratio: float = 0.0, weighting: str = "samples") -> None:
        self.pending, self.log, self.num_bytes = AccumulatedGradients(SIZES), SumLog(sum(SIZES)), 0
        state = PeerState(peer, 5, torch.zeros(sum(SIZES)), ScriptOptimizer(""), 1, weighting)
        self.ring = GradientRing(state, SHAPES, ratio, self.pending, self.log)

    def add(self, values: torch.Tensor, weight: float) -> None:
        for slot, part in zip(SLOTS, self.pending.parts(SLOTS, values), strict=True):
            self.pending.add(slot, part, weight, is_present=True)

    def wait(self, step: int, rate: float = 0.1, mark: float = 1.0, stride: float = 1.0) -> None:
        offer = GradientReady((step, 0), (0, 0), 1.0, settings=f"rate {rate}", rate=rate, marks=(mark,) * NUM_MARKS)
        self.ring.request = offer._replace(stride=stride), SLOTS


def run_round(sites: list[Site], lost_at: int = -1) -> None:
    """lost_at: the last site is lost in this exchange."""
    answer: Any = None
    effects: list[Any]
    plan = Mock(round=sites[0].log.newest[0])
    rounds, view = [each.ring.round(plan) for each in sites], View(0, (*range(len(sites)),))
    while not isinstance((effects := [advance(each, answer) for each in rounds])[0], Update):
        if isinstance(effects[0], Accumulate | GetView):
            answer = view if isinstance(effects[0], GetView) else Accumulated(torch.zeros(0), 1, 1, 0.0, (), "")
        elif (lost_at := lost_at - 1) == -1:
            rounds, view, answer = rounds[:-1], View(1, view.members[:-1]), Inbox({}, {len(sites) - 1: "link_down"})
        else:
            for i, j, vector in [
                (i, j, v.numpy().copy()) for i, each in enumerate(effects) for j, v in each.send.items()
            ]:
                effects[j].buffers[i].numpy()[:] = vector
                sites[i].num_bytes += vector.nbytes
            answer = Inbox({})


def gradients(count: int) -> torch.Tensor:
    return torch.randn(count, sum(SIZES[slot] for slot in SLOTS), generator=torch.Generator().manual_seed(count))


def common(sites: list[Site], step: int) -> Any:
    entries: list[Any] = [each.log.take((step, 0)) for each in sites]
    first, *others = entries
    assert all(each.mean.values.equal(first.mean.values) and each.settings == first.settings for each in others)
    return first


@pytest.mark.slow
@pytest.mark.parametrize("lost_at", [-1, 0, 3])
@pytest.mark.parametrize("weighting", ["samples", "peers"])
def test_a_straggler_contributes_what_it_has_finished(weighting: str, lost_at: int) -> None:
    """Site 2 is in the middle of its round, and site 3 has nothing."""
    sites, values = [Site(peer, weighting=weighting) for peer in range(5)], gradients(5)
    weights = torch.tensor([8.0, 4.0, 2.0, 0.0, 1.0])
    for peer in (0, 1, 2, 4):
        sites[peer].add(values[peer], float(weights[peer]))
    run_round(sites)
    assert sites[0].log.newest == (0, AFTER), "no script has waited for this round"
    sites[0].wait(1, rate=0.01)
    sites[1].wait(1, rate=0.3, mark=1.1)
    run_round(sites, lost_at)
    weights[4] *= lost_at < 0
    weights, entry = weights if weighting == "samples" else weights.sign(), common(sites[:4], 1)
    torch.testing.assert_close(entry.mean.values, weights @ values / weights.sum())
    assert entry.settings == "rate 0.3"
    assert [each.ring.source for each in sites[:4]] == [None, 0, None, None]


@pytest.mark.parametrize("has_largest", [True, False])
def test_the_largest_present_site_sets_the_divisor_and_the_settings(has_largest: bool) -> None:
    sites, values, strides = [Site(peer) for peer in range(3)], gradients(3), (20.0, 10.0, 1.0)
    for site, own, stride in zip(sites, values, strides, strict=True):
        site.add(own, 8.0)
        site.wait(1, rate=stride, stride=stride)
    run_round(sites, -1 if has_largest else 0)
    entry = common(sites[:2], 1)
    torch.testing.assert_close(entry.mean.values, values.sum(0) / 1.15 if has_largest else values[:2].sum(0) / 1.5)
    assert entry.settings == ("rate 1.0" if has_largest else "rate 10.0")


def test_a_round_with_large_batches_of_small_sites_makes_a_bounded_step() -> None:
    sites, (values,) = [Site(0), Site(1)], gradients(1)
    for site, stride in zip(sites, (1.0, 64.0), strict=True):
        site.add(values, 16 * stride)
        site.wait(1, stride=stride)
    run_round(sites)
    torch.testing.assert_close(common(sites, 1).mean.values, 4 * values)


@pytest.mark.parametrize(
    "count", [pytest.param(2, marks=pytest.mark.nightly), 3, pytest.param(5, marks=pytest.mark.nightly)]
)
@pytest.mark.slow
def test_compressed_means_add_up_to_the_exact_ones(count: int) -> None:
    sites, values, total = [Site(peer, 32.0) for peer in range(count)], gradients(count), 0
    for step in range(1, 61):
        for site, own in zip(sites, values, strict=True):
            site.add(own * (step == 1), 1.0)
            site.wait(step)
        run_round(sites)
        total += common(sites, step).mean.values
    assert (total - values.mean(0)).norm() < 0.05 * values.mean(0).norm()
    assert sites[0].num_bytes / 60 < values[0].nbytes * 2 * (count - 1) / count / 9


@pytest.mark.slow
@pytest.mark.parametrize("lag", [0, 3])
def test_steps_allocate_no_gradient_and_overwrite_none_that_a_straggler_needs(lag: int) -> None:
    sites, values, counts = [Site(0), Site(1)], gradients(12), []
    for site in sites:
        site.log.skip_to((0, AFTER))  # there is no saved state, for which the log would keep its entries
    for step in range(1, 12):
        with (allocations := Allocations(values[0].nbytes // 2)):
            sites[0].add(values[step], 2.0)
            sites[0].wait(step)
            run_round(sites)
        counts.append(len(allocations.functions))
        for site, at in zip(sites, (step, step - lag), strict=True):
            if at > 0:
                assert common([site], at).mean.values.equal(values[at])
                site.log.reach((at + 1, 0), (at, 0))
    assert counts[0] > 0
    assert not any(counts[lag + 1 :])


@pytest.mark.slow
def test_a_script_that_is_too_far_behind_must_copy_a_state() -> None:
    ahead, behind = sites = [Site(0), Site(1)]
    for step in range(1, MAX_SUMS + 2):
        assert not behind.log.is_stale
        ahead.wait(step)
        run_round(sites)
        assert ahead.log.take((step, 0))
    assert behind.log.take((2, 0)) is None
    behind.wait(MAX_SUMS + 2)
    run_round(sites)
    assert (behind.ring.source, ahead.log.newest, ahead.log.is_stale) == (0, (MAX_SUMS + 1, 0), False)


def test_a_snapshot_has_the_sums_after_the_saved_state() -> None:
    site, late = Site(0), Site(1)
    site.add(gradients(1)[0], 1.0)
    site.wait(1)
    run_round([site])
    saved = unpack_tree(pack_tree(CommonOptimizer("", site.pending, site.log).state_dict()).numpy().tobytes())
    (loading := CommonOptimizer("", late.pending, late.log)).load_state_dict(saved)
    assert common([site, late], 1).mean.values.equal(gradients(1)[0])
    loading.made = 1
    with pytest.raises(ValueError, match="behind"):
        loading.load_state_dict(saved)
    slots, values, weights, present = saved["sums"][0][1]
    for mean in ([[0, 1, 9], values, weights, present], [slots, values, weights, present.double()]):
        saved["sums"][0][1] = mean
        with pytest.raises(ValueError, match="invalid"):
            loading.load_state_dict(saved)


async def test_the_attempts_to_copy_a_state_have_one_deadline() -> None:
    site, snapshots, lost = Site(1), AsyncMock(), PeerUnreachable("no reply")
    clock, view = site.ring.state_id()
    good, old = (Mock(samples_clock=each, algorithm={"finished_in": view}) for each in (clock, clock - 1))
    snapshots.fetch.side_effect, site.log.is_stale = [lost, good, lost, old, lost], True
    copy = StateCopy(site.ring, snapshots, 100)
    for now, source in ((0, 0), (50, 0), (200, 0), (250, None), (299, 0)):
        site.ring.source = source
        await copy.after_round(1, now)
    snapshots.take_over.assert_awaited_once_with(good, 1)
    with pytest.raises(Fatal, match=r"in 3 attempts \(no reply"):
        await copy.after_round(1, 300)
