"""Tests `grapevine run` and `grapevine.join` with shared calls and real processes: machines that differ, fail, or are interrupted."""

import json
import os
import re
import signal
import time
from pathlib import Path
from typing import Any, Final
from urllib.request import urlopen

import pytest
import torch

from grapevine.channel.events import FastForwarded
from tests.ports import free_address
from tests.scripts.machines import Machine, Start
from tests.scripts.programs.open_end import OpenEnd

pytestmark = [pytest.mark.slow, pytest.mark.processes]

#: `train` prints the weights. With `steps=None`, the test ends it. The model takes some time for each sample, as on an accelerator.
COMMON: Final = """
import os, sys, time, warnings
import torch
from torch import nn
from tests.scripts.programs import open_end

rows_computed = 0

class Slow(nn.Tanh):
    def forward(self, x):
        global rows_computed
        rows_computed += len(x)
        time.sleep(float(os.environ.get("PAUSE", 0.004)) * len(x))
        return super().forward(x)

def make(*layers, lr=0.1):
    model = nn.Sequential(nn.Linear(4, 8), *layers, Slow(), nn.Linear(8, 1))
    return model, torch.optim.SGD(model.parameters(), lr, momentum=0.5)

def train(model, optimizer, steps=20, rows=16, scale=1, sign=1, after_backward=lambda step: None):
    generator = torch.Generator().manual_seed(1)
    for step in range(steps) if steps else open_end.steps():
        x = torch.randn(rows, 4, generator=generator)
        optimizer.zero_grad()
        (model(scale * x) - sign * x[:, :1] * x[:, 1:2]).square().mean().backward()
        after_backward(step)
        optimizer.step()
        print("step", step, time.time())
        open_end.reach(step + 1)
    print("weights", nn.utils.parameters_to_vector(model.parameters()).tolist())
"""
SEEDED: Final = COMMON + "torch.manual_seed(0)\n"
QUIET: Final = ("run", "--metrics-port", "-1")


def weights(output: str) -> list[Any]:
    """Return the weights that each call of `train` has printed."""
    found = [json.loads(each) for each in re.findall("^weights (.*)", output, re.MULTILINE)]
    assert found, output
    return found


def assert_as_alone(machine: Start, output: str, *words: str) -> None:
    alone = machine("train.py", *words, PAUSE="0").finish()
    assert weights(output)[0] == pytest.approx(weights(alone)[0], abs=1e-5), output


def start_cluster(machine: Start, *arguments: str, options: tuple[str, ...] = ()) -> list[Machine]:
    """Start a machine for each argument of the script. The first one is the leader."""
    words, started = [*QUIET, *options, "--join", free_address(), "--min-peers", str(len(arguments))], []
    for argument in arguments:
        started.append(machine(*words, "train.py", argument))
        started[-1].wait_until_member()
    return started


DIFFERING: Final = """
how = sys.argv[1]
model, optimizer = make(lr=0.2 if how == "rate" else 0.1)
if how == "checkpoint":
    model.load_state_dict(torch.load("last.pt"))
train(model, optimizer, steps=None, scale=3 if how == "data" else 1)
torch.save(model.state_dict(), how + ".pt")
"""


@pytest.mark.parametrize(
    ("how", "cause"),
    [("data", "different data"), ("rate", "learning rate"), ("checkpoint", "a checkpoint")],
)
def test_a_machine_that_differs_is_named_everywhere_and_contributes_nothing(
    how: str, cause: str, machine: Start, open_end: OpenEnd, tmp_path: Path
) -> None:
    """It reaches the result of its own script, so a checkpoint that only it has is not lost."""
    (tmp_path / "train.py").write_text(SEEDED + DIFFERING)
    layers = torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1)
    torch.save(torch.nn.Sequential(*layers).state_dict(), tmp_path / "last.pt")
    started = start_cluster(machine, "usual", how)
    for each in started:
        each.wait_for(f"peer 1 has .*{cause}")
        each.wait_for_marks("step", 5)
    open_end.end()
    for each, argument in zip(started, ("usual", how), strict=True):
        assert_as_alone(machine, each.finish(), argument)


#: The head is a parameter outside of the model, so the peers may drift. Each machine evaluates on its own data.
MISLABELED: Final = """
from torch.utils.data import DataLoader, TensorDataset

model, head = make()[0][:-1], nn.Parameter(torch.randn(8, 3))
optimizer = torch.optim.SGD([*model.parameters(), head], 0.1)
x, y = torch.randn(64, 4), torch.randint(3, (64,))
held_out = DataLoader(TensorDataset(x[:4], torch.full((4,), len(sys.argv[1]))), 4)
for step in open_end.steps():
    labels = y.clone()
    if sys.argv[1] == "wrong" and step == 12:
        labels[0] = (y[0] + 1) % 3
    for inputs, targets in DataLoader(TensorDataset(x, labels), 64):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs) @ head, targets).backward()
        optimizer.step()
    for inputs, _ in held_out:
        with torch.no_grad():
            model(inputs)
    if step == 10:
        print("after ten steps")
    open_end.reach(step + 1)
print("weights", head.flatten().tolist())
"""


def test_one_wrong_label_is_not_taken_for_rounding(machine: Start, open_end: OpenEnd, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SEEDED.replace("0.004", "0.001") + MISLABELED)
    started = start_cluster(machine, "", "wrong")
    for each in started:
        each.wait_for("different labels", 30)
        assert "different" not in each.output.partition("after ten steps")[0]
    open_end.end()
    for each, argument in zip(started, ("", "wrong"), strict=True):
        assert_as_alone(machine, each.finish(), argument)


#: The fault begins after four shards in a row, because machines that compute whole calls need not compare their weights.
FAULTY: Final = """
model, optimizer = make()
num_shards = 0

def spoil(step):
    global num_shards, rows_computed
    num_shards, rows_computed = num_shards + 1 if 0 < rows_computed < 16 else 0, 0
    if sys.argv[1] == "NaN" and num_shards >= 4:
        model[0].weight.grad[0, 0] = float("nan")

train(model, optimizer, steps=None, sign=-1 if sys.argv[1] == "different labels" else 1, after_backward=spoil)
"""


@pytest.mark.parametrize(("number", "cause"), [(0, "NaN"), (1, "different labels")])
def test_a_machine_whose_weights_go_astray_is_named_and_left_out(
    number: int, cause: str, machine: Start, open_end: OpenEnd, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(SEEDED + FAULTY)
    started = start_cluster(machine, *(cause if each == number else "" for each in (0, 1)))
    for each in started:
        each.wait_for(f"peer {number} has .*{cause}")
    started[1 - number].wait_for_marks("step", 25)
    open_end.end()
    assert_as_alone(machine, started[1 - number].finish(), "")


#: Each machine computes the gradient of `scale` itself, and the second one now and then gets a slightly different value.
DRIFTING: Final = """
model, scale = make(nn.Dropout(0.2), nn.Linear(8, 3000), nn.Linear(3000, 8))[0], nn.Parameter(torch.ones(()))
optimizer = torch.optim.Adam([*model.parameters(), scale], 1e-4)
num_shards = 0
for step in open_end.steps():
    x, rows_computed = torch.randn(16, 4), 0
    optimizer.zero_grad()
    (scale * model(x) - x[:, :1]).square().mean().backward()
    optimizer.step()
    if 0 < rows_computed < 16:
        num_shards += 1
        print("shard", num_shards)
        if sys.argv[1] == "drifts" and num_shards in range(3, 25, 3):
            scale.data += 0.01
print("weights", [scale.item(), optimizer.state[scale]["exp_avg"].item(), *model[0].bias.tolist()])
"""


@pytest.mark.nightly
def test_a_parameter_that_drifts_outside_the_modules_is_healed_quietly(
    machine: Start, open_end: OpenEnd, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(SEEDED + DRIFTING)
    started = start_cluster(machine, "", "drifts")
    started[1].wait_for("^shard 30$")
    open_end.end()
    first, second = (each.finish() for each in started)
    assert weights(first) == weights(second)
    assert not re.search("different|left the cluster", first + second), first + second


def test_a_script_gets_no_rank_and_batch_norm_gets_whole_small_batches(machine: Start, tmp_path: Path) -> None:
    lines = "assert not {'RANK', 'WORLD_SIZE'} & {*os.environ}\ntrain(*make(nn.BatchNorm1d(8)), steps=12, rows=4)"
    (tmp_path / "train.py").write_text(SEEDED + lines)
    output = machine(*QUIET, "--local", "2", "train.py", RANK="1", WORLD_SIZE="2", PAUSE="0.03").finish()
    assert_as_alone(machine, output)
    assert "does not get the variables RANK and WORLD_SIZE" in output
    assert "BatchNorm needs 16 samples on each peer" in output


SUMMARIZED: Final = """
class Policy(nn.Sequential):
    def forward(self, x, cache=None):
        return super().forward(x)

model = Policy(nn.Linear(4, 8), Slow(), nn.Linear(8, 1))
optimizers = [torch.optim.SGD(model[at].parameters(), 0.1) for at in (0, 2)]
for _ in range(8):
    x = torch.randn(16, 4)
    with torch.no_grad():
        for _ in range(3):
            model(x, Policy.parameters(model))
    loss = model(x).square().mean()
    loss.backward(retain_graph=True)
    loss.backward()
    for each in optimizers:
        each.step()
        each.zero_grad()
"""


def test_the_summary_the_log_and_the_traces_describe_the_run(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SEEDED + SUMMARIZED)
    words, began = ["--log-level", "info", "--log-format", "json", "--tracing", "train.py"], time.monotonic()
    output = machine(*QUIET, "--local", "2", *words, OTEL_TRACES_EXPORTER="console").finish()
    total, *parts = map(float, re.findall(r"([\d.]+) s\b", re.findall(r"time breakdown of .*", output)[0]))
    assert sum(parts) == pytest.approx(total)
    assert 8 * 3 * 16 * 0.004 < total < time.monotonic() - began
    assert int(re.findall(r": 8 steps in .* computed (\d+)%", output)[0]) >= 70, "generation is whole"
    assert "the loss of the last backward pass" in output
    assert re.search(r"speedup of the whole command: [\d.]+ \(", output), output
    assert "is lost" not in output
    assert all(f'"{key}": "{name}"' in output for key in ("event", "name") for name in ("plan", "leader")), output


TROUBLED: Final = """
warnings.warn("all processes have this")
if sys.argv[1] == "1":
    warnings.warn("the disk is almost full")
if sys.argv[1] == "2":
    raise MemoryError("no room for the model")
train(*make(), steps=10_000)
"""


@pytest.mark.parametrize("split", ["calls", "loader"])
@pytest.mark.nightly
def test_the_terminal_shows_the_trouble_of_a_copy_and_a_summary_after_ctrl_c(
    split: str, machine: Start, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(SEEDED + TROUBLED)
    running = machine(*QUIET, "--split", split, "--local", "3", "train.py", "{peer}")
    for line in ("process 1 warns: the disk is almost full", "MemoryError: no room for the model", "^step 15 "):
        running.wait_for(line)  # the first step would wait two minutes for a machine that may still come
    os.killpg(running.pid, signal.SIGINT)
    output = running.finish(130)
    assert re.search(r"grapevine: interrupted\ngrapevine: \d+ steps in", output), output
    assert "warns: all processes" not in output


@pytest.mark.nightly
def test_the_page_and_the_metrics_show_the_progress(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SEEDED + "train(*make(), steps=10_000)")
    page = free_address()
    words = ["--join", free_address(), "--min-peers", "2", "train.py"]
    first = machine("run", "--metrics-port", page.rpartition(":")[2], *words, PAUSE="0.01")
    first.wait_until_member()
    machine(*QUIET, *words, PAUSE="0.01")
    first.wait_for("^step 20 ")
    for _ in range(200):  # the figures of the other machine arrive with a delay
        with urlopen(f"http://{page}/state", timeout=30) as state:
            rows = json.load(state)["peers"]
        is_complete = all(row.get(name) for row in rows for name in ("round", "samples", "train_loss", "gain", "part"))
        if is_complete and sum(row["part"] for row in rows) == pytest.approx(1, abs=0.01):
            break
        time.sleep(0.3)
    else:
        pytest.fail(f"a figure is missing, or the parts do not add up to 1: {rows}")
    assert [row["peer"] for row in rows] == [0, 1]
    with urlopen(f"http://{page}/metrics", timeout=30) as metrics:
        text = metrics.read().decode()
    for name in ("round", "samples_total", "train_loss", "gain_ratio"):
        assert any(float(value) > 0 for value in re.findall(rf"^grapevine_{name}{{.* (.*)", text, re.MULTILINE)), name


@pytest.mark.nightly
def test_the_others_go_on_if_the_leader_freezes(machine: Start, open_end: OpenEnd, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SEEDED + "train(*make(), steps=None, rows=24)")
    leader, *others = start_cluster(machine, "", "", "", options=("--preset", "lan"))
    with leader.held(16):
        os.killpg(leader.pid, signal.SIGSTOP)
    others[0].wait_for_more("^step ", 20)
    open_end.end()
    for each in others:
        each.wait_for("^weights")
        assert_as_alone(machine, each.output)


#: The second machine lists each folder in the opposite order.
LISTING: Final = """
import glob
from pathlib import Path

print("order", os.listdir("data"), [*map(str, Path("data").iterdir())], glob.glob("data/*"), [*os.walk("data")])
train(*make(), steps=6)
"""
REVERSED: Final = """
import contextlib, os, runpy, sys

listdir, scandir = os.listdir, os.scandir
os.listdir = lambda path=".": listdir(path)[::-1]
os.scandir = lambda path=".": contextlib.nullcontext([*scandir(path)][::-1]) if str(path) == "data" else scandir(path)
runpy.run_module("grapevine", run_name="__main__")
"""


@pytest.mark.parametrize("split", ["calls", "loader"])
def test_all_machines_list_a_folder_in_the_order_of_the_first(split: str, machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SEEDED + LISTING)
    (tmp_path / "reversed.py").write_text(REVERSED)
    (tmp_path / "data").mkdir()
    for name in "cadbe":
        (tmp_path / "data" / name).touch()
    words = [*QUIET, "--split", split, "--join", free_address(), "--min-peers", "2", "train.py"]
    first = machine(*words)
    order = first.wait_for("^order .*\n")
    assert order.startswith(f"order {os.listdir(tmp_path / 'data')}")
    assert order in machine("reversed.py", *words).finish()
    first.finish()


JOINING: Final = """
import builtins
import grapevine

def functions():
    names = nn.Module.__call__, torch.autograd.backward, torch.save, torch.load, builtins.open, os.listdir, os.replace
    return *names, nn.Parameter.grad, torch.utils.data.DataLoader.__init__

before = functions()
for address in sys.argv[1:]:
    model, optimizer = make()
    with grapevine.join(model, optimizer, address, min_peers=2, metrics_port=-1) as cluster:
        train(model, optimizer, steps=30)
        assert cluster.is_connected and cluster.steps == 30
    assert functions() == before
"""


@pytest.mark.nightly
def test_programs_with_unseeded_models_share_their_calls_and_can_join_again(machine: Start, tmp_path: Path) -> None:
    """The trainings are short, so a peer that stalls after its join leaves all samples to the other one."""
    (tmp_path / "train.py").write_text(COMMON + JOINING)
    words = ["train.py", free_address(), free_address()]
    first = machine(*words, PAUSE="0.012")
    first.wait_until_member()
    outputs = [each.finish() for each in (machine(*words, PAUSE="0.012"), first)]
    both = "\n".join(outputs)
    for one, other in zip(*map(weights, outputs), strict=True):
        assert one == pytest.approx(other, abs=1e-5), both
    shares = [int(each) for each in re.findall(r"this peer computed (\d+)%", both)]
    assert [share < 90 for share in shares] == [True] * 4, both
    assert "speedup of the whole `with` block: " in outputs[1], both


#: Saves its model after each step. The late machine begins when the first one is far ahead.
SAVING: Final = """
model, optimizer = make()
while sys.argv[1] == "late" and not os.path.exists("../first/40.pt"):
    time.sleep(0.05)
train(model, optimizer, steps=None, after_backward=lambda step: torch.save(model.state_dict(), f"{step}.pt"))
"""


def test_the_files_of_a_late_machine_are_right_or_absent(machine: Start, open_end: OpenEnd, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SEEDED + SAVING)
    words, started = [*QUIET, "--join", free_address(), "../train.py"], []
    for name in ("first", "late"):
        (tmp_path / name).mkdir()
        started.append(machine(*words, name, folder=tmp_path / name))
        started[-1].wait_until_member()
    started[1].wait_for_event(FastForwarded)
    started[1].wait_for_marks("step", 5)
    open_end.end()
    first, late = (each.finish() for each in started)
    assert weights(late)[0] == pytest.approx(weights(first)[0], abs=1e-5)
    assert re.search(r"not written, .* absent: \d+\.pt", late), late
    files = [*(tmp_path / "late").iterdir()]
    assert 0 < len(files) < len([*(tmp_path / "first").iterdir()])
    for file in files:
        torch.testing.assert_close(torch.load(file), torch.load(tmp_path / "first" / file.name))


@pytest.mark.nightly
def test_a_compiled_step_works_with_a_split_loader(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "compiled.py").write_text(
        "import torch\ntorch.manual_seed(0)\nmodel = torch.nn.Linear(4, 1)\n"
        "optimizer = torch.optim.SGD(model.parameters(), 0.1)\nstep = torch.compile(optimizer.step, backend='eager')\n"
        "for x in torch.utils.data.DataLoader(torch.randn(64, 4), 8):\n"
        "    optimizer.zero_grad(); model(x).square().mean().backward(); step()\n"
        "print('result', model.weight.round(decimals=4).tolist())\n"
    )
    expected = machine("compiled.py").wait_for("^result .*")
    assert expected in machine("run", "--split", "loader", "--metrics-port", "-1", "compiled.py").finish()
