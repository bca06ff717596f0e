"""Tests the default of --lr, and that all peers of a run agree on whether a rate was given."""

import pickle
from pathlib import Path

import pytest
import torch

from grapevine.cli.template import write_template
from grapevine.launch.slots.start import local_slot
from grapevine.options.config import options_of_run, validated
from grapevine.options.sources import load
from grapevine.training.loading import load_task
from grapevine.training.task import BUILT_IN
from tests.transport.rig import KEYRING

ADAM = {"optimizer": "adam"}


@pytest.mark.parametrize(
    ("typed", "of_task", "expected"),
    [
        ({}, {}, (0.1, False)),
        ({"optimizer": "momentum"}, {}, (0.1, False)),
        (ADAM, {}, (0.001, False)),
        ({}, ADAM, (0.001, False)),
        ({**ADAM, "lr": 0.1}, {}, (0.1, True)),
        (ADAM, {"lr": 0.02}, (0.02, True)),
        (ADAM, {"lr": 0.02, "optimizer": "adamw"}, (0.02, True)),
        (ADAM, {"lr": 0.5, "optimizer": "momentum"}, (0.001, False)),
        ({"optimizer": "sgd"}, {"lr": 0.5, "optimizer": "momentum"}, (0.5, True)),
    ],
    ids=str,
)
def test_the_rate_and_its_origin_reach_all_peers(
    typed: dict[str, object], of_task: dict[str, object], expected: tuple[float, bool], tmp_path: Path
) -> None:
    write_template(file := tmp_path / "run.toml", force=False)
    config = load(typed, {}, file, lambda task, _: (task, of_task))
    child = pickle.loads(pickle.dumps(local_slot(config, 0, KEYRING).config))
    joined = validated(options_of_run(child.model_dump(mode="json", exclude_unset=True)))
    for each in (config, config.model_copy(update={"seed": 1}), child, joined):
        assert (each.model_dump()["lr"], each.is_lr_given) == expected


@pytest.mark.slow
@pytest.mark.parametrize("task", BUILT_IN)
@pytest.mark.parametrize("name", ["Adam", "AdamW"])
def test_a_built_in_task_uses_the_default_rate_of_torch(task: str, name: str) -> None:
    config = load({"task": task, "optimizer": name.lower()}, {}, None, lambda *_: (task, load_task(task).defaults))
    assert config.lr == getattr(torch.optim, name)([torch.zeros(1)]).defaults["lr"]
