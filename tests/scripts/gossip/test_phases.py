"""Tests that sites make one training: with frozen weights, in several phases, and if a site makes no step."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from grapevine.sites.channel.gossip import FrozenWeight
from grapevine.sites.daemon.frozen_copy import differing
from grapevine.system.exit_codes import ExitCode
from tests.conftest import Grapevine
from tests.ports import free_address
from tests.scripts.gossip.runs import QUIET, check_same_model, printed, run_local
from tests.scripts.machines import Machine, Start

pytestmark = pytest.mark.processes
RARE = pytest.mark.scripts
OWN, DPSGD = "--partition own", "--partition own --algorithm dpsgd"
MEAN, DIFFERENT, COPIED = (
    "its loop, the script received the averaged",
    "ended with different models",
    "this peer copied them",
)

#: Each site has its own seed.
BEGIN = """
import copy, os, sys, time, zlib

import torch
from torch import nn
from torch.utils.data import DataLoader

site = int(sys.argv[1].removeprefix("site="))
torch.manual_seed(site)
x = torch.randn(320, 4)
features, momentum = nn.Identity(), 0.5
model = nn.Sequential(nn.Linear(4, 16), nn.Linear(16, 16), nn.Linear(16, 1))

def sgd(module):
    return torch.optim.SGD(module.parameters(), 0.02, momentum=momentum)

def loss(batch):
    return (model(features(batch)) - batch.sum(1, keepdim=True)).square().mean()

def train(optimizer):
    for batch in DataLoader(x, 16, shuffle=True, drop_last=True):
        time.sleep(0.0005 * len(batch))
        model.zero_grad()
        loss(batch).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 5.0)
        optimizer.step()

def show(name):
    print(name, zlib.crc32(repr([each.tolist() for each in (*features.parameters(), *model.parameters())]).encode()), flush=True)
"""
END = """
show("weights")
print("error", loss(x).item() / 4)
"""
TWO_PHASES = """
train(sgd(model[2]))
show("first")
optimizer = sgd(model[1])
"""


def write(folder: Path, lines: str) -> str:
    (folder / "phases.py").write_text(BEGIN + lines + END)
    return "phases.py"


def start(machine: Start, home: Path, site: int, options: str) -> Machine:
    (folder := home / f"site-{site}").mkdir(exist_ok=True)
    words = ["run", *QUIET, *options.split(), str(home / "phases.py"), f"site={site}"]
    return machine(*words, folder=folder, END=str(home / "end"))


def test_only_weights_that_differ_travel_also_if_a_site_has_further_models() -> None:
    own = [FrozenWeight("a", 1, 4), FrozenWeight("a", 2, 4), FrozenWeight("b", 3, 4), FrozenWeight("c", 4, 4)]
    other = [FrozenWeight("d", 1, 4), FrozenWeight("a", 2, 4), FrozenWeight("a", 5, 4), FrozenWeight("b", 3, 4)]
    assert differing(own, other) == [(0, 2)]


@pytest.mark.parametrize(
    "options",
    [
        OWN,
        *(
            pytest.param(f"{OWN} {each}", marks=pytest.mark.nightly)
            for each in ("--algorithm dpsgd", "--local-steps 4")
        ),
        *(pytest.param(f"--algorithm {each}", marks=pytest.mark.nightly) for each in ("ring-all-reduce", "matcha")),
        *(
            pytest.param(f"--algorithm {each}", marks=pytest.mark.nightly)
            for each in ("relay", "ad-psgd", "sync-sgd", "choco-sgd")
        ),
        pytest.param("--local-steps 2", marks=pytest.mark.nightly),
    ],
)
def test_unfreezing_new_groups_and_a_new_model(options: str, machine: Start, tmp_path: Path) -> None:
    lines = """
model[:2].requires_grad_(False)
optimizer = sgd(model[1:])
for epoch in range(3):
    if epoch == 1:
        model[1].requires_grad_(True)
    if epoch == 2:
        optimizer.add_param_group({"params": model[0].requires_grad_(True).parameters()})
    train(optimizer)
show("first")
print("first_error", loss(x).item() / 4)
del optimizer
features, model = nn.Linear(4, 32), nn.Linear(32, 1)
train(sgd(model))
"""
    if "relay" in options:  # its delayed steps oscillate with momentum at this learning rate
        lines = "momentum = 0" + lines
    outputs = run_local(machine, tmp_path, 3, options, script=write(tmp_path, lines))
    check_same_model(outputs)
    assert len({printed("first", each) for each in outputs}) == 1
    assert [each.count(COPIED) for each in outputs] == [0, 2, 2]
    for each in outputs:
        assert printed("first_error", each) < 0.1
        assert "phase 4 mixes 33 values" in each
        assert each.count("warning") == each.count(COPIED), each


@pytest.mark.nightly
@pytest.mark.parametrize("options", [OWN, DPSGD])
def test_all_phases_resume_and_the_last_one_is_exported(
    options: str, machine: Start, grapevine: Grapevine, tmp_path: Path
) -> None:
    lines = "for _ in range(int(sys.argv[2])):\n    train(optimizer)\ntorch.save(model[1:].state_dict(), 'model.pt')"
    script, options = write(tmp_path, TWO_PHASES + lines), f"{options} --checkpoint saved --resume-changed"
    before = run_local(machine, tmp_path, 2, options, "1", script)
    after = run_local(machine, tmp_path, 2, options, "2", script)
    check_same_model(after)
    assert printed("first", before[0]) == printed("first", after[1])
    assert after[0].count("the run is at step") == 2
    assert "warning" not in after[0]
    for folder, name in (("saved", "last"), ("saved/phase-1", "first")):
        result = grapevine("export", str(tmp_path / folder), "--save", str(tmp_path / f"{name}.safetensors"))
        assert result.code == 0, result
    torch.testing.assert_close(load_file(tmp_path / "last.safetensors"), torch.load(tmp_path / "model.pt"))
    assert load_file(tmp_path / "first.safetensors").keys() == {"2.weight", "2.bias"}


@pytest.mark.parametrize(("options", "killed"), [(OWN, 0), pytest.param(DPSGD, 1, marks=pytest.mark.nightly)])
@pytest.mark.nightly
def test_a_site_restarts_in_the_second_phase(options: str, killed: int, machine: Start, tmp_path: Path) -> None:
    lines = """
train(sgd(model[2]))
print("head", model[2].bias.item())
torch.seed()
nn.init.orthogonal_(model[0].weight, 2)
optimizer = sgd(model[1])
while not os.path.exists(os.environ["END"]):
    train(optimizer)
    show("epoch")
"""
    write(tmp_path, lines)
    options += f" --join {free_address()} --peers 2"
    sites = [start(machine, tmp_path, site, options) for site in range(2)]
    for each in sites:
        each.wait_for("^epoch", count=2)
    site = next(number for number, each in enumerate(sites) if f"as peer {killed}" in each.output)
    sites[site].kill()
    sites[site] = again = start(machine, tmp_path, site, options)
    again.wait_for("^epoch", count=int(again.wait_for(r"(?<=the run is at step )\d+")) // 20 + 3)
    (tmp_path / "end").touch()
    one, other = outputs = [each.finish() for each in sites]
    check_same_model(outputs)
    assert printed("head", one) == printed("head", other)
    assert "in a later phase" in again.output
    assert COPIED in again.output


@pytest.mark.nightly
def test_a_site_that_is_absent_in_one_phase_is_named_after_the_next(machine: Start, tmp_path: Path) -> None:
    write(tmp_path, TWO_PHASES + "train(optimizer)")
    options = f"{OWN} --join {free_address()} --peers 3 --min-peers 2"
    outputs = [each.finish() for each in [start(machine, tmp_path, site, options) for site in range(2)]]
    check_same_model(outputs)
    assert "in phase 1, the data of peer 2 were missing" in outputs[0]


@RARE
def test_a_site_that_exits_inside_its_loop_claims_no_mean(machine: Start, tmp_path: Path) -> None:
    script = write(tmp_path, "while True:\n    train(sgd(model))\n    sys.exit()")
    for output in run_local(machine, tmp_path, 2, DPSGD, script=script):
        assert "ended inside its training loop" in output
        assert MEAN not in output


@pytest.mark.nightly
@pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="needs Linux")
def test_the_daemon_keeps_no_model_of_an_earlier_phase_in_memory(machine: Start, tmp_path: Path) -> None:
    lines = """
for phase in range(5):
    model = nn.Linear(4, 1)
    train(sgd(model))
    with open(f"/proc/{os.getppid()}/maps") as maps:
        print(f"mapped-{phase}", sum("/grapevine-" in line for line in maps))
"""
    write(tmp_path, lines)
    output = start(machine, tmp_path, 0, f"{OWN} --join {free_address()} --local 2 --peers 2").finish()
    assert 0 < printed("mapped-4", output) <= printed("mapped-0", output)


#: No name says that this copy is an average, so each site keeps its own.
AVERAGE = """
optimizer, personal = sgd(model), copy.deepcopy(model)
for epoch in range(2):
    if epoch == site:
        personal[0].weight.data.lerp_(model[0].weight.data + site, 0.1)
    train(optimizer)
"""
BEST = """
optimizer, saved = sgd(model), []
for _ in range(2):
    saved.append(copy.deepcopy(model.state_dict()))
    train(optimizer)
model.load_state_dict(saved[site])
"""


@RARE
@pytest.mark.parametrize(
    ("options", "lines", "cause"),
    [
        (OWN, "model.register_buffer('mean', x.mean(0))\ntrain(sgd(model))", "buffers of the model differ"),
        pytest.param(DPSGD, AVERAGE, "moving average", marks=pytest.mark.nightly),
        pytest.param(OWN, BEST, "its own best checkpoint", marks=pytest.mark.nightly),
        (OWN, "train(sgd(model[2]))\nif site:\n    train(sgd(model))", "an additional phase"),
    ],
    ids=["buffer", "average", "best", "phase"],
)
def test_different_models_are_reported(options: str, lines: str, cause: str, machine: Start, tmp_path: Path) -> None:
    code = ExitCode.INCOMPLETE if "phase" in cause else ExitCode.OK  # site 1 has trained alone
    for output in run_local(machine, tmp_path, 2, options, script=write(tmp_path, lines), code=code):
        assert DIFFERENT in output
        assert cause in output
        assert MEAN not in output


@RARE
@pytest.mark.parametrize(
    ("options", "mode", "count"),
    [
        (OWN, "train", 1),
        pytest.param(OWN, "eval", 0, marks=pytest.mark.nightly),
        pytest.param("--algorithm dpsgd", "train", 0, marks=pytest.mark.nightly),
    ],
)
def test_batch_norm_with_own_data_gets_one_warning(
    options: str, mode: str, count: int, machine: Start, tmp_path: Path
) -> None:
    lines = f"model[1] = nn.BatchNorm1d(16).{mode}()" + TWO_PHASES + "train(optimizer)\nmodel.eval()"
    output = machine("run", *QUIET, "--local", "2", *options.split(), write(tmp_path, lines), "site={peer}").finish()
    assert output.count("use GroupNorm") == count
    assert DIFFERENT not in output


@pytest.mark.parametrize(
    ("site", "line"),
    [
        (1, "x = x[:8]"),
        pytest.param(0, "x = x[:8]", marks=pytest.mark.nightly),
        pytest.param(1, "1 / 0", marks=pytest.mark.nightly),
    ],
)
def test_nobody_waits_for_a_site_without_a_step(site: int, line: str, machine: Start, tmp_path: Path) -> None:
    script = write(tmp_path, f"if site == {site}:\n    {line}\ntrain(sgd(model))")
    output = machine("run", *QUIET, "--local", "3", *OWN.split(), script, "site={peer}").finish(ExitCode.ABSENT)
    assert f"process {site} ended before its first step" in output


@pytest.mark.nightly
def test_with_common_data_the_others_begin_at_once(machine: Start, tmp_path: Path) -> None:
    script = write(tmp_path, "if site != 1:\n    train(sgd(model))")
    check_same_model(run_local(machine, tmp_path, 3, "--algorithm dpsgd --start-timeout 600", script=script)[::2])


@pytest.mark.nightly
def test_a_site_without_a_step_informs_the_machine_that_it_joins(machine: Start, tmp_path: Path) -> None:
    write(tmp_path, "assert site != 1\nif not site:\n    train(sgd(model))")
    options = f"{OWN} --join {free_address()} --peers 2"
    first = start(machine, tmp_path, 0, options)
    first.wait_for("waiting until 2")
    start(machine, tmp_path, 1, options).finish(1)
    first.wait_for("failed before its first step; start it again")
    start(machine, tmp_path, 2, options).finish()
    assert "ended before its first step" in first.finish(ExitCode.ABSENT)
