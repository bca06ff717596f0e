"""Tests scripts with gossip whose machines are lost, late, paused or restarted. tests/virtual/gossip has the combinations."""

import os
import re
import shutil
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from grapevine.checkpoints.checkpoints import files_of
from grapevine.system.exit_codes import ExitCode
from tests.conftest import Grapevine
from tests.ports import free_address
from tests.scripts.gossip.runs import QUIET, TRAIN, check_same_model, printed, run_local, samples
from tests.scripts.machines import Machine, Start
from tests.scripts.programs.open_end import OpenEnd

pytestmark = pytest.mark.processes
RARE = pytest.mark.scripts
STEP = "^step "


def start_site(machine: Start, home: Path, site: int, words: list[str], arguments: str = "epochs=100000") -> Machine:
    (folder := home / f"site-{site}").mkdir(exist_ok=True)
    return machine(
        "run", *QUIET, *words, TRAIN, f"site={site}", *arguments.split(), folder=folder, END=str(home / "end")
    )


def finish(sites: list[Machine], home: Path) -> list[str]:
    (home / "end").touch()
    return [each.finish() for each in sites]


def write_held_script(folder: Path, condition: str = "True") -> str:
    """Write a copy of train.py that `OpenEnd` ends, and return its path. condition: in which sites it can be held."""
    text = Path(TRAIN).read_text().replace("import zlib", "import zlib\nfrom tests.scripts.programs import open_end")
    lines = "step += 1", "open_end.mark(f'batch of {len(inputs)}', step)", f"if {condition}: open_end.reach(step)"
    text = text.replace("step += 1", "\n        ".join(lines))
    (path := folder / "held.py").write_text(
        text.replace('os.path.exists(os.environ.get("END", ""))', "open_end.has_ended(step)")
    )
    return str(path)


@pytest.mark.parametrize(
    "options",
    [
        "--peers 2 --algorithm dpsgd",
        pytest.param("--peers 2 --algorithm dpsgd --split loader", marks=pytest.mark.nightly),
        pytest.param("--peers 2 --algorithm ring-all-reduce", marks=pytest.mark.nightly),
        "--peers 3 --min-peers 2 --partition own",
        pytest.param("--peers 3 --min-peers 2 --partition own --algorithm dpsgd", marks=pytest.mark.nightly),
    ],
)
def test_one_machine_is_late_one_is_paused_and_the_first_is_restarted(
    options: str, machine: Start, open_end: OpenEnd, tmp_path: Path
) -> None:
    words = "run", *QUIET, "--join", free_address(), *options.split(), write_held_script(tmp_path), "epochs=100000"
    sites: dict[int, Machine] = {}

    def start(site: int) -> None:
        (folder := tmp_path / f"site-{site}").mkdir(exist_ok=True)
        sites[site] = machine(*words, f"site={site}", folder=folder)

    def train(site: int) -> None:
        """Wait until a script has joined, and then until it has passed all steps that were made by then."""
        sites[site].wait_for_marks("step", 1)
        sites[site].wait_for_step(open_end.latest + 20)

    start(0)
    start(1)
    train(0)
    start(2)
    train(2)
    first = 0 if sites[0].wait_until_member().peer == 0 else 1
    other = 1 - first

    with sites[other].held(30):
        os.killpg(sites[other].pid, signal.SIGSTOP)
    train(first)
    os.killpg(sites[other].pid, signal.SIGCONT)
    train(other)

    with sites[first].held(60):
        sites[first].kill()
    train(other)
    start(first)
    train(first)

    for each in sites.values() if "own" in options else ():  # a run must not end while a site skips its batches
        each.wait_for_marks("batch of 16", 10)
    open_end.end()
    outputs = [each.finish() for each in sites.values()]
    check_same_model(outputs, error=0.5)
    for site in range(3):
        torch.testing.assert_close(
            *(torch.load(tmp_path / f"site-{j}/model-{j}.pt") for j in (0, site)), rtol=0, atol=0
        )
    assert [sites[site].wait_until_member().peer for site in (first, 2)] == [0, 2]
    assert printed("schedule", outputs[first]) == 0, "the copied scheduler must be at the step of the loop"
    assert set(samples(outputs[first])[3:17]) == {2}


@RARE
def test_a_machine_with_other_options_is_refused(machine: Start, tmp_path: Path) -> None:
    address = free_address()
    start_site(machine, tmp_path, 0, ["--join", address, "--peers", "2", "--partition", "own", "--seed", "3"]).wait_for(
        "waiting until 2"
    )
    for words, sentence in (
        (["--peers", "2", "--algorithm", "ring-all-reduce"], "has --partition own, not iid"),
        (["--peers", "2", "--partition", "own"], "has --seed 3, not 0"),
        ([], "has --algorithm ring-all-reduce, not shared-batch"),
    ):
        assert sentence in start_site(machine, tmp_path, 1, ["--join", address, *words]).finish(code=ExitCode.REFUSED)


@RARE
def test_a_machine_gives_up_after_its_start_timeout(machine: Start, tmp_path: Path) -> None:
    words = ["--join", free_address(), "--peers", "2", "--algorithm", "dpsgd", "--start-timeout", "1"]
    assert "did not appear within 1 s" in start_site(machine, tmp_path, 0, words).finish(code=ExitCode.ABSENT)


@pytest.mark.parametrize("algorithm", [pytest.param("dpsgd", marks=pytest.mark.nightly), "ring-all-reduce"])
def test_a_run_continues_from_its_checkpoints_as_without_the_interruption(
    algorithm: str, machine: Start, grapevine: Grapevine, open_end: OpenEnd, tmp_path: Path
) -> None:
    options, arguments = (
        f"--algorithm {algorithm} --partition own --closing barrier --whole-batches",
        "epochs=6 sample=0.001 more=10",
    )
    if algorithm == "dpsgd":  # a checkpoint lacks the gradient that a small site repeats for its neighbours
        options += " --no-mix-gradients"
    expected = run_local(machine, tmp_path, 2, options, arguments, script := write_held_script(tmp_path, "site == 0"))
    options += " --checkpoint saved"
    words = ["run", *QUIET, "--local", "2", *options.split(), "--checkpoint-every", "0.01", script, "site={peer}"]
    killed = machine(*words, *arguments.split(), "sample=0.005", HOLD="13")
    with killed.held():
        killed.wait_until(lambda: all(files_of(tmp_path / "saved", site) for site in (0, 1)), "both checkpoints")
        killed.kill()

    outputs = run_local(machine, tmp_path, 2, f"{options} --run renamed --resume-changed", arguments, script)
    position = re.search(r"the run is at step (\d+)", outputs[0])
    assert position, outputs[0]
    assert int(position[1]) < 60
    assert printed("weights", outputs[0]) == printed("weights", outputs[1]) == printed("weights", expected[0])

    result = grapevine("export", str(tmp_path / "saved"), "--save", str(tmp_path / "mean.safetensors"))
    assert result.code == 0, result
    exported = load_file(tmp_path / "mean.safetensors")
    assert exported.pop("1.num_batches_tracked") > 0  # the script saves only its float tensors
    torch.testing.assert_close(exported, torch.load(tmp_path / "model-0.pt"))


@RARE
@pytest.mark.parametrize("algorithm", ["dpsgd", pytest.param("ring-all-reduce", marks=pytest.mark.nightly)])
def test_unequal_sites_continue_from_checkpoints_of_format_1(algorithm: str, machine: Start, tmp_path: Path) -> None:
    """A release that treated all sites as equally large has written them, with these options and steps=8."""
    here = Path(__file__).parent
    shutil.copytree(here / "format-1" / algorithm, tmp_path / "saved")
    machine(script := str(here.parent / "programs" / "twin_sites.py"), "site=0", "steps=16").finish()
    expected = torch.load((tmp_path / "weights.pt").rename(tmp_path / "expected.pt"))
    options = f"--partition own --closing barrier --whole-batches --algorithm {algorithm} --checkpoint saved"
    if algorithm == "dpsgd":  # mixed moments are quantized
        options += " --no-mix-moments"
    for output in run_local(machine, tmp_path, 2, options, "steps=16", script):
        assert "the run is at step 8" in output
        assert "an earlier release treats all sites as equally large" in output
    torch.testing.assert_close(torch.load(tmp_path / "weights.pt"), expected)


@RARE
@pytest.mark.parametrize("algorithm", [pytest.param("dpsgd", marks=pytest.mark.nightly), "ring-all-reduce"])
def test_unequal_sites_continue_from_checkpoints_of_format_2(algorithm: str, machine: Start, tmp_path: Path) -> None:
    """Release 0.2.0 has written them after two epochs, and has counted the 5 batches of the small site. The large one has 15."""
    shutil.copytree(Path(__file__).parent / "format-2" / algorithm, tmp_path / "saved")
    options = f"--partition own --algorithm {algorithm} --checkpoint saved --resume-changed"
    for epochs, position in (3, 10), (4, 25):
        outputs = run_local(machine, tmp_path, 2, options, f"batches=5 more=10 epochs={epochs}")
        check_same_model(outputs)
        for output, batches in zip(outputs, (5, 15), strict=True):
            assert f"the run is at step {position};" in output
            assert f"grapevine: {batches} steps in" in output
            assert "left out" not in output


@pytest.mark.nightly
def test_a_script_that_ends_before_the_step_of_its_checkpoint_fails(machine: Start, tmp_path: Path) -> None:
    options = "--algorithm dpsgd --checkpoint saved --resume-changed"
    run_local(machine, tmp_path, 2, options)
    output = machine("run", *QUIET, "--local", "2", *options.split(), TRAIN, "epochs=1").finish(ExitCode.CONFIG)
    assert output.count("ended after 10 steps, but the run is at step 30") == 1
    check_same_model(run_local(machine, tmp_path, 2, options))
