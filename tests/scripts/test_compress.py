"""Tests `--compress` with shared calls: all machines keep equal weights, and the loss is near that of one machine."""

import os
import re
import signal
from pathlib import Path

import pytest

from tests.ports import free_address
from tests.scripts.forward.imagined import SCRIPTS
from tests.scripts.machines import Machine, Start
from tests.scripts.programs.open_end import OpenEnd

pytestmark = [pytest.mark.processes, pytest.mark.slow]

RUN, WIDE, COMPRESSED = ("run", "--metrics-port", "-1", "--compress"), str(SCRIPTS / "wide.py"), r"^step \d+ compressed"


def result(machine: Machine) -> tuple[float, str]:
    """Return (the loss, a checksum of the weights)."""
    ((loss, weights),) = re.findall(r"^RESULT (\S+) (\S+)", machine.finish(), re.MULTILINE)
    return float(loss), weights


def assert_trained(machine: Start, dtype: str, *ended: Machine) -> None:
    (loss, weights), *others = map(result, ended)
    assert all(each[1] == weights for each in others)
    assert loss < result(machine(WIDE, dtype, PAUSE="0"))[0] + 0.1  # it begins at 1


@pytest.mark.nightly
def test_a_killed_and_a_late_machine_leave_equal_weights(machine: Start, open_end: OpenEnd, tmp_path: Path) -> None:
    words = *RUN, "--join", free_address(), WIDE, "float32"

    def start(name: str) -> Machine:
        (tmp_path / name).mkdir()
        return machine(*words, folder=tmp_path / name)

    (killed := start("killed")).wait_for("^step")
    second = start("second")
    killed.wait_for(COMPRESSED, count=12)
    killed.wait_until_ahead(COMPRESSED)
    (late := start("late")).wait_for("this peer fast-forwarded")
    late.wait_for_more(COMPRESSED, 5)
    killed.kill()
    second.wait_for_more(COMPRESSED, 10)
    open_end.end()
    assert_trained(machine, "float32", second, late)
    assert "different" not in second.output


@pytest.mark.nightly
def test_a_straggler_that_pauses_has_equal_weights(machine: Start, open_end: OpenEnd) -> None:
    words = *RUN, "--join", free_address(), "--min-peers", "2", WIDE, "float32"
    (first := machine(*words)).wait_for("waiting")
    (slow := machine(*words, PAUSE="0.012")).wait_for(COMPRESSED, count=12)
    pid = int(re.findall(r"^pid (\d+)", slow.output, re.MULTILINE)[0])
    os.kill(pid, signal.SIGSTOP)
    try:
        first.wait_for_more("^step", 3)
    finally:
        os.kill(pid, signal.SIGCONT)
    slow.wait_for_more(COMPRESSED, 15)
    open_end.end()
    assert_trained(machine, "float32", first, slow)


#: The machine with the argument "misses" does not get its fourth compressed gradient. With this learning rate, the exact gradient changes
#: its weights by less than the tolerance of a fingerprint.
MISSING = """
import sys, zlib, torch
from grapevine.scripts.forward.hooks.communicator import Communicator
from tests.scripts.programs import emulation, open_end

add_up, num_sums = Communicator.try_all_reduce, 0

def lossy_add_up(exchanges, total):
    global num_sums
    vector, has_own = add_up(exchanges, total)
    if vector is not None and " first" not in total.name:
        num_sums += 1
        print("sum", num_sums)
        if num_sums == 4 and sys.argv[1] == "misses":
            vector = None
    return vector, has_own

Communicator.try_all_reduce = lossy_add_up
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(200, 200), emulation.Slow())
optimizer = torch.optim.SGD(model.parameters(), 1e-4)
for step in open_end.steps():
    optimizer.zero_grad()
    model(torch.randn(16, 200)).square().mean().backward()
    optimizer.step()
print("RESULT", 0, zlib.crc32(model[0].weight.detach().numpy().data))
"""


@pytest.mark.parametrize("roles", [("misses", "gets"), ("gets", "misses")], ids=["leader", "follower"])
@pytest.mark.nightly
def test_a_missed_sum_is_repaired_however_small_its_effect(
    roles: tuple[str, str], machine: Start, open_end: OpenEnd, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(MISSING)
    words = *RUN, "--join", free_address(), "--min-peers", "2", "train.py"
    (leader := machine(*words, roles[0])).wait_for("as peer")
    follower = machine(*words, roles[1])
    for each in (leader, follower):
        each.wait_for("^sum 10$")
    open_end.end()
    assert result(leader) == result(follower)
    assert "different" not in leader.output + follower.output


@pytest.mark.nightly
def test_bfloat16_continues_from_a_checkpoint(machine: Start, open_end: OpenEnd) -> None:
    words = *RUN, "--local", "2", "--checkpoint", "saved", "--checkpoint-every", "0", WIDE, "bfloat16"
    (killed := machine(*words)).wait_for(COMPRESSED, count=15)
    killed.kill()
    (resumed := machine(*words)).wait_for("this peer fast-forwarded")
    resumed.wait_for_more(COMPRESSED, 15)
    open_end.end()
    assert_trained(machine, "bfloat16", resumed)


def test_a_machine_without_the_option_is_named(machine: Start, open_end: OpenEnd) -> None:
    words = "--join", free_address(), "--min-peers", "2", WIDE, "float32"
    (first := machine(*RUN, *words)).wait_until_member()
    machine(*RUN[:-1], *words)
    assert first.wait_for("peer . has a different value of --compress")
