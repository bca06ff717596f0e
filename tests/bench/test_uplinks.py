"""Tests the settings in which users train, and the runs of bench/uplinks.py in them."""

import re
import tomllib
from typing import Any

import pytest
import time_to_loss
import torch
import uplinks
from support.learning_tasks import CNN
from support.results_page import ROOT
from support.settings import GPT2_FAST, GPT2_HOME, LORA_HOME, RESNET_HOME

from grapevine.gossip.exchange import slices
from grapevine.training.task import Batch


def test_the_transfers_of_the_settings() -> None:
    transfers = [each.transfer for each in (GPT2_HOME, GPT2_FAST, RESNET_HOME, LORA_HOME)]
    assert transfers == pytest.approx([1200, 24, 1280, 31], rel=0.01)


def test_a_stand_in_needs_as_long_as_the_real_model() -> None:
    size, first_bytes = GPT2_HOME.parameters // 100, slices.FIRST_BYTES
    real, small = (tomllib.loads(GPT2_HOME.scenario(each)) for each in (GPT2_HOME.parameters, size))
    assert float(small["network"]["bandwidth"].removesuffix("Mbit/s")) == pytest.approx(0.2)
    assert small["mixing"]["mix_quantized"] == pytest.approx(100 * real["mixing"]["mix_quantized"])
    with GPT2_HOME.scaled_thresholds(size):
        assert first_bytes // 100 == slices.FIRST_BYTES
    assert first_bytes == slices.FIRST_BYTES


def test_the_recipe_of_the_guide_is_the_measured_one_and_changes_only_the_training_loss() -> None:
    labels, model = torch.tensor([0, 0, 0, 1]), torch.nn.Linear(3, 10)
    (recipe,) = re.findall(r"```python\n(counts = .*?)```", (ROOT / "docs/scripts/speed.md").read_text(), re.DOTALL)
    names: dict[str, Any] = {"Job": CNN, "labels": labels, "global_shares": torch.full((10,), 0.1)}
    exec(recipe, names)
    measured = uplinks.Site()
    measured.adjust(labels, 0.3)
    batch = Batch((torch.ones(2, 3),), torch.tensor([0, 9]))  # the site lacks class 9
    plain, logits = CNN().loss_and_outputs(model, batch)

    for training in (True, False):
        loss, outputs = names["Site"]().loss_and_outputs(model.train(training), batch)
        assert loss.isfinite()
        assert loss.equal(measured.loss_and_outputs(model, batch)[0])
        assert loss.equal(plain) != training
        assert outputs.equal(logits)


@pytest.mark.slow
def test_a_run_exchanges_its_model_at_the_rate_of_its_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(time_to_loss.MODELS, "CNN", {**time_to_loss.MODELS["CNN"], "task": "digits"})
    monkeypatch.setattr(uplinks, "PEERS", 2)
    row = uplinks.Row("", GPT2_HOME.with_transfer(300, "CNN"), 60, 1)
    result = uplinks.train(row, "defaults", 0.01, 0)
    assert result["seconds"] == pytest.approx(60 * GPT2_HOME.step_seconds, rel=0.1)
    assert 1 < result["rounds"] / (300 / 2 / 14) < 1.5, "one neighbour, 14 times fewer bytes, and the round trips"
