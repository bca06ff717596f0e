"""Two processes that share each batch must train the same model as one process with whole batches, up to rounding."""

import copy
import io
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.nn.utils import clip_grad_norm_  # imported before any hook exists, as many libraries do
from torch.optim import LBFGS, SGD, Adam, AdamW, Optimizer, SparseAdam

from grapevine.scripts.runtime.step_gradients.mean_buffers import ROUNDING
from tests.scripts.loader.two_processes import (
    BATCH,
    FIRST_PART,
    STEPS,
    Machine,
    Share,
    batches,
    check,
    make_model,
    train,
)


@pytest.mark.parametrize(
    "optimizer",
    [
        partial(SGD, lr=0.1),
        partial(SGD, lr=0.1, momentum=0.9, nesterov=True, foreach=False),
        partial(SGD, lr=0.1, momentum=0.9, foreach=True),
        partial(Adam, lr=0.01, foreach=False),
        partial(Adam, lr=0.01, foreach=True),
        partial(AdamW, lr=0.01, weight_decay=0.1),
        partial(AdamW, lr=0.01, fused=True),
    ],
    ids=["sgd", "nesterov", "momentum", "adam", "adam-foreach", "adamw", "adamw-fused"],
)
def test_optimizers(share: Share, optimizer: Callable[..., Optimizer]) -> None:
    result = check(share, partial(train, make_optimizer=optimizer))
    assert result.num_sums == result.num_steps == STEPS


def train_clipped(machine: Machine, clip: Callable[[nn.Module], object]) -> list[Tensor]:
    model = make_model()
    optimizer = SGD(model.parameters(), lr=0.1)
    for x, y in batches(machine):
        optimizer.zero_grad()
        torch.autograd.backward(100 * mse_loss(model(x), y))
        clip(model)
        optimizer.step()
    return [*model.parameters()]


def clip_by_early_name(model: nn.Module) -> object:
    return clip_grad_norm_(model.parameters(), 0.5)


def clip_value(model: nn.Module) -> object:
    return nn.utils.clip_grad_value_(model.parameters(), clip_value=0.1)


def clip_with_total_norm(model: nn.Module) -> object:
    norm = nn.utils.get_total_norm([p.grad for p in model.parameters() if p.grad is not None])
    return nn.utils.clip_grads_with_norm_(parameters=model.parameters(), max_norm=0.5, total_norm=norm)


def clip_with_accelerate(model: nn.Module) -> object:
    Accelerator = pytest.importorskip("accelerate").Accelerator

    return Accelerator(cpu=True).clip_grad_norm_(model.parameters(), 0.5)


@pytest.mark.parametrize("clip", [clip_by_early_name, clip_value, clip_with_total_norm, clip_with_accelerate])
def test_clipping_sees_the_gradient_of_the_whole_batch(share: Share, clip: Callable[[nn.Module], object]) -> None:
    assert check(share, partial(train_clipped, clip=clip)).num_sums == STEPS


def load_and_swap(machine: Machine) -> list[Tensor]:
    """Save other weights between two steps, and later continue from them."""
    model = make_model()
    optimizer = Adam(model.parameters(), lr=0.01)
    other, file = make_model().state_dict(), io.BytesIO()
    for number, (x, y) in enumerate(batches(machine)):
        optimizer.zero_grad()
        torch.autograd.backward(mse_loss(model(x), y))
        optimizer.step()
        if number == 1:
            own = copy.deepcopy(model.state_dict())
            model.load_state_dict(other)
            torch.save(model.state_dict(), file)
            model.load_state_dict(own)
        if number == 3:
            model.load_state_dict(other)
    return [*model.parameters(), *torch.load(io.BytesIO(file.getvalue())).values()]


def test_a_script_saves_and_trains_the_weights_that_it_has_loaded(share: Share) -> None:
    check(share, load_and_swap)


def train_accumulating(machine: Machine) -> list[Tensor]:
    model = make_model()
    optimizer = Adam(model.parameters(), lr=0.01)
    for number, (x, y) in enumerate(batches(machine), start=1):
        torch.autograd.backward(mse_loss(model(x), y))
        if number % 3 == 0:
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
    return [*model.parameters()]


def test_accumulated_gradients_are_added_up_once_for_each_step(share: Share) -> None:
    assert check(share, train_accumulating).num_sums == STEPS // 3


def repeat_steps(machine: Machine) -> list[Tensor]:
    model = make_model()
    optimizer = SGD(model.parameters(), lr=0.1)
    for x, y in batches(machine):
        optimizer.zero_grad()
        torch.autograd.backward(mse_loss(model(x), y))
        optimizer.step()
        optimizer.step()
    return [*model.parameters()]


def test_a_repeated_step_needs_no_second_sum(share: Share) -> None:
    result = check(share, repeat_steps)
    assert (result.num_sums, result.num_steps) == (STEPS, 2 * STEPS)


def set_gradients(machine: Machine, *, in_place: bool) -> list[Tensor]:
    model = make_model()
    parameters: list[Tensor] = [*model.parameters()]
    optimizer = SGD(parameters, lr=0.1)
    for x, y in batches(machine):
        gradients = torch.autograd.grad(mse_loss(model(x), y), parameters)
        for parameter, gradient in zip(parameters, gradients, strict=True):
            if in_place and parameter.grad is not None:
                parameter.grad.data.copy_(gradient)
            else:
                parameter.grad = gradient
        clip_grad_norm_(parameters, 100.0)
        optimizer.step()
    return parameters


@pytest.mark.parametrize("in_place", [False, True])
def test_gradients_that_the_script_sets_itself(share: Share, in_place: bool) -> None:
    assert check(share, partial(set_gradients, in_place=in_place)).num_sums == STEPS


def train_scaled(machine: Machine, *, fused: bool, unscales: bool) -> list[Tensor]:
    """The gradient of the second machine overflows in the third step."""
    model = make_model()
    optimizer = AdamW(model.parameters(), lr=0.01, fused=fused)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=2)
    scales = []
    for number, (x, y) in enumerate(batches(machine)):
        optimizer.zero_grad()
        loss = mse_loss(model(x), y)
        if number == 2 and machine.rank != 0:
            loss = loss * torch.inf
        torch.autograd.backward(scaler.scale(loss))
        if unscales:
            scaler.unscale_(optimizer)
            clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(optimizer)
        scaler.update()
        scales.append(torch.tensor(scaler.get_scale()))
    return [*model.parameters(), *scales]


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("unscales", [False, True])
def test_all_machines_skip_the_step_after_an_overflow_on_one(share: Share, fused: bool, unscales: bool) -> None:
    result = check(share, partial(train_scaled, fused=fused, unscales=unscales))
    assert (result.num_sums, result.num_steps) == (STEPS, STEPS - 1)


def train_with_closure(machine: Machine, make_optimizer: Callable[..., Optimizer], clips: bool) -> list[Tensor]:
    model = make_model()
    optimizer = make_optimizer(model.parameters())
    losses = []
    for x, y in batches(machine, 3):

        def closure(x: Tensor = x, y: Tensor = y) -> Tensor:
            optimizer.zero_grad()
            loss = mse_loss(model(x), y)
            torch.autograd.backward(loss)
            if clips:
                clip_grad_norm_(model.parameters(), 100.0)  # smaller values make LBFGS chaotic
            return loss

        loss = optimizer.step(closure)  # type: ignore[arg-type]
        losses += [torch.as_tensor(loss)] if isinstance(optimizer, LBFGS) or not clips else []
    return [*model.parameters(), *losses]


@pytest.mark.slow
@pytest.mark.parametrize("clips", [False, True])
@pytest.mark.parametrize(
    "optimizer",
    [
        partial(Adam, lr=0.01),
        partial(LBFGS, lr=0.5, max_iter=4),
        partial(LBFGS, max_iter=4, line_search_fn="strong_wolfe"),
    ],
    ids=["adam", "lbfgs", "lbfgs-search"],
)
def test_closures(share: Share, optimizer: Callable[..., Optimizer], clips: bool) -> None:
    check(share, partial(train_with_closure, make_optimizer=optimizer, clips=clips), tolerance=1e-3)


def train_two(machine: Machine) -> list[Tensor]:
    """Train a generator and a discriminator. The backward pass of the generator also changes the gradients of the discriminator."""
    generator, discriminator = nn.Linear(4, 4), nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 1))
    first, second = Adam(generator.parameters(), lr=0.01), Adam(discriminator.parameters(), lr=0.01)
    for x, _ in batches(machine):
        second.zero_grad()
        torch.autograd.backward(
            discriminator(generator(x).detach()).sigmoid().mean() - discriminator(x).sigmoid().mean()
        )
        second.step()
        first.zero_grad()
        torch.autograd.backward(-discriminator(generator(x)).sigmoid().mean())
        first.step()
    return [*generator.parameters(), *discriminator.parameters()]


def test_two_optimizers(share: Share) -> None:
    assert check(share, train_two).num_sums == 2 * STEPS


def train_shared_parameter(machine: Machine) -> list[Tensor]:
    body, heads = nn.Linear(4, 8), [nn.Linear(8, 1), nn.Linear(8, 1)]
    optimizers = [SGD([*body.parameters(), *head.parameters()], lr=0.1) for head in heads]
    for x, y in batches(machine):
        for optimizer in optimizers:
            optimizer.zero_grad()
        torch.autograd.backward([mse_loss(head(body(x).tanh()), y) for head in heads])
        for optimizer in optimizers:
            optimizer.step()
    return [*body.parameters(), *heads[0].parameters(), *heads[1].parameters()]


def test_a_parameter_of_two_optimizers(share: Share) -> None:
    assert check(share, train_shared_parameter).num_sums == 2 * STEPS


def train_branches(machine: Machine) -> list[Tensor]:
    """Only the second machine has samples for the second branch, and nobody uses the third. So with weight decay, it must not change."""
    branches = nn.ModuleList(nn.Linear(4, 1) for _ in range(3))
    optimizer = AdamW(branches.parameters(), lr=0.1, weight_decay=0.5)
    for x, y in batches(machine):
        numbers = (
            torch.arange(BATCH) if machine.rank is None else torch.arange(BATCH)[-len(x) :] if machine.rank else None
        )
        is_second = torch.zeros(len(x), dtype=torch.bool) if numbers is None else numbers >= FIRST_PART
        optimizer.zero_grad()
        losses = [((branches[0](x) - y) ** 2)[~is_second].sum(), ((branches[1](x) - y) ** 2)[is_second].sum()]
        total: Any = sum(
            loss for loss, is_used in zip(losses, [(~is_second).any(), is_second.any()], strict=True) if is_used
        )
        torch.autograd.backward(total / len(x))
        optimizer.step()
    assert branches[2].weight.grad is None
    return [*branches.parameters()]


def test_missing_gradients(share: Share) -> None:
    check(share, train_branches)


def train_embedding(machine: Machine) -> list[Tensor]:
    embedding, head = nn.Embedding(20, 4, sparse=True), nn.Linear(4, 1)
    optimizers = [SparseAdam(embedding.parameters(), lr=0.01), Adam(head.parameters(), lr=0.01)]
    generator = torch.Generator().manual_seed(2)
    for _ in range(STEPS):
        words = machine.part(torch.randint(20, (BATCH,), generator=generator))
        for optimizer in optimizers:
            optimizer.zero_grad()
        torch.autograd.backward(mse_loss(head(embedding(words)), words[:, None] / 20))
        for optimizer in optimizers:
            optimizer.step()
    assert embedding.weight.grad is not None
    assert embedding.weight.grad.is_sparse
    return [embedding.weight, *head.parameters()]


def test_sparse_gradients(share: Share) -> None:
    check(share, train_embedding)


def train_with_other_rate(machine: Machine, *, as_tensor: bool) -> list[Tensor]:
    """The second machine has a wrong learning rate. Its script must find it unchanged after each step."""
    model = make_model()
    rate = 0.3 if machine.rank == 1 else 0.01
    optimizer = Adam(model.parameters(), lr=torch.tensor(rate) if as_tensor else rate)
    for x, y in batches(machine):
        optimizer.zero_grad()
        torch.autograd.backward(mse_loss(model(x), y))
        optimizer.step()
        assert float(optimizer.param_groups[0]["lr"]) == pytest.approx(rate)
    return [*model.parameters()]


@pytest.mark.parametrize("as_tensor", [False, True])
def test_the_same_settings_apply_to_a_step_on_all_machines(share: Share, as_tensor: bool) -> None:
    check(share, partial(train_with_other_rate, as_tensor=as_tensor))


def train_normalized(machine: Machine, *, rate: float) -> list[Tensor]:
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8, affine=False), nn.Linear(8, 1), nn.BatchNorm1d(1))
    constant = torch.tensor([1 / 3, -torch.inf])
    model.register_buffer("constant", constant.clone())
    optimizer = SGD(model.parameters(), lr=rate)
    for x, y in batches(machine):
        optimizer.zero_grad()
        torch.autograd.backward(mse_loss(model(x), y))
        optimizer.step()
    assert torch.equal(model.get_buffer("constant"), constant)
    return [model.get_buffer("1.running_mean"), *(model.buffers() if rate else [])]


def test_buffers_become_the_mean_of_all_machines(share: Share) -> None:
    check(share, partial(train_normalized, rate=0.0))
    first, second = share(partial(train_normalized, rate=0.1))
    # A machine keeps its own value if the mean differs only by rounding.
    assert first.values == [pytest.approx(each, rel=2 * ROUNDING) for each in second.values]


def train_other_type(machine: Machine, *, dtype: torch.dtype) -> list[Tensor]:
    """The script changes torch's defaults after it has made its model. Nothing may be created with these defaults."""
    model = (nn.Linear(4, 1) if dtype.is_complex else make_model()).to(dtype)
    optimizer = SGD(model.parameters(), lr=0.1, momentum=0.9)
    data = [(x.to(dtype), y.to(dtype)) for x, y in batches(machine)]
    torch.set_default_dtype(torch.float64)
    torch.set_default_device("meta")
    try:
        for x, y in data:
            optimizer.zero_grad()
            torch.autograd.backward((model(x) - y).abs().square().mean())
            optimizer.step()
    finally:
        torch.set_default_dtype(torch.float32)
        torch.set_default_device(None)
    return [torch.view_as_real(p.detach()) if p.is_complex() else p for p in model.parameters()]


@pytest.mark.filterwarnings("ignore:Complex modules")
@pytest.mark.parametrize(
    ("dtype", "tolerance"),
    [
        (torch.float32, 1e-5),
        (torch.float64, 1e-6),
        (torch.complex64, 1e-5),
        (torch.bfloat16, 0.03),
        (torch.float16, 0.005),
    ],
    ids=str,
)
def test_types_of_parameters(share: Share, dtype: torch.dtype, tolerance: float) -> None:
    check(share, partial(train_other_type, dtype=dtype), tolerance)


def train_changing_model(machine: Machine) -> list[Tensor]:
    """Freeze a layer, release it, load earlier weights, move the memory of the gradients, and train a second model."""
    results: list[Tensor] = []
    for _ in range(2):
        model = make_model()
        saved = copy.deepcopy(model.state_dict())
        optimizer = AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
        for number, (x, y) in enumerate(batches(machine)):
            model.get_submodule("0").requires_grad_(number not in (1, 2))
            if number == 3:
                model.share_memory()
            if number == 4:
                model.load_state_dict(saved)
                with torch.no_grad():
                    model.get_parameter("0.weight").mul_(0.5)
            optimizer.zero_grad(set_to_none=number % 2 == 0)
            torch.autograd.backward(mse_loss(model(x), y))
            optimizer.step()
        results += copy.deepcopy(model).parameters()
    return results


def test_a_script_that_changes_its_model(share: Share) -> None:
    assert check(share, train_changing_model).num_sums == 2 * STEPS


def keep_gradients(machine: Machine) -> list[Tensor]:
    """Every second step does not use the scale, so it has no gradient then."""
    model, scale = make_model(), nn.Parameter(torch.ones(1))
    parameters = [*model.parameters(), scale]
    optimizer = SGD(parameters, lr=0.1)
    kept = []
    for number, (x, y) in enumerate(batches(machine)):
        optimizer.zero_grad()
        torch.autograd.backward(mse_loss(model(x) * scale if number % 2 == 0 else model(x), y))
        optimizer.step()
        kept += [parameter.grad for parameter in parameters]
    return [gradient for gradient in kept if gradient is not None]


def test_old_gradients_that_the_script_keeps_do_not_change(share: Share) -> None:
    check(share, keep_gradients)


def train_compiled(machine: Machine) -> list[Tensor]:
    model = make_model()
    optimizer = Adam(model.parameters(), lr=0.01)
    compiled = torch.compile(model, backend="eager")
    step = torch.compile(optimizer.step, backend="eager")
    for x, y in batches(machine):
        optimizer.zero_grad()
        torch.autograd.backward(mse_loss(compiled(x), y))
        clip_grad_norm_(model.parameters(), 0.5)
        step()
    return [*model.parameters()]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.slow
def test_compiled_models_and_steps(share: Share) -> None:
    result = check(share, train_compiled)
    assert result.num_sums == result.num_steps == STEPS


def train_during_backward(machine: Machine) -> list[Tensor]:
    """Each parameter has an optimizer, which makes its step during the backward pass, as with GaLore for each layer."""
    model = make_model()
    optimizers = {parameter: AdamW([parameter], lr=0.01) for parameter in model.parameters()}

    def step(parameter: Tensor) -> None:
        optimizers[parameter].step()  # type: ignore[index]
        optimizers[parameter].zero_grad()  # type: ignore[index]

    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(step)  # type: ignore[no-untyped-call]
    for x, y in batches(machine):
        torch.autograd.backward(mse_loss(model(x), y))
    return [*model.parameters()]


def test_steps_during_the_backward_pass(share: Share) -> None:
    assert check(share, train_during_backward).num_sums == 4 * STEPS
