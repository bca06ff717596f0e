"""Two processes that share each batch must train the same model as one process with whole batches, up to rounding."""

from __future__ import annotations

import copy
import io
import multiprocessing
import threading
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.nn.utils import clip_grad_norm_  # imported before any hook exists, as many libraries do
from torch.optim import LBFGS, SGD, Adam, AdamW, Optimizer, SparseAdam
from torch.optim import lr_scheduler as schedulers
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

from grapevine.script.optimizer_state import StateError
from grapevine.script.split.agreement import MAX_DIFFERENT, NUM_MARKS, Agreement
from grapevine.script.split.gradients import Gradients
from grapevine.script.split.losses import COMPARING, MIXED
from grapevine.script.split.shared_loop import MAX_LATE
from grapevine.sharing.contribution import Contribution, Sum

STEPS = 6
BATCH = 8
#: The first process computes 5 of the 8 samples in each batch.
FIRST_PART = 5


class GlooAdder:
    """Adds up gradients with torch.distributed, and records each contribution."""

    def __init__(self) -> None:
        self.contributions: list[Contribution] = []

    def allocate(self, num_elements: int) -> Tensor:
        return torch.zeros(num_elements, dtype=torch.float32, device="cpu")

    def add_up(self, vector: Tensor, contribution: Contribution) -> Sum:
        self.contributions.append(contribution)
        with torch.device("cpu"):
            everyone: list[Any] = [None] * dist.get_world_size()
            dist.all_gather_object(everyone, contribution)
            assert len({each.kind for each in everyone}) == 1, everyone
            weights = [each.weight if each.is_finite else 0.0 for each in everyone]
            vector.mul_(weights[dist.get_rank()] / (sum(weights) or 1.0))
            dist.all_reduce(vector)
        present = 0
        for each in everyone:
            present |= each.present
        return Sum(sum(weights), present, all(each.is_finite for each in everyone), everyone[0].settings)


class LocalAdder:
    """Belongs to a cluster of one machine."""

    def __init__(self) -> None:
        self.num_sums = 0

    def allocate(self, num_elements: int) -> Tensor:
        return torch.zeros(num_elements, dtype=torch.float32, device="cpu")

    def add_up(self, vector: Tensor, contribution: Contribution) -> Sum:
        self.num_sums += 1
        return Sum(contribution.weight, contribution.present, contribution.is_finite, contribution.settings)


class Machine:
    """One of the machines that share each batch, or the only one. rank: None if there is only one."""

    def __init__(self, rank: int | None) -> None:
        self.rank = rank
        self.adder = GlooAdder()
        self.num_steps = 0
        self._samples = self._last = 0
        self.warnings: list[str] = []
        self.gradients = Gradients(self.adder, self._weight, self.warnings.append)
        self.gradients.on_step = self._count_step

    def _count_step(self, _: Optimizer) -> None:
        self.num_steps += 1

    def _weight(self) -> float:
        self._last, self._samples = self._samples or self._last, 0
        return self._last

    def part(self, batch: Tensor, *, is_whole: bool = False) -> Tensor:
        """Return this machine's part of a batch."""
        if self.rank is None:
            return batch
        own = batch if is_whole else batch[:FIRST_PART] if self.rank == 0 else batch[FIRST_PART:]
        self._samples += len(own)
        return own

    @property
    def num_sums(self) -> int:
        return len(self.adder.contributions)


Scenario = Callable[[Machine], list[Tensor]]


class Result(NamedTuple):
    values: list[list[float]]
    num_sums: int
    num_steps: int


def run(scenario: Scenario, rank: int | None) -> Result:
    torch.manual_seed(0)
    machine = Machine(rank)
    if rank is None:
        values = scenario(machine)
    else:
        with machine.gradients.active():
            values = scenario(machine)
    return Result([value.detach().double().flatten().tolist() for value in values], machine.num_sums, machine.num_steps)


def serve(rank: int, store: Path, connection: Connection) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    while True:
        scenario = connection.recv()
        try:
            connection.send(run(scenario, rank))
        except BaseException:
            connection.send(traceback.format_exc())


Share = Callable[[Scenario], list[Result]]


@pytest.fixture(scope="module")
def share(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Share]:
    """Run a scenario in two processes, and return their results."""
    context = multiprocessing.get_context("spawn")
    store = tmp_path_factory.mktemp("gloo") / "store"
    pipes = [context.Pipe() for _ in range(2)]
    processes = [context.Process(target=serve, args=(rank, store, pipes[rank][1]), daemon=True) for rank in range(2)]
    for process in processes:
        process.start()

    def run_shared(scenario: Scenario) -> list[Result]:
        for ours, _ in pipes:
            ours.send(scenario)
        results = []
        for ours, _ in pipes:
            assert ours.poll(60), "a process hangs"
            results.append(ours.recv())
        assert all(isinstance(result, Result) for result in results), "\n".join(map(str, results))
        return results

    yield run_shared
    for process in processes:  # a regular exit of torch takes seconds
        process.kill()
        process.join()


def check(share: Share, scenario: Scenario, tolerance: float = 1e-5) -> Result:
    """Check that the machines reach the same result as one machine with whole batches. Return the result of the first machine."""
    alone = run(scenario, None)
    first, second = share(scenario)
    assert first.values == second.values, "the machines differ"
    for own, expected in zip(first.values, alone.values, strict=True):
        torch.testing.assert_close(torch.tensor(own), torch.tensor(expected), rtol=tolerance, atol=tolerance)
    assert first.num_sums == second.num_sums > 0
    return first


def make_model() -> nn.Sequential:
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))


def batches(machine: Machine, num: int = STEPS, num_whole: int = 0) -> Iterator[tuple[Tensor, Tensor]]:
    generator = torch.Generator().manual_seed(1)
    for number in range(num):
        x = torch.randn(BATCH, 4, generator=generator)
        x = machine.part(x, is_whole=number < num_whole)
        yield x, x.sum(1, keepdim=True).sin()


def train(machine: Machine, make_optimizer: Callable[..., Optimizer], **options: Any) -> list[Tensor]:
    model = make_model()
    optimizer = make_optimizer(model.parameters(), **options)
    for x, y in batches(machine):
        optimizer.zero_grad()
        torch.autograd.backward(mse_loss(model(x), y))
        optimizer.step()
    return [*model.parameters()]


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


def classes(targets: Tensor) -> Tensor:
    return (targets[:, 0] > 0).long()


def tokens(outputs: Tensor, targets: Tensor, **options: Any) -> Tensor:
    """Return the loss of sequences of four tokens, some of which are padding."""
    labels = torch.where(is_token(targets), (targets > 0).long(), -100)
    scores = torch.cat([outputs, -outputs], 1)[:, :, None] * torch.arange(1.0, 5.0)
    return cross_entropy(scores, labels, **options)


def is_token(targets: Tensor) -> Tensor:
    return targets.abs() > torch.tensor([0.0, 0.4, 0.7, 0.9])


def similarities(outputs: Tensor, targets: Tensor) -> Tensor:
    return cross_entropy(outputs @ targets.T, torch.arange(len(outputs)))


#: The arguments are the outputs, the targets, and the weights of a layer.
LOSSES: dict[str, Callable[[Tensor, Tensor, Tensor], Tensor]] = {
    "mean": lambda o, t, w: mse_loss(o, t),
    "sum": lambda o, t, w: mse_loss(o, t, reduction="sum"),
    "own sum": lambda o, t, w: 0.5 * (o - t).square().sum() - 0.1 * torch.sum(o),
    "sum of means": lambda o, t, w: (o - t).square().mean(1).sum(),
    "sum by a constant": lambda o, t, w: (o - t).square().sum() / BATCH,
    "own mean": lambda o, t, w: (o - t).square().sum() / len(o),
    "mean by a factor": lambda o, t, w: 1 / (2 * len(o)) * (o - t).square().sum(),
    "mean by weights": lambda o, t, w: ((o - t).square() * torch.full_like(t, 1 / len(t))).sum(),
    "mean over the second dimension": lambda o, t, w: (o - t).T.square().sum(0).mean(),
    "loop": lambda o, t, w: torch.stack([(a - b).square().sum() for a, b in zip(o, t, strict=True)]).mean(),
    "tasks": lambda o, t, w: (torch.stack([mse_loss(o, t), o.mean()]) * torch.tensor([1.0, 0.1])).sum(),
    "penalty": lambda o, t, w: mse_loss(o, t) + 0.1 * w.square().sum() / 2,
    "class weights": lambda o, t, w: cross_entropy(torch.cat([o, -o], 1), classes(t), torch.tensor([1.0, 9.0])),
    "tokens": lambda o, t, w: tokens(o, t) + 0.1 * w.abs().sum(),
    "smoothed tokens": lambda o, t, w: tokens(o, t, label_smoothing=0.1),
    "tokens of Trainer": lambda o, t, w: tokens(o, t, reduction="sum") / is_token(t).sum(),
    "selection": lambda o, t, w: (o - t).square()[t > -0.5].mean(),
    "parts without tokens": lambda o, t, w: ((o - t).square() * (t > 0.4)).sum() / (t > 0.4).sum(),
}
INEXACT: dict[str, Callable[[Tensor, Tensor, Tensor], Tensor]] = {
    "mean and sum": lambda o, t, w: mse_loss(o, t) + o.square().sum(),
    "sum and penalty": lambda o, t, w: mse_loss(o, t, reduction="sum") + w.square().sum(),
    "contrastive": lambda o, t, w: similarities(o, t),
    "distances": lambda o, t, w: torch.cdist(o, t).min(1).values.mean(),
}


def train_and_print(machine: Machine, name: str) -> list[Tensor]:
    """Return which warnings have appeared, the losses that the script sees after each step, and the model."""
    model = make_model()
    optimizer = SGD(model.parameters(), lr=0.01)
    machine.gradients.num_whole = lambda: BATCH
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    losses = []
    for x, y in batches(machine, num_whole=2):
        optimizer.zero_grad()
        loss = (LOSSES | INEXACT)[name](model(x), y, next(model.parameters()))
        scaler.scale(loss).backward()  # type: ignore[no-untyped-call]
        scaler.step(optimizer)
        scaler.update()
        losses.append(loss.item())
    warnings = [machine.warnings.count(sentence) for sentence in (MIXED, COMPARING)]
    return [torch.tensor(warnings), torch.tensor(losses), *model.parameters()]


@pytest.mark.parametrize("name", LOSSES)
def test_gradient_and_loss_are_those_of_the_whole_batch(share: Share, name: str) -> None:
    check(share, partial(train_and_print, name=name))


def train_two_losses(machine: Machine) -> list[Tensor]:
    return [*train_and_print(machine, "own mean"), *train_and_print(machine, "sum")]


def test_a_sum_is_no_mean_because_an_earlier_model_had_one(share: Share) -> None:
    check(share, train_two_losses)


@pytest.mark.parametrize("name", INEXACT)
def test_a_loss_that_needs_whole_batches_is_reported_once(share: Share, name: str) -> None:
    for result in share(partial(train_and_print, name=name)):
        assert result.values[0] == ([1, 0] if "sum" in name else [0, 1])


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
        total = sum(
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
    assert first.values == second.values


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


def train_with_accelerate(machine: Machine) -> list[Tensor]:
    Accelerator = pytest.importorskip("accelerate").Accelerator

    model = make_model()
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    optimizer = AdamW(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
    model, optimizer, schedule = accelerator.prepare(model, optimizer, schedule)
    for x, y in batches(machine):
        with accelerator.accumulate(model):
            accelerator.backward(mse_loss(model(x), y))
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
    return [*model.parameters()]


def test_accelerate(share: Share) -> None:
    result = check(share, train_with_accelerate)
    assert result.num_sums == result.num_steps == STEPS // 2


def train_with_adafactor(machine: Machine) -> list[Tensor]:
    Adafactor = pytest.importorskip("transformers").Adafactor

    return train(machine, Adafactor, lr=None)


@pytest.mark.slow
def test_an_optimizer_without_a_learning_rate(share: Share) -> None:
    check(share, train_with_adafactor)


def train_with_lightning(machine: Machine) -> list[Tensor]:
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):  # type: ignore[misc,name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.model = make_model()

        def training_step(self, batch: tuple[Tensor, Tensor]) -> Tensor:
            return mse_loss(self.model(batch[0]), batch[1])

        def configure_optimizers(self) -> Optimizer:
            return Adam(self.parameters(), lr=0.01)

    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=1,
        accumulate_grad_batches=2,
        gradient_clip_val=0.5,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = Module()
    trainer.fit(module, DataLoader([*batches(machine)], batch_size=None))  # type: ignore[arg-type]
    return [*module.parameters()]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.slow
def test_lightning(share: Share) -> None:
    result = check(share, train_with_lightning)
    assert result.num_sums == result.num_steps == STEPS // 2


class Training:
    """A training in a cluster of one machine, whose state another one can copy."""

    def __init__(self, make_optimizer: Callable[..., Optimizer], width: int = 8) -> None:
        self.gradients = Gradients(LocalAdder(), lambda: 1.0)
        with self.gradients.active():
            self.model = nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.Tanh(), nn.Linear(width, 1))
            self.optimizer = make_optimizer(self.model.parameters())
            self.scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)

    def step(self, seed: int) -> None:
        x = torch.randn(BATCH, 4, generator=torch.Generator().manual_seed(seed))

        def closure() -> Tensor:
            self.optimizer.zero_grad()
            loss: Tensor = self.model(x).square().mean()
            torch.autograd.backward(loss if isinstance(self.optimizer, LBFGS) else self.scaler.scale(loss))
            return loss

        with self.gradients.active():
            if isinstance(self.optimizer, LBFGS):
                self.optimizer.step(closure)  # type: ignore[no-untyped-call]
            else:
                closure()
                self.scaler.step(self.optimizer)
                self.scaler.update()


@pytest.mark.parametrize("num_steps", [0, 1], ids=["fresh", "used"])
@pytest.mark.parametrize(
    "optimizer",
    [
        partial(SGD, lr=0.1, momentum=0.9),
        partial(Adam, lr=0.01),
        partial(AdamW, lr=0.01, fused=True),
        partial(AdamW, lr=torch.tensor(0.01)),
        partial(LBFGS, lr=0.1, max_iter=2),
    ],
    ids=["momentum", "adam", "fused", "tensor", "lbfgs"],
)
def test_a_machine_that_joins_late_continues_in_the_same_way(
    optimizer: Callable[..., Optimizer], num_steps: int
) -> None:
    member, joining = Training(optimizer), Training(optimizer)
    for seed in range(5):
        member.step(seed)
    for seed in range(num_steps):
        joining.step(seed)
    member.optimizer.param_groups[0]["lr"] *= 0.5
    parameters = [*joining.model.parameters()]
    joining.gradients.restore(copy.deepcopy(member.gradients.state()))
    for seed in range(5, 8):
        member.step(seed)
        joining.step(seed)
    assert all(new is old for new, old in zip(joining.model.parameters(), parameters, strict=True))
    for name, value in member.model.state_dict().items():
        torch.testing.assert_close(joining.model.state_dict()[name], value, rtol=0, atol=0)
    assert joining.scaler.get_scale() == member.scaler.get_scale()


def test_a_machine_that_joins_late_copies_the_mean_of_earlier_weights() -> None:
    def train(num_steps: int) -> tuple[Training, AveragedModel]:
        training = Training(partial(SGD, lr=0.1))
        mean = AveragedModel(training.model, use_buffers=True)
        for seed in range(num_steps):
            training.step(seed)
            mean.update_parameters(training.model)
        return training, mean

    member, mean = train(5)
    member.gradients.is_whole_process = True
    expected = copy.deepcopy(mean.state_dict())
    state = copy.deepcopy(member.gradients.state())
    del member, mean
    joining, mean = train(2)
    joining.gradients.restore(state)
    for name, value in mean.state_dict().items():
        torch.testing.assert_close(value, expected[name], rtol=0, atol=0)


SCHEDULERS: dict[str, Callable[[Optimizer], schedulers.LRScheduler]] = {
    "function": lambda optimizer: schedulers.LambdaLR(optimizer, lambda step: 1 / (1 + step)),
    "one cycle": lambda optimizer: schedulers.OneCycleLR(optimizer, 0.1, 30),
    "phases": lambda optimizer: schedulers.SequentialLR(
        optimizer, [schedulers.LinearLR(optimizer, 0.1, 1, 4), schedulers.LinearLR(optimizer, 1, 0.1, 20)], [4]
    ),
}


@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_machine_that_has_missed_steps_continues_the_schedule_of_the_others(name: str) -> None:
    member, joining = Training(SGD), Training(SGD)
    first, second = SCHEDULERS[name](member.optimizer), SCHEDULERS[name](joining.optimizer)

    def train(training: Training, scheduler: schedulers.LRScheduler, num_steps: int) -> list[float]:
        rates = []
        for seed in range(num_steps):
            training.step(seed)
            scheduler.step()
            rates.append(training.optimizer.param_groups[0]["lr"])
        return rates

    train(member, first, 7)
    train(joining, second, 2)
    joining.gradients.restore(copy.deepcopy(member.gradients.state()))
    assert train(joining, second, 23) == train(member, first, 23)
    joining.gradients.restore(copy.deepcopy(member.gradients.state()))
    train(joining, second, MAX_LATE + 1)  # a loop that gets the final state still completes its step


def test_a_state_that_does_not_fit_changes_nothing() -> None:
    member, joining = Training(SGD), Training(SGD, width=9)
    before = copy.deepcopy(joining.model.state_dict())
    with pytest.raises(StateError, match=r"parameter 0 has the shape \[9, 4\] here, and \[8, 4\] on the other machine"):
        joining.gradients.restore(member.gradients.state())
    for name, value in before.items():
        assert torch.equal(joining.model.state_dict()[name], value)


def test_an_optimizer_that_cannot_share_its_gradients_is_reported_when_it_is_created() -> None:
    adder = LocalAdder()
    gradients = Gradients(adder, lambda: 1.0)
    sentences: list[str] = []
    gradients.on_refusal = sentences.append
    with gradients.active():
        model = nn.Linear(4, 1, dtype=torch.float64)
        optimizer = LBFGS(model.parameters())
        assert len(sentences) == 1
        assert "float64" in sentences[0]

        def closure() -> Tensor:
            optimizer.zero_grad()
            loss: Tensor = model(torch.ones(1, 4, dtype=torch.float64)).square().sum()
            torch.autograd.backward(loss)
            return loss

        optimizer.step(closure)  # type: ignore[no-untyped-call]
    assert adder.num_sums == 0
    assert closure() < 1e-6


def train_differently(machine: Machine, difference: str) -> list[Tensor]:
    """Return how many warnings the machine has printed: whether one names the data, and whether one names the weights."""
    warnings: list[str] = []
    batch = 0.3 if difference == "data" and machine.rank == 0 else 0.7
    machine.gradients.agreement = Agreement(lambda: batch, warnings.append)
    model = make_model()
    if difference == "weights" and machine.rank == 0:
        model.load_state_dict({name: value * 2 for name, value in model.state_dict().items()})
    optimizer = SGD(model.parameters(), lr=0.1)
    for x, y in batches(machine):
        optimizer.zero_grad()
        torch.autograd.backward(mse_loss(model(x), y))
        optimizer.step()
    return [torch.tensor([sum(word in warning for warning in warnings) for word in ("read their data", "weights")])]


@pytest.mark.parametrize(("difference", "warnings"), [("", [0, 0]), ("data", [1, 0]), ("weights", [0, 1])])
def test_machines_notice_if_they_differ(share: Share, difference: str, warnings: list[int]) -> None:
    assert [result.values for result in share(partial(train_differently, difference=difference))] == [[warnings]] * 2


def test_each_warning_is_printed_once() -> None:
    warnings: list[str] = []
    agreement = Agreement(lambda: 0.5, warnings.append)
    for mean in (0.7, 0.5, 0.7):
        for _ in range(MAX_DIFFERENT + 1):
            marks = torch.zeros(NUM_MARKS)
            agreement.write(marks, [torch.zeros(1)])
            marks[0] = mean
            agreement.compare(marks)
    assert len(warnings) == 1


class Projection:
    """A part of an optimizer's state, like that of GaLore."""

    def __init__(self) -> None:
        self.matrix: Tensor | None = None
        self.dtype, self.shape = torch.float32, torch.Size([0])


class Projected(SGD):
    """Makes smaller and smaller steps. Their size is in an object."""

    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            for parameter in group["params"]:
                projection = self.state[parameter].setdefault("projection", Projection())
                projection.matrix = torch.ones(2) if projection.matrix is None else projection.matrix * 0.5
                projection.shape = parameter.shape
                with torch.no_grad():
                    parameter.sub_(parameter.grad, alpha=0.1 * projection.matrix[0].item())


class Unknown(SGD):
    """Has a state that can't be sent."""

    def step(self, closure: Any = None) -> Any:
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["lock"] = threading.Lock()


def test_the_objects_in_the_state_of_an_optimizer_are_copied() -> None:
    test_a_machine_that_joins_late_continues_in_the_same_way(lambda parameters: Projected(parameters, lr=0.1), 1)


class SkippingAdder(LocalAdder):
    """Lets the machine skip each step after the first one."""

    def add_up(self, vector: Tensor, contribution: Contribution) -> Sum:
        total = super().add_up(vector, contribution)
        return total if self.num_sums == 1 else Sum(0.0, 0, True, "")


def test_a_skipped_step_changes_neither_weights_nor_buffers() -> None:
    with Gradients(SkippingAdder(), lambda: 1.0).active():
        model = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3))
        optimizer = SGD(model.parameters(), lr=0.1)
        states = []
        for _ in range(2):
            torch.autograd.backward(model(torch.randn(8, 4)).square().sum())
            optimizer.step()
            states.append([tensor.clone() for tensor in model.state_dict().values() if tensor.is_floating_point()])
    assert all(torch.equal(first, second) for first, second in zip(*states, strict=True))


def test_an_unknown_state_of_an_optimizer_is_reported() -> None:
    training = Training(Unknown)
    training.step(0)
    with pytest.raises(
        StateError, match="the state of Unknown contains an object of the type lock, which other machin"
    ):
        training.gradients.state()


def test_nothing_remains_in_torch_after_the_end() -> None:
    functions = Optimizer.__init__, torch.amp.GradScaler.step, torch.amp.GradScaler.unscale_
    adder = LocalAdder()
    with Gradients(adder, lambda: 1.0).active():
        model = make_model()
        optimizer = SGD(model.parameters(), lr=0.1)
    assert functions == (Optimizer.__init__, torch.amp.GradScaler.step, torch.amp.GradScaler.unscale_)
    torch.autograd.backward(model(torch.ones(1, 4)).sum())
    clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    assert adder.num_sums == 0


class SlowAdder(LocalAdder):
    """Waits in each sum until another thread has evaluated the model."""

    def __init__(self) -> None:
        super().__init__()
        self.is_waiting, self.is_evaluated = threading.Event(), threading.Event()

    def add_up(self, vector: Tensor, contribution: Contribution) -> Sum:
        self.is_waiting.set()
        assert self.is_evaluated.wait(10), "the other thread hangs"
        return super().add_up(vector, contribution)


def test_another_thread_can_evaluate_and_save_the_model_during_a_sum() -> None:
    adder = SlowAdder()
    with Gradients(adder, lambda: 1.0).active():
        model = make_model()
        optimizer = Adam(model.parameters(), lr=0.01)

        def evaluate() -> None:
            assert adder.is_waiting.wait(10)
            with torch.no_grad():
                model(torch.ones(1, 4))
            torch.save([model, model.state_dict(), optimizer.state_dict()], io.BytesIO())
            adder.is_evaluated.set()

        thread = threading.Thread(target=evaluate)
        thread.start()
        torch.autograd.backward(model(torch.ones(1, 4)).sum())
        optimizer.step()
        thread.join()
    assert adder.num_sums == 1


def two_models(adder: LocalAdder) -> tuple[Gradients, list[nn.Linear], list[Optimizer]]:
    gradients, models = Gradients(adder, lambda: 1.0), [nn.Linear(2, 2), nn.Linear(2, 1)]
    return gradients, models, [torch.optim.SGD(model.parameters(), lr=0.1) for model in models]


def test_a_state_that_arrives_in_the_second_of_two_sums_gets_no_step_of_the_first_optimizer() -> None:
    class Restoring(LocalAdder):
        def add_up(self, vector: Tensor, contribution: Contribution) -> Sum:
            if not self.num_sums:
                return super().add_up(vector, contribution)
            gradients.restore(member.state())
            return Sum(0.0, 0, True, "")

    member, wanted, its_optimizers = two_models(LocalAdder())
    gradients, models, optimizers = two_models(Restoring())
    for own, other in zip(optimizers, its_optimizers, strict=True):
        gradients.register(own)
        member.register(other)
    with gradients.active():
        models[1](models[0](torch.ones(2))).sum().backward()
        nn.utils.clip_grad_norm_([*models[0].parameters(), *models[1].parameters()], 1.0)
        for optimizer in optimizers:
            optimizer.step()
    torch.testing.assert_close([each.state_dict() for each in models], [each.state_dict() for each in wanted])


def test_a_state_freezes_what_the_others_do_not_train_but_not_what_a_gan_freezes_for_a_moment() -> None:
    member, (generator, critic), its_optimizers = two_models(LocalAdder())
    gradients, models, optimizers = two_models(LocalAdder())
    generator.bias.requires_grad_(False)
    for own, other in zip(optimizers, its_optimizers, strict=True):
        gradients.register(own)
        member.register(other)
    with member.active():
        for optimizer in reversed(its_optimizers):
            critic(generator(torch.ones(2))).sum().backward()
            optimizer.step()
            critic.requires_grad_(False)
    gradients.restore(member.state())
    assert [each.requires_grad for model in models for each in model.parameters()] == [True, False, True, True]
