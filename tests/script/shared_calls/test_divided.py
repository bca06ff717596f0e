"""Tests that divided calls give the results of whole ones, for each habit in scripts/habits.py."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn

from grapevine.script.daemon_connection import ClusterError
from tests.script.shared_calls.imagined import habits, imagined

#: In their first step, these need the rows of the other machine after the weights have changed. A real cluster does not divide that step.


def weights(model: nn.Module) -> Tensor:
    return torch.cat([each.flatten().double() for each in model.state_dict().values()])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # torch's compiler warns, and fails if warnings are errors
@pytest.mark.parametrize("name", habits.HABITS)
def test_a_habit_has_the_result_of_one_machine(name: str) -> None:
    habit = habits.HABITS[name]
    alone, expected = habits.run(name)
    with imagined() as cluster:
        model, figures = habits.run(name)
    if habit.tolerance is not None:
        distance = float((weights(model) - weights(alone)).norm() / weights(alone).norm())
        assert distance <= habit.tolerance
        assert figures == pytest.approx(expected, rel=10 * habit.tolerance)
    if habit.shares:
        assert cluster.num_divided >= habits.STEPS - 1
        assert name.startswith("leak") or cluster.obstacles[0] == ""  # otherwise only its children are divided


def test_rows_are_never_computed_with_newer_weights() -> None:
    model = nn.Linear(4, 3)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with imagined():
        for _ in range(5):
            optimizer.step()
            model(torch.randn(8, 4)).sum().backward()
        nn.init.zeros_(model.weight)
        with pytest.raises(ClusterError, match="has changed the weights since that call"):
            optimizer.step()


def test_accumulated_batches_cost_one_all_reduce() -> None:
    with imagined() as cluster:
        habits.run("accumulation_with_a_penalty")
    assert (cluster.num_divided, cluster.num_sums) == (8, 3 + 1), "before the first step, each pass has its own"


def test_the_running_mean_of_batch_norm_is_that_of_the_whole_batch() -> None:
    model, x = nn.Sequential(nn.Linear(4, 3), norm := nn.BatchNorm1d(3)), torch.randn(33, 4)
    expected = 0.1 * model[0](x).mean(0)
    with imagined() as cluster:
        model(x).square().sum().backward()
        assert model[0].weight.grad is not None
    assert (cluster.num_divided, int(norm.get_buffer("num_batches_tracked"))) == (1, 1)
    torch.testing.assert_close(norm.running_mean, expected)


def test_a_shard_that_is_computed_again_has_the_same_dropout() -> None:
    model = nn.Sequential(layer := nn.Linear(4, 50), nn.Dropout())
    with imagined() as cluster:
        (result := model(torch.randn(12, 4))).sum().backward()
        torch.testing.assert_close(layer.bias.grad, 2.0 * (result != 0).sum(0))
    assert cluster.num_divided == 1
    assert not torch.equal(result[:6] != 0, result[6:] != 0)
