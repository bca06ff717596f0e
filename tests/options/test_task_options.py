"""Tests that the options of a task arrive as typed, may differ between hosts, and that each of its `defaults` has an effect."""

import json
import random
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from grapevine.assembly.parts import handshake_options, plug_in_options, reported_task_options
from grapevine.cli.export import Mean
from grapevine.cli.fit_process import _config_of
from grapevine.cli.join import _for_this_host
from grapevine.cli.options import load_config
from grapevine.compare.run import command_line
from grapevine.options.config import Config, validated
from grapevine.options.plug_in_options import option_values
from grapevine.system.exit_codes import ConfigError, Fatal
from grapevine.tasks.launch.fit_files import Request
from grapevine.training.loading import task_option_values
from grapevine_topology.declared_option import option
from tests.conftest import Grapevine

TASK = "texts.py:Job"
JOB = """
from typing import Literal
import torch
from grapevine import Task, option


class Job(Task):
    prompt: str = option("")
    hidden: int = option(4)
    mode: Literal["a", "b"] = option("a")
    data: str = option("here", per_host=True)

    def model(self):
        with open("seen", "w") as file:
            file.write(f"{self.prompt}|{self.data}")
        return torch.nn.Linear(2, 2)

    def train_data(self):
        return [(torch.tensor([i % 2, 1.0]), i % 2) for i in range(64)]

    test_data = train_data

    def loss(self, outputs, targets):
        return torch.nn.functional.cross_entropy(outputs, targets)

"""


@pytest.fixture(autouse=True)
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    write_task()
    yield
    sys.modules.pop("texts", None)


def write_task(*lines: str) -> None:
    Path("texts.py").write_text(JOB + "".join(f"    {line}\n" for line in lines))


def loaded(file: str = "", **typed: object) -> Config:
    Path("run.toml").write_text(file)
    return load_config({"task": TASK, **typed}, Path("run.toml"))


@pytest.mark.slow
def test_a_text_survives_every_way_in_and_every_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    draw = random.Random(0)
    pieces = [" ", " ", "\t", "\n", '"', '"', "a", "1", "null", "=", ",", ";", "\\", "[", "]", "ö", "\u00a0"]
    texts = ["".join(draw.choices(pieces, k=draw.randrange(5))) for _ in range(25)]
    for text in ('"a"', ' "a" ', "", *texts):
        table = f"[task_options]\nprompt = {json.dumps(text)}"
        configs = [loaded(table), loaded(table, task_options=["hidden=5"]), _config_of(Request(TASK, {"prompt": text}))]
        if '"' not in text:
            configs.append(loaded(task_options=[f"prompt={text}"]))
        if '"' not in text and ";" not in text:
            with monkeypatch.context() as patch:
                patch.setenv("GRAPEVINE_TASK_OPTIONS", f"prompt={text}; hidden=5")
                configs.append(loaded())
        first = configs[0]
        configs += [
            Config.model_validate_json(first.model_dump_json()),  # a peer of `up`
            _for_this_host(validated(first.model_dump(mode="json", exclude_unset=True)), validated({})),
            loaded(task_options=[word for word in command_line(first) if word.startswith("prompt=")]),
            loaded(task_options=[f"prompt={plug_in_options(first, 'task')['prompt']}"]),  # a checkpoint
        ]
        assert [reported_task_options(each)["prompt"] for each in configs] == [text] * len(configs)


def test_spaces_around_other_values_and_around_the_equals_sign_are_dropped() -> None:
    values = reported_task_options(loaded(task_options="mode=b ; hidden= 5 ; prompt = hello \n"))
    assert values == {"prompt": "hello", "hidden": 5, "mode": "b"}


def test_peers_do_not_compare_a_per_host_option() -> None:
    ours, theirs = loaded(), loaded(task_options=["data=/there"])
    assert handshake_options(ours) == handshake_options(theirs)
    assert "data" not in reported_task_options(theirs)


@pytest.mark.parametrize(("typed", "data"), [([], "here"), (["data=/own"], "/own")])
def test_a_host_that_joins_has_its_own_value_and_the_defaults_for_a_host(typed: list[str], data: str) -> None:
    write_task("defaults = {'trainer': 'thread', 'lr': 0.5}")
    run = validated({"task": TASK, "task_options": "data=/inviter;hidden=7", "lr": 0.2})
    config = _for_this_host(run, load_config({"task_options": typed}, None, selects=False, joined_task="texts.py"))
    assert task_option_values(config.task, config.task_options) == {
        "prompt": "",
        "hidden": 7,
        "mode": "a",
        "data": data,
    }
    assert (config.trainer, config.lr) == ("thread", 0.2)


def test_a_plug_in_can_not_have_a_per_host_option() -> None:
    with pytest.raises(ConfigError, match="remove per_host"):
        option_values("--algorithm-option", "a:B", type("B", (), {"period": option(1, per_host=True)}), ())


@pytest.mark.slow
@pytest.mark.processes
def test_export_and_resume_accept_another_path(grapevine: Grapevine) -> None:
    up = ("up", "--task", TASK, "--peers", "1", "--checkpoint", "saved", "--prompt", "a ")
    assert grapevine(*up, "--max-rounds", "4", "--data", "first").code == 0
    for words, seen in (((), "a |here"), (("--task-option", "data=second"), "a |second")):
        assert grapevine("export", "saved", "--task", TASK, *words).code == 0
        assert Path("seen").read_text() == seen
    assert "leave out hidden=1" in grapevine("export", "saved", "--task", TASK, "--task-option", "hidden=1").err
    resumed = grapevine(*up, "--max-rounds", "8", "--data", "third")
    assert resumed.code == 0
    assert "other options" not in resumed.err


@pytest.mark.parametrize(
    ("file", "variables", "message"),
    [
        ("hidden = 5", {}, "'hidden' is an option of the task; move it to the end of the file, below a line [task_"),
        ("[task_options]\nlr = 0.1", {}, "write it above all tables"),
        ("", {"GRAPEVINE_HIDDEN": "5"}, "set GRAPEVINE_TASK_OPTIONS=hidden=VALUE"),
        ("", {"GRAPEVINE_TASK_OPTIONS": "hidden=5, mode=b"}, "part of the value of hidden; separate options with ;"),
    ],
)
def test_a_misplaced_option_gets_advice(
    file: str, variables: dict[str, str], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in variables.items():
        monkeypatch.setenv(name, text)
    with pytest.raises((ConfigError, Fatal), match=re.escape(message)):
        loaded(file)


def test_a_text_that_contains_another_option_causes_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    loaded(task_options="prompt=a,b=1")
    assert not caplog.text
    loaded(task_options="prompt=a,hidden=1")
    assert "hidden is not set" in caplog.text


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("defaults = {'learning_rate': 1}", "'learning_rate', which is not an option; did you mean lr?"),
        ("defaults = {'hidden': 1}", "hidden = option(VALUE)"),
        ("defaults = {'task': 'digits'}", "only --task selects the task"),
        ("defaults = {'split': 'loader'}", "an option of `grapevine run`"),
        ("defaults = {'eval_batch_size': 1}", "define eval_batch_size in the class"),
        ("defaults = {'num_workers': 1}", "move it to the task's loader"),
        ("defaults = {'weight_decay': 1}", "optimizer()"),
        ("defaults = {'lr': -1}", f"defaults of task {TASK}: --lr: "),
        ("loader = {'batch_size': 0}", "use a positive integer"),
        ("loader, defaults = {'batch_size': 8}, {'batch_size': 4}", "8 in loader, but 4 in defaults"),
    ],
)
def test_a_default_without_an_effect_is_refused(line: str, message: str) -> None:
    write_task(line)
    with pytest.raises((ConfigError, Fatal), match=re.escape(message)):
        loaded()


@pytest.mark.parametrize(
    "line",
    [
        "loader = {'batch_size': 4}",
        "loader, defaults = {'batch_size': 4}, {'batch_size': 4}",
        "def __init__(self): self.loader = {'batch_size': self.hidden}",
        "loader = property(lambda self: {'batch_size': self.hidden})",
    ],
)
def test_the_batch_size_of_the_loader_is_the_default(line: str) -> None:
    write_task(line)
    assert (loaded().batch_size, loaded(batch_size=2).batch_size) == (4, 2)


def test_a_default_for_another_algorithm_causes_a_warning_unless_the_user_chooses(
    caplog: pytest.LogCaptureFixture,
) -> None:
    write_task("defaults = {'outer_lr': 0.3}")
    assert loaded(algorithm="diloco").model_dump()["outer_lr"] == 0.3
    assert not loaded(algorithm="dpsgd").misplaced()
    assert not caplog.text
    assert not loaded().misplaced()
    assert "has no effect: --outer-lr" in caplog.text


def test_the_user_overrides_only_the_defaults_that_belong_together() -> None:
    write_task("defaults = {'monitor': 'f1', 'monitor_mode': 'max', 'task_options': {'hidden': 9}}")
    assert (loaded().monitor_mode, loaded(monitor="val_loss").monitor_mode) == ("max", "min")
    assert loaded(task_options=["mode=b"]).task_options == ("hidden=9", "mode=b")


def test_the_usual_names_of_loss_and_accuracy_need_no_mode() -> None:
    for mode, names in (("min", "val_loss VAL_LOSS val/loss Loss"), ("max", "val_acc Test_Accuracy eval/acc ACC")):
        assert {validated({"monitor": name}).monitor_mode for name in names.split()} == {mode}
    with pytest.raises(ConfigError, match="add --monitor-mode"):
        validated({"monitor": "val_f1"})


def test_export_uses_the_host_options_in_a_checkpoint_of_an_earlier_release() -> None:
    old = Mock(settings={"task options": {"hidden": "7"}, "host options": {"data": '"/first"'}})
    for typed, data in (((), "/first"), (("data=/second",), "/second")):
        values = task_option_values(TASK, Mean(TASK, typed)._task_options(TASK, old))
        assert (values["hidden"], values["data"]) == (7, data)
