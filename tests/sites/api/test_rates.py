"""Tests which sites get the weights and the factor of tasks, and how these reach the optimizer."""

from typing import Any

import pytest
import torch

from grapevine.gossip.core.descent import UNKNOWN
from grapevine.gossip.core.run_weights import Pace
from grapevine.gossip.core.site_paces import BATCH, per_step
from grapevine.options.plan import Workload, resolve
from grapevine.sites.channel.gossip import MixedModel, SiteStanding, StepsReport
from grapevine.sites.core.step_rates import RateScales
from grapevine.sites.core.step_settings import StepSettings
from grapevine.sites.daemon.script_trainer import ScriptTrainer

SITE = Workload(is_script=True, has_whole_batches=True, normalizes_steps=True)


@pytest.mark.parametrize(
    ("workload", "options", "has_weights", "has_factor"),
    [
        (SITE, {}, True, True),
        (SITE, {"algorithm": "matcha", "local_steps": 4}, True, True),
        (SITE, {"scale_lr": False}, True, False),
        (SITE._replace(normalizes_steps=False), {}, True, False),
        (SITE._replace(normalizes_steps=False), {"scale_lr": True}, True, True),
        (SITE, {"weighting": "peers"}, False, True),
        (SITE, {"closing": "barrier"}, False, False),
        (SITE, {"partition": "own"}, False, False),
        (SITE._replace(has_whole_batches=False), {}, False, False),
    ],
)
def test_the_plan_of_a_site(workload: Workload, options: dict[str, Any], has_weights: bool, has_factor: bool) -> None:
    plan = resolve({"algorithm": "dpsgd", "weighting": "samples", **options}, workload)
    assert (bool(plan.model_weights), bool(plan.scale_lr)) == (has_weights, has_factor)


@pytest.mark.parametrize("steps", [0.5, 1, 8])
def test_sites_have_the_paces_of_a_task_whatever_the_length_of_a_round(steps: float) -> None:
    whole, chunks = Pace(BATCH * steps, steps, mixing=0.5), Pace(BATCH * steps / 4, steps, mixing=0.5)
    slow = Pace(BATCH * steps / 4, steps / 4, mixing=0.5)
    paces, unit = per_step(dict(enumerate([whole, chunks, slow, Pace(0.0, 0.0)])), dict.fromkeys(range(4), 16), UNKNOWN)
    mixing = 0.5 / steps
    assert unit == steps
    assert [*paces.values()] == [Pace(16, 1, 0, mixing), Pace(4, 1, 0, mixing), Pace(4, 0.25, 3, mixing), Pace(0.0)]


def test_a_small_site_with_quick_steps_does_not_make_those_of_a_large_one_stale() -> None:
    paces, unit = per_step({0: Pace(BATCH / 2, 0.5), 1: Pace(BATCH, 1)}, {0: 64, 1: 4}, UNKNOWN)
    assert (unit, paces[0].samples, paces[0].delay, paces[1].samples) == (0.5, 64, 0, 8)


@pytest.mark.parametrize("rate", [0.1, torch.tensor(0.1)], ids=["float", "shared tensor"])
def test_a_scaled_step_equals_one_with_that_rate_and_leaves_the_rate_unchanged(rate: Any) -> None:
    weights, plain = ([torch.ones(3, requires_grad=True) for _ in range(2)] for _ in range(2))
    optimizer = torch.optim.AdamW([{"params": [each]} for each in weights], rate, weight_decay=0.5)
    expected, settings, before = torch.optim.AdamW(plain, 0.17, weight_decay=0.5), StepSettings(), float(rate)
    for step in range(3):
        for each in (*weights, *plain):
            each.grad = torch.arange(3.0) - step
        settings.scale_rates(optimizer.param_groups, 1.7)
        optimizer.step()
        settings.restore()
        expected.step()
    torch.testing.assert_close(weights, plain)
    assert [float(group["lr"]) for group in optimizer.param_groups] == [before] * 2


def test_a_partial_batch_counts_by_its_share_also_without_a_batch_size_or_model_weights() -> None:
    scales = RateScales()
    for share in (0.25, 0.5):
        scales.add_step(MixedModel(), share)
    report = scales.complete(StepsReport(num_steps=2, samples=1))
    trainer = ScriptTrainer(torch.zeros(1), "{}", 1, lambda event: None)
    trainer.count(report, is_valid=True, is_last=True)
    assert (report.rate_scale, trainer.close(0, "").num_batches) == (0.375, 0.75)


def test_a_report_has_the_mean_factor_of_its_steps_and_the_summary_that_of_the_run() -> None:
    scales, reply = RateScales(), MixedModel(standing=SiteStanding(batch_weight=3, step_limit=2, rate_factor=1.5))
    for share in (1, 1 / 3):
        scales.add_step(reply, share)
    assert [scales.complete(StepsReport()).rate_scale for _ in range(2)] == pytest.approx([1.5 * (2 + 1) / 2, 1])
    assert "scaled by 1.50 on average" in scales.summary(reply, {}, normalizes_steps=True)
