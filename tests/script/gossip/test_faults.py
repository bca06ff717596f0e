"""Tests scripts with gossip whose machines are lost, late, paused or restarted."""

from __future__ import annotations

import os
import re
import shutil
import signal
import time
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from grapevine.checkpoints.checkpoints import files_of
from grapevine.system.exit_codes import ExitCode
from tests.conftest import Grapevine
from tests.ports import free_address
from tests.script.gossip.runs import QUIET, TRAIN, check_same_model, printed, run_local, samples
from tests.script.machines import PATIENCE_SECONDS, Machine, Start

pytestmark = pytest.mark.processes
RARE = pytest.mark.scripts
STEP = "^step "


def start_site(machine: Start, home: Path, site: int, words: list[str], arguments: str = "epochs=100000") -> Machine:
    (folder := home / f"site-{site}").mkdir(exist_ok=True)
    return machine(
        "run", *QUIET, *words, TRAIN, f"site={site}", *arguments.split(), folder=folder, END=str(home / "end")
    )


def start_three(machine: Start, home: Path, options: str) -> tuple[list[str], list[Machine]]:
    words = ["--join", free_address(), "--peers", "3", *options.split()]
    sites = [start_site(machine, home, site, words) for site in range(3)]
    for each in sites:
        each.wait_for(STEP, count=20)
    return words, sites


def finish(sites: list[Machine], home: Path) -> list[str]:
    (home / "end").touch()
    return [each.finish() for each in sites]


@pytest.mark.parametrize(
    "options",
    [
        "--algorithm dpsgd",
        "--partition own",
        *(pytest.param(f"--algorithm {each}", marks=RARE) for each in ("ring-all-reduce", "relay")),
        *(
            pytest.param(f"--algorithm dpsgd {each}", marks=pytest.mark.nightly)
            for each in ("--partition own", "--whole-batches")
        ),
    ],
)
def test_the_first_machine_is_killed_and_comes_back(options: str, machine: Start, tmp_path: Path) -> None:
    words, sites = start_three(machine, tmp_path, options)
    first = next(number for number, each in enumerate(sites) if "as peer 0" in each.output)
    sites[first].kill()
    sites[first - 1].wait_for_more(STEP, 20)
    sites[first] = again = start_site(machine, tmp_path, first, words)
    position = int(again.wait_for(r"(?<=the run is at step )\d+"))
    assert position >= 20
    again.wait_for(STEP, count=position + 20)
    check_same_model(finish(sites, tmp_path), error=0.5)
    assert "as peer 0" in again.output
    assert printed("schedule", again.output) == 0, "the copied scheduler must be at the step of the loop"
    assert set(samples(again.output)[3 : position - 3]) == {2}


@RARE
@pytest.mark.parametrize("options", ["--algorithm dpsgd", "--partition own", "--partition own --algorithm dpsgd"])
def test_the_others_continue_while_a_machine_is_paused(options: str, machine: Start, tmp_path: Path) -> None:
    _, sites = start_three(machine, tmp_path, options)
    os.killpg(sites[1].pid, signal.SIGSTOP)
    sites[0].wait_for_more(STEP, 50)
    os.killpg(sites[1].pid, signal.SIGCONT)
    sites[1].wait_for_more(STEP, 50)
    if "own" in options:  # these steps may all have been skipped, and a run must not end before each site has caught up
        sites[1].wait_for_more(" samples 16$", 20)
    check_same_model(finish(sites, tmp_path), error=0.5)


@RARE
def test_a_site_that_has_ended_waits_for_the_restart_of_another_one(machine: Start, tmp_path: Path) -> None:
    words = ["--join", free_address(), "--peers", "2", "--partition", "own", "--keep-training", "--site-steps", "9"]
    small, large = start_site(machine, tmp_path, 0, words, "epochs=1"), start_site(machine, tmp_path, 1, words)
    small.wait_for("waiting for the other peers")
    large.kill()
    large = start_site(machine, tmp_path, 1, words)
    large.wait_for(STEP, count=50)
    check_same_model(finish([small, large], tmp_path), error=0.5)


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


@pytest.mark.parametrize("algorithm", [pytest.param("dpsgd", marks=RARE), "ring-all-reduce"])
def test_a_run_continues_from_its_checkpoints_as_without_the_interruption(
    algorithm: str, machine: Start, grapevine: Grapevine, tmp_path: Path
) -> None:
    options, arguments = (
        f"--algorithm {algorithm} --partition own --closing barrier --whole-batches",
        "epochs=6 sample=0.001 more=10",
    )
    if algorithm == "dpsgd":  # a checkpoint lacks the gradient that a small site repeats for its neighbours
        options += " --no-mix-gradients"
    expected = run_local(machine, tmp_path, 2, options, arguments)
    options += " --checkpoint saved"
    words = ["run", *QUIET, "--local", "2", *options.split(), "--checkpoint-every", "0.01", TRAIN, "site={peer}"]
    words += [*arguments.split(), "sample=0.005"]
    killed, until = machine(*words), time.monotonic() + PATIENCE_SECONDS
    killed.wait_for(STEP, count=13)
    while not (files_of(tmp_path / "saved", 0) and files_of(tmp_path / "saved", 1)) and time.monotonic() < until:
        time.sleep(0.02)
    killed.kill()

    outputs = run_local(machine, tmp_path, 2, f"{options} --run renamed", arguments)
    position = re.search(r"the run is at step (\d+)", outputs[0])
    assert position, outputs[0]
    assert int(position[1]) < 60
    assert printed("weights", outputs[0]) == printed("weights", outputs[1]) == printed("weights", expected[0])

    result = grapevine("export", str(tmp_path / "saved"), "--save", str(tmp_path / "mean.safetensors"))
    assert result.code == 0, result
    torch.testing.assert_close(load_file(tmp_path / "mean.safetensors"), torch.load(tmp_path / "model-0.pt"))


@RARE
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
def test_unequal_sites_continue_from_checkpoints_of_format_1(algorithm: str, machine: Start, tmp_path: Path) -> None:
    """A release that treated all sites as equally large has written them, with these options and steps=8."""
    here = Path(__file__).parent
    shutil.copytree(here / "format-1" / algorithm, tmp_path / "saved")
    machine(script := str(here.parent / "scripts" / "twin_sites.py"), "site=0", "steps=16").finish()
    expected = torch.load((tmp_path / "weights.pt").rename(tmp_path / "expected.pt"))
    options = f"--partition own --closing barrier --whole-batches --algorithm {algorithm} --checkpoint saved"
    for output in run_local(machine, tmp_path, 2, options, "steps=16", script):
        assert "the run is at step 8" in output
        assert "an earlier release treats all sites as equally large" in output
    torch.testing.assert_close(torch.load(tmp_path / "weights.pt"), expected)


@RARE
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
def test_unequal_sites_continue_from_checkpoints_of_format_2(algorithm: str, machine: Start, tmp_path: Path) -> None:
    """Release 0.2.0 has written them after two epochs, and has counted the 5 batches of the small site. The large one has 15."""
    shutil.copytree(Path(__file__).parent / "format-2" / algorithm, tmp_path / "saved")
    options = f"--partition own --algorithm {algorithm} --checkpoint saved"
    for epochs, position in (3, 10), (4, 25):
        outputs = run_local(machine, tmp_path, 2, options, f"batches=5 more=10 epochs={epochs}")
        check_same_model(outputs)
        for output, batches in zip(outputs, (5, 15), strict=True):
            assert f"the run is at step {position};" in output
            assert f"grapevine: {batches} steps in" in output
            assert "left out" not in output


@RARE
def test_a_script_that_ends_before_the_step_of_its_checkpoint_fails(machine: Start, tmp_path: Path) -> None:
    options = "--algorithm dpsgd --checkpoint saved"
    run_local(machine, tmp_path, 2, options)
    output = machine("run", *QUIET, "--local", "2", *options.split(), TRAIN, "epochs=1").finish(ExitCode.CONFIG)
    assert output.count("ended after 10 steps, but the run is at step 30") == 1
    check_same_model(run_local(machine, tmp_path, 2, options))


@pytest.mark.parametrize("algorithm", ["dpsgd", pytest.param("ring-all-reduce", marks=RARE)])
def test_a_cluster_grows_beyond_its_first_peers(algorithm: str, machine: Start, tmp_path: Path) -> None:
    words = ["--join", free_address(), "--peers", "2", "--algorithm", algorithm]
    sites = [start_site(machine, tmp_path, site, words) for site in range(2)]
    sites[0].wait_for(STEP, count=20)
    added = start_site(machine, tmp_path, 2, words)
    added.wait_for(STEP, count=int(added.wait_for(r"(?<=the run is at step )\d+")) + 20)
    check_same_model(finish([*sites, added], tmp_path), error=0.5)
    assert "as peer 2" in added.output


@RARE
@pytest.mark.nightly
def test_a_gradient_ring_closes_around_two_adjacent_losses(machine: Start, tmp_path: Path) -> None:
    words = ["--join", free_address(), "--peers", "6", "--algorithm", "ring-all-reduce"]
    sites = [start_site(machine, tmp_path, site, words) for site in range(6)]
    for each in sites:
        each.wait_for(STEP, count=20)
    lost = [each for each in sites if re.search(r"as peer [23]\b", each.output)]
    assert len(lost) == 2
    for each in lost:
        each.kill()
        sites.remove(each)
    sites[0].wait_for_more(STEP, 40)
    check_same_model(finish(sites, tmp_path), error=0.5)
