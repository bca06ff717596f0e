"""Tensor subclasses and tensors with attributes keep their type, attributes and gradients, or the forward pass is replicated."""

from collections.abc import Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import numpy
import pytest
import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.calls.logged import log
from grapevine.scripts.forward.hooks.hooks import TorchHooks
from grapevine.scripts.forward.hooks.reduction.group import HostGroup
from grapevine.scripts.forward.protocol.messages import LogEntry, Position, ShardingPlan
from tests.scripts.forward.imagined import imagined
from tests.scripts.forward.test_fast_forward import Logging

ROWS, STEPS = 8, 4
#: Results with this many columns are too large for the log.
WIDE = 9000


class Picture(Tensor):
    pass


class Scan(Tensor):
    """Passes its attributes on to the results of all functions, and refuses to be sliced. MONAI's `MetaTensor` is similar."""

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        assert function not in (Tensor.narrow, Tensor.__getitem__)
        result = super().__torch_function__(function, types, args, options or {})  # type: ignore[no-untyped-call]
        if isinstance(result, Scan):
            vars(result).update(next((vars(each) for each in args if isinstance(each, Scan)), {}))
        return result


class Slotted(Tensor):
    __slots__ = ("spacing",)


def tagged(tensor: Tensor, cls: type[Tensor] = Tensor, **attributes: Any) -> Any:
    tensor = tensor.as_subclass(cls)
    for name, value in attributes.items():
        setattr(tensor, name, value)
    return tensor


def scan(x: Tensor, step: int) -> Any:
    meta = {"affine": torch.rand(ROWS, 2), "files": [f"{step}-{row}" for row in range(ROWS)], "slope": numpy.nan}
    return tagged(x, Scan, spacing=1.0 + step, meta=meta, shape_on_disk=numpy.array([step, 3]))


class Model(nn.Module):
    def __init__(self, finish: Callable[[Any, Any], Any], width: int) -> None:
        super().__init__()
        self.weight, self.finish = nn.Parameter(torch.randn(3, width)), finish

    def forward(self, x: Any) -> Any:
        return self.finish(x, x @ self.weight)


def same(x: Any, y: Any) -> Any:
    return y


def marks_its_input(x: Any, y: Any) -> Any:
    x.meta["files"].append("seen")
    return y


def scales_each_sample(x: Any, y: Any) -> Any:
    return torch.stack([row * scale for row, scale in zip(y, x.scales, strict=False)])


def describe(tensor: Tensor) -> str:
    return repr((type(tensor), sorted(vars(tensor).items()), getattr(tensor, "spacing", None)))


def train(
    make: Callable[[Tensor, int], Any], finish: Callable[[Any, Any], Any] = same, width: int = 2
) -> tuple[list[str], list[Tensor]]:
    """Return the types and attributes of all tensors, and the gradients and weights."""
    torch.manual_seed(0)
    model, texts, values = Model(finish, width), list[str](), list[Tensor]()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step in range(STEPS):
        leaf = torch.randn(ROWS, 3, requires_grad=True)
        y = model(x := make(leaf, step))
        optimizer.zero_grad()
        (loss := y.square().mean()).backward()
        optimizer.step()
        with torch.no_grad():
            texts += map(describe, (x, y, loss, model(make(leaf, step))))
        values += [leaf.grad, model.weight.detach().clone()]  # type: ignore[list-item]
    return texts, values


#: The batch, the end of the forward pass, and whether it is sharded.
CASES: dict[str, tuple[Callable[[Tensor, int], Any], Callable[[Any, Any], Any], bool]] = {
    "subclass": (lambda x, _: tagged(x, Picture), same, True),
    "metadata": (scan, same, True),
    "reads a passed attribute": (scan, lambda _, y: y * y.spacing, True),
    "returns a plain tensor": (scan, lambda _, y: y.as_subclass(Tensor), True),
    "plain with attributes": (lambda x, step: tagged(x, scale=step), lambda x, y: tagged(y, scale=x.scale), True),
    "constant attribute": (lambda x, _: x, lambda _, y: tagged(y, Picture, unit="mm"), True),
    "subclass in later steps": (lambda x, step: scan(x, step) if step > 1 else x, same, True),
    "computes an attribute": (scan, lambda x, y: tagged(y, Scan, spacing=x.spacing / 2), False),
    "attribute of the samples": (lambda x, _: x, lambda _, y: tagged(y, largest=y.detach().max()), False),
    "changes an attribute": (scan, marks_its_input, False),
    "unknown object": (lambda x, step: tagged(x, Scan, info=SimpleNamespace(step=step)), same, False),
    "slots": (lambda x, step: tagged(x, Slotted, spacing=step), lambda x, y: y * x.spacing, False),
    "differs between later samples": (
        lambda x, step: tagged(x, scales=[1.0 + row * (step > 1) for row in range(ROWS)]),
        scales_each_sample,
        False,
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "width"), [*((name, 2) for name in CASES), ("metadata", WIDE)])
def test_the_script_sees_what_it_sees_with_python(name: str, width: int) -> None:
    make, finish, is_sharded = CASES[name]
    expected = train(make, finish, width)
    with imagined() as cluster:
        texts, values = train(make, finish, width)
    assert texts == expected[0]
    torch.testing.assert_close(values, expected[1], rtol=1e-4, atol=1e-5)
    assert (cluster.num_divided == 2 * STEPS) is is_sharded


@pytest.mark.slow
@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("width", [2, WIDE])
def test_a_result_from_the_log_has_its_type_and_attributes(width: int, is_sharded: bool) -> None:
    entries: dict[Position, LogEntry] = {}
    for is_up_to_date in (True, False):
        communicator = Logging(entries)
        communicator.is_up_to_date = is_up_to_date
        communicator.link.view = communicator.link.view._replace(head=(100,), stepped=(100,))
        if not is_sharded:
            communicator.link.view = communicator.link.view._replace(plan=ShardingPlan())
        with TorchHooks(lambda: communicator, HostGroup()).active():  # noqa: B023
            texts, _ = train(scan, width=width)
        communicator.link.close()
    assert communicator.profiler.signatures[0].replicated_seconds == 0
    assert texts == train(scan, width=width)[0]


def test_a_fast_forward_replaces_the_values_of_a_subclass() -> None:
    communicator = Logging({})
    log(communicator, (1, 0), "head", tagged(torch.ones(3), Scan), is_training=True)
    communicator.is_up_to_date = False
    assert log(communicator, (1, 0), "head", tagged(torch.zeros(3), Scan), is_training=True).tolist() == [1, 1, 1]
    communicator.link.close()


def test_a_large_result_keeps_attributes_of_the_script_and_of_other_operands() -> None:
    first, second = Model(same, WIDE), Model(lambda x, y: y * x.scale, 2)
    second.weight = nn.Parameter(torch.randn(WIDE, 2))
    with imagined() as cluster:
        y = first(torch.randn(ROWS, 3))
        y.scale = 0.0
        assert not second(y).any()
        assert (tagged(torch.ones(ROWS, WIDE), Scan, spacing=2.5) - first(torch.randn(ROWS, 3))).spacing == 2.5
    assert cluster.num_divided >= 2


def test_a_hook_on_a_result_gets_the_gradient_from_later_results() -> None:
    gradients = []
    for context in (nullcontext(), imagined()):
        torch.manual_seed(0)
        with context:
            y, z = Model(lambda _, y: (y, y.tanh()), 2)(scan(torch.randn(ROWS, 3), 0))
            y.register_hook(lambda gradient: gradients.append(gradient.as_subclass(Tensor)))
            (y.sum() + z.sum()).backward()
    torch.testing.assert_close(gradients[1], gradients[0])


def test_a_subclass_changes_the_number_of_a_kind_only_beside_a_plain_tensor() -> None:
    """Checkpoints of version 0.2.0 have the numbers of plain tensors."""

    def numbers(*classes: type[Tensor]) -> list[int]:
        communicator, model = Logging({}), nn.Linear(2, 2)
        with TorchHooks(lambda: communicator, HostGroup()).active():
            for each in classes:
                model(torch.ones(ROWS, 2).as_subclass(each))
        communicator.link.close()
        return [signature.number for signature in communicator.profiler.signatures]

    assert numbers(Picture) == numbers(Tensor)
    assert len({*numbers(Tensor, Picture)}) == 2
