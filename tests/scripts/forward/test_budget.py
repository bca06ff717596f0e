"""Tests that further shardability checks keep to their time budget, and that a postponed check never changes the result."""

import re
import time
from array import array
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest
import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.profile.budget import EXPERIMENT_SECONDS, FRACTION, TimeBudget
from grapevine.scripts.forward.hooks.profile.sharding_spec import MIXES_SAMPLES, UNCHECKED, side_effect
from tests.ports import free_address
from tests.scripts.forward.imagined import Imagined, habits, imagined
from tests.scripts.machines import Start
from tests.scripts.programs.open_end import OpenEnd
from tests.scripts.test_machines import QUIET, SEEDED, weights

#: The simulated time. A check would restore a global number.
NOW: Final = array("d", [0.0])


class Timed(nn.Linear):
    """Takes one simulated second for each sample."""

    def __init__(self) -> None:
        super().__init__(4, 4)

    def forward(self, x: Tensor) -> Tensor:
        NOW[0] += len(x)
        return super().forward(x).tanh()


@contextmanager
def on_a_budget() -> Iterator[Imagined]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: NOW[0])
        # This process also computes the shards of the imagined peer, so each sharded step would count as a loss.
        patch.setattr(TimeBudget, "lose", lambda *_: None)
        NOW[0] = 0.0
        with imagined() as cluster:
            cluster.profiler.timer.budget = TimeBudget(0.0)
            yield cluster


def test_the_balance_grows_with_the_time_and_an_overdraft_must_be_repaid() -> None:
    budget = TimeBudget(100.0, allowance=1.0)
    assert budget.allows(100.0, 1.0)
    assert not budget.allows(100.0, 1.5)
    assert budget.allows(100.0 + 0.6 / FRACTION, 1.5)
    budget.spend(3.0)
    assert not budget.allows(100.0 + 1.9 / FRACTION)
    assert budget.allows(100.0 + 2.1 / FRACTION)


def test_checks_and_experiments_share_one_fraction_of_the_time() -> None:
    budget, lost = TimeBudget(0.0, allowance=1.0), 0.0
    for now in range(1000):
        if now // 100 % 2 and budget.allows(now, 0.25):
            budget.spend(0.25)
        if budget.credit(now) >= 0.5:
            budget.lose(now, 0.5)
            lost += 0.5
        assert budget.spent + lost <= 1.0 + EXPERIMENT_SECONDS + 0.03 * now
    assert min(budget.spent, lost) > 9
    assert budget.spent + lost < 0.025 * 1000, "separate budgets would allow 4 %"


def test_neither_checks_nor_experiments_can_block_what_sharding_needs() -> None:
    checked, tried = TimeBudget(0.0, allowance=1.0), TimeBudget(0.0, allowance=1.0)
    checked.spend(50.0)
    assert checked.credit(100.0) == EXPERIMENT_SECONDS + 1.0
    tried.spend(2.0)
    tried.lose(100.0, 50.0)
    assert not tried.allows(100.0, 0.1)
    assert tried.allows(100.0)
    tried.lose(1000.0, 500.0)
    assert tried.allows(1000.0, 8.0)


@pytest.mark.slow
def test_inner_modules_are_replicated_until_the_budget_covers_their_checks() -> None:
    def train(cluster: Imagined | None) -> list[float]:
        torch.manual_seed(0)
        model = habits.Around(lambda self, x: self.d(self.c(self.b(self.a(x - x.mean(0))))))
        model.a, model.b, model.c, model.d = Timed(), Timed(), Timed(), Timed()

        def data() -> Iterator[Any]:
            for step in range(60):
                if cluster is not None and step:
                    assert cluster.budget.allows(NOW[0])
                    assert step > 10 or cluster.obstacles == [MIXES_SAMPLES, *[UNCHECKED] * 4]
                NOW[0] += 150.0  # the rest of the step
                yield next(habits.batches())

        return habits.train(model, data=data())[1]  # type: ignore[no-any-return]

    expected = train(None)
    with on_a_budget() as cluster:
        assert train(cluster) == pytest.approx(expected, rel=1e-4)
    assert cluster.obstacles == [MIXES_SAMPLES, "", "", "", ""]
    assert cluster.num_divided > 60


def logging(self: Any, x: Tensor) -> Any:
    self.count = getattr(self, "count", 0) + 1
    return self.net(x)


def caching(self: Any, x: Tensor) -> Any:
    self.cache = "filled"
    return self.net(x)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("forward", "obstacles"), [(logging, [side_effect("changes `Around.count`"), ""]), (caching, ["", UNCHECKED])]
)
def test_the_body_of_a_model_is_checked_in_the_second_step_unless_the_model_passes(
    forward: Any, obstacles: list[str]
) -> None:
    with on_a_budget() as cluster:
        habits.train(habits.Around(forward, net=Timed()))
    assert (cluster.obstacles, cluster.num_divided) == (obstacles, habits.STEPS - 1)
    assert cluster.budget.allows(NOW[0]), "these checks are free"


def test_evaluations_of_a_model_and_of_its_parts_wait_for_the_budget_but_a_second_model_does_not() -> None:
    model, teacher, x = nn.Sequential(Timed()), Timed(), torch.randn(12, 4)
    with on_a_budget() as cluster:
        model(x)
        with torch.no_grad():
            for each in (model, model[0], teacher) * 2:
                each(x)
            assert cluster.obstacles == ["", UNCHECKED, UNCHECKED, ""]
            NOW[0] += 100 / FRACTION
            model(x)
    assert cluster.obstacles[1] == ""


def test_a_changed_option_is_replicated_while_the_budget_is_overdrawn() -> None:
    def forward(self: Any, x: Tensor, mode: str) -> Any:
        return self.net(x - x.mean(0) if mode == "mixes" else x)

    model, x = habits.Around(forward, net=Timed()), torch.randn(12, 4)
    expected = model(x, "mixes")
    with on_a_budget() as cluster:
        model(x, "first")
        model(x, "second")
        assert cluster.num_divided == 2
        spent = cluster.budget.spent
        torch.testing.assert_close(model(x, "mixes"), expected)
        model(x, "third")
        assert (cluster.num_divided, cluster.budget.spent) == (2, spent)
        NOW[0] += spent / FRACTION
        model(x, "third")
        assert cluster.num_divided == 3


def test_the_token_count_of_a_trainer_causes_no_further_check() -> None:
    class Model(Timed):
        def forward(self, x: Tensor, num_items_in_batch: Any = 1) -> Tensor:
            return super().forward(x).div(num_items_in_batch)

    model, x = Model(), torch.randn(12, 4)
    with on_a_budget() as cluster:
        for count in (7, 9, 9, 9, 8):
            model(x, num_items_in_batch=torch.tensor(count))
    assert (cluster.num_divided, cluster.budget.spent) == (5, 0)


def test_a_model_that_has_failed_does_not_overdraw_the_budget_for_other_arguments() -> None:
    model, x = habits.Around(lambda self, x, *_: self.net(x - x.mean(0)), net=Timed()), torch.randn(12, 4)
    with on_a_budget() as cluster:
        model(x)
        for _ in range(3):
            model(x, x)
    assert (cluster.obstacles[:2], cluster.budget.spent) == ([MIXES_SAMPLES, UNCHECKED], 0)


def test_another_autograd_graph_is_replicated_while_the_budget_is_overdrawn() -> None:
    def forward(self: Any, x: Tensor) -> Any:
        z = self.net(x)
        return z - z.mean(0) if (x > 50).any() else z

    model, x = habits.Around(forward, net=Timed()), torch.randn(12, 4)
    expected = model(large := x + 100 * torch.arange(12.0)[:, None].remainder(2))
    with on_a_budget() as cluster:
        model(x)
        cluster.budget.spend(1e6)
        torch.testing.assert_close(model(large), expected)
    assert (cluster.obstacles, cluster.num_divided, cluster.budget.spent) == ([""], 1, 1e6)


def test_a_restored_generator_repeats_sharded_dropout_without_a_budget() -> None:
    model, x = nn.Sequential(Timed(), nn.Dropout()), torch.randn(12, 4)
    with on_a_budget() as cluster:
        cluster.budget.spend(1e6)
        with torch.random.fork_rng():
            before = model(x)
        with torch.no_grad():
            torch.testing.assert_close(model(x), before)
    assert cluster.num_divided == 1


#: The model mixes its samples, and its two blocks have dropout. The budget of each peer allows checks from the step in its argument on.
#: Its gradients are too large for the log. Otherwise a late peer could catch up by applying them, without a fast-forward.
UNLIKE_BUDGETS: Final = """
from grapevine.scripts.forward.hooks.profile.budget import TimeBudget

class Model(nn.Sequential):
    def forward(self, x):
        return super().forward(x - x.mean(0))

def show(step):
    global rows_computed
    TimeBudget.allows = lambda *_: step + 1 >= int(sys.argv[1])
    print("rows", step, rows_computed)
    rows_computed = 0

show(-1)
blocks = ([nn.Linear(4, 192), nn.Linear(192, 192), nn.Linear(192, 4), nn.Dropout(), Slow()] for _ in range(2))
model = Model(*(nn.Sequential(*layers) for layers in blocks))
train(model, torch.optim.SGD(model.parameters(), 0.01), steps=None, after_backward=show)
print("next number", torch.rand(()).item())
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.nightly
def test_peers_with_other_budgets_check_in_the_same_step(machine: Start, open_end: OpenEnd, tmp_path: Path) -> None:
    """Dropout uses the script's generator only until the check. So one step of difference would change the weights and that generator."""
    (tmp_path / "train.py").write_text(SEEDED + UNLIKE_BUDGETS)
    words = *QUIET, "--join", free_address(), "--min-peers", "2", "train.py"
    started = [machine(*words, "3")]
    started[0].wait_for("as peer")
    started.append(machine(*words, "7"))
    started[0].wait_for(r"^rows \d+ (1?\d|2\d)$", count=3)
    started[0].wait_until_ahead("^step ")
    started.append(machine(*words, "0"))
    started[2].wait_for("loaded the weights from another peer")
    open_end.end()
    outputs = [each.finish() for each in started]
    assert "rows 2 32\n" in outputs[0]
    assert len({re.findall("^next number .*", each, re.MULTILINE)[0] for each in outputs}) == 1
    for each in outputs:
        assert "different" not in each
        assert weights(each)[0] == pytest.approx(weights(outputs[0])[0], abs=1e-5)
