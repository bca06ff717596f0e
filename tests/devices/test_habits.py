"""Tests the habits of training scripts with divided calls on the device."""

from pathlib import Path
from typing import Final

import pytest

from tests.devices.device import IS_FAKE
from tests.scripts.forward.imagined import habits
from tests.scripts.machines import Start

#: The fake device has no sparse tensors, and does not survive the error with which the backward pass of a trial ends.
IMPOSSIBLE: Final = ["sparse_gradients", "batch_norm_in_a_checkpoint"] if IS_FAKE else []
ALL: Final = [name for name in habits.HABITS if name not in IMPOSSIBLE]
#: A habit takes a third of a second on the fake device. So a default run has one for each place where Grapevine creates or moves tensors.
USUAL: Final = {
    "explicit": [
        *("bfloat16_weights", "scaler_with_overflow", "accumulation_with_a_penalty", "adversarial_examples"),
        *("gradients_that_the_script_holds", "dropout_in_a_checkpoint", "batch_norm", "leak_through_a_buffer"),
        *("large_results_in_cross_entropy", "large_results_in_other_functions", "two_calls_in_one_backward_pass"),
        "sizes_equal_by_chance",
    ],
    "default": ["experts_that_few_rows_use", "masked_mean_without_padding_at_first", "mean_inside_the_model"],
}


def check(machine: Start, placement: str, names: list[str]) -> None:
    output = machine(str(Path(__file__).with_name("run_habits.py")), placement, *names).finish()
    assert [line for line in output.splitlines() if line.startswith(("passed", "failed"))] == [
        f"passed {name}" for name in names
    ], output


@pytest.mark.slow
@pytest.mark.parametrize("placement", USUAL)
def test_the_usual_habits_have_the_result_of_one_machine(placement: str, machine: Start) -> None:
    check(machine, placement, USUAL[placement])


@pytest.mark.nightly
@pytest.mark.parametrize("placement", USUAL)
@pytest.mark.parametrize("part", range(3))
def test_all_other_habits_have_the_result_of_one_machine(part: int, placement: str, machine: Start) -> None:
    """The compiler can't trace how run_habits.py places tensors explicitly."""
    names = [name for name in ALL if placement == "default" or not name.startswith("compiled")]
    check(machine, placement, [name for name in names if name not in USUAL[placement]][part::3])


@pytest.mark.slow
def test_a_late_change_of_a_buffer_is_undone_and_named(machine: Start) -> None:
    assert "it changes `Model.total`" in machine(str(Path(__file__).with_name("late_side_effect.py"))).finish()
