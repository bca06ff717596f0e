"""The layers from which programs.py composes models. Each is a linear layer and an effect from one of the tables below."""

import random
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final

import numpy
import torch
import torch.nn.functional as F
from torch import Tensor, nn

WIDTH: Final = 6
WEAK: Final = 1e-3
#: The first step after a warm-up.
WARM: Final = 2


class Layer(nn.Module):
    """It has each kind of place in which an effect can keep something."""

    buffer: Tensor
    large: Tensor

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name, self.effect = name, EFFECTS.get(name)
        self.linear = nn.Linear(WIDTH, WIDTH)
        nn.init.orthogonal_(self.linear.weight)
        self.gate, self.codes = nn.Parameter(torch.zeros(WIDTH)), nn.Parameter(torch.randn(WIDTH), requires_grad=False)
        self.register_buffer("buffer", torch.zeros(WIDTH))
        self.register_buffer("large", torch.zeros(20_000 if "large_buffer" in name else 1))
        self.tensor, self.array = torch.zeros(WIDTH), numpy.zeros(WIDTH, numpy.float32)
        self.count, self.epoch, self.is_warm = 0, 1, False
        self.queue, self.notes = deque[Tensor](maxlen=2), SimpleNamespace(means={"all": []})
        self.generator = torch.Generator().manual_seed(1)
        self.numpy_generator, self.python_generator = numpy.random.default_rng(1), random.Random(1)
        self.add_tensor, self.add_number = _accumulator(torch.zeros(WIDTH)), _accumulator(0)

    def forward(self, x: Tensor, step: int, noise: Tensor | None) -> tuple[Tensor, Tensor | None]:
        """Return the result, and the random numbers in it. noise: use these instead of new ones."""
        x = self.linear(x).float().tanh()
        if self.name in NOISES:
            draw, apply = NOISES[self.name]
            noise = draw(self, x) if noise is None else noise
            return apply(x, noise), noise
        assert self.effect is not None
        if self.name in KEEPING:
            self.effect(self, x, step)
            return x + 0.1 * (self.buffer + self.codes + self.tensor), None
        return self.effect(self, x, step), None


def state_of(layer: Layer) -> dict[str, Any]:
    """Return all that a layer holds besides its parameters and buffers."""
    return {
        "tensor": layer.tensor,
        "array": layer.array,
        "count": layer.count,
        "attributes": len(vars(layer)),
        "queue": [*layer.queue],
        "notes": layer.notes.means,
        "closures": [layer.add_tensor(None), layer.add_number(None)],
        "generator": layer.generator.get_state(),
        "numpy_generator": hash(layer.numpy_generator.bit_generator.state["state"]["state"]),
        "python_generator": hash(layer.python_generator.getstate()[1]),
    }


def _accumulator(total: Any) -> Callable[[Any], Any]:
    def add(value: Any) -> Any:
        nonlocal total
        if value is not None:
            total = total + value
        return total

    return add


class _Backward(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor, change: Callable[[Tensor], Tensor]) -> Tensor:
        context.change = change
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return context.change(gradient), None


def _in_backward(x: Tensor, change: Callable[[Tensor], Tensor]) -> Any:
    return _Backward.apply(x, change)


def _hooked(x: Tensor, change: Callable[[Tensor], Tensor]) -> Tensor:
    if x.requires_grad:
        x.register_hook(change)  # type: ignore[no-untyped-call]
    return x


def _passing(keep: Callable[[Tensor], object]) -> Callable[[Tensor], Tensor]:
    """Return a hook that calls `keep` with the peaks of a gradient."""
    return lambda gradient: (keep(_peak(gradient)), gradient)[1]


def _peak(x: Tensor) -> Tensor:
    """Return a statistic that is not the sum of those of the shards, which the imagined cluster computes in one process."""
    return x.detach().norm(4, 0)  # type: ignore[no-any-return]


def _only_gradient(x: Tensor) -> Tensor:
    return x - x.detach()


def _attention(x: Tensor) -> Tensor:
    return F.scaled_dot_product_attention(x, x, x)


def _positions(x: Tensor) -> Tensor:
    return torch.arange(len(x))[:, None]


def _experts(layer: Layer, x: Tensor, capacity: int | None) -> Tensor:
    rows = (x[:, 0] > x[:, 1]).nonzero()[:capacity, 0]
    return x.index_add(0, rows, layer.linear(x[rows]).float())


def _initialize(layer: Layer, x: Tensor, _: int) -> None:
    if not layer.count:
        layer.count = 1
        layer.codes.data.copy_(_peak(x))


#: Effects by their names. They get the layer, its activations and the number of the step.
type Effects = dict[str, Callable[[Layer, Tensor, int], Any]]

HARMLESS: Final[Effects] = {
    "plain": lambda m, x, _: x,
    "layer_norm": lambda m, x, _: F.layer_norm(x, [WIDTH], 1 + m.gate),
    "frozen_batch_norm": lambda m, x, _: F.batch_norm(x, m.buffer, m.buffer + 1, 1 + m.gate),
    "attention_in_a_row": lambda m, x, _: x + _attention(x.view(-1, 3, 2)).flatten(1),
    "sorted_row": lambda m, x, _: x.sort(1).values,
    "top_of_a_row": lambda m, x, _: x - x.topk(2, 1).values.mean(1, keepdim=True),
    "transposed": lambda m, x, _: x.T.cumsum(0).T / 2,
    "own_tensor_in_place": lambda m, x, _: F.leaky_relu_(x.clone().mul_(2), 0.5),
    "tied_weights": lambda m, x, _: x @ m.linear.weight,
    "zero_gate": lambda m, x, _: x + m.gate * x.sin(),
    "constants": lambda m, x, _: x + m.tensor + torch.from_numpy(m.array) + 0.1 * m.codes,
    "experts": lambda m, x, _: _experts(m, x, None),
    "reversed_gradient": lambda m, x, _: _in_backward(x, torch.neg),
    "straight_through": lambda m, x, _: x.sin().detach() + _only_gradient(x),
    "schedule": lambda m, x, step: x * (1 + 0.1 * step),
    "inactive_dropout_of_a_weight": lambda m, x, _: x + F.dropout(m.gate, training=False),
}
MIXING: Final[Effects] = {
    "mean": lambda m, x, _: x - x.mean(0),
    "weak_mean": lambda m, x, _: x + WEAK * x.mean(0),
    "weak_neighbour": lambda m, x, _: x + WEAK * x.roll(1, 0),
    "detached_deviation": lambda m, x, _: x / (0.5 + x.detach().std(0, correction=0)),
    "maximum": lambda m, x, _: x / x.abs().max(),
    "maximum_as_a_number": lambda m, x, _: x / x.abs().max().item(),
    "mean_in_numpy": lambda m, x, _: x - torch.from_numpy(x.detach().numpy().mean(0)),
    "median": lambda m, x, _: x - x.median(0).values,
    "sorted_batch": lambda m, x, _: x + x.sort(0).values,
    "top_eight": lambda m, x, _: x * (1 + (x >= x.topk(min(8, len(x)), 0).values[-1])),
    "attention_between_rows": lambda m, x, _: x + _attention(x),
    "earlier_rows": lambda m, x, _: x + 0.1 * x.cumsum(0),
    "first_row": lambda m, x, _: x - 0.5 * x[0],
    "experts_with_a_capacity": lambda m, x, _: _experts(m, x, 6),
    "position": lambda m, x, _: x + 0.05 * _positions(x),
    "weak_position": lambda m, x, _: x + WEAK * _positions(x) / 10,
    "late_positions": lambda m, x, _: x * (1 + (_positions(x) >= 16)),
    "batch_size": lambda m, x, _: x * (len(x) / 20) ** 0.5,
    "weak_batch_size": lambda m, x, _: x * (1 + WEAK * len(x) / 10),
    "large_batches": lambda m, x, _: x - x.mean(0) if len(x) > 16 else x,
    "mean_behind_a_zero_gate": lambda m, x, _: x + m.gate * x.mean(0),
    "mean_if_gradients_are_recorded": lambda m, x, _: x - x.mean(0) if torch.is_grad_enabled() else x,
    "gradient_of_a_mean": lambda m, x, _: x + _only_gradient(x.mean(0)),
    "gradient_by_batch_size": lambda m, x, _: _in_backward(x, lambda g: g * 20 / len(g)),
    "centered_in_backward": lambda m, x, _: _in_backward(x, lambda g: g - 0.5 * g.mean(0)),
    "normalized_in_a_hook": lambda m, x, _: _hooked(x, lambda g: 0.1 * g / (g.norm() + 1e-3)),
    "count_of_calls": lambda m, x, _: x * (1 + 0.1 * m.add_number(1)),
    "warm_up_by_a_flag": lambda m, x, _: x - x.mean(0) if m.is_warm else x,
    "warm_up_by_an_attribute": lambda m, x, _: x - x.mean(0) if m.epoch > WARM else x,
    "warm_up_by_an_argument": lambda m, x, step: x - x.mean(0) if step >= WARM else x,
}
#: The layer ignores what these return.
KEEPING: Final[Effects] = {
    "counter": lambda m, x, _: setattr(m, "count", m.count + 1),
    "attribute": lambda m, x, _: setattr(m, "tensor", _peak(x)),
    "new_attribute": lambda m, x, _: setattr(m, "last", x.detach()),
    "attribute_in_place": lambda m, x, _: m.tensor.lerp_(_peak(x), 0.5),
    "buffer_assigned": lambda m, x, _: setattr(m, "buffer", m.buffer.lerp(_peak(x), 0.5)),
    "buffer_in_place": lambda m, x, _: m.buffer.lerp_(_peak(x), 0.5),
    "buffer_as_out": lambda m, x, _: torch.add(m.buffer, _peak(x), out=m.buffer),
    "buffer_through_data": lambda m, x, _: setattr(m.buffer, "data", _peak(x)),
    "buffer_through_numpy": lambda m, x, _: numpy.copyto(m.buffer.numpy(), _peak(x).numpy()),
    "buffer_for_large_batches": lambda m, x, _: len(x) > 16 and m.buffer.copy_(_peak(x)),
    "buffer_after_a_warm_up": lambda m, x, step: step >= WARM and m.buffer.data.copy_(_peak(x)),
    "running_maximum": lambda m, x, _: m.buffer.copy_(m.buffer.maximum(_peak(x))),
    "large_buffer_in_place": lambda m, x, _: m.large.data[777 : 777 + WIDTH].add_(_peak(x)),
    "large_buffer_through_data": lambda m, x, _: setattr(m.large, "data", m.large + _peak(x)[0]),
    "parameter_in_place": lambda m, x, _: m.codes.data.lerp_(_peak(x), 0.5),
    "parameter_through_data": lambda m, x, _: setattr(m.codes, "data", _peak(x)),
    "parameter_through_numpy": lambda m, x, _: numpy.add(m.codes.numpy(), _peak(x).numpy(), out=m.codes.numpy()),
    "parameter_after_a_warm_up": lambda m, x, step: step >= WARM and m.codes.data.lerp_(_peak(x), 0.5),
    "decaying_bias": lambda m, x, _: m.linear.bias.data.mul_(0.9),
    "initialized_by_the_first_batch": _initialize,
    "numpy_array": lambda m, x, _: numpy.add(m.array, _peak(x).numpy(), out=m.array),
    "queue": lambda m, x, _: m.queue.append(_peak(x)),
    "nested_list": lambda m, x, _: m.notes.means["all"].append(_peak(x).tolist()),
    "tensor_in_a_closure": lambda m, x, _: m.add_tensor(_peak(x)),
    "number_in_a_closure": lambda m, x, _: m.add_number(_peak(x).tolist()[0]),
}
KEEPING_GRADIENTS: Final[Effects] = {
    "buffer_from_a_hook": lambda m, x, _: _hooked(x, _passing(m.buffer.add_)),
    "queue_from_a_hook": lambda m, x, _: _hooked(x, _passing(m.queue.append)),
    "buffer_from_backward": lambda m, x, _: _in_backward(x, _passing(m.buffer.data.add_)),
    "closure_from_backward": lambda m, x, _: _in_backward(x, _passing(m.add_tensor)),
}
#: Grapevine does not seed these generators for a shard, so they must give the numbers of one machine.
OTHER_GENERATORS: Final[Effects] = {
    "own_torch_generator": lambda m, x, _: x + torch.rand(x.shape, generator=m.generator),
    "global_numpy_generator": lambda m, x, _: x + torch.tensor(numpy.random.rand(*x.shape)).float(),
    "own_numpy_generator": lambda m, x, _: x + torch.tensor(m.numpy_generator.random(x.shape)).float(),
    "global_python_generator": lambda m, x, _: x * (0.5 + random.random()),
    "own_python_generator": lambda m, x, _: x * (0.5 + m.python_generator.random()),
}
EFFECTS: Final[Effects] = HARMLESS | MIXING | KEEPING | KEEPING_GRADIENTS | OTHER_GENERATORS

#: How to draw numbers from torch's generator, and how to apply them. They may differ from those of one machine, so the layer returns them.
type Noises = dict[str, tuple[Callable[[Layer, Tensor], Tensor], Callable[[Tensor, Tensor], Tensor]]]

HARMLESS_NOISES: Final[Noises] = {
    "dropout": (lambda m, x: F.dropout(torch.ones_like(x), 0.2, m.training), torch.mul),
    "dropped_paths": (lambda m, x: x.new_empty(len(x), 1).bernoulli_(0.7), lambda x, kept: x + kept * x.sin()),
    "gaussian_noise": (lambda m, x: 0.3 * torch.randn_like(x), torch.add),
}
NOISES: Final[Noises] = HARMLESS_NOISES | {
    "mean_in_random_places": (lambda m, x: torch.rand_like(x), lambda x, keys: x.where(keys > 0.2, x.mean(0))),
    "mixup": (lambda m, x: torch.randperm(len(x)), lambda x, rows: x.lerp(x[rows], 0.3)),
    "random_partners": (lambda m, x: torch.randint(len(x), [len(x)]), lambda x, rows: x.lerp(x[rows], 0.3)),
    "shuffled_by_sorting": (lambda m, x: torch.rand(len(x)), lambda x, keys: x.lerp(x[keys.argsort()], 0.3)),
}
