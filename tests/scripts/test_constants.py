"""Tests what travels in a state and with a gradient: only what the training changes, and in the layout that fused optimizers need."""

import copy
import gc
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import AdamW

from grapevine.allreduce.contribution import AllReduceResult, Contribution
from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.scripts.forward.hooks.recovery import state as of_calls
from grapevine.scripts.runtime.recovery.inventory import Inventory
from grapevine.scripts.runtime.state import training_state as of_loader
from grapevine.scripts.runtime.state.constants import forget_constants, record_constants
from grapevine.scripts.runtime.state.model_buffers import ModelBuffers
from grapevine.scripts.runtime.state.optimizer_state import read_optimizer, restore_optimizer
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.scripts.runtime.step_gradients.mean_buffers import MIN_ELEMENTS
from grapevine.sites.core.checksums import ROW, checksum
from grapevine.sites.core.optimizers import StateError

SIZE = 1 << 16
NUM_TABLES = 6


@pytest.fixture(autouse=True)
def only_new_objects() -> Iterator[None]:
    """Hide the modules of other tests from the search for all modules."""
    gc.freeze()
    yield
    gc.unfreeze()
    forget_constants()


class Lora:
    """A small layer beside a frozen weight and a constant buffer. The optimizer has all parameters."""

    def __init__(self, split: str, dtype: torch.dtype) -> None:
        self.split, self.model = split, nn.Linear(2, 2)
        self.model.base = self.base = nn.Parameter(torch.randn(SIZE).to(dtype), requires_grad=False)
        self.model.register_buffer("scales", torch.rand(SIZE))
        self.scales = self.model.get_buffer("scales")
        self.optimizer = AdamW(self.model.parameters())
        record_constants()

    def read(self) -> bytes:
        if self.split == "calls":
            state = of_calls.read_state(
                of_calls.TrainingObjects([self.optimizer], [self.model], [], Inventory()), is_final=False
            )
        else:
            state = of_loader.read_state([self.optimizer], [], ModelBuffers())
        return pack_tree(state).numpy().tobytes()

    def restore(self, packed: bytes) -> None:
        if self.split == "calls":
            of_calls.restore_state(
                of_calls.TrainingObjects([self.optimizer], [self.model], [], Inventory()), unpack_tree(packed)
            )
        else:
            of_loader.restore_state(unpack_tree(packed), [self.optimizer], [], ModelBuffers())


both_splits = pytest.mark.parametrize("split", ["calls", "loader"])


@both_splits
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float8_e4m3fn])
@pytest.mark.slow
def test_a_state_has_no_frozen_weights_and_no_constant_buffers(split: str, dtype: torch.dtype) -> None:
    lora = Lora(split, dtype)
    packed, expected = lora.read(), lora.model.weight.detach().clone()
    assert len(packed) < SIZE / 2
    lora.model.weight.data.zero_()
    lora.restore(packed)
    assert torch.equal(lora.model.weight, expected)


@both_splits
@pytest.mark.parametrize("dtype", [torch.float32, torch.float8_e4m3fn])
@pytest.mark.slow
def test_a_state_has_a_frozen_weight_and_a_buffer_after_the_smallest_change(split: str, dtype: torch.dtype) -> None:
    lora = Lora(split, dtype)
    lora.base.data[777] = lora.scales.data[-1] = 64
    packed = lora.read()
    lora.base.data[777] = lora.scales.data[-1] = 0
    lora.restore(packed)
    assert float(lora.base[777]) == float(lora.scales[-1]) == 64


@both_splits
@pytest.mark.slow
def test_a_machine_with_other_frozen_weights_is_refused_but_not_for_rounding(split: str) -> None:
    lora = Lora(split, torch.float32)
    packed = lora.read()
    lora.base.data = lora.base.data.bfloat16()
    lora.restore(packed)
    lora.base.data.normal_()
    with pytest.raises(StateError, match=r"shape \[65536\] has different values on the other peer"):
        lora.restore(packed)


@pytest.mark.parametrize("change", [lambda x: x.roll(1), torch.neg, lambda x: x.nextafter(x + 1)])
def test_a_checksum_sees_other_orders_signs_and_last_bits(change: Callable[[Tensor], Tensor]) -> None:
    values = torch.linspace(-1, 2, 2 * ROW + 10)
    assert checksum(values) == checksum(values.clone()) != checksum(change(values))


class Other:
    """Stands for a second machine. add: changes the mean vector. sizes: of all vectors."""

    def __init__(self, add: Callable[[Tensor], object] = lambda _: None) -> None:
        self.add, self.sizes = add, list[int]()

    def allocate(self, num_elements: int) -> Tensor:
        return torch.zeros(num_elements)

    def all_reduce(self, vector: Tensor, contribution: Contribution) -> AllReduceResult:
        self.sizes.append(len(vector))
        self.add(vector)
        return AllReduceResult(2.0, 0b11, True, contribution.settings)


class Buffered:
    """Trains a model with several large buffers."""

    def __init__(self) -> None:
        self.model, self.other = nn.Linear(2, 1), Other()
        for number in range(NUM_TABLES):
            self.model.register_buffer(f"table{number}", torch.zeros(MIN_ELEMENTS))
        self.optimizer, self.gradients = AdamW(self.model.parameters()), Gradients(self.other, lambda: 1.0)
        self.gradients.register(self.optimizer)

    def step(self, count: int = 1) -> int:
        """Return how many of the buffers have travelled in the last step."""
        for _ in range(count):
            self.model(torch.ones(2)).sum().backward()
            self.gradients._before_step(
                self.optimizer, (), {}
            )  # torch's hooks would see the optimizers of both machines
            self.optimizer.zero_grad()
        return self.other.sizes[-1] // MIN_ELEMENTS


def test_a_large_buffer_travels_with_the_gradient_only_after_it_has_changed() -> None:
    machine = Buffered()
    assert machine.step(3) == 0
    machine.model.get_buffer("table4").data[5] = 1
    assert machine.step(3) == 1
    late = Buffered()
    late.step()
    late.gradients.restore(machine.gradients.state())
    assert late.step(3) == 1
    assert late.other.sizes[-1] == machine.other.sizes[-1]


def step_together(first: Buffered, second: Buffered) -> int:
    """Make a step with the mean of two machines' vectors, and return how many buffers have travelled."""

    def with_first(vector: Tensor) -> None:
        second.other.add = lambda other: vector.copy_(other.lerp_(vector, 0.5))
        second.step()

    first.other.add = with_first
    return first.step()


@pytest.mark.parametrize("num_before", [0, 1, 2])
@pytest.mark.parametrize("names", [["table5"], [f"table{number}" for number in range(NUM_TABLES)]], ids=["one", "all"])
def test_a_single_change_of_large_buffers_on_one_machine_becomes_the_mean(num_before: int, names: list[str]) -> None:
    first, second = Buffered(), Buffered()
    for _ in range(num_before):
        assert step_together(first, second) == 0
    for name in names:
        second.model.get_buffer(name).data[5] = 1
    step_together(first, second)
    assert step_together(first, second) == len(names)
    assert {float(each.model.get_buffer(name)[5]) for each in (first, second) for name in names} == {0.5}


def test_a_change_of_a_large_buffer_is_found_in_the_step_that_makes_a_new_vector() -> None:
    first, second = Buffered(), Buffered()
    step_together(first, second)
    for name in ("table0", "table1"):
        second.model.get_buffer(name).data[5] = 1
        step_together(first, second)
    assert step_together(first, second) == 2
    assert float(first.model.get_buffer("table1")[5]) == 0.5


def convolution() -> tuple[Any, AdamW]:
    torch.manual_seed(0)
    model = nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last)
    return model, AdamW(model.parameters(), 0.1, fused=True)


def test_channels_last_gets_the_right_fused_step_from_the_gradient_of_another_machine() -> None:
    gradient, (expected, alone) = torch.randn(4, 3, 2, 2), convolution()
    expected.weight.grad = torch.empty_like(expected.weight).copy_(gradient)
    alone.step()
    with Gradients(Other(lambda vector: vector[:48].copy_(gradient.flatten())), lambda: 1.0).active():
        model, optimizer = convolution()
        model.bias.sum().backward()
        optimizer.step()
    torch.testing.assert_close(model.weight, expected.weight)


def test_channels_last_gets_the_right_fused_step_with_a_copied_optimizer() -> None:
    (first, of_first), (late, of_late), x = convolution(), convolution(), torch.randn(2, 3, 4, 4)
    first(x).square().sum().backward()
    of_first.step()
    late.load_state_dict(copy.deepcopy(first.state_dict()))
    restore_optimizer(of_late, unpack_tree(pack_tree(read_optimizer(of_first)).numpy().tobytes()))
    for model, optimizer in ((first, of_first), (late, of_late)):
        optimizer.zero_grad()
        model(x).square().sum().backward()
        optimizer.step()
    torch.testing.assert_close(late.weight, first.weight)
