"""Tests that every engine can load buffers into which `copy_` refuses to write."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD

from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.scripts.forward.hooks.recovery import state as of_calls
from grapevine.scripts.runtime.recovery.inventory import Inventory
from grapevine.scripts.runtime.state import training_state
from grapevine.scripts.runtime.state.model_buffers import ModelBuffers
from grapevine.sites.core.device_copies import copy_from_host, copy_to_host, overwrite, pairs_of

pytestmark = pytest.mark.slow

Load = Callable[[], object]


def save_calls(model: nn.Module) -> Load:
    training = of_calls.TrainingObjects([SGD(model.parameters())], [model], [], Inventory())
    saved = pack_tree(of_calls.read_state(training, is_final=True)).numpy().tobytes()
    return lambda: of_calls.restore_state(training, unpack_tree(saved))


def save_batches(model: nn.Module) -> Load:
    optimizers, buffers = [SGD(model.parameters())], ModelBuffers()
    saved = pack_tree(training_state.read_state(optimizers, [], buffers)).numpy().tobytes()
    return lambda: training_state.restore_state(unpack_tree(saved), optimizers, [], buffers)


def save_vector(model: nn.Module) -> Load:
    copy_to_host(pairs_of(vector := torch.zeros(6), [*model.buffers()]))
    return lambda: copy_from_host(pairs_of(vector, [*model.buffers()]))


@pytest.mark.parametrize("save", [save_calls, save_batches, save_vector])
@pytest.mark.parametrize(
    "saved", [torch.arange(3.0).expand(2, 3), torch.arange(6.0).view(2, 3)], ids=["expanded", "replaced"]
)
def test_an_expanded_buffer_gets_the_saved_values(save: Callable[[nn.Module], Load], saved: Tensor) -> None:
    model = nn.Linear(5, 11)
    model.register_buffer("table", saved)
    load = save(model)
    model.register_buffer("table", table := torch.zeros(3).expand(2, 3))
    load()
    assert torch.equal(table, saved)


@pytest.mark.parametrize("is_inference", [False, True])
def test_an_expanded_tensor_stays_a_view_of_its_base(is_inference: bool) -> None:
    with torch.inference_mode(is_inference):
        view = (base := torch.zeros(2, 1)).expand(2, 3)
    overwrite(view, torch.tensor([[1.0] * 3, [2.0] * 3]))
    assert base.tolist() == [[1.0], [2.0]]
