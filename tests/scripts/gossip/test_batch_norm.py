"""Tests --freeze-batch-norm."""

import pickle
import re
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import update_bn

from grapevine.options.scripts import read_options
from grapevine.scripts.gossip.hooks.batch_norm import BatchNormFreezer
from grapevine.system.exit_codes import ConfigError
from grapevine.training.feature_shift import FeatureShift, is_safe_to_freeze
from tests.ports import free_address
from tests.scripts.gossip.runs import printed, run_local
from tests.scripts.gossip.test_phases import OWN, RARE, start, write
from tests.scripts.machines import Start

#: `train` makes 20 steps. The script calls `model.train()` before each one.
MODEL = """
x += site
model[1] = norm = nn.BatchNorm1d(16)

def features(batch):
    model.train()
    return batch

def show(name):
    print(name, zlib.crc32(repr([norm.running_mean.tolist(), norm.running_var.tolist()]).encode()))
    print("size", (norm.running_mean.abs() + norm.running_var).sum().item())
    print("batches", norm.num_batches_tracked.item(), flush=True)
"""


def test_a_frozen_layer_keeps_its_statistics_and_trains_its_weights() -> None:
    model, freezer = nn.Sequential(layer := nn.BatchNorm1d(1, momentum=None)), BatchNormFreezer(3)
    with freezer.active():
        freezer.begin_phase([layer])
        for step in range(1, 7):
            model.zero_grad()
            model.train()(torch.tensor([[step - 1.0], [step + 1.0]])).mean().backward()
            freezer.after_step(step)
        torch.testing.assert_close(layer.running_mean, torch.tensor([2.0]))
        torch.testing.assert_close(layer.weight.grad, torch.tensor([(6 - 2) / 2**0.5]))
        assert pickle.loads(pickle.dumps(layer)).train().training
    assert layer.training


def test_each_layer_has_its_own_warm_up() -> None:
    layers, freezer = [nn.BatchNorm1d(1), nn.BatchNorm1d(1), nn.BatchNorm1d(1).eval()], BatchNormFreezer(3)
    freezer.begin_phase(layers[:1])
    freezer.after_step(2)
    freezer.begin_phase(layers)
    for step, modes in ((1, [False, True, False]), (3, [False, False, False]), (2, [False, True, False])):
        freezer.after_step(step)
        assert [each.training for each in layers] == modes


def test_the_initial_weights_need_a_new_warm_up_but_a_checkpoint_does_not() -> None:
    layer, freezer = nn.BatchNorm1d(1), BatchNormFreezer(1)
    with freezer.active():
        freezer.begin_phase([layer])
        layer(torch.randn(2, 1))
        freezer.after_step(1)
        modes = []
        for source in (layer, nn.BatchNorm1d(1)):
            layer.load_state_dict(source.state_dict())
            modes.append(layer.training)
    assert modes == [False, True]


def test_discarded_statistics_are_computed_again() -> None:
    layer, freezer = nn.BatchNorm1d(1), BatchNormFreezer(2)
    with freezer.active():
        freezer.begin_phase([layer])
        freezer.after_step(2)
        update_bn([torch.tensor([[4.0], [6.0]])], nn.Sequential(layer))
        torch.testing.assert_close(layer.running_mean, torch.tensor([5.0]))
        freezer.after_step(3)
        assert layer.training


@pytest.mark.slow
@pytest.mark.parametrize(
    ("offset", "drift", "stride", "passes", "ramp", "expected"),
    [
        pytest.param(1.0, 0.0, 1, 1, 1, 100, id="other data"),
        pytest.param(1.0, 0.0, 7, 1, 1, 150, id="small site"),
        pytest.param(1.0, 0.0, 1, 1, 31, 130, id="rising rate"),
        pytest.param(0.0, 0.0, 1, 1, 1, None, id="sampling noise"),
        pytest.param(0.0, 0.05, 2, 1, 1, None, id="common drift"),
        pytest.param(0.08, 0.0, 1, 8, 1, None, id="accumulation"),
    ],
)
def test_when_a_site_asks_to_freeze(
    offset: float, drift: float, stride: int, passes: int, ramp: int, expected: int | None
) -> None:
    layer, generator = nn.BatchNorm1d(16), torch.Generator().manual_seed(0)
    shift, common, asked = FeatureShift([layer]), 0.0, []
    for step in range(1, 151):
        for _ in range(0 if step % stride else passes):
            layer(torch.randn(4, 16, generator=generator) + offset + drift * step)
        shift.before_average(step, min(step / ramp, 1))
        asked += [step] * shift.should_freeze
        common += 0.1 * (drift * step - common)
        layer.get_buffer("running_mean").fill_(common)
        shift.after_average()
    assert min(asked, default=None) == expected


def test_many_layers_and_slow_statistics_are_not_frozen_by_default() -> None:
    assert is_safe_to_freeze([nn.BatchNorm1d(1)] * 3)
    assert not is_safe_to_freeze([nn.BatchNorm1d(1)] * 4)
    assert not any(is_safe_to_freeze([nn.BatchNorm1d(1, momentum=each)]) for each in (0.01, None))


#: The second site has half as many samples. The script makes 20 common steps in an epoch.
UNEQUAL = """
x, optimizer, time.sleep = (x + {} * site)[: 320 // (site + 1)], sgd(model), lambda _: None
for _ in range(int(sys.argv[2])):
    train(optimizer)
"""


@pytest.mark.processes
def test_unequal_sites_with_other_data_freeze_by_default_and_after_a_resume(machine: Start, tmp_path: Path) -> None:
    script, options = write(tmp_path, MODEL + UNEQUAL.format(2)), f"{OWN} --checkpoint saved --resume-changed"
    outputs = [each for epochs in "67" for each in run_local(machine, tmp_path, 2, options, epochs, script)]
    assert all(each.count("frozen after step 100;") == 1 and "GroupNorm" not in each for each in outputs)
    assert [printed("batches", each) for each in outputs] == [100, 50] * 2
    assert len({printed("weights", each) for each in outputs}) == 1


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.parametrize(("offset", "option"), [(-1, ""), (2, "--freeze-batch-norm 0")])
def test_similar_data_or_the_option_prevent_freezing(offset: int, option: str, machine: Start, tmp_path: Path) -> None:
    outputs = run_local(machine, tmp_path, 2, f"{OWN} {option}", "6", write(tmp_path, MODEL + UNEQUAL.format(offset)))
    assert [printed("batches", each) for each in outputs] == [120, 60]


@pytest.mark.processes
@pytest.mark.parametrize("option", ["--algorithm dpsgd", pytest.param("", marks=pytest.mark.nightly)])
def test_sites_that_can_not_freeze_stop_with_the_remedy(option: str, machine: Start, tmp_path: Path) -> None:
    deep = "model[1] = nn.Sequential(norm, *(nn.BatchNorm1d(16) for _ in range(3)))"
    script = write(tmp_path, MODEL + deep + UNEQUAL.format(2))
    run = machine("run", "--local", "2", *f"{OWN} {option}".split(), script, "site={peer}", "50")
    assert "--no-check-batch-norm" in run.finish(2)


@pytest.mark.nightly
@pytest.mark.processes
def test_a_restarted_site_learns_that_the_others_have_frozen(machine: Start, tmp_path: Path) -> None:
    lines = """
x, optimizer = x + 2 * site, sgd(model)
while not os.path.exists(os.environ["END"]):
    train(optimizer)
    show("epoch")
"""
    write(tmp_path, MODEL + lines)
    options = f"{OWN} --join {free_address()} --peers 2"
    sites = [start(machine, tmp_path, site, options) for site in range(2)]
    for each in sites:
        each.wait_for("^epoch", count=6)
    site = next(number for number, each in enumerate(sites) if "as peer 1" in each.output)
    sites[site].kill()
    sites[site] = again = start(machine, tmp_path, site, options)
    again.wait_for("^epoch", count=int(again.wait_for(r"(?<=the run is at step )\d+")) // 20 + 3)
    (tmp_path / "end").touch()
    outputs = [each.finish() for each in sites]
    assert all("frozen after step 100;" in each for each in outputs)
    assert len({value for each in outputs for value in re.findall(r"^epoch (\d+)", each, re.MULTILINE)[5:]}) == 1


@pytest.mark.parametrize(("value", "partition"), [(-1, "own"), (True, "own"), (0.5, "own"), (5, "iid")])
def test_bad_options_are_refused(value: object, partition: str) -> None:
    with pytest.raises(ConfigError, match=r"--freeze-batch-norm: (input should be|this option needs --partition own)"):
        read_options({"freeze_batch_norm": value, "partition": partition})


@pytest.mark.processes
@pytest.mark.parametrize(
    "options",
    [
        "",
        "--algorithm dpsgd",
        "--algorithm diloco --local-steps 4",
    ],
)
@pytest.mark.nightly
def test_sites_freeze_together_in_a_later_phase_and_after_a_resume(
    options: str, machine: Start, tmp_path: Path
) -> None:
    lines = "train(sgd(model[2]))\noptimizer = sgd(model)\nfor _ in range(int(sys.argv[2])):\n    train(optimizer)"
    script = write(tmp_path, MODEL + lines)
    options = f"{OWN} {options} --freeze-batch-norm 25 --checkpoint saved --resume-changed"
    outputs = [each for epochs in "12" for each in run_local(machine, tmp_path, 2, options, epochs, script)]
    assert [printed("batches", each) for each in outputs] == [25] * 4
    first, other, resumed, other_resumed = (printed("weights", each) for each in outputs)
    assert (first, resumed) == (other, other_resumed)
    # Further mixing keeps the mean of the frozen statistics, except for rounding.
    assert printed("size", outputs[2]) == pytest.approx(printed("size", outputs[0]), rel=1e-5)
    assert all(each.count("are now frozen") == 1 and "GroupNorm" not in each for each in outputs)


@pytest.mark.nightly
@pytest.mark.processes
def test_a_restarted_site_needs_the_same_option_and_gets_the_steps_of_earlier_phases(
    machine: Start, tmp_path: Path
) -> None:
    lines = """
whole, x = x, x[:32] if os.path.exists("started") else x
open("started", "w").close()
train(sgd(model[2]))
x, optimizer = whole, sgd(model)
while not os.path.exists(os.environ["END"]):
    train(optimizer)
    show("epoch")
"""
    write(tmp_path, MODEL + lines)
    options = f"{OWN} --join {free_address()} --peers 2 --freeze-batch-norm"
    sites = [start(machine, tmp_path, site, f"{options} 25") for site in range(2)]
    for each in sites:
        each.wait_for("^epoch", count=2)
    site = next(number for number, each in enumerate(sites) if "as peer 1" in each.output)
    sites[site].kill()
    wrong = start(machine, tmp_path, site, f"{options} 26")
    wrong.wait_for("has --freeze-batch-norm 25")
    wrong.kill()
    sites[site] = again = start(machine, tmp_path, site, f"{options} 25")
    again.wait_for("^epoch", count=int(again.wait_for(r"(?<=the run is at step )\d+")) // 20 + 3)
    (tmp_path / "end").touch()
    outputs = [each.finish() for each in sites]
    assert {printed("weights", each) for each in outputs} == {printed("epoch", outputs[1 - site])}
    assert set(re.findall(r"^batches (\d+)", again.output, re.MULTILINE)) == {str(2 + 5)}


@RARE
@pytest.mark.processes
def test_an_option_without_effect_gets_a_warning(machine: Start, tmp_path: Path) -> None:
    script = write(tmp_path, "model[1] = nn.BatchNorm1d(16, track_running_stats=False)\ntrain(sgd(model))")
    output, _ = run_local(machine, tmp_path, 2, f"{OWN} --freeze-batch-norm 5", "", script)
    assert "can't freeze it" in output
    assert "had no effect" in output
