"""Tests the all-reduce of large gradients with real processes: its buckets, the group of a host, and what happens if they fail."""

import re
from pathlib import Path
from statistics import median
from typing import Final

import pytest
import torch

from tests.devices.device import IS_FAKE
from tests.devices.test_processes import printed
from tests.ports import free_address
from tests.scripts.machines import Start

pytestmark = [pytest.mark.slow, pytest.mark.processes]

DEEP: Final = str(Path(__file__).with_name("deep.py"))
RUN: Final = ("run", "--metrics-port", "-1", "--full-precision")
NUM_BUCKETS: Final = 5


def assert_as_alone(machine: Start, outputs: list[str], *words: str, tolerance: float = 2e-5) -> None:
    alone = printed("weights", machine(DEEP, *words, "sample=0").finish())
    for output in outputs:
        assert printed("weights", output) == pytest.approx(alone, abs=tolerance), output
        assert not re.search("Traceback|has different", output), output


@pytest.mark.parametrize(
    ("words", "tolerance"), [(["overflow=9"], 2e-5), pytest.param(["bfloat16"], 2e-2, marks=pytest.mark.nightly)]
)
def test_buckets_leave_during_the_backward_pass_with_few_synchronisations(
    words: list[str], tolerance: float, machine: Start
) -> None:
    output = machine(*RUN, "--local", "2", DEEP, *words).finish()
    assert_as_alone(machine, [output], *words, tolerance=tolerance)
    sums = printed("sums", output)
    assert sums["early"] >= 3, output
    assert sums["done"] > sums.get("failed", 0), output
    if IS_FAKE:
        assert median(printed("syncs", output)[7:]) <= 3, output
        assert min(printed("drains", output)) == 1, "an idle device is awaited only for the outputs"


@pytest.mark.skipif(not IS_FAKE, reason="counts synchronisations")
@pytest.mark.nightly
def test_a_busy_device_runs_out_of_work_only_once_for_each_exchange(machine: Start) -> None:
    output = machine(*RUN, "--local", "2", DEEP, "busy").finish()
    assert_as_alone(machine, [output])
    assert median(printed("drains", output)) <= 2, output


def test_a_gradient_that_changes_after_its_bucket_has_left_is_sent_again(machine: Start) -> None:
    output = machine(*RUN, "--local", "2", DEEP, "cpu", "tied").finish()
    assert_as_alone(machine, [output], "cpu", "tied")
    assert printed("sums", output)["early"] == 1, output


@pytest.mark.nightly
def test_the_processes_of_a_host_add_up_in_a_private_group_and_their_gate_reaches_the_others(machine: Start) -> None:
    if not IS_FAKE and torch.accelerator.device_count() < 2:
        pytest.skip("needs two accelerators")
    words = [*RUN, "--join", free_address(), "--min-peers", "3"]
    first = machine(*words, "--local", "2", DEEP, "gloo" if IS_FAKE else "")
    first.wait_for("as peer")
    outputs = [machine(*words, DEEP, "cpu").finish(), first.finish()]
    assert_as_alone(machine, outputs, "cpu")
    for output, role in zip(outputs, ("vector", "gate"), strict=True):
        sums = printed("sums", output)
        assert min(sums[role], sums["done"]) > sums.get("failed", 0), output
        assert not printed("distributed", output)
        assert "torch.distributed failed" not in output


@pytest.mark.nightly
def test_the_processes_go_on_through_the_daemon_if_their_group_fails(machine: Start) -> None:
    words = ["cpu", "steps=30", "sample=0.003"]
    output = machine(*RUN, "--local", "3", DEEP, *words, "stall=7:{peer}", GRAPEVINE_GROUP="on").finish()
    assert_as_alone(machine, [output], *words)
    assert "torch.distributed failed" in output
    assert printed("sums", output).keys() >= {"group", "vector", "failed"}, output


@pytest.mark.nightly
def test_the_processes_use_the_daemon_if_their_group_does_not_start(machine: Start) -> None:
    output = machine(*RUN, "--local", "2", DEEP, "cpu", "broken", GRAPEVINE_GROUP="on").finish()
    assert_as_alone(machine, [output], "cpu")
    assert "torch.distributed failed" in output
    assert printed("sums", output)["vector"], output


@pytest.mark.skipif(not IS_FAKE, reason="needs a device with little memory")
@pytest.mark.nightly
def test_a_small_device_needs_memory_only_for_its_own_rows(machine: Start) -> None:
    """It fast-forwards through the first calls, which are whole. One of them overflows, so the scaler must skip its step."""
    words = ["steps=24", "overflow=1"]
    output = machine(*RUN, "--local", "2", DEEP, *words, "memory={peer}").finish()
    assert_as_alone(machine, [output], *words, "memory=1")
    assert "the device ran out of memory for 48 samples of Model" in output
    assert printed("sums", output).get("done"), output
