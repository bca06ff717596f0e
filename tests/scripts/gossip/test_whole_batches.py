"""Tests that an unchanged script sees the numbers of one machine under gossip, also as a straggler and after a resume."""

import re
import shutil
from pathlib import Path
from statistics import median
from unittest.mock import Mock

import pytest
import torch

from grapevine.checkpoints.resumed import with_saved_batches
from grapevine.members.loop_progress import LoopProgress
from grapevine.options.scripts import read_options
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.sites.protocol.site_standing import schedule_weight
from tests.scripts.gossip.runs import check_same_model, printed, run_local, samples
from tests.scripts.machines import Start

NIGHTLY = pytest.mark.nightly
#: A contrastive loss of features that never change. So each epoch has the same sum, in any order of its batches.
STRAGGLER = """
import sys, time, torch
from torch.nn.functional import cross_entropy

torch.manual_seed(0)
data, weight = torch.randn(44, 4), torch.nn.Parameter(torch.zeros(()))
optimizer, is_slow = torch.optim.SGD([weight], 0.01), "site=1" in sys.argv
for epoch in range(20):
    total = 0.0
    for x in torch.utils.data.DataLoader(data, 8):
        before = weight.item()
        optimizer.zero_grad()
        loss = cross_entropy(x @ x.T, torch.arange(len(x))) + (weight.detach() - weight)
        loss.backward()
        optimizer.step()
        total += loss.item() * len(x)
        if is_slow and epoch:  # until it has the final model, which no step changes
            time.sleep(0.5 * (is_slow := weight.item() != before))
    print("sum", round(total, 3))
"""
#: Its arguments are the number of steps, and how it repeats its loader.
CYCLED = """
import itertools, sys, torch

def forever(loader):
    while True:
        yield from loader

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer, loader = torch.optim.SGD(model.parameters(), 0.01), torch.utils.data.DataLoader(torch.randn(320, 4), 16)
batches = {"cycle": itertools.cycle, "forever": forever}[sys.argv[3]](loader)
for step in range(int(sys.argv[2])):
    optimizer.zero_grad()
    (model(x := next(batches)) - x.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
    print("step", step, "samples", len(x))
    if step == 30:
        print("resumed", (model.weight - 1).square().mean().item())
print("weights", model.weight.sum().item())
print("error", (model.weight - 1).square().mean().item())
"""
#: The first site is five times faster than the others. Its argument is the learning rate.
UNEQUAL = """
import sys, time, torch

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer, loader = torch.optim.SGD(model.parameters(), float(sys.argv[2])), torch.utils.data.DataLoader(torch.randn(3200, 4), 32)
for step, x in enumerate(loader):
    optimizer.zero_grad()
    (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
    time.sleep(len(x) * (0.001 if "site=0" in sys.argv else 0.005))
    optimizer.step()
    print("step", step, "samples", len(x))
print("weights", model.weight.sum().item())
print("error", (model.weight - 1).square().mean().item())
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    "options",
    [
        "--algorithm dpsgd",
        pytest.param("--algorithm dpsgd --local-steps 4", marks=NIGHTLY),
        pytest.param("--algorithm matcha", marks=NIGHTLY),
    ],
)
def test_each_epoch_has_the_sum_of_one_machine_also_after_the_end_of_the_run(
    options: str, machine: Start, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(STRAGGLER)
    expected = re.findall(r"(?m)^sum .*", machine("train.py").finish())
    for output in run_local(machine, tmp_path, 2, options, script="train.py"):
        assert re.findall(r"(?m)^sum .*", output) == expected, output
        assert "warning" not in output
    assert "skips its steps after" in output


@pytest.mark.processes
@pytest.mark.parametrize(
    ("options", "repeat"),
    [
        ("--split loader", "cycle"),
        *(
            pytest.param(*each, marks=NIGHTLY)
            for each in [("", "cycle"), ("", "forever"), ("--split loader", "forever")]
        ),
    ],
)
def test_a_cycled_loader_resumes_with_the_batches_of_its_checkpoint(
    options: str, repeat: str, machine: Start, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(CYCLED)
    common = "--algorithm dpsgd --closing barrier --checkpoint saved"
    first = run_local(machine, tmp_path, 2, f"{common} {options}", f"30 {repeat}", "train.py")
    assert printed("error", first[0]) > 0.2
    outputs = run_local(machine, tmp_path, 2, f"{common} --resume-changed", f"100 {repeat}", "train.py")
    check_same_model(outputs, error=0.05)
    for output in outputs:
        assert "the run is at step 30" in output
        assert 0.85 < printed("resumed", output) / printed("error", first[0]) < 1
        assert (min(samples(output)[30:]) < 16) == bool(options) or repeat == "cycle"
    request = read_options({"algorithm": "dpsgd", "checkpoint": tmp_path / "saved"}).request([], total=2)
    assert with_saved_batches(request).has_whole_batches != bool(options)


@pytest.mark.processes
def test_unequal_shards_of_a_complete_graph_learn_as_fast_as_one_machine(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(UNEQUAL)
    alone = printed("error", machine("train.py", "site=0", "0.01").finish())
    outputs = run_local(machine, tmp_path, 2, "--algorithm dpsgd --split loader --closing barrier", "0.01", "train.py")
    assert median(samples(outputs[1])) <= 10
    check_same_model(outputs, error=1.25 * alone)


@NIGHTLY
@pytest.mark.processes
@pytest.mark.parametrize(("num_peers", "closing"), [(3, "barrier"), (4, "barrier"), (2, "first"), (4, "first")])
def test_a_large_shard_does_not_diverge_with_a_rate_that_one_machine_bears(
    num_peers: int, closing: str, machine: Start, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(UNEQUAL)
    options = f"--algorithm dpsgd --split loader --closing {closing}"
    check_same_model(run_local(machine, tmp_path, num_peers, options, "0.6", "train.py"), error=1e-6)


@pytest.mark.parametrize(("options", "are_whole"), [({}, False), ({"whole_batches": True}, True)])
def test_a_checkpoint_of_an_earlier_release_keeps_its_shards(
    options: dict[str, bool], are_whole: bool, tmp_path: Path
) -> None:
    request = read_options({"algorithm": "dpsgd", "checkpoint": tmp_path / "saved", **options}).request([], total=2)
    assert with_saved_batches(request).has_whole_batches
    shutil.copytree(Path(__file__).parent / "format-2" / "dpsgd", tmp_path / "saved")
    assert with_saved_batches(request).has_whole_batches == are_whole


@NIGHTLY
@pytest.mark.processes
def test_a_script_that_calls_part_gets_shards(machine: Start, tmp_path: Path) -> None:
    script = CYCLED.replace("itertools, sys", "grapevine, itertools, sys").replace(
        "next(batches)", "grapevine.part(data)"
    )
    (tmp_path / "train.py").write_text(script.replace("model = ", "data = torch.randn(16, 4)\nmodel = "))
    for output in run_local(machine, tmp_path, 2, "--algorithm dpsgd --closing barrier", "20 cycle", "train.py"):
        assert samples(output)[-1] < 16


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ([LoopProgress(steps=90, learning_rate=0.1), LoopProgress(steps=50, learning_rate=0.01)], 0.2),
        ([LoopProgress(steps=90, learning_rate=0.9)], 1.0),
        ([LoopProgress(steps=22, learning_rate=0.1)], 1.0),
        ([LoopProgress(steps=90, is_skipping=True)], 1.0),
        ([LoopProgress(steps=90, num_left=1)], 0.0),
    ],
    ids=["annealed", "warm-up", "same step", "skipping", "at the end"],
)
def test_a_straggler_makes_no_larger_steps_than_the_furthest_peer(others: list[LoopProgress], expected: float) -> None:
    assert schedule_weight(20, 0.5, others, 3) == pytest.approx(expected)


@pytest.mark.parametrize("has_closure", [False, True])
def test_the_factor_acts_once_and_only_during_a_step(has_closure: bool) -> None:
    class Wrapper(torch.optim.Optimizer):
        def step(self, closure: object = None) -> None:  # type: ignore[override]
            if callable(closure):
                closure()
                closure()
            inner.step()

    def backward() -> None:
        weight.grad = None
        (-weight).backward()  # type: ignore[no-untyped-call]

    weight, gradients = (
        torch.nn.Parameter(torch.zeros(())),
        Gradients(Mock(allocate=torch.empty), lambda: 1.0, keeps_own=lambda *_: True),
    )
    gradients.rate_scale = lambda: 1.5
    with gradients.active():
        inner = torch.optim.SGD([weight], 2.0)
        outer = Wrapper(inner.param_groups, {})
        backward()
        outer.step(backward if has_closure else None)
    assert (weight.item(), inner.param_groups[0]["lr"]) == (3.0, 2.0)
