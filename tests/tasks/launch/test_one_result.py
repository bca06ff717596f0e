"""Tests that the terminal, the ended page, the report and the files of `up` agree. tests/monitoring/web/test_browser.py draws the page."""

import json
import os
import re
import shutil
import signal
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

from grapevine.system.exit_codes import ExitCode
from grapevine.training.tasks.digits import DigitsMLP
from tests.conftest import Grapevine
from tests.launch.forked_command import ForkedCommand
from tests.tasks.launch.tasks import Signs, held
from tests.tasks.launch.test_files import metadata_of
from tests.tasks.launch.test_up import (
    DONE_WITHIN,
    HELD_TASK,
    MODEL_BYTES,
    pids_of_peers,
    start_command,
    wait_for,
    wait_until,
)

pytestmark = [pytest.mark.processes, pytest.mark.slow]
GOSSIP = ("--peers", "3", "--algorithm", "dpsgd", "--chunk-seconds", "0.005", "--straggler", "1=4x")


def accuracy_of(path: Path) -> float:
    task = DigitsMLP()
    (model := task.model()).load_state_dict(load_file(path))
    inputs, targets = task.test_data()[:]
    return float((model(inputs).argmax(1) == targets).double().mean())


@contextmanager
def watched(folder: Path, *words: str) -> Iterator[tuple[ForkedCommand, IO[bytes]]]:
    """Start `up`, and open the event stream of its page."""
    files = ("--save", str(folder / "out" / "net"), "--report", str(folder / "report"))
    (folder / "out").mkdir(exist_ok=True)
    with start_command("up", *GOSSIP, *files, *words, HOLD_FOLDER=str(folder)) as process:
        address = wait_for(process, "page of peer 0").split()[-1]
        with urllib.request.urlopen(f"{address}events", timeout=DONE_WITHIN) as events:
            yield process, events


def last_state(events: IO[bytes]) -> Any:
    return json.loads(events.read().decode().partition("event: end\ndata: ")[2])


def test_after_ctrl_c_all_name_the_same_values_and_both_files(tmp_path: Path) -> None:
    with watched(tmp_path, "--monitor", "accuracy", "--eval-steps", "10") as (process, events):
        wait_for(process, "validation of")
        os.killpg(process.pid, signal.SIGINT)
        page, (out, err) = last_state(events), process.communicate(timeout=DONE_WITHIN)
    assert process.returncode == 0, out + err
    report, final, best = json.loads((tmp_path / "report").read_text()), tmp_path / "out/net", tmp_path / "out/net.best"
    assert (page["about"]["model"], page["about"]["best_model"]) == (str(final), str(best))
    assert [page["evaluation"]["accuracy"], report["test_accuracy"]] == pytest.approx([accuracy_of(final)] * 2, 1e-5)
    assert [page["progress"]["best_value"], report["best"]["value"]] == pytest.approx([accuracy_of(best)] * 2, 1e-5)
    assert page["evaluated"]["round"] == report["rounds"] == int(metadata_of(final)["rounds"])
    assert page["progress"]["best_round"] == report["best"]["round"] == int(metadata_of(best)["rounds"])
    assert re.search(rf"test accuracy +{report['test_accuracy']:.1%}", out)
    assert f"in round {report['best']['round']}): {best}" in out
    assert metadata_of(final)["contributors"] == "3"


@pytest.mark.parametrize("fault", ["the folder is removed", "up is killed", "peer 0 is stopped"])
def test_no_file_is_named_that_was_not_written(fault: str, tmp_path: Path) -> None:
    with watched(tmp_path, *HELD_TASK, "--max-rounds", "40" if "folder" in fault else "100000") as (process, events):
        with held(tmp_path):
            if fault == "the folder is removed":
                shutil.rmtree(tmp_path / "out")
            elif fault == "up is killed":
                os.kill(process.pid, signal.SIGKILL)
            else:
                os.kill(pids_of_peers(process.pid)[0], signal.SIGTERM)
        page = last_state(events)
        assert not page["about"]["model"]
        assert not (tmp_path / "out/net").exists()
        assert page["end"]["how"] == ("failed" if "folder" in fault else "stopped")
        if "folder" in fault:
            out, err = process.communicate(timeout=DONE_WITHIN)
            assert (process.returncode, "model: " in out) == (2, False), out + err


def test_the_samples_and_the_epoch_include_the_work_of_a_lost_peer(tmp_path: Path) -> None:
    with watched(tmp_path, *HELD_TASK, "--algorithm", "shared-batch", "--max-rounds", "80") as (process, events):
        with held(tmp_path):
            os.kill(pids_of_peers(process.pid)[2], signal.SIGKILL)
        page, (out, err) = last_state(events), process.communicate(timeout=DONE_WITHIN)
    assert process.returncode == 0, out + err
    report = json.loads((tmp_path / "report").read_text())
    assert report["samples"] == int(metadata_of(tmp_path / "out/net")["samples"]) == 80 * report["config"]["batch_size"]
    assert f"{report['samples']:,}  in 80 rounds" in out
    assert page["progress"]["epoch"] == pytest.approx(report["epochs"], 1e-5)


def test_the_rounds_after_a_resume_include_the_earlier_ones(grapevine: Grapevine, tmp_path: Path) -> None:
    common = ("--checkpoint", str(tmp_path / "saved"), "--eval-steps", "1000")
    assert grapevine("up", *GOSSIP, *common, "--max-rounds", "20", "--save", "none").code == 0
    with watched(tmp_path, *common, "--monitor", "loss") as (process, events):
        wait_for(process, "loss")
        wait_for(process, "loss")
        process.send_signal(signal.SIGINT)
        page, (out, err) = last_state(events), process.communicate(timeout=DONE_WITHIN)
    assert process.returncode == 0, out + err
    report = json.loads((tmp_path / "report").read_text())
    last = max(row["round"] for row in report["peers"])
    assert last > max(row["rounds"] for row in report["peers"])
    assert last == report["rounds"] == report["best"]["round"] == page["progress"]["best_round"]
    assert {metadata_of(tmp_path / "out" / name)["rounds"] for name in ("net", "net.best")} == {str(last)}
    assert f"{int(metadata_of(tmp_path / 'out/net')['samples']):,}  in {last} rounds" in out


@pytest.mark.parametrize("fault", ["all peers are killed", "two interrupts", "up is killed"])
def test_the_last_model_outlives_the_peers_and_leaves_no_other_file(fault: str, tmp_path: Path) -> None:
    with start_command("up", "--peers", "2", "--save", str(tmp_path / "net")) as process:
        wait_until(process, (tmp_path / ".net.last").exists)
        if fault == "up is killed":
            os.kill(process.pid, signal.SIGKILL)
        else:
            for pid in pids_of_peers(process.pid):  # a stopped peer can't save the model before the second interrupt
                os.kill(pid, signal.SIGSTOP if fault == "two interrupts" else signal.SIGKILL)
        if fault == "two interrupts":
            process.send_signal(signal.SIGINT)
            wait_for(process, "stopping after SIGINT")
            process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=DONE_WITHIN)
    if fault == "up is killed":
        assert not [*tmp_path.glob(".*")]
        DigitsMLP().model().load_state_dict(load_file(tmp_path / "net.old-1"))
        return
    assert process.returncode == (130 if fault == "two interrupts" else 5), out + err
    assert str(tmp_path / "net") in out
    assert [path.name for path in tmp_path.iterdir()] == ["net"]
    assert int(metadata_of(tmp_path / "net")["rounds"]) > 0
    DigitsMLP().model().load_state_dict(load_file(tmp_path / "net"))


class FailsLater(DigitsMLP):
    calls = 0

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        type(self).calls += torch.is_grad_enabled()
        if self.calls >= 200:
            raise ArithmeticError("no flux")
        return super().loss(outputs, targets)


def test_the_mean_is_saved_if_the_task_fails_in_all_peers(grapevine: Grapevine, tmp_path: Path) -> None:
    words = ("--task", f"{__name__}:FailsLater", "--peers", "2", "--algorithm", "dpsgd", "--closing", "barrier")
    assert grapevine("up", *words, "--save", str(tmp_path / "net")).code == ExitCode.TASK
    assert [path.name for path in tmp_path.iterdir()] == ["net"]
    assert metadata_of(tmp_path / "net")["model"] == "stopped"
    assert accuracy_of(tmp_path / "net") > 0.25  # an untrained model has 0.1


def test_the_means_for_the_curve_do_not_count_as_traffic(grapevine: Grapevine, tmp_path: Path) -> None:
    words = ("--peers", "2", "--chunk-seconds", "0.3", "--max-rounds", "6")
    more = ("--algorithm", "dpsgd", "--closing", "barrier", "--wire-dtype", "fp32", "--eval-every", "0.01")
    assert grapevine("up", *words, *more, "--report", str(tmp_path / "report")).code == 0
    report = json.loads((tmp_path / "report").read_text())
    assert report["bytes_sent"] == pytest.approx(
        (6 + 1) * 2 * MODEL_BYTES, abs=2.5 * MODEL_BYTES
    )  # with the final mean


class Counted(Signs):
    """Appends the size of each evaluated batch to a file, and a mark for each step."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        with Path(os.environ["PASSES"]).open("a") as file:
            file.write("step " if torch.is_grad_enabled() else f"{len(targets)} ")
        return super().loss(outputs, targets)


def test_a_common_model_is_evaluated_once(tmp_path: Path) -> None:
    words = ("--task", f"{__name__}:Counted", "--peers", "3", "--max-rounds", "100", "--eval-every", "1000")
    with start_command(
        "up", *words, "--eval-samples", "50", "--eval-steps", "0", PASSES=str(tmp_path / "n")
    ) as process:
        out, err = process.communicate(timeout=DONE_WITHIN)
    assert process.returncode == 0, out + err
    assert sum(map(int, (tmp_path / "n").read_text().rpartition("step")[2].split())) == 2 * 50
