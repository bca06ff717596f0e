"""Tests that the trial tells the rounding of a GPU from a dependence between rows, although deep models amplify the rounding."""

from pathlib import Path
from typing import Final

import pytest

from grapevine.scripts.forward.hooks.profile.sharding_spec import MIXES_SAMPLES
from tests.devices.test_processes import printed
from tests.scripts.machines import Start

PATIENCE_SECONDS: Final = 600
pytestmark = [pytest.mark.slow, pytest.mark.timeout(PATIENCE_SECONDS + 10)]


def run(machine: Start, *words: str) -> str:
    return machine(str(Path(__file__).with_name("deep_models.py")), *words).finish(seconds=PATIENCE_SECONDS)


def assert_divided_as_a_whole(output: str) -> None:
    assert (printed("obstacles", output), printed("divided", output)) == ([""], 1), output
    assert printed("loss_error", output) < 0.02


def test_resnet_18_is_divided_with_tf32(machine: Start) -> None:
    """Its gradients are not compared, because BatchNorm uses the statistics of each shard."""
    assert_divided_as_a_whole(run(machine, "resnet"))


@pytest.mark.nightly
def test_a_language_model_with_lora_is_divided_in_bfloat16(machine: Start) -> None:
    pytest.importorskip("peft")
    assert_divided_as_a_whole(output := run(machine, "language"))
    assert printed("gradient_error", output) < 0.15


def test_resnet_18_is_refused_for_a_dependence_below_the_rounding_of_tf32(machine: Start) -> None:
    assert printed("obstacles", run(machine, "resnet", "1e-4"))[0] == MIXES_SAMPLES


@pytest.mark.nightly
def test_a_language_model_is_refused_for_a_dependence_below_the_rounding_of_bfloat16(machine: Start) -> None:
    pytest.importorskip("peft")
    assert printed("obstacles", run(machine, "language", "2e-3"))[0] == MIXES_SAMPLES
