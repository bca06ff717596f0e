"""Tests that a late peer and a resumed run continue at the right step with `--split loader`."""

import json
import re
import shutil
import time
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from grapevine.scripts.checkpoints import script_checkpoints as files
from tests.ports import free_address
from tests.scripts.loader.commands import PATIENT, RUN
from tests.scripts.machines import PATIENCE_SECONDS, Start, machines

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT = Path(__file__).parents[1] / "programs" / "image_lists.py"
QUIET = (PATIENT, *RUN, "--metrics-port", "-1")
SAVING = (*QUIET, "--checkpoint", "saved", "--checkpoint-every", "0")


def weights(output: str) -> list[float]:
    return list(json.loads(re.findall(r"^weights (.*)", output, re.MULTILINE)[0]))


def saved_steps(folder: Path) -> int:
    newest = files.newest_header(folder / "saved")
    return 0 if newest is None else newest[0].steps


def interrupt(machine: Start, folder: Path, *options: str, **variables: str) -> None:
    """Run the script, and kill all its processes when it has a checkpoint after its fourth epoch."""
    shutil.copy(SCRIPT, folder / "train.py")
    run = machine(*SAVING, *options, "train.py", SLOW="42", GO="never", STOP="79", **variables)
    deadline = time.monotonic() + PATIENCE_SECONDS
    while saved_steps(folder) < 43 or len(files.files_in(folder / "saved")) < 2:
        assert run.is_running, run.output
        assert time.monotonic() < deadline, run.output
        time.sleep(0.05)
    run.kill()


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> object:
    """The weights of plain `python`."""
    with machines(tmp_path_factory.mktemp("plain")) as machine:
        return pytest.approx(weights(machine(str(SCRIPT)).finish()), abs=1e-5)


@pytest.fixture(scope="module")
def interrupted(tmp_path_factory: pytest.TempPathFactory) -> Path:
    with machines(folder := tmp_path_factory.mktemp("interrupted")) as machine:
        interrupt(machine, folder, "--local", "2")
    return folder


@pytest.fixture
def folder(interrupted: Path, tmp_path: Path) -> Path:
    """The folder of a run whose two peers were killed."""
    shutil.copytree(interrupted, tmp_path, dirs_exist_ok=True)
    return tmp_path


def test_a_run_resumes_with_more_peers_and_exports_its_weights(machine: Start, folder: Path, plain: object) -> None:
    earlier = (folder / "epoch-1.pt").read_bytes()
    (folder / "epoch-0.pt").unlink()  # a skipped epoch writes it again, with the weights of the checkpoint
    assert "not the final weights" in machine("grapevine", "export", "saved", "--save", "old.safetensors").finish()
    output = machine(*SAVING, "--local", "3", "train.py").finish()
    assert "skips the steps before it" in output
    assert weights(output) == plain, output
    assert (folder / "epoch-1.pt").read_bytes() == earlier
    assert "absent: epoch-0.pt" in output
    assert not (folder / "epoch-0.pt").exists()
    assert "step 80" in machine("grapevine", "export", "saved", "--save", "new.safetensors").finish()
    old, new = (load_file(folder / f"{name}.safetensors") for name in ("old", "new"))
    torch.testing.assert_close(new, dict(torch.load(folder / "model.pt")), rtol=0, atol=0)
    assert not all(torch.equal(old[name], new[name]) for name in new)


def test_skipped_batches_are_not_loaded(machine: Start, folder: Path, plain: object) -> None:
    steps = saved_steps(folder)
    assert weights(machine(*SAVING, "train.py", LOADED="loaded").finish()) == plain
    first_steps, placeholders = 2 * 8, 2 * (steps // 10 + 1)
    assert len((folder / "loaded").read_text()) <= first_steps + placeholders + 8 * (80 - steps + 1)


@pytest.mark.nightly
def test_a_leader_without_checkpoints_continues_from_the_intact_one_of_another_host(
    machine: Start, folder: Path, plain: object
) -> None:
    newest = files.files_in(folder / "saved")[0]
    newest.write_bytes(newest.read_bytes()[:-9])
    (empty := folder / "empty").mkdir()
    shutil.copy(SCRIPT, empty / "train.py")
    words = *SAVING, "--join", free_address(), "--min-peers", "2", "train.py"
    first = machine(*words, folder=empty)
    first.wait_for("started a cluster")
    second = machine(*words).finish()
    assert "truncated or damaged" in second
    assert weights(second) == plain
    assert weights(first.finish()) == plain
    assert "step 5 has 4 samples" not in first.output


def test_gradient_norms_are_right_in_the_step_of_the_checkpoint(machine: Start, tmp_path: Path) -> None:
    def logged(output: str) -> dict[str, list[float]]:
        return {name: json.loads(values) for name, values in re.findall(r"^(\w+ \d+) (\[.*)", output, re.MULTILINE)}

    script = str(SCRIPT.with_name("clip_norms.py"))
    expected = {name: pytest.approx(values, abs=1e-5) for name, values in logged(machine(script).finish()).items()}
    run = machine(*SAVING, script, WAIT="1")
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not saved_steps(tmp_path):
        assert run.is_running, run.output
        assert time.monotonic() < deadline, run.output
        time.sleep(0.05)
    run.kill()
    output = machine(*SAVING, script).finish()
    assert "skips the steps before it" in output
    assert len(expected) == 49
    assert logged(output) == expected


def test_dropout_and_a_cycled_loader_continue_as_in_the_undisturbed_run(machine: Start, tmp_path: Path) -> None:
    interrupt(machine, tmp_path, DROPOUT="3", CYCLE="1")
    resumed, whole = (machine(*words, "train.py", DROPOUT="3", CYCLE="1").finish() for words in (SAVING, QUIET))
    assert weights(resumed) == pytest.approx(weights(whole), abs=1e-5)


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("SEED", "1", "different weights"),
        ("SAMPLES", "88", "different samples"),
        ("EPOCHS", "2", "ended after 20 steps"),
    ],
)
def test_another_training_fails_and_keeps_the_checkpoints(
    name: str, value: str, error: str, machine: Start, folder: Path
) -> None:
    before = sorted((folder / "saved").glob("*.ckpt"))
    assert error in machine(*SAVING, "train.py", **{name: value}).finish(2)
    assert sorted((folder / "saved").glob("*.ckpt")) == before


def test_a_changed_script_and_another_engine_are_refused(machine: Start, folder: Path) -> None:
    for options in ((), ("--algorithm", "dpsgd", "--local", "2")):
        assert "a run with --split loader" in machine("run", *options, "--checkpoint", "saved", "train.py").finish(2)
    (folder / "train.py").write_text(SCRIPT.read_text() + "\n")
    assert "train.py has changed" in machine(*SAVING, "train.py").finish(2)
    gossip = Path(__file__).parents[1] / "gossip" / "format-2" / "dpsgd"
    shutil.copytree(gossip, folder / "gossip")
    assert "a gossip algorithm" in machine(*RUN, "--checkpoint", "gossip", "train.py").finish(2)


@pytest.mark.nightly
def test_a_late_peer_continues_at_the_step_of_the_cluster(machine: Start, tmp_path: Path, plain: object) -> None:
    words = *QUIET, "--loss-reduction", "mean", "--join", free_address(), str(SCRIPT)
    ready, go = tmp_path / "ready", tmp_path / "go"
    first = machine(*words, WAIT="31", READY=str(ready), SLOW="31", GO=str(go))
    first.wait_for("^step 31 ")
    late = machine(*words)
    late.wait_for("^step 2 ")
    ready.touch()
    first.wait_for("has [1-7] samples")
    go.touch()
    for output in (late.finish(), first.finish()):
        assert re.findall(r"^step (\d+)", output, re.MULTILINE) == [*map(str, range(1, 81))]
        assert weights(output) == plain, output
        assert not re.search("warning: (?!these files)", output)


@pytest.mark.nightly
def test_a_peer_that_still_skips_at_the_end_gets_the_final_model(machine: Start, tmp_path: Path, plain: object) -> None:
    words = *QUIET, "--join", free_address(), str(SCRIPT)
    ready, go, ended = (tmp_path / name for name in ("ready", "go", "ended"))
    first = machine(*words, WAIT="31", READY=str(ready), SLOW="31", GO=str(go))
    first.wait_for("^step 31 ")
    late = machine(*words, WAIT="4", READY=str(ended), SLOW="4", GO="never")
    late.wait_for("^step 2 ")
    ready.touch()
    late.wait_for("skips the steps before it")
    go.touch()
    first.wait_for("^weights")
    ended.touch()
    assert weights(late.finish()) == plain
    assert "step 31 " not in late.output
    first.finish()
