"""Tests that divided calls give the results of whole ones, for each habit in programs/habits.py."""

from copy import deepcopy

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

from grapevine.sites.core.daemon_connection import ClusterError
from tests.scripts.forward.imagined import habits, imagined


def weights(model: nn.Module) -> Tensor:
    return torch.cat([each.flatten().double() for each in model.state_dict().values()])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # torch's compiler warns, and fails if warnings are errors
@pytest.mark.parametrize("name", habits.HABITS)
def test_a_habit_has_the_result_of_one_machine(name: str) -> None:
    """Dropout and BatchNorm have other results in shards. The next two tests compare their numbers."""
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


class Dropping(nn.Module):
    """Also returns the result of its dropout, which shows the mask. is_reentrant: of its activation checkpoint; None: it has none."""

    def __init__(self, is_reentrant: bool | None) -> None:
        super().__init__()
        self.first, self.last, self.is_reentrant = nn.Linear(4, 16), nn.Linear(16, 3), is_reentrant
        self.middle = nn.Sequential(nn.Linear(16, 16), nn.Dropout(0.3))

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        if self.is_reentrant is None:
            dropped = self.middle(self.first(x))
        else:
            dropped = checkpoint(self.middle, self.first(x), use_reentrant=self.is_reentrant)
        return self.last(dropped), dropped.detach()

    def with_mask(self, x: Tensor, mask: Tensor) -> Tensor:
        result: Tensor = self.last(self.middle[0](self.first(x)) * mask / 0.7)
        return result


@pytest.mark.slow
@pytest.mark.parametrize("is_reentrant", [None, False, True])
def test_dropout_has_the_result_of_one_machine_with_the_same_masks(is_reentrant: bool | None) -> None:
    torch.manual_seed(0)
    alone, data, masks = deepcopy(model := Dropping(is_reentrant)), [*habits.batches(32)], []

    def loss_of(x: Tensor, y: Tensor) -> Tensor:
        result, dropped = model(x)
        masks.append(dropped != 0)
        return cross_entropy(result, y)

    with imagined() as cluster:
        _, losses = habits.train(model, loss_of, data)
    assert (cluster.num_divided, cluster.obstacles[0]) == (habits.STEPS, "")
    of_shards = torch.stack(masks).view(2 * habits.STEPS, -1).float()
    assert torch.pdist(of_shards).min() > 0, "no mask is repeated"
    assert float(of_shards.mean()) == pytest.approx(0.7, abs=0.03)
    _, expected = habits.train(alone, lambda x, y: cross_entropy(alone.with_mask(x, masks.pop(0)), y), data)
    assert losses == pytest.approx(expected, rel=1e-4)
    torch.testing.assert_close(model.state_dict(), alone.state_dict())


@pytest.mark.slow
def test_batch_norm_has_the_result_of_one_machine_that_normalizes_each_shard() -> None:
    """The number of the step is the seed that deals the rows. The running statistics are the mean of those of the shards."""
    torch.manual_seed(0)
    alone, data = deepcopy(model := habits.net(nn.BatchNorm1d(16))), [*habits.batches(32)]
    seeds = 1, *range(1, habits.STEPS)  # until an optimizer has made a step, each call counts as one
    orders = (torch.randperm(32, generator=torch.Generator().manual_seed(seed)) for seed in seeds)

    def loss_of(x: Tensor, y: Tensor) -> Tensor:
        order, buffers = next(orders), [deepcopy(dict(alone.named_buffers())) for _ in range(2)]
        results = [torch.func.functional_call(alone, *each) for each in zip(buffers, x[order].chunk(2), strict=True)]
        for name, buffer in alone.named_buffers():
            buffer.copy_((buffers[0][name] + buffers[1][name]) / 2)
        return cross_entropy(torch.cat(results), y[order])

    with imagined() as cluster:
        _, losses = habits.train(model, data=data)
    assert cluster.num_divided == habits.STEPS
    assert losses == pytest.approx(habits.train(alone, loss_of, data)[1], rel=1e-4)
    torch.testing.assert_close(model.state_dict(), alone.state_dict())


def test_rows_are_never_computed_with_newer_weights() -> None:
    model = nn.Linear(4, 3)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with imagined():
        for _ in range(5):
            optimizer.step()
            model(torch.randn(8, 4)).sum().backward()
        nn.init.zeros_(model.weight)
        with pytest.raises(ClusterError, match="changed the weights after the forward pass"):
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
