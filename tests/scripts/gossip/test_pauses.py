"""Tests that a gossip script evaluates and saves the mean of all replicas inside its loops."""

import re
from functools import partial
from pathlib import Path

import pytest
import torch

from grapevine.scripts.gossip.hooks.mean_budget import FRACTION, FREE_SECONDS, MeanBudget
from tests.scripts.gossip.runs import printed, run_local
from tests.scripts.machines import Start

NIGHTLY = pytest.mark.nightly
BEGIN = """
import copy, sys, torch
from torch import nn
from grapevine.scripts.gossip.hooks import mean_budget

mean_budget.FREE_SECONDS = 600.0  # the computer may be busy
site = int(sys.argv[1][-1])
"""
#: A step adds 1 to the weight at site 0, and 3 at site 1. So the mean grows by 2, and no replica equals it.
COUNTING = f"""{BEGIN}
model = nn.Linear(1, 1, bias=False)
nn.init.zeros_(model.weight)
optimizer, one = torch.optim.SGD(model.parameters(), 1.0), torch.ones(1)

def step():
    optimizer.zero_grad()
    (-(1 + 2 * site) * (output := model.train()(one))).backward()
    optimizer.step()
    return output.item()
"""
#: Runs `grapevine` with daemons that wait for a script on a busy computer.
PATIENT = """
import runpy
from grapevine.sites.daemon import interim_means

interim_means.GRACE_SECONDS = interim_means.MIXING_SECONDS = 20.0
runpy.run_module("grapevine", run_name="__main__")
"""
#: If two peers stepped first, their replicas would equal the mean.
EXACT = "--algorithm dpsgd --partition own --closing barrier --weighting peers --mixing-order mix-first"


def run(machine: Start, folder: Path, script: str, options: str = EXACT, count: int = 2) -> list[str]:
    (folder / "pausing.py").write_text(script)
    (folder / "patient.py").write_text(PATIENT)
    return run_local(partial(machine, "patient.py"), folder, count, options, script="pausing.py")


@pytest.mark.processes
def test_each_kind_of_pause_shows_the_mean_and_the_training_continues_from_the_replica(
    machine: Start, tmp_path: Path
) -> None:
    lines = """
def saved():
    torch.save(obj=[model.weight], f=f"{site}.pt")
    return torch.load(f"{site}.pt")[0]

def swapped():
    own = model.weight.item()
    model.weight.data.fill_(-7.0)
    print("swapped", model.eval()(one).item())
    model.weight.data.fill_(own)
    return model.eval()(one)

reads = [
    lambda: model.eval()(one),
    torch.inference_mode()(lambda: model(one)),
    lambda: model.state_dict()["weight"],
    lambda: copy.deepcopy(model).weight,
    lambda: model.train(False)(one),
    saved,
    swapped,
]
replica = 0.0
for read in reads:
    assert step() == replica
    step()
    replica = model.weight.item()
    print("read", read().item())
    assert model.weight.item() != replica
print("final", model.weight.item())
"""
    for output in run(machine, tmp_path, COUNTING + lines):
        assert [*map(float, re.findall(r"(?m)^read (.*)", output))] == pytest.approx([4, 8, 12, 16, 20, 24, 28])
        assert (printed("swapped", output), printed("final", output)) == pytest.approx((-7, 28))
        assert "cluster's mean" not in output


@pytest.mark.processes
def test_files_beyond_the_budget_are_named_and_hold_the_evaluated_replica(machine: Start, tmp_path: Path) -> None:
    lines = """
for number in range(1, 7):
    step()
    print(f"ema-{number}", model.state_dict()["weight"].item())
    if number == 3:
        torch.save(model.state_dict(), "mean.pt")
    if number == 5:
        mean_budget.FREE_SECONDS = -600.0
        print("evaluated", torch.no_grad()(model)(one).item())
        mean_budget.FREE_SECONDS = 600.0
        best = copy.deepcopy(model.state_dict())
        torch.save(model.state_dict(), "last.pt")
        torch.save(-torch.ones(1, 1), "other.pt")
torch.save(best, "best.pt")
torch.save(model.state_dict(), "last.pt")
"""
    output, _ = run(machine, tmp_path, COUNTING + lines)
    assert printed("ema-3", output) < 5.9
    assert torch.load(tmp_path / "mean.pt")["weight"].item() == pytest.approx(6)
    assert torch.load(tmp_path / "best.pt")["weight"].item() == printed("evaluated", output) < 9.9
    assert "last.pt holds weights that are not the cluster's mean: no mean was available" in output
    assert "instead of the cluster's mean: best.pt\n" in output


@pytest.mark.processes
def test_local_copies_are_named_and_a_pause_leaves_the_gradient_unchanged(machine: Start, tmp_path: Path) -> None:
    """With mixed gradients, two replicas would differ only by rounding errors."""
    lines = """
torch.manual_seed(0)
model, teacher = (nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4)) for _ in range(2))
optimizer, ema = torch.optim.Adam(model.parameters(), 0.01), torch.optim.swa_utils.AveragedModel(model)
x, first, initial = torch.randn(8, 8) + site, model[0].weight, copy.deepcopy(model)
for number in range(9):
    optimizer.zero_grad()
    loss = (model(x) - site).square().mean()
    loss.backward(retain_graph=True)
    if number in (3, 6):
        expected, clones = first.grad.clone(), [each.clone() for each in model.parameters()]
        best = copy.deepcopy(model)
        assert not first.allclose(clones[0], atol=1e-3)
        if number == 3:
            assert torch.autograd.grad(loss, first)[0].equal(expected)
        else:
            loss.backward()
            assert first.grad.equal(2 * expected)
    optimizer.step()
    ema.update_parameters(model)
    if number == 8:
        torch.save([model.state_dict(), ema.state_dict()], "ema.pt")
torch.save(clones, "clones.pt")
torch.save(clones[:2], "encoder.pt")
torch.save([model, best.half(), initial, teacher, optimizer.state_dict(), first.grad], "common.pt")
"""
    output, _ = run(machine, tmp_path, BEGIN + lines, f"{EXACT} --no-mix-gradients")
    assert "ema.pt holds weights that are not the cluster's mean: the script copied" in output
    assert "instead of the cluster's mean: ema.pt, clones.pt, encoder.pt\n" in output


@pytest.mark.processes
def test_a_mean_omits_faulty_steps_that_are_in_no_round_yet(machine: Start, tmp_path: Path) -> None:
    lines = """
for number in range(1, 19):
    if (site, number) == (1, 17):
        one *= 1000
    step()
    if number == 18:
        print("mean", model.state_dict()["weight"].item())
"""
    outputs = run(machine, tmp_path, COUNTING + lines, f"{EXACT} --local-steps 4", 3)
    assert printed("mean", outputs[0]) == pytest.approx((18 * 1 + 16 * 3 + 18 * 5) / 3)


@pytest.mark.processes
@pytest.mark.parametrize(
    "options",
    [
        "--algorithm matcha",
        *(pytest.param(f"--algorithm {each}", marks=NIGHTLY) for each in ("ad-psgd", "relay", "sync-sgd")),
        *(pytest.param(f"--algorithm {each} --local-steps 4", marks=NIGHTLY) for each in ("dpsgd", "diloco")),
    ],
)
def test_sites_share_their_best_model_in_a_loop_over_seeds(options: str, machine: Start, tmp_path: Path) -> None:
    lines = """
x, probe = torch.randn(80, 4) + site, torch.eye(4)
for seed in range(2):
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for epoch in range(3):
        for batch in torch.utils.data.DataLoader(x, 8):
            optimizer.zero_grad()
            (model.train()(batch) - batch[:, site, None]).square().mean().backward()
            optimizer.step()
        print("score", score := model.eval()(probe).sum().item())
        if epoch == 1:
            best, best_score = copy.deepcopy(model.state_dict()), score
    model.load_state_dict(best)
    assert model.eval()(probe).sum().item() == best_score
    torch.save(model, f"{seed}.pt")
"""
    outputs = run(machine, tmp_path, BEGIN + lines, f"--partition own {options}")
    one, other = (re.findall(r"(?m)^score .*", each) for each in outputs)
    assert one == other
    assert len({*one}) == 6
    assert "cluster's mean" not in outputs[0]


@pytest.mark.parametrize("mean_seconds", [0.5, 35.0, 1e9])
def test_a_script_that_evaluates_in_each_step_waits_for_a_bounded_share_of_its_time(mean_seconds: float) -> None:
    budget, now, num_means = MeanBudget(0.0), 0.0, 0
    for step in range(1, 5000):
        if allowed := budget.allowance(0, now := now + 1):
            budget.charge(0, now, now := now + min(allowed, mean_seconds), has_failed=allowed < mean_seconds)
            num_means += allowed >= mean_seconds
        assert now - step <= FREE_SECONDS + FRACTION * now + min(mean_seconds, 35.0)
    assert num_means >= FRACTION * now / 2 // mean_seconds


def test_one_timeout_does_not_prevent_the_next_mean() -> None:
    budget = MeanBudget(0.0)
    budget.charge(0, 5.0, 5.1, has_failed=False)
    budget.charge(0, 10.0, 21.0, has_failed=True)
    assert budget.allowance(0, 26.0) > 0


def test_many_call_sites_share_one_budget() -> None:
    budget, now = MeanBudget(0.0), 0.0
    for step in range(5000):
        if budget.allowance(step % 10, now := now + 1):
            budget.charge(step % 10, now, now := now + 1, has_failed=False)
    assert now - 5000 == pytest.approx(FREE_SECONDS + FRACTION * now, rel=0.05)


def test_a_frequent_reader_leaves_the_budget_of_a_checkpoint() -> None:
    budget = MeanBudget(0.0)
    for began in 0.0, 9.0:
        budget.charge(0, began, began + 9, has_failed=False)
    assert budget.allowance(0, 18.0) == 0 < budget.allowance(1, 18.0)
