"""Tests the inferred reduction of losses whose true reduction is known, under changing shard sizes."""

import ast
import json
import random
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from grapevine.scripts.runtime.step_gradients.losses import AMBIGUOUS, Losses
from tests.scripts.loader.commands import PATIENT
from tests.scripts.machines import Start

BATCH = 8
#: The arguments are the per-sample losses and the step number.
Loss = Callable[[Tensor, int], Any]
#: The sizes of the micro-batches in each step.
Steps = list[list[int]]

CLEAR: dict[str, tuple[Loss, str]] = {
    "constant weight": (lambda x, step: x.mean() * 4, "mean"),
    "late schedule": (lambda x, step: x.mean() * max(step, 3), "mean"),
    "inverse size": (lambda x, step: x.sum() * (0.5 / len(x)), "mean"),
    "alternating losses": (lambda x, step: x.mean() * 3 if step % 2 else x.sum() * (1 / len(x)), "mean"),
    "mixup": (lambda x, step: x.mean() * 0.9**step + x.mean() * (1 - 0.9**step), "mean"),
    "late inner term": (lambda x, step: (x.mean() + (x.mean() / 2 if step > 3 else 0)) * len(x), "sum"),
    "late outer term": (lambda x, step: x.mean() * len(x) + (x.mean() * len(x) if step > 3 else 0), "sum"),
    "loop over samples": (lambda x, step: sum(each[None].sum() for each in x) * (1 / len(x)), "mean"),
    "annealed mean": (lambda x, step: x.mean() + step * x.mean(), "mean"),
    "annealed sum": (lambda x, step: x.sum() + step * x.sum(), "sum"),
    "constant divisor": (lambda x, step: x.sum() / 4, "sum"),
    "times the size": (lambda x, step: x.mean() * len(x), "sum"),
    "changing terms times the size": (lambda x, step: sum(x.mean() * 0.5 for _ in range(1 + step % 5)) * len(x), "sum"),
}
SCHEDULED: dict[str, tuple[Loss, str]] = {
    "mean": (lambda x, step: x.mean() * (step + 1), "mean"),
    "sum": (lambda x, step: x.sum() * (step + 1), "sum"),
    "inverse size and a late schedule": (lambda x, step: x.sum() * (max(step, 3) / len(x)), "mean"),
    "alternating tasks": (lambda x, step: x.mean() * (1, 1, 0.5)[step % 3], "mean"),
    "sum from zero": (lambda x, step: x.sum() * step, "sum"),
    "beside the inverse size": (lambda x, step: x.sum() * (1 / len(x)) * step, "mean"),
}
HIDDEN: dict[str, tuple[Loss, str]] = {
    "schedule over the size": (lambda x, step: x.sum() * (step / len(x)), "mean"),
    "schedule times the size": (lambda x, step: x.mean() * (step * len(x)), "sum"),
    "fraction of the batch": (lambda x, step: x.mean() * (len(x) / 64), "sum"),
}


def random_steps() -> Iterator[Steps]:
    """Yield runs that begin with two unsharded steps, with and without gradient accumulation."""
    generator = random.Random(0)
    for accumulation in (1, 1, 2, 3) * 5:
        sharded = [[generator.randrange(1, BATCH) for _ in range(accumulation)] for _ in range(8)]
        yield [[BATCH] * accumulation] * 2 + sharded
    for accumulation in (1, 2):  # these sizes follow the step number, or its inverse
        for sizes in ((8, 8, 3, 4, 5, 6, 7), (8, 8, 4, 3, 2), (8, 8, 4, 2, 4)):
            yield [[size] * accumulation for size in sizes]


def train(loss: Loss, steps: Steps, reduction: str | None = None) -> tuple[set[str], list[str]]:
    """Return the reductions that the sharded steps have used, and the warnings."""
    used: set[str] = set()
    warnings: list[str] = []
    losses = Losses(warnings.append)
    losses.declared_reduction = reduction
    with losses.observed():
        for step, sizes in enumerate(steps):
            for size in sizes:
                loss(torch.ones(size, requires_grad=True).square(), step).backward()
            samples, whole = sum(sizes), BATCH * len(sizes)
            _, weighting = losses.take(samples, whole)
            if samples < whole:
                assert weighting.density == pytest.approx(1)
                used.add({1: "mean", whole / samples: "sum"}[weighting.factor])
    return used, warnings


@pytest.mark.parametrize("name", CLEAR)
@pytest.mark.slow
def test_a_clear_reduction_is_inferred_without_a_warning(name: str) -> None:
    loss, reduction = CLEAR[name]
    for steps in random_steps():
        assert train(loss, steps) == ({reduction}, []), steps


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEDULED)
def test_a_scheduled_weight_is_not_mistaken_for_the_shard_size(name: str) -> None:
    loss, reduction = SCHEDULED[name]
    for steps in random_steps():
        assert train(loss, steps) == ({reduction}, [AMBIGUOUS.format(reduction)]), steps


@pytest.mark.slow
@pytest.mark.parametrize("name", HIDDEN)
def test_a_hidden_reduction_is_reported_and_can_be_declared(name: str) -> None:
    loss, reduction = HIDDEN[name]
    for steps in random_steps():
        (guess,), warnings = train(loss, steps)
        assert warnings == [AMBIGUOUS.format(guess)], steps
        assert train(loss, steps, reduction) == ({reduction}, []), steps


@pytest.mark.parametrize("accumulation", [1, 2])
def test_a_weight_can_equal_the_shard_size_several_times(accumulation: int) -> None:
    steps = [[size] * accumulation for size in (8, 8, 8, 4, 4, 4, 7, 8, 4)]  # three sizes equal their weight
    assert train(lambda x, step: x.mean() * (step + 1), steps)[0] == {"mean"}
    assert train(lambda x, step: x.mean() * len(x), steps) == ({"sum"}, [])


def test_a_mean_times_the_batch_size_is_a_sum_with_unequal_micro_batches() -> None:
    assert train(lambda x, step: x.mean() * len(x), [[8, 8], [8, 5], [5, 8], [4, 3]]) == ({"sum"}, [])


def test_a_late_weight_does_not_inherit_the_power_of_a_divisor() -> None:
    steps = [[8], [8], [4], [4], [4]]
    assert train(lambda x, step: x.sum() / len(x) if step < 3 else x.mean() * 4, steps)[0] == {"mean"}


def test_a_loss_that_never_had_a_full_batch_is_reported() -> None:
    assert train(lambda x, step: x.sum() * (1 / len(x)), [[4], [4]])[1] == [AMBIGUOUS.format("sum")]
    assert train(lambda x, step: x.sum() * (3 / len(x)), [[4], [4], [5]])[1] == [AMBIGUOUS.format("mean")]


def test_a_declared_sum_applies_to_a_loss_that_is_not_examined() -> None:
    assert train(lambda x, step: x.cumsum(0)[-1], [[4]], "sum") == ({"sum"}, [])


#: Its loss is a sum that looks like a mean. All samples are equal, so that the result does not depend on which ones a step gets.
SCRIPT = """
import torch

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
seen = []
for step, x in enumerate(torch.utils.data.DataLoader(torch.ones(320, 1), batch_size=8), 1):
    optimizer.zero_grad()
    (model(x).mean() * (step * len(x))).backward()
    optimizer.step()
    seen.append(len(x))
print("result", [min(seen), model.weight.item()])
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "options",
    [pytest.param("--split loader", marks=pytest.mark.smoke), "--algorithm ring-all-reduce --closing barrier"],
)
def test_the_option_gives_the_result_of_full_batches(machine: Start, tmp_path: Path, options: str) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    words = "run", "--local", "2", "--min-peers", "2", *options.split(), "--loss-reduction", "sum", "train.py"
    output = machine(PATIENT, *words).finish()
    smallest_shard, weight = json.loads(re.findall(r"^result (.*)", output, re.MULTILINE)[0])
    assert smallest_shard < 8, output
    assert weight == pytest.approx(-8 * sum(range(41)), rel=1e-5), output
    assert "--loss-reduction" not in output


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "options",
    [
        "--algorithm dpsgd --split loader",
        pytest.param("--local-steps 2 --loss-reduction sum", marks=pytest.mark.nightly),
    ],
)
def test_a_local_step_scales_a_sum_to_the_full_batch(machine: Start, tmp_path: Path, options: str) -> None:
    script = SCRIPT if "sum" in options else SCRIPT.replace(".mean() * (step * len(x))", ".sum() * 40")
    script = script.replace("append(len(x))", "append((len(x), model.weight.grad.item() / FACTOR))")
    (tmp_path / "train.py").write_text(
        script.replace("FACTOR", "step" if "sum" in options else "40") + "print('steps', seen)"
    )
    words = "run", "--local", "2", "--min-peers", "2", "--closing", "barrier", *options.split(), "train.py"
    output = machine(PATIENT, *words).finish()
    steps = ast.literal_eval(re.findall(r"^steps (.*)", output, re.MULTILINE)[0])
    assert any(size < 8 and gradient == pytest.approx(8) for size, gradient in steps), output
    assert "--loss-reduction" not in output
