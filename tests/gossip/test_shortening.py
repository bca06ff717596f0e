"""A large step must be justified by its loss. On a parabola, the right length is known."""

import math
from pathlib import Path
from typing import Any

import pytest
import torch

from grapevine.gossip.core.descent import UNKNOWN, Descent, descent_of
from grapevine.gossip.robustness.quarantine import PROBATION, RECOVERY, STREAK, WINDOW, Quarantine
from grapevine.gossip.robustness.shortening import Shortening
from grapevine.options.config import validated
from grapevine.sim.simulate import simulate
from tests.gossip.test_quarantine import observe

TASKS = Path(__file__).parents[2] / "bench/large_steps.py"
RARE = {"task": "Rare", "partition": "sorted", "batch_size": 32}


def share_of(
    gradient: float, loss: float, descent: Descent, earlier: tuple[float, ...] = (), excess: float = 1.0
) -> float:
    rule = Shortening()
    for each in (*earlier, loss):
        rule.add((each,))
    rule._were_large.extend([True] * 10)
    return rule.of_gradient(descent, [torch.tensor([gradient])], abs(gradient), 1.0, excess)


@pytest.mark.parametrize("curvature", [30.0, 1000.0])
def test_a_shortened_step_ends_at_the_minimum_of_a_parabola(curvature: float) -> None:
    x, rate = 0.7, 0.2
    share = share_of(curvature * x, curvature * x**2 / 2, Descent(rate))
    assert x - share * rate * curvature * x == pytest.approx(0, abs=1e-9)


def test_a_negative_loss_is_judged_without_its_offset() -> None:
    shares = [
        share_of(30.0, 6 + offset, Descent(0.1), (1 + offset, 2 + offset, 2 + offset)) for offset in (0, -4, -1e4)
    ]
    assert shares == pytest.approx([2 * 6 / 90] * 3)


def test_adam_scales_a_gradient_by_the_usual_one_if_it_stays_large() -> None:
    rule, shares = Shortening(), []
    for _ in range(6):
        rule.add((0.9,))
        shares.append(rule.of_gradient(Descent(0.01, is_adaptive=True), [torch.tensor([-30.0])], 30.0, 1.0, 30))
    assert shares == pytest.approx([math.inf] * 5 + [2 * 0.9 / (0.01 * 30 * 30)])


def test_without_a_loss_or_a_known_optimizer_nothing_is_shortened() -> None:
    assert share_of(30.0, 1.0, UNKNOWN) == share_of(30.0, math.nan, Descent(0.1)) == math.inf


def test_only_torchs_own_update_rules_are_known() -> None:
    class Own(torch.optim.SGD):
        pass

    params = [torch.zeros(1, requires_grad=True)]
    assert descent_of(torch.optim.SGD(params, 0.1, momentum=0.9)) == pytest.approx((0.1, 10, False))
    assert descent_of(torch.optim.AdamW(params, 0.1)) == (0.1, 1, True)
    assert descent_of(Own(params, 0.1)) == descent_of(torch.optim.Adadelta(params)) == UNKNOWN
    sgd, adam = torch.optim.SGD(params, 0.1), torch.optim.Adam(params, 0.2)
    assert descent_of(adam, torch.optim.AdamW(params, 0.1)) == (0.2, 1, True)
    assert descent_of(adam, sgd) == descent_of(sgd, Own(params, 0.1)) == UNKNOWN


def test_local_steps_are_justified_by_a_hard_batch_but_not_by_their_own_damage() -> None:
    shares = []
    for losses in ((1, 1, 1, 1, 81), (1, 21, 21, 21, 21)):
        (rule := Shortening()).add(losses)
        shares.append(rule.of_steps(Descent(0.1), 5.0))
    assert shares == pytest.approx([2 * 85 / 50, 2 * 5 / 50])


def test_a_momentum_is_justified_by_the_loss_of_an_earlier_batch() -> None:
    rule = Shortening()
    for loss in (1.0, 1.0, 80.0, 1.0):
        rule.add((loss,))
    assert [rule.of_steps(Descent(0.1, gain), 5.0) for gain in (1, 10)] == pytest.approx([2 / 250, 160 / 25])


@pytest.mark.parametrize(("losses", "last"), [((20.0, 20.0), 2 * 40 / 125), ((1.0, 39.0), 10 * 2 * 40 / 125)])
def test_a_momentum_does_not_justify_changes_that_stay_large_without_a_hard_batch(losses: Any, last: float) -> None:
    rule, shares = Shortening(), []
    for _ in range(6):
        rule.add(losses)
        shares.append(rule.of_steps(Descent(0.1, 10), 5.0))
    assert shares == pytest.approx([10 * 2 * 40 / 125] * 5 + [last])


@pytest.mark.parametrize(("size", "share", "factor"), [(2.9, 0.01, 1), (30, 0.5, 0.5), (30, 0.01, 1 / 30), (30, 9, 1)])
def test_only_a_large_step_is_shortened_and_never_below_the_usual_size(
    size: float, share: float, factor: float
) -> None:
    observe(judge := Quarantine("update"), 1, 1, 1)
    assert judge.shortening(size, share) == pytest.approx(factor)


@pytest.mark.parametrize(("share", "is_quarantined"), [(0.05, True), (0.5, False)])
def test_unjustified_steps_in_a_row_lead_to_a_quarantine(share: float, is_quarantined: bool) -> None:
    judge = Quarantine("update")
    for round in range(STREAK):
        judge.observe(round, {0: 30, 1: 1, 2: 1}, shares={0: share})
    assert judge.is_quarantined(0) == is_quarantined


@pytest.mark.parametrize("normal_rounds", [0, PROBATION])
def test_one_outlier_ends_a_probation(normal_rounds: int) -> None:
    judge = Quarantine("update")
    observe(judge, 200, 1, 1, rounds=STREAK)
    observe(judge, 1, 1, 1, rounds=RECOVERY + normal_rounds)
    assert (judge.verdicts, judge.is_suspect(0)) == ({}, False)
    observe(judge, 200, 1, 1)
    assert judge.is_quarantined(0) == (not normal_rounds)


def test_damage_does_not_release_a_peer_but_a_schedule_does() -> None:
    judge = Quarantine("update")
    observe(judge, 200, 1, 1, rounds=STREAK)
    assert observe(judge, 200, 40, 40, rounds=WINDOW) == {0}
    assert observe(judge, 200, 200, 200, rounds=WINDOW) == set()


def run(fault: str, folder: Path, **options: object) -> dict[str, Any]:
    (file := folder / "scenario.toml").write_text(fault and f"[[fault]]\npeer = 1\n{fault}")
    values = {
        "peers": 4,
        "algorithm": "dpsgd",
        "chunks": 1,
        "chunk_seconds": 0.05,
        "max_rounds": 60,
        "eval_every": 1000,
    }
    values |= {"scenario": file, **options}
    return simulate(validated(values | {"task": f"{TASKS}:{values['task']}"}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "options"),
    [
        ("gradient_scale = 30", {"task": "Blobs", "lr": 0.2}),
        ("gradient_scale = 30", {"task": "Negative", "lr": 0.03, "optimizer": "momentum"}),
        ("gradient_scale = 30", {"task": "Blobs", "lr": 0.3, "local_steps": 2, "max_rounds": 30}),
        (
            "at = 1.5\ninput_scale = 40",
            {"task": "Blobs", "lr": 0.02, "optimizer": "adam", "algorithm": "ring-all-reduce"},
        ),
    ],
    ids=["sgd", "negative loss", "local steps", "adam"],
)
def test_a_fault_below_the_limit_does_no_harm(fault: str, options: dict[str, object], tmp_path: Path) -> None:
    report = run(fault, tmp_path, **options)
    assert report["test_accuracy"] > 0.8
    assert [each["updates_shortened"] > 0 for each in report["peers"]] == [False, True, False, False]


@pytest.mark.slow
@pytest.mark.parametrize(("optimizer", "lr"), [("adam", 0.001), ("sgd", 0.02)])
def test_a_larger_model_keeps_a_rare_class(optimizer: str, lr: float, tmp_path: Path) -> None:
    options = {"task_options": ["share=0.003", "wide=true"], "optimizer": optimizer, "lr": lr, "max_rounds": 100}
    assert run("", tmp_path, **RARE, **options)["test_accuracy"] > 0.85


def test_a_peer_on_probation_has_a_limit_even_if_its_fault_came_before_the_first_median() -> None:
    judge, others = Quarantine("update"), dict.fromkeys(range(1, 9), 1.0)
    judge.observe(0, dict.fromkeys(range(9), 0.0) | {0: math.inf, 1: 1.0, 2: 1.0})
    for round in range(1, 20):
        judge.observe(round, {0: math.inf if round < 8 else 1.0, **others})
    assert not judge.verdicts
    assert judge.observe(20, {0: 1e9, **others}) == {0}


@pytest.mark.slow
def test_a_rare_class_keeps_its_large_steps(tmp_path: Path) -> None:
    report = run("", tmp_path, **RARE, lr=0.02)
    assert max(each["updates_large"] for each in report["peers"]) > 10
    assert report["test_accuracy"] > run("", tmp_path, **RARE, lr=0.02, quarantine=False)["test_accuracy"] - 0.01
