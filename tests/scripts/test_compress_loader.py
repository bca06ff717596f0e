"""Tests `--compress` with `--split loader` and `--whole-batches`."""

import os
import re
import signal
from unittest.mock import Mock

import pytest
import torch

from grapevine.options.request import ClusterRequest
from grapevine.scripts.channel.shared_batches import Ready
from grapevine.scripts.loader.hooks.shared_loop import SplitLoop
from grapevine.scripts.runtime.engine import ScriptContext
from tests.ports import free_address
from tests.scripts.forward.imagined import SCRIPTS
from tests.scripts.loader.commands import PATIENT
from tests.scripts.machines import Start
from tests.scripts.test_compress import COMPRESSED, RUN, result

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SCRIPT = str(SCRIPTS / "wide_loader.py")


@pytest.mark.parametrize(
    ("option", "dtype"),
    [("--split=loader", "float32"), pytest.param("--whole-batches", "bfloat16", marks=pytest.mark.nightly)],
)
def test_two_machines_keep_equal_weights(machine: Start, option: str, dtype: str) -> None:
    words = PATIENT, *RUN, option, "--join", free_address(), "--min-peers", "2", SCRIPT, dtype
    (first := machine(*words)).wait_until_member()
    second = machine(*words)
    loss, weights = result(first)
    assert result(second)[1] == weights
    assert re.search(COMPRESSED, first.output, re.MULTILINE)
    assert loss < result(machine(SCRIPT, dtype, PAUSE="0"))[0] + 0.1  # it begins at 1


@pytest.mark.parametrize(
    ("fault", "victim"),
    [("SIGKILL", 0), *(pytest.param(fault, 2, marks=pytest.mark.nightly) for fault in ("SIGKILL", "SIGSTOP"))],
)
@pytest.mark.nightly
def test_a_fault_between_the_two_sums_leaves_equal_weights(machine: Start, fault: str, victim: int) -> None:
    words = *RUN, "--whole-batches", "--join", free_address(), "--min-peers", "3", SCRIPT, "float32"
    machines = []
    for number in range(3):
        machines.append(machine(*words, *[fault] * (number == victim)))
        machines[-1].wait_for("as peer")
    faulty = machines.pop(victim)
    faulty.wait_for("^pid")
    if fault == "SIGSTOP":
        try:
            machines[0].wait_for("^step 12 ")
        finally:
            os.kill(int(re.findall(r"^pid (\d+)", faulty.output, re.MULTILINE)[0]), signal.SIGCONT)
        machines.append(faulty)
    losses, weights = zip(*map(result, machines), strict=True)
    assert len({*weights}) == 1
    assert max(losses) < 0.3  # it begins at 1


@pytest.mark.parametrize(
    ("ratio", "num_bytes", "fix"), [(0, 1 << 18, "--compress,"), (64, 1 << 14, "--compress-ratio")]
)
def test_the_leader_learns_the_bytes_that_travel(ratio: float, num_bytes: int, fix: str) -> None:
    daemon = Mock(allocate=torch.zeros, receive=lambda: None, num_others=0, must_export=False)
    request = ClusterRequest([], seed=0, options={"compress": bool(ratio), "compress_ratio": ratio})
    (loop := SplitLoop(ScriptContext(daemon, request, optimizers=[]))).activate()
    try:
        model = torch.nn.Linear(512, 512, bias=False)
        optimizer = torch.optim.SGD(model.parameters())
        for x in torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(40, 512)), 8):
            model(*x).mean().backward()
            optimizer.step()
    finally:
        loop.close()
    (ready,) = (call.args[0] for call in daemon.send.call_args_list if isinstance(call.args[0], Ready))
    assert ready.num_elements == pytest.approx(num_bytes, rel=0.01)
    assert fix in daemon.fix


@pytest.mark.nightly
def test_a_machine_without_the_option_is_refused(machine: Start) -> None:
    words = "--split=loader", "--join", free_address(), "--min-peers", "2", SCRIPT, "float32"
    machine(*RUN, *words).wait_for("waiting")
    assert machine(*RUN[:-1], *words).wait_for("the leader has a different value of --compress")
