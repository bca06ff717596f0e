"""Tests that the gradients and settings of a faulty script have a limited influence on the others' steps, without processes."""

import math
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

from grapevine.allreduce.pending import PRESENT
from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.gossip.core.descent import Descent
from grapevine.gossip.mixing.neighbor_gradients import NeighborGradients
from grapevine.gossip.robustness.gradient_screen import GradientScreen, Sizes, measure
from grapevine.gossip.robustness.quarantine import RECOVERY, STREAK, WINDOW
from grapevine.sites.channel.gossip import BaseSettings, Evidence
from grapevine.sites.daemon.gradient_trainer import CommonOptimizer
from grapevine.wire.compression import FP32
from tests.sites.daemon.test_gradient_ring import SLOTS, Site, common, gradients, run_round

#: Real gradients have heavier tails than noise.
VALUES = gradients(3) ** 3 / 100
VALUES *= 6 / VALUES[:, :-3].norm(dim=1, keepdim=True)
#: The mean if the first site is scaled down to the usual norm. Its buffers do not count.
LIMITED = torch.cat([VALUES[:, :-3].mean(0), VALUES[1:, -3:].mean(0)])


def scaled(factor: float, part: slice = slice(-3)) -> Tensor:
    """Return the gradients of three sites, of which the first is faulty. The last three elements are buffers."""
    values = VALUES.clone()
    values[0, part] *= factor
    return values


def step(sites: list[Site], values: Tensor = VALUES, offers: Sequence[dict[str, Any] | None] = ({},) * 3) -> Any:
    """Run a round, and return its entry. `offers` has changes to each site's `GradientReady`, or None for a straggler."""
    number = sites[0].log.newest[0] + 1
    for site, own, offer in zip(sites, values, offers, strict=False):
        site.add(own, float(own.isfinite().all()))
        if offer is not None:
            site.wait(number, offer.get("rate", 0.1))
            assert site.ring.request
            site.ring.request = site.ring.request[0]._replace(**offer), SLOTS
    run_round(sites)
    return common(sites, number)


def reasons(sites: list[Site]) -> list[str | None]:
    return [found.reason if (found := each.ring.anomaly or each.ring.dissent) else None for each in sites]


@pytest.mark.parametrize(
    ("start", "values", "offer", "reason"),
    [
        (0, scaled(255), {}, "gradient"),
        (3, scaled(128), {}, "gradient"),
        (3, scaled(255), None, "gradient"),
        (0, scaled(255**2, slice(-3, None)), {}, "statistics"),
        (3, scaled(1e30), {}, "nonfinite"),
        (0, scaled(math.nan), {"is_finite": False, "marks": (0.0,) * 16}, "nonfinite"),
    ],
    ids=["pixels", "summed loss", "straggler", "batch norm", "huge", "nan"],
)
@pytest.mark.slow
def test_a_faulty_gradient_is_limited_and_the_site_returns(start: int, values: Tensor, offer: Any, reason: str) -> None:
    sites = [*map(Site, range(3))]
    for _ in range(start):
        step(sites)
    for _ in range(6):
        mean = step(sites, values, [offer, {}, {}]).mean.values
        torch.testing.assert_close(mean, VALUES[1:].mean(0) if reason == "nonfinite" else LIMITED)
        assert sites[1].ring.source is None
    assert reasons(sites) == [reason, None, None]
    for _ in range(RECOVERY - 1):
        torch.testing.assert_close(step(sites).mean.values, LIMITED)
    torch.testing.assert_close(step(sites).mean.values, VALUES.mean(0))
    assert not any(reasons(sites))


@pytest.mark.parametrize("offer", [{}, None], ids=["in time", "straggler"])
def test_a_large_gradient_counts_in_full(offer: Any) -> None:
    step(sites := [*map(Site, range(3))])
    for _ in range(6):
        torch.testing.assert_close(step(sites, scaled(90), [offer, {}, {}]).mean.values, scaled(90).mean(0))
    assert sites[0].ring.screened == pytest.approx((0, 0, 6, 90, 0), rel=1e-4)
    assert not any((*reasons(sites), *sites[1].ring.screened))


@pytest.mark.parametrize("offer", [{}, None], ids=["in time", "straggler"])
def test_the_steps_after_an_outlier_get_its_bounded_remainder(offer: Any) -> None:
    sites, batches = [*map(Site, range(3))], torch.stack([VALUES, scaled(151), *[VALUES] * 6])
    means = torch.stack([step(sites, each, [offer, {}, {}]).mean.values.clone() for each in batches])
    torch.testing.assert_close(means[1], LIMITED)
    torch.testing.assert_close(means.sum(0)[:-3], (7 * VALUES + scaled(51)).mean(0)[:-3])
    assert sites[0].ring.screened == pytest.approx((100 / 158, 1, 0, 151, 0), rel=1e-4)
    assert not any(reasons(sites))


def test_a_faulty_gradient_stays_out_of_the_residuals_of_compression() -> None:
    one, other = ([Site(peer, 32.0) for peer in range(3)] for _ in range(2))
    for _ in range(3):
        assert step(one, scaled(2**8)).mean.values.equal(step(other, scaled(2**14)).mean.values)


def test_a_quarantined_largest_site_sets_neither_weights_nor_settings() -> None:
    sites = [*map(Site, range(3))]
    offers: list[dict[str, Any]] = [{"rate": 0.2, "marks": (2.0,) * 16}, {"stride": 4}, {"stride": 4}]
    for _ in range(STREAK + 1):
        entry = step(sites, scaled(255), offers)
        assert [each.ring.source for each in sites] == [1, None, None]
    torch.testing.assert_close(entry.mean.values[:-3], VALUES[:, :-3].sum(0) / (1 + 1 / 4 + 1 / 4))
    assert entry.settings == "rate 0.1"


def test_the_majority_is_the_reference_for_drift_and_for_a_changed_setting() -> None:
    sites = [*map(Site, range(3))]
    assert step(sites, offers=[{"marks": (2.0,) * 16, "settings": "decay"}, {}, {}]).settings == "rate 0.1"
    assert [each.ring.source for each in sites] == [1, None, None]


def configured(rate: float, checksum: int = 0, **more: float) -> dict[str, Any]:
    return {"base": BaseSettings(0, rate, checksum), "rate": rate, **more}


@pytest.mark.slow
@pytest.mark.parametrize("stride", [1, 2])
@pytest.mark.parametrize(
    ("wrong", "reason"),
    [(configured(10), "learning_rate"), (configured(0), "learning_rate"), (configured(0.11, 7), "settings")],
)
def test_wrong_settings_are_outvoted_from_the_first_step(wrong: dict[str, Any], reason: str, stride: int) -> None:
    sites, right = [*map(Site, range(3))], configured(0.1, stride=stride)
    assert {step(sites, offers=[wrong, right, right]).settings for _ in range(10)} == {"rate 0.1"}
    assert reasons(sites) == [reason, None, None]
    assert step(sites, offers=[wrong, None, None]).settings == "rate 0.1"
    assert step(sites[:2], offers=[wrong, right]).settings == "rate 0.1"
    step(sites[:2], offers=[right, right])
    assert not any(reasons(sites))


def test_a_site_that_has_not_reached_a_plateau_keeps_the_rate_high() -> None:
    sites, lowered = [*map(Site, range(3))], configured(0.1) | {"rate": 1e-4}
    assert {step(sites, offers=[lowered, lowered, configured(0.1)]).settings for _ in range(6)} == {"rate 0.1"}
    assert not any(reasons(sites))


def test_of_two_sites_both_are_named_and_none_is_excluded() -> None:
    sites = [Site(0), Site(1)]
    for _ in range(6):
        entry = step(sites, scaled(255), [configured(0.1), configured(10)])
        torch.testing.assert_close(entry.mean.values, scaled(255)[:2].mean(0))
    verdicts = sites[0].ring.anomaly, sites[1].ring.dissent
    assert [each and (each.opponents, each.is_outvoted) for each in verdicts] == [((1,), False), ((0,), False)]


@pytest.mark.slow
def test_a_late_site_with_new_classes_inherits_the_early_sizes() -> None:
    first, _, late = sites = [*map(Site, range(3))]
    for number in range(WINDOW + 2):
        step(sites[:2], VALUES / (100 if number else 1))
    saved = pack_tree(CommonOptimizer("", first.pending, first.log).state_dict())
    CommonOptimizer("", late.pending, late.log).load_state_dict(unpack_tree(saved.numpy().tobytes()))
    values = scaled(200).flip(0) / 100
    torch.testing.assert_close(step(sites, values).mean.values, values.mean(0))
    assert not any(late.ring.screened)


@pytest.mark.parametrize(
    ("noise", "limited"), [((500, 0, 0), set()), ((500, 500, 0), set()), ((500, 0), set()), ((2000, 0, 0), {0})]
)
def test_only_some_sites_may_add_noise(noise: tuple[float, ...], limited: set[int]) -> None:
    screen = GradientScreen()
    sizes = {j: measure(VALUES[j] + each * VALUES.std() * gradients(4)[j], 32) for j, each in enumerate(noise)}
    assert all(screen.observe(round, sizes) == limited for round in range(STREAK))
    assert limited == screen.detectors[0].verdicts.keys()


def test_a_small_batch_may_have_a_larger_gradient() -> None:
    assert not GradientScreen().observe(0, dict(enumerate(map(measure, scaled(200), (4, 256, 256), strict=False))))


@pytest.mark.parametrize("neighbors", [[(1, 2), (0, 2), (0, 1)], [(1, 2), (0,), (0,)]], ids=["ring", "star"])
@pytest.mark.parametrize(
    ("sent", "used"),
    [([255] * STREAK + [1], [1] * (STREAK + 1)), ([160, 1, 1], [1, 11, 11]), ([90, 90, 1], [90, 90, 1])],
    ids=["fault", "hard batch", "rare class"],
)
def test_each_optimizer_gets_the_deferred_gradients_of_a_neighbor(
    neighbors: list[tuple[int, ...]], sent: list[int], used: list[int]
) -> None:
    peers = [NeighborGradients([1], FP32, reuses=True) for _ in range(3)]
    for round, (gradient, expected) in enumerate(zip(sent, used, strict=True)):
        values = torch.tensor([[gradient], [1.0], [1.0]])
        for each, own in zip(peers, values, strict=True):
            each.add([own], [PRESENT], 1.0)
        payloads = [each.exchange(round, [0]).send[0] for each in peers]
        for i, each in enumerate(peers):
            assert all(each.receive(round, j, 1 / 3, payloads[j].clone()) for j in neighbors[i])
            each.screen(round, i, 3)
            each.mix_([values[i]], [PRESENT], 1.0)
        assert values.view(-1).tolist() == pytest.approx([(expected + 2) / 3] * 3)
    assert [each.screens.is_quarantined(i) for i, each in enumerate(peers)] == [len(sent) > STREAK, False, False]
    assert [each.screened.withheld for each in peers] == pytest.approx([1 - sum(used) / sum(sent), 0, 0])


def test_a_hard_batch_counts_in_a_run_that_starts_from_a_converged_model() -> None:
    assert not GradientScreen().observe(0, {0: Sizes(1e-3, 32), 1: Sizes(1e-3, 32), 2: Sizes(3.0, 32)})


def test_a_straggler_uses_no_gradient_that_it_could_not_compare() -> None:
    faulty, slow = (NeighborGradients([1], FP32, reuses=True) for _ in range(2))
    faulty.add([torch.tensor([255.0])], [PRESENT], 1.0)
    slow.exchange(0, [0])
    assert slow.receive(0, 0, 1 / 3, faulty.exchange(0, [1]).send[1])
    slow.screen(0, 1, 3)
    slow.mix_([own := torch.ones(1)], [PRESENT], 1.0)
    assert own.item() == 1


@pytest.mark.parametrize(("loss", "factor"), [(1e4, 30), (30**2 * 6**2 * 0.1 / 16, 7.5), (0.1, 1)])
def test_a_large_gradient_is_shortened_to_what_its_loss_justifies(loss: float, factor: float) -> None:
    step(sites := [*map(Site, range(3))])
    mean = step(sites, scaled(30), [{"evidence": Evidence((loss,), Descent(0.1))}, {}, {}]).mean.values
    torch.testing.assert_close(mean, scaled(factor).mean(0))
    assert sites[0].ring.screened.num_shortened == (factor < 30)


def test_a_peer_shortens_its_gradient_before_its_neighbours_get_it() -> None:
    peers = [NeighborGradients([1], FP32, reuses=False) for _ in range(3)]
    for round, gradient in enumerate((1.0, 30.0)):
        values = torch.tensor([[gradient], [1.0], [1.0]])
        for each, own in zip(peers, values, strict=True):
            each.shorten_([own], [PRESENT], 1.0, (3.0,), Descent(0.1))
            each.add([own], [PRESENT], 1.0)
        payloads = [each.exchange(round, [0]).send[0] for each in peers]
        for i, each in enumerate(peers):
            assert all(each.receive(round, j, 1 / 3, payloads[j].clone()) for j in {0, 1, 2} - {i})
            each.screen(round, i, 3)
            each.mix_([values[i]], [PRESENT], 1.0)
    assert values.view(-1).tolist() == pytest.approx([(4 + 2) / 3] * 3)
    assert [each.screened.num_shortened for each in peers] == [1, 0, 0]
