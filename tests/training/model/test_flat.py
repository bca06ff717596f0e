"""Tests `FlatModel`, which puts all parameters and float buffers of a model into one vector.

A change of the vector changes the model, because they share their memory. Models with unsupported tensors are refused.
"""

import copy

import pytest
import torch
from torch import Tensor, nn

from grapevine.training.loading import load_task
from grapevine.training.model.flat import FlatModel
from grapevine.training.task import TaskError, build_model


class _Odd(nn.Module):
    """A model with unusual tensors: tied, frozen and non-contiguous parameters, and every kind of buffer."""

    mask: Tensor
    mean: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(3, 3, bias=False)
        self.tied = nn.Linear(3, 3, bias=False)
        self.tied.weight = self.first.weight
        self.frozen = nn.Parameter(torch.ones(2), requires_grad=False)
        self.skew = nn.Parameter(torch.arange(6.0).view(2, 3).t())
        self.register_buffer("mean", torch.full((2,), 7.0))
        self.register_buffer("count", torch.tensor(3))
        self.register_buffer("mask", torch.tensor(-torch.inf), persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        out: Tensor = self.tied(self.first(inputs)) @ self.skew
        return out


def test_vector_holds_trainable_parameters_then_persistent_float_buffers() -> None:
    model = FlatModel(_Odd())
    assert model.layout.names == ("skew", "first.weight", "mean")
    assert model.layout.shapes == ((3, 2), (3, 3), (2,))
    assert (model.layout.num_params, model.layout.num_buffers, model.layout.dim) == (15, 2, 17)
    assert model.params[:6].tolist() == [0, 3, 1, 4, 2, 5]
    assert model.buffers.tolist() == [7, 7]
    assert len(model.parameters()) == 2


def test_a_change_of_the_vector_changes_the_model_and_vice_versa() -> None:
    module = _Odd()
    model = FlatModel(module)
    inputs, reference = torch.randn(4, 3), _Odd()
    reference.load_state_dict(module.state_dict())
    torch.testing.assert_close(module(inputs), reference(inputs))
    model.load(torch.arange(17.0))
    assert (module.skew.tolist(), module.skew.stride()) == ([[0, 1], [2, 3], [4, 5]], (1, 3))
    assert module.tied.weight[0].tolist() == [6, 7, 8]
    assert module.mean.tolist() == [15, 16]
    with torch.no_grad():
        module.skew.zero_()
        module.first.weight.zero_()
    assert not model.params[6:].any()
    model.store()
    assert not model.params.any()


@pytest.mark.parametrize("keeps_masters", [True, False])
def test_channels_last_stays_in_the_module_and_out_of_the_vector(keeps_masters: bool) -> None:
    plain = nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.Conv2d(2, 3, 3))
    module = copy.deepcopy(plain).to(memory_format=torch.channels_last)
    strides = [param.stride() for param in module.parameters()]
    model, reference = FlatModel(module, keeps_masters=keeps_masters), FlatModel(plain)
    assert model.layout == reference.layout
    assert torch.equal(model.vector, reference.vector)
    model.load(torch.rand(model.layout.dim))
    assert [param.stride() for param in module.parameters()] == strides
    reference.load(vector := model.vector.clone())
    torch.testing.assert_close(module.state_dict(), plain.state_dict())
    with model.trial(None):
        model.show(vector)
        assert [param.stride() for param in module.parameters()] == strides
    _, checksums = model.watch_parameters()
    module.get_parameter("2.weight").data[1, 1, 0, 2] += 1
    assert checksums.first_changed() == 4


def test_the_vector_has_the_statistics_of_batchnorm_but_not_its_batch_count() -> None:
    model = FlatModel(build_model(load_task("digits-cnn"), seed=0))
    assert model.layout.num_buffers == 2 * (16 + 32)
    assert not any("num_batches_tracked" in name for name in model.layout.names)
    model.module.train()(torch.rand(8, 64))
    assert model.buffers[:16].abs().sum() > 0


def test_the_fingerprint_depends_on_the_architecture_only() -> None:
    digits, cnn = (load_task(name) for name in ("digits", "digits-cnn"))
    layouts = [FlatModel(build_model(task, seed)).layout for task, seed in ((digits, 0), (digits, 1), (cnn, 0))]
    assert layouts[0].fingerprint() == layouts[1].fingerprint() != layouts[2].fingerprint()
    assert len(layouts[0].fingerprint()) == 64
    narrow, wide = FlatModel(nn.Linear(2, 3)).layout, FlatModel(nn.Linear(3, 2)).layout
    assert narrow.fingerprint() != wide.fingerprint()


@pytest.mark.parametrize(
    ("module", "message"),
    [
        (nn.Linear(2, 2).double(), "'weight' is float64"),
        (nn.Linear(2, 2).half(), "'weight' is float16"),
        (nn.LazyLinear(2), "'weight' is not initialised"),
        (nn.ReLU(), "no trainable parameter"),
    ],
)
@pytest.mark.filterwarnings("ignore:Lazy modules")
def test_models_with_unsupported_tensors_raise_an_error(module: nn.Module, message: str) -> None:
    with pytest.raises(TaskError, match=message):
        FlatModel(module)


def test_a_parameter_with_infinite_values_raises_an_error() -> None:
    module = nn.Linear(2, 2)
    nn.init.constant_(module.bias, torch.inf)
    with pytest.raises(TaskError, match="'bias' is not finite"):
        FlatModel(module)


def test_a_non_finite_buffer_becomes_the_mean_of_the_peers_that_have_set_it() -> None:
    module, buffer = nn.Linear(2, 2), torch.tensor([torch.inf, torch.inf, -torch.inf, 3.0])
    module.register_buffer("range", buffer)
    model = FlatModel(module)
    vectors = [model.vector.clone()]
    for value in (2.0, 4.0):
        model.load(vectors[0])
        buffer[:2] = torch.tensor([value, 0.0])
        model.store_buffers()
        vectors.append(model.vector.clone())
    model.load(torch.stack(vectors).mean(0))
    assert model.vector.isfinite().all()
    torch.testing.assert_close(buffer, torch.tensor([3.0, 0.0, -torch.inf, 3.0]))
