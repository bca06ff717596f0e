"""Tests scripts and tasks on the device with real processes."""

import json
import re
from itertools import compress
from pathlib import Path
from statistics import median
from typing import Any, Final

import pytest
import torch

from tests.devices import compressed
from tests.devices.device import IS_FAKE, device_type
from tests.ports import free_address
from tests.scripts.loader.commands import PATIENT
from tests.scripts.machines import Start
from tests.scripts.programs.open_end import OpenEnd

pytestmark = [pytest.mark.slow, pytest.mark.processes]

TRAIN, TASK, GAIN = (str(Path(__file__).with_name(name)) for name in ("train.py", "task.py", "gain.py"))
QUIET: Final = ("run", "--metrics-port", "-1")
#: Of the frozen layer of train.py, and of its constant buffer.
CONSTANT_BYTES: Final = 4 * 16 << 13
#: Runs train.py, and prints the waiting times from which the speedup is computed.
METERED: Final = """
from grapevine.balancing.pace import SpeedupMeter
from tests.devices import train

add, seconds = SpeedupMeter.add, []

def recorded(meter, waiting, *args, **options):
    seconds.append(waiting)
    add(meter, waiting, *args, **options)

SpeedupMeter.add = recorded
train.main()
print("waiting", seconds)
"""


def printed(name: str, output: str) -> Any:
    found = re.search(f"^{name} (.*)", output, re.MULTILINE)
    assert found, output
    return json.loads(found[1])


def run_two(machine: Start, folder: Path, *words: str, **variables: str) -> list[str]:
    """Return the outputs of two processes of `grapevine run`."""
    machine(PATIENT, *QUIET, "--local", "2", "--log-dir", "logs", *words, **variables).finish()
    return [(folder / "logs" / f"peer-{number}.log").read_text() for number in range(2)]


def assert_as_alone(machine: Start, outputs: list[str], *words: str) -> None:
    alone = printed("weights", machine(TRAIN, *words).finish())
    for output in outputs:
        assert printed("weights", output) == pytest.approx(alone, abs=1e-4), outputs


@pytest.mark.nightly
def test_a_late_machine_fast_forwards_copies_the_state_and_then_shares_calls(machine: Start, open_end: OpenEnd) -> None:
    """A machine fast-forwards if it is more than two seconds behind."""
    words = [*QUIET, "--join", free_address(), TRAIN, "steps=400", "open_end", "sample=0.015", "blocking"]
    first = machine(*words, "after=awaits-step-12")
    first.wait_for("as peer")
    late = machine(*words, "after=step-12")
    late.wait_for("this peer fast-forwarded to step")
    first.wait_for_more("^shard ", 8)
    open_end.end()
    outputs = [late.finish(), first.finish()]
    assert_as_alone(machine, outputs, "steps=400", "open_end")
    assert "computed 100%" not in outputs[1], outputs
    assert printed("noise", outputs[0]) == printed("noise", outputs[1])
    assert printed("to_host_bytes", outputs[1]) < CONSTANT_BYTES


def test_a_sharded_step_synchronizes_once_for_each_of_its_two_exchanges(machine: Start) -> None:
    output = machine(*QUIET, "--local", "2", TRAIN, "steps=20", "sample=0.015", "busy").finish()
    assert_as_alone(machine, [output], "steps=20", "busy")
    syncs = [printed("syncs", output)[int(step)] for step in re.findall(r"^shard (\d+)", output, re.MULTILINE)]
    assert not IS_FAKE or median(syncs) <= 2, syncs


def test_a_split_loader_has_the_result_of_one_machine_with_few_copies_and_its_own_noise(
    machine: Start, tmp_path: Path
) -> None:
    outputs = run_two(machine, tmp_path, "--split", "loader", TRAIN, "steps=10", "sample=0.005")
    assert_as_alone(machine, outputs, "steps=10")
    first, second = (printed("noise", output)[4:] for output in outputs)
    assert not {*first} & {*second}
    for output in outputs:
        assert median(printed("syncs", output)) <= 5
        assert printed("to_host_bytes", output) < CONSTANT_BYTES


@pytest.mark.nightly
def test_a_late_machine_with_a_split_loader_copies_only_what_has_changed(machine: Start, open_end: OpenEnd) -> None:
    words = [PATIENT, *QUIET, "--split", "loader", "--join", free_address()]
    words += [TRAIN, "steps=1000", "open_end", "sample=0.005"]
    first = machine(*words, "after=awaits-step-4")
    first.wait_for("as peer")
    late = machine(*words, "after=step-4")
    first.wait_for("^shard ", count=15)
    open_end.end()
    outputs = [late.finish(), first.finish()]
    assert "by copying another peer's model" in outputs[0], outputs
    assert not any("different weights" in output for output in outputs), outputs
    assert printed("to_host_bytes", outputs[1]) < CONSTANT_BYTES


@pytest.mark.skipif(not IS_FAKE, reason="needs slow copies")
@pytest.mark.nightly
def test_the_reported_gain_does_not_count_copies_as_work(machine: Start, tmp_path: Path) -> None:
    """Each step has two copies of 40 ms. They must count as waiting time, which a busy computer can only increase."""
    (tmp_path / "metered.py").write_text(METERED)
    words = ["--split", "loader", "metered.py", "steps=10", "sample=0.01", "slow_gradients"]
    for output in run_two(machine, tmp_path, *words):
        assert "2 peers: speedup " in output
        assert min(printed("waiting", output)[-5:]) > 0.07, output


@pytest.mark.skipif(not IS_FAKE, reason="needs slow copies")
@pytest.mark.nightly
def test_the_gain_of_shared_calls_does_not_count_the_upload_of_a_sum_as_work(machine: Start) -> None:
    """A step takes 320 ms alone, and an upload 400 ms. The time of the last upload is not known yet at the last step."""
    output = machine(GAIN, "steps=12", "sample=0.02", "slow_uploads").finish()
    assert printed("divided", output) == 12
    assert printed("together", output) > 12 * (0.32 + 0.4)
    assert printed("alone", output) == pytest.approx(12 * 0.32, abs=0.4)


def test_local_steps_work_with_a_default_device(machine: Start, tmp_path: Path) -> None:
    outputs = run_two(machine, tmp_path, "--local-steps", "2", TRAIN, "steps=8", "sample=0.005", "default_device")
    assert printed("weights", outputs[0]) == printed("weights", outputs[1])
    assert "2 peers: " in outputs[0]
    assert re.search(f"memory per peer: .* on {device_type()}", (tmp_path / "machine-0.log").read_text())


def test_peers_train_and_evaluate_a_task_on_the_device(machine: Start) -> None:
    words = [TASK, "peer", "--task", "tests.devices.task:Signs", "--peers", "2"]
    words += ["--address", free_address(), "--address", free_address(), "--metrics-port", "-1", "--lr", "0.5"]
    words += ["--target-loss", "0.3", "--eval-every", "0.1", "--max-seconds", "60", "--checkpoint", "checkpoints"]
    peers = [machine(*words, "--peer", str(peer), "--save", f"{peer}.safetensors") for peer in range(2)]
    outputs = [peer.finish() for peer in peers]
    assert all(f"computes on {device_type()}:" in output for output in outputs), outputs
    assert any("target loss 0.3 reached" in output for output in outputs), outputs
    assert all(re.search(f"memory per peer: .* on {device_type()}", output) for output in outputs), outputs


@pytest.mark.parametrize(
    ("options", "syncs"), [((), 6), pytest.param(("--whole-batches",), 9, marks=pytest.mark.nightly)]
)
def test_compress_copies_only_factors_and_gives_the_same_gradient_with_and_without_tf32(
    machine: Start, options: tuple[str, ...], syncs: int
) -> None:
    words = [*QUIET, *options, "--compress", "--join", free_address(), "--min-peers", "2", compressed.__file__]
    first, second = (printed("steps", each.finish()) for each in [machine(*words), machine(*words, "tf32")])
    own, other = (torch.tensor([step["gradient"] for step in steps]) for steps in (first, second))
    ranks = torch.linalg.matrix_rank(torch.stack([own, other]), rtol=0.01)
    is_compressed = (ranks.amin(0) > 0) & (ranks.amax(0) <= 4)
    assert is_compressed.sum() >= 3
    assert (own - other)[is_compressed].norm() < 1e-5 * own[is_compressed].norm()
    if IS_FAKE:
        steps = [*compress(first, is_compressed), *compress(second, is_compressed)]
        assert median(step["syncs"] for step in steps) <= syncs
        for name in ("to_host_bytes", "to_device_bytes"):
            assert median(step[name] for step in steps) < 0.1 * 4 * compressed.NUM_MATRICES * compressed.SIDE**2
