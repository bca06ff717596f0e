"""Tests gossip with what scripts do besides one loop with one optimizer."""

import os
import sys
from functools import partial
from pathlib import Path

import pytest
import torch

from grapevine.system.exit_codes import ExitCode
from tests.ports import free_address
from tests.scripts.gossip.runs import QUIET, check_same_model, printed, run_local
from tests.scripts.machines import Start

pytestmark = pytest.mark.processes
RARE = pytest.mark.scripts

BEGIN = """
import sys
import time
import zlib

import torch
from torch import nn
from torch.utils.data import DataLoader

torch.manual_seed(0)
x = torch.randn(320, 8)
loader = DataLoader(x, 16, shuffle=True)
model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 1))
model.register_buffer("mask", torch.full((2,), -torch.inf))

def train(*optimizers):
    for batch in loader:
        time.sleep(0.001 * len(batch))
        model.zero_grad()
        (model(batch) - batch.sum(1, keepdim=True)).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 10.0)
        for optimizer in optimizers:
            optimizer.step()

def show(name="weights"):
    print(name, zlib.crc32(repr([each.tolist() for each in model.parameters()]).encode()))
"""
END = """
show()
print("error", (model(x) - x.sum(1, keepdim=True)).square().mean().item() / 8)
"""


def run(machine: Start, folder: Path, lines: str, options: str = "--algorithm dpsgd") -> list[str]:
    (folder / "habit.py").write_text(BEGIN + lines + END)
    outputs = run_local(machine, folder, 2, options, script="habit.py")
    check_same_model(outputs)
    return outputs


def test_two_training_loops_with_other_optimizers(machine: Start, tmp_path: Path) -> None:
    lines = """
adam = torch.optim.Adam(model.parameters(), 0.001)
train(adam)
show("first")
train(*(torch.optim.SGD(layer.parameters(), 0.03) for layer in model))
"""
    one, other = run(machine, tmp_path, lines, "--algorithm dpsgd --closing barrier")
    assert printed("first", one) == printed("first", other) != printed("weights", one)
    assert "40 steps" in one


@RARE
def test_a_script_that_optimizes_its_samples_continues_alone(machine: Start, tmp_path: Path) -> None:
    lines = """
train(torch.optim.SGD(model.parameters(), 0.03))
sample = x[0].clone().requires_grad_()
model(sample).sum().backward()
torch.optim.SGD([sample], 0.1).step()
train(torch.optim.SGD(model.parameters(), 0.03))
"""
    (tmp_path / "habit.py").write_text(BEGIN + lines + END)
    for output in run_local(machine, tmp_path, 2, "--algorithm dpsgd", script="habit.py"):
        assert "that are not an nn.Parameter" in output
        assert printed("error", output) < 0.01


@pytest.mark.nightly
def test_a_compiled_model_and_loaders_with_workers(machine: Start, tmp_path: Path) -> None:
    lines = """
loader, model = DataLoader(x, 16, shuffle=True, num_workers=1), torch.compile(model, backend="eager")
train(torch.optim.SGD(model.parameters(), 0.03))
"""
    run(partial(machine, sys.executable, "-m", "grapevine"), tmp_path, lines)  # a forked machine can't start workers


def test_loops_of_programs_join_with_a_config_file_and_other_weights(machine: Start, tmp_path: Path) -> None:
    lines = """
import grapevine

torch.manual_seed(int(sys.argv[2]))
nn.init.normal_(model[0].weight, std=0.3)
optimizer = torch.optim.SGD(model.parameters(), 0.03)
with grapevine.join(model, optimizer, sys.argv[1], config="run.toml", budget=1.0, metrics_port=-1):
    show("first")
    train(optimizer)
    show("inside")
"""
    (tmp_path / "habit.py").write_text(BEGIN + lines + END)
    (tmp_path / "run.toml").write_text('algorithm = "matcha"\npeers = 2\n')
    address = free_address()
    one, other = outputs = [each.finish() for each in [machine("habit.py", address, seed) for seed in "12"]]
    check_same_model(outputs)
    assert printed("first", one) == printed("first", other)
    assert printed("inside", one) == printed("inside", other) == printed("weights", one)


@pytest.mark.nightly
def test_a_script_with_fewer_epochs_does_not_end_a_loop_that_waits_for_a_loss(machine: Start, tmp_path: Path) -> None:
    """Process 1 ends after one epoch."""
    lines = """
optimizer, epoch = torch.optim.SGD(model.parameters(), 0.0001), 0
while (model(x) - x.sum(1, keepdim=True)).square().mean() > 0.1 and not (epoch and sys.argv[1] == "site=1"):
    train(optimizer)
    if (epoch := epoch + 1) == 30:
        optimizer.param_groups[0]["lr"] = 0.03
"""
    (tmp_path / "habit.py").write_text(BEGIN + lines + END)
    output, _ = run_local(machine, tmp_path, 2, "--algorithm dpsgd", script="habit.py")
    assert "without the cluster" not in output
    assert printed("error", output) < 0.02


@pytest.mark.nightly
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
def test_a_straggler_trains_on_after_the_time_limit_of_a_faster_script(
    algorithm: str, machine: Start, tmp_path: Path
) -> None:
    lines = """
optimizer, is_slow = torch.optim.SGD(model.parameters(), 0.01), sys.argv[1] == "site=0"
for step in range(400 if is_slow else 40):
    time.sleep(1.0 if is_slow and 3 <= step < 15 else 0.01)
    optimizer.zero_grad()
    (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
"""
    (tmp_path / "habit.py").write_text(BEGIN + lines + END)
    slow, fast = run_local(machine, tmp_path, 2, f"--algorithm {algorithm}", script="habit.py")
    assert "so it trains again" in slow
    assert "different models" not in slow
    assert printed("error", slow) < printed("error", fast) / 2


@pytest.mark.parametrize(
    ("algorithm", "weights", "code", "message"),
    [
        (
            "dpsgd",
            "{name: each.clone() for name, each in model.named_parameters()}",
            ExitCode.INCOMPLETE,
            "instead of the cluster's mean: best.pt",
        ),
        ("dpsgd", "model.state_dict()", 0, "loaded the averaged model of an earlier step"),
        pytest.param(
            "ring-all-reduce", "model.state_dict()", 0, "replaced the averaged model", marks=pytest.mark.nightly
        ),
    ],
    ids=["replica", "mean", "ring"],
)
def test_the_model_of_one_site_must_not_replace_the_mean(
    algorithm: str, weights: str, code: int, message: str, machine: Start, tmp_path: Path
) -> None:
    lines = f"""
optimizer = torch.optim.SGD(model.parameters(), 0.03)
for epoch in range(2):
    torch.save({weights}, "best.pt")
    train(optimizer)
model.load_state_dict(torch.load("best.pt"), strict=False)
"""
    (tmp_path / "habit.py").write_text(BEGIN + lines)
    output = machine("run", *QUIET, "--local", "2", "--partition", "own", "--algorithm", algorithm, "habit.py").finish(
        code
    )
    assert message in output
    assert "its loop, the script received the averaged" not in output


def test_a_resumed_loop_repeats_no_part_of_a_step_and_must_reach_its_checkpoint(machine: Start, tmp_path: Path) -> None:
    """Each step of an optimizer adds 1 to its weight."""
    (tmp_path / "habit.py").write_text("""
import sys, torch, grapevine

model = torch.nn.ParameterList([torch.zeros(1), torch.zeros(1)])
optimizers = [torch.optim.SGD([each], 1.0) for each in model]
with grapevine.join(model, optimizers, sys.argv[1], algorithm="dpsgd", peers=2, min_peers=1, checkpoint="saved", metrics_port=-1):
    for step in range(int(sys.argv[2])):
        for weight, optimizer in zip(model, optimizers):
            optimizer.zero_grad()
            (-weight.sum()).backward()
            optimizer.step()
        if step == 1:
            for name in sys.argv[3:]:
                torch.save(model[0].item(), name)
print("weights", *(each.item() for each in model))
""")
    torch.save(-1.0, tmp_path / "unrelated.pt")
    os.utime(tmp_path / "unrelated.pt", (1e9, 1e9))
    assert "weights 6.0 6.0" in machine("habit.py", free_address(), "6", "own.pt").finish()
    assert "ClusterError: training did not resume" in machine("habit.py", free_address(), "3").finish(1)
    output = machine("habit.py", free_address(), "9", "own.pt", "unrelated.pt").finish()
    assert "weights 9.0 9.0" in output
    assert [torch.load(tmp_path / name) for name in ("own.pt", "unrelated.pt")] == [2.0, -1.0]
    assert "still the older file: unrelated.pt" in output


@pytest.mark.parametrize(
    "option",
    [
        "local_steps=4",
        pytest.param("algorithm='dpsgd'", marks=pytest.mark.nightly),
        pytest.param("algorithm='ring-all-reduce'", marks=pytest.mark.nightly),
    ],
)
def test_a_loop_that_does_not_reach_its_checkpoint_keeps_the_saved_optimizer(
    option: str, machine: Start, tmp_path: Path
) -> None:
    (tmp_path / "habit.py").write_text(f"""
import sys, torch, grapevine

optimizer = torch.optim.Adam((model := torch.nn.Linear(2, 1)).parameters())
with grapevine.join(model, optimizer, sys.argv[1], {option}, peers=2, min_peers=1, checkpoint="saved", metrics_port=-1):
    for step in range(int(sys.argv[2])):
        optimizer.zero_grad()
        model(torch.ones(8, 2)).square().mean().backward()
        optimizer.step()
print("steps of Adam:", int(optimizer.state[model.weight]["step"]))
""")
    assert "steps of Adam: 12\n" in machine("habit.py", free_address(), "12").finish()
    assert "ClusterError: training did not resume" in machine("habit.py", free_address(), "4").finish(1)
    assert "steps of Adam: 16\n" in machine("habit.py", free_address(), "16").finish()
