"""Tests when a divided call gets further trials, and what happens if one fails."""

import itertools
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.profile import recheck_policy
from grapevine.scripts.forward.hooks.profile.sharding_spec import MIXES_SAMPLES
from grapevine.sites.core.daemon_connection import ClusterError
from tests.scripts.forward.imagined import habits, imagined


def trials_of(number_at: Callable[[int], int], seconds: float = 1.0) -> list[int]:
    """Return the calls with a later trial. A trial takes three seconds."""
    schedule, found = recheck_policy.RecheckPolicy(), []
    for call in range(1, 10_001):
        schedule.observe_values(call, {"number": number_at(call)})
        if call == 1 or schedule.is_due(call, call * seconds):
            schedule.record_check(call, call * seconds, 3.0, 0, is_same=True)
            found.append(call)
    return found[1:]


@pytest.mark.parametrize("period", [1, 12, 1000, 10**9])
def test_trials_go_on_within_their_budget(period: int) -> None:
    found = trials_of(lambda call: call // period)
    assert 3.0 * len(found) <= recheck_policy.BUDGET * 10_000
    assert found[-1] > 8000
    assert period in (1, 10**9) or {period, 2 * period} <= set(found)


def test_machines_with_other_speeds_choose_the_same_calls() -> None:
    assert set(trials_of(lambda _: 0)) <= set(trials_of(lambda _: 0, 1.3))


def hardest(self: Any, x: Tensor, epoch: int) -> Any:
    return self.net(x).square().sum(1).topk(min(len(x), 100 if epoch < 3 else 4)).values.mean()


def centered(self: Any, x: Tensor, step: int) -> Any:
    z = self.net(x)
    return (z - z.mean(0) if step > 6 else z).square().mean()


@pytest.mark.parametrize(("forward", "period"), [(hardest, 3), (centered, 1)])
@pytest.mark.slow
def test_mixing_after_a_warm_up_is_never_divided(forward: Any, period: int) -> None:
    def train() -> Any:
        torch.manual_seed(0)
        model, steps = habits.Around(forward), iter(range(99))
        return habits.train(model, lambda x, _: model(x, 1 + next(steps) // period))[1]

    expected = train()
    with imagined() as cluster:
        assert train() == pytest.approx(expected, rel=1e-4)
    assert cluster.obstacles[0] == MIXES_SAMPLES
    assert not cluster.exit_codes


def test_a_larger_batch_gets_a_trial() -> None:
    model, x = habits.Around(lambda self, x: self.net(x).sum(1).topk(min(len(x), 8)).values.mean()), torch.randn(16, 4)
    expected = model(x)
    with imagined() as cluster:
        model(x[:8])
        assert cluster.obstacles == [""]
        torch.testing.assert_close(model(x), expected)


@pytest.mark.slow
def test_a_routine_trial_that_fails_names_the_step(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def data() -> Any:
        for step, (x, y) in enumerate(habits.batches(), 1):
            monkeypatch.setattr(recheck_policy, "BUDGET", 1e9 if step in (4, 8) else 0.0)
            yield x + 100 * (step > 5), y

    with imagined() as cluster:
        habits.train(habits.Around(lambda self, x: self.net(x - x.mean(0) if (x > 50).any() else x)), data=data())
    assert f"because {MIXES_SAMPLES}. Since step 5, the result may differ" in capfd.readouterr().err
    assert cluster.exit_codes == [9]


def test_a_shard_that_changes_a_weight_ends_the_script() -> None:
    def forward(self: Any, x: Tensor) -> Any:
        if (x > 50).any():
            self.center.detach().add_(x.mean(0))
        return self.net(x)

    model = habits.Around(forward, center=nn.Parameter(torch.zeros(4)))
    with imagined():
        model(torch.randn(12, 4))
        with pytest.raises(ClusterError, match="outside the forward pass"):
            model(torch.randn(12, 4) + 100)


def checked_calls(passes: list[tuple[int, int, int]], *, is_same: bool = True, num_values: int = 0) -> list[int]:
    """Return the forward passes that need a check. Each pass is given as its number, its samples and the nodes of its graph."""
    policy, found = recheck_policy.RecheckPolicy(), []
    policy.observe_values(0, dict.fromkeys(range(num_values)))
    for call, num_samples, num_nodes in passes:
        policy.observe_graph(call, num_nodes, num_samples)
        if policy.is_urgent:
            found.append(call)
            policy.record_check(call, 0.0, 0.0, 0, is_same=is_same)
    return found


@pytest.mark.parametrize(
    ("passes", "checked"),
    [
        pytest.param([(4, 421), (1, 402), (2, 421), (1, 402), (2, 421)], [1], id="the shard size changes"),
        pytest.param([(1, 402), (2, 421), (1, 402), (3, 421)], [1], id="the first shard has one sample"),
        pytest.param([(4, 421), (1, 421), (2, 421)], [], id="one sample needs as many nodes"),
        pytest.param([(4, 421), (2, 421), (2, 430)], [2], id="another branch"),
        pytest.param([(4, 421), (1, 402), (1, 411)], [1, 2], id="another branch with one sample"),
        pytest.param([(4, 421), (1, 402), (2, 430)], [1, 2], id="another branch when the shard grows"),
        pytest.param([(4, 421), (1, 402), (2, 402)], [1, 2], id="another branch with the nodes of one sample"),
        pytest.param([(4, 421), (1, 421), (4, 430), (1, 421)], [2, 3], id="the old branch returns with one sample"),
    ],
)
def test_graph_is_compared_with_that_of_a_similar_shard(passes: list[tuple[int, int]], checked: list[int]) -> None:
    found = checked_calls([(100 * number + 1, *each) for number, each in enumerate(passes)])
    assert found == [100 * number + 1 for number in checked]


def test_a_graph_that_came_too_soon_for_a_check_gets_one_when_it_returns() -> None:
    passes = [(1, 4, 421), (2, 1, 421), (100, 1, 430), (101, 1, 450), (102, 4, 421), (5000, 1, 450)]
    assert checked_calls(passes) == [100, 5000]


def test_a_check_of_one_sample_does_not_cover_the_unchecked_graph_before_it() -> None:
    passes = [(1, 4, 421), (100, 4, 430), (101, 4, 450), (200, 1, 402), (300, 4, 450), (5000, 1, 402), (9000, 4, 450)]
    assert checked_calls(passes) == [100, 200, 300]


def test_only_a_checked_graph_returns_without_a_check() -> None:
    for graphs in itertools.product(itertools.product((1, 4), (402, 421, 430)), repeat=4):
        # The passes are far apart, so that no change comes too soon for a check.
        passes = [(10**number, *each) for number, each in enumerate(graphs)]
        found, checked = checked_calls(passes), {graphs[0]}
        for (call, *_), (before, graph) in zip(passes[1:], itertools.pairwise(graphs), strict=True):
            if call in found:
                checked.add(graph)
            assert graph in checked or graph[1] == before[1], graphs


def test_graphs_that_shard_differently_are_checked_each_time() -> None:
    assert checked_calls([(1, 4, 421), (100, 1, 430), (200, 4, 421), (300, 1, 430)], is_same=False) == [100, 200, 300]


def test_graph_is_watched_beside_many_values() -> None:
    assert checked_calls([(1, 4, 421), (100, 4, 430)], num_values=recheck_policy.MAX_WATCHED_VALUES) == [100]
