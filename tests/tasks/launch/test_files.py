"""Tests the files that a run writes: the final model (--save) and the report (--report)."""

import errno
import json
import os
import re
import stat
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file

from grapevine.monitoring.report.model_file import NotSaved, expected_bytes, open_model_file, pack_model
from grapevine.monitoring.report.report import open_report
from grapevine.options.config import validated
from grapevine.system.exit_codes import ConfigError, Fatal
from grapevine.system.output import FileInUse, OutputFile
from grapevine.tasks.results import Results
from grapevine.training.evaluate import Evaluator
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.replica import Replica
from grapevine.training.task import build_model
from tests.conftest import Grapevine
from tests.ports import free_ports
from tests.tasks.launch.tasks import Signs, Stateful
from tests.tasks.launch.test_up import DONE_WITHIN, start_command

TASK = ("--task", "tests.tasks.launch.tasks:Signs", "--lr", "0.05")


def load_with_printed_code(out: str, model: torch.nn.Module) -> None:
    """A command prints two lines of Python with which the user can load the saved model. Execute these lines to load it into `model`. out:
    the output of the command."""
    lines = re.search(r"^from safetensors.+\n.+load_state_dict.+$", out, re.MULTILINE)
    assert lines, repr(out)
    exec(lines[0], {"model": model})


def metadata_of(path: Path) -> dict[str, str]:
    with safe_open(path, "pt") as file:
        found: dict[str, str] = file.metadata()
    return found


def num_batches(model: Stateful) -> int:
    """Return the counter in an integer buffer of the model, which the training increases."""
    return int(model.state_dict()["norm.num_batches_tracked"])


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("trainer", ["thread", "process"])
def test_the_printed_lines_load_the_model_whose_loss_the_summary_reports(
    grapevine: Grapevine, tmp_path: Path, trainer: str
) -> None:
    saved, report = tmp_path / "it's a model.safetensors", tmp_path / "report.json"
    words = ("--peers", "3", "--max-rounds", "20", "--trainer", trainer, "--chunk-seconds", "0.001")
    done = grapevine("up", *TASK, *words, "--save", str(saved), "--report", str(report))
    assert done.code == 0, done.out + done.err
    assert f"model: {saved}" in done.out
    model = Stateful()
    load_with_printed_code(done.out, model)
    result = json.loads(report.read_text())
    loss = Evaluator(Replica(Signs(), 0), 2000).loss(FlatModel(model).vector)
    assert loss == pytest.approx(result["train_loss"], rel=1e-6)
    assert (result["train_samples"], result["evaluated_train_samples"]) == (3000, 2000)
    assert "2,000 of 3,000 training samples" in done.out
    assert num_batches(model) > 0, "integer buffers are copied from one peer, which may have rested in some steps"
    metadata = metadata_of(saved)
    assert (metadata["task"], metadata["algorithm"]) == ("tests.tasks.launch.tasks:Signs", "shared-batch")
    assert (metadata["rounds"], metadata["samples"]) == ("20", str(result["samples"]))
    assert sorted(path.name for path in tmp_path.iterdir()) == [saved.name, report.name], "no temporary file is left"
    assert stat.S_IMODE(saved.stat().st_mode) == stat.S_IMODE(report.stat().st_mode)


@pytest.mark.processes
def test_standalone_peers_save_the_same_model(tmp_path: Path) -> None:
    ports = free_ports(2)
    common = ["peer", *TASK, "--peers", "2", "--metrics-port", "-1", "--chunk-seconds", "0.002", "--max-rounds", "8"]
    common += ["--algorithm", "dpsgd"]
    common += [word for port in ports for word in ("--address", f"127.0.0.1:{port}")]
    files = [tmp_path / f"{peer}.safetensors" for peer in range(2)]
    words = [[*common, "--peer", str(peer), "--save", str(file)] for peer, file in enumerate(files)]
    with start_command(*words[0]) as zero, start_command(*words[1]) as one:
        ends = [peer.communicate(timeout=DONE_WITHIN) for peer in (zero, one)]
        assert (zero.returncode, one.returncode) == (0, 0), ends
    for peer, (out, _) in enumerate(ends):
        model = Stateful()
        load_with_printed_code(out, model)
        assert num_batches(model) > 0
        assert metadata_of(files[peer])["model"] == "final"
        assert metadata_of(files[peer])["peer"] == str(peer)
    torch.testing.assert_close(load_file(files[0]), load_file(files[1]), rtol=0, atol=0)


def test_two_runs_never_write_the_same_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    first, second, third = (open_model_file(validated({})) for _ in range(3))
    assert first
    assert second
    assert third
    assert [str(file.path) for file in (first, second, third)] == [
        "grapevine-model.safetensors",
        "grapevine-model-2.safetensors",
        "grapevine-model-3.safetensors",
    ]
    standalone = open_model_file(validated({"peer": 3}))
    assert standalone
    assert str(standalone.path) == "grapevine-model-peer-3.safetensors"
    standalone.close()
    first.close()
    again = open_model_file(validated({}))
    assert again
    assert again.path == first.path
    with pytest.raises(FileInUse, match="choose another file"):
        open_model_file(validated({"save": str(second.path)}))
    for file in (second, third, again):
        file.close()
    assert not list(tmp_path.iterdir())
    assert open_model_file(validated({"save": "none"})) is None


def test_a_read_only_folder_is_refused_before_the_training(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The working folder of a container is often read-only."""

    def read_only(self: Path, *_: object) -> None:
        raise OSError(30, "Read-only file system")

    monkeypatch.setattr(Path, "open", read_only)
    with pytest.raises(ConfigError, match=r"would be lost: can't write grapevine-model.safetensors: Read-only.* none"):
        open_model_file(validated({}))
    with pytest.raises(ConfigError, match=r"--save: can't write .*m.safetensors: Read-only"):
        open_model_file(validated({"save": str(tmp_path / "m.safetensors")}))


def save(task: Signs, path: Path, value: float = 1.0) -> Results:
    config, replica = validated({"save": str(path)}), Replica(task)
    with Results(config, Mock()) as results:
        results.save_model(torch.full_like(replica.model.vector, value), {}, partial(pack_model, config, replica))
    return results


def test_a_model_with_nan_does_not_replace_the_last_saved_one(tmp_path: Path) -> None:
    path = tmp_path / "m.safetensors"
    save(Signs(), path)
    before = path.read_bytes()
    assert "NaN or infinite" in str(save(Signs(), path, torch.nan).fatal)
    assert path.read_bytes() == before


def test_a_run_without_a_finished_round_saves_no_model(tmp_path: Path) -> None:
    file = open_model_file(
        validated({"save": str(tmp_path / "m.safetensors"), "task": "tests.tasks.launch.tasks:Signs"})
    )
    assert file is not None
    vector = FlatModel(build_model(Signs(), 0)).vector
    with closing(file), pytest.raises(NotSaved, match="no round was finished"):
        file.check(vector, {"rounds": 0})
    assert not list(tmp_path.iterdir())


def test_a_model_state_that_is_not_a_tensor_is_refused_before_training(tmp_path: Path) -> None:
    class Odd(torch.nn.Linear):
        def get_extra_state(self) -> Any:
            return {"version": 1}

    class WithOdd(Signs):
        def model(self) -> torch.nn.Module:
            return Odd(1, 1)

    file = open_model_file(validated({"save": str(tmp_path / "m.safetensors")}))
    assert file
    with pytest.raises(ConfigError, match=r"does not support '_extra_state' in .*; use --save none"):
        file.reserve(expected_bytes(Replica(WithOdd())))
    file.close()


@pytest.mark.parametrize(("state", "message"), [({}, "is empty"), (None, "failed: TypeError")])
def test_a_wrong_saved_state_is_an_error_but_loses_no_model(tmp_path: Path, state: Any, message: str) -> None:
    class Wrong(Signs):
        def saved_state(self, model: torch.nn.Module) -> Any:
            model.get_parameter("first.weight").data.zero_()
            return state

    assert f"saved_state() of the task {message}" in str(save(Wrong(), tmp_path / "m").fatal)
    assert load_file(tmp_path / "m")["first.weight"].eq(1).all()


def test_closing_a_file_does_not_unlock_it_for_a_second_run(tmp_path: Path) -> None:
    path = tmp_path / "r.json"
    first = OutputFile("--report", path)
    first.write(memoryview(b"first"))
    second = OutputFile("--report", path)
    first.close()
    with pytest.raises(FileInUse):
        OutputFile("--report", path)
    second.close()
    assert [file.name for file in tmp_path.iterdir()] == ["r.json"]


def test_an_invalid_path_is_an_error_when_the_file_is_opened(tmp_path: Path) -> None:
    for path, sentence in ((tmp_path / "no" / "r.json", "there is no folder"), (tmp_path, "is a folder; name a file")):
        with pytest.raises(ConfigError, match=sentence):
            OutputFile("--report", path)


def test_a_link_stays_a_link(tmp_path: Path) -> None:
    folder, target = tmp_path / "links", tmp_path / "target.json"
    folder.mkdir()
    for name, leads_to in (("link", "../target.json"), ("second", "link")):
        (folder / name).symlink_to(leads_to)
    for text in (b"new", b"old"):  # the first file does not exist yet
        with OutputFile("--report", folder / "second") as file:
            with pytest.raises(FileInUse):
                OutputFile("--report", target)
            file.write(memoryview(text))
        assert target.read_bytes() == text
    assert sorted(entry.name for entry in tmp_path.rglob("*")) == ["link", "links", "second", "target.json"]
    assert all(entry.is_symlink() for entry in folder.iterdir())


def test_a_pipe_gets_the_report(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with pytest.raises(ConfigError, match=r"--report: can't write .*pipe: no program reads this pipe"):
        open_report(validated({"report": pipe}))
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    with open(reader, "rb") as output, OutputFile("--report", pipe, num_bytes=1000) as file:
        file.write(memoryview(b"report"))
        assert output.read() == b"report"
    assert pipe.is_fifo()


@pytest.mark.skipif(not Path("/dev/fd").is_dir(), reason="this system does not name open files")
def test_a_path_of_an_open_file_writes_to_this_file(tmp_path: Path) -> None:
    """A link to an open file, as /dev/stdout is one, must not replace the file: other output may follow."""
    output = tmp_path / "output"
    with output.open("wb", buffering=0) as opened:
        (tmp_path / "stdout").symlink_to(f"/dev/fd/{opened.fileno()}")
        opened.write(b"before ")
        with OutputFile("--report", tmp_path / "stdout") as file:
            file.write(memoryview(b"report"))
        opened.write(b" after")
    assert output.read_bytes() == b"before report after"
    assert (tmp_path / "stdout").is_symlink()


def no_space(*_: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_failed_write_keeps_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "r.json"
    path.write_text("old")
    monkeypatch.setattr("os.fsync", no_space)
    with OutputFile("--report", path) as file, pytest.raises(Fatal, match=r"can't write .*No space left"):
        file.write(memoryview(b"new"))
    assert path.read_text() == "old"
    assert [entry.name for entry in tmp_path.iterdir()] == ["r.json"]


def test_disk_space_for_the_final_model_is_reserved_at_the_start(tmp_path: Path) -> None:
    path = tmp_path / "m.safetensors"
    file = open_model_file(validated({"save": str(path)}))
    assert file
    module = build_model(Signs(), 0)
    file.reserve(expected_bytes(Replica(Signs())))
    (reserved,) = (entry.stat() for entry in tmp_path.iterdir())
    file.write(pack_model(validated({}), Replica(Signs()), FlatModel(module).vector, {"rounds": 3}))
    file.close()
    assert path.stat().st_ino == reserved.st_ino, "the model must use the reserved space"
    assert path.stat().st_size <= reserved.st_blocks * 512


def test_a_full_disk_at_the_start_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.posix_fallocate", no_space)
    chosen, default = open_model_file(validated({"save": "m.safetensors"})), open_model_file(validated({}))
    assert chosen
    assert default
    with (
        closing(chosen),
        pytest.raises(ConfigError, match=r"can't reserve .* MB for m.safetensors: No space .* free some"),
    ):
        chosen.reserve(expected_bytes(Replica(Signs())))
    with closing(default), pytest.raises(ConfigError, match=r"can't reserve .* or use --save none"):
        default.reserve(expected_bytes(Replica(Signs())))
    with pytest.raises(ConfigError, match=r"--report: can't reserve 1.0 MB for r.json: No space left"):
        open_report(validated({"report": "r.json"}))
    assert not list(tmp_path.iterdir())
