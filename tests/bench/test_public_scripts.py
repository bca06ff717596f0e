"""Tests the arithmetic of bench/public_scripts.py, which separates a script's fixed cost from its steady step."""

from collections.abc import Sequence
from itertools import accumulate

import pytest
from public_scripts import Cost, Step, break_even, cost, periods, steady_gossip_step, steady_step, table
from support.public_cases import SCRIPTS


def steps_of(seconds: Sequence[float], samples: int) -> list[Step]:
    return [Step(end, samples) for end in accumulate(seconds)]


def test_the_steady_step_omits_the_start_but_not_a_rare_slow_step() -> None:
    assert steady_step(steps_of([20, 5, 5, 1, 1, 1, 5, 1], 8)) == 2


def test_gossip_peers_are_compared_at_equal_samples() -> None:
    fast, slow = steps_of([9] + [1] * 9, 6), steps_of([9] + [2] * 5, 4)
    assert steady_gossip_step([fast, slow], batch=16) == 2


def test_the_fixed_cost_is_the_rest_of_the_whole_command() -> None:
    assert cost([{"whole": 60, "step": 0.4}, {"whole": 80, "step": 0.6}], steps=100) == Cost(20, 0.5)


@pytest.mark.parametrize(
    ("method", "seconds"), [(Cost(30, 0.5), 50), (Cost(10, 0.5), 0), (Cost(30, 1), None), (Cost(5, 2), None)]
)
def test_the_break_even_time_is_a_duration_of_python(method: Cost, seconds: float | None) -> None:
    assert break_even(method, python=Cost(10, 1)) == seconds


def test_a_long_run_shows_when_sharding_ends() -> None:
    steps = [Step(end, 4 if end < 150 else 8) for end in (30, 60, 90, 120, 180)]
    first, second = periods(steps, [(0, 100), (100, 300), (130, 200)], batch=8)
    assert first == {"from": 0, "to": 120, "steps": 2, "step": 30, "sharded": 1, "megabytes": 300}
    assert second == {"from": 120, "to": 180, "steps": 2, "step": 45, "sharded": 0.5, "megabytes": 200}


def test_the_table_has_a_row_for_each_measured_method() -> None:
    steps = SCRIPTS["timm"].steps
    costs = {"python": Cost(10, 1), "default": Cost(30, 0.5), "dpsgd": Cost(20, 1.25)}
    saved = {
        f"timm | {method} | 0": {"whole": fixed + steps * step, "step": step, "metric": 70}
        for method, (fixed, step) in costs.items()
    }
    rows = [line.split(" | ")[1:4] for line in table(saved, "timm").splitlines()[2:]]
    assert rows == [
        ["10 s", "1.00 s (1.00)", ""],
        ["30 s", "0.50 s (2.00)", "50 s"],
        ["20 s", "1.25 s (0.80)", "never"],
    ]
    assert not table(saved, "trl")
