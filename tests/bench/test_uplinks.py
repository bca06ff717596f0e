"""Tests the settings in which users train, and the runs of bench/uplinks.py in them."""

import tomllib

import pytest
import time_to_loss
import uplinks
from support.settings import GPT2_FAST, GPT2_HOME, LORA_HOME, RESNET_HOME

from grapevine.gossip.exchange import slices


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


@pytest.mark.slow
def test_a_run_exchanges_its_model_at_the_rate_of_its_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(time_to_loss.MODELS, "CNN", {**time_to_loss.MODELS["CNN"], "task": "digits"})
    monkeypatch.setattr(uplinks, "PEERS", 2)
    row = uplinks.Row("", GPT2_HOME.with_transfer(300, "CNN"), 60, 1)
    result = uplinks.train(row, "defaults", 0.01, 0)
    assert result["seconds"] == pytest.approx(60 * GPT2_HOME.step_seconds, rel=0.1)
    assert 1 < result["rounds"] / (300 / 2 / 14) < 1.5, "one neighbour, 14 times fewer bytes, and the round trips"
