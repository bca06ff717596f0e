"""`--trusted-network` with real processes and gloo: faults leave the result of `python`, and the group is formed again."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.ports import free_address
from tests.scripts.forward_protocol.test_processes import RUN, SCRIPT, assert_as_python
from tests.scripts.machines import Machine, Start, machines
from tests.scripts.programs.open_end import OpenEnd

pytestmark = [pytest.mark.slow, pytest.mark.processes]

#: Prints each new backend, and the size of the group after each all-reduce. If the file `fault-PID` appears, the peer sends itself the
#: signal in that file between two buckets. With BLOCKED, the backend can't connect.
OBSERVER: Final = """
import os, pathlib
from grapevine.scripts.forward.hooks.reduction import buckets, network_group

buckets.MIN_CPU_BYTES = 1 << 18
Group, make_backend = network_group.NetworkGroup, network_group.make_backend
all_reduce, confirm = Group.all_reduce, Group.confirm
faults = [pathlib.Path(os.environ["OPEN_END"], f"fault-{os.getpgrp()}")]

def observed_backend(*arguments):
    os.write(1, b"new backend\\n")
    if "BLOCKED" in os.environ:
        raise RuntimeError("blocked")
    return make_backend(*arguments)

def faulty_all_reduce(group, tensor):
    if len(group._works) == 2 and faults and faults[0].is_symlink():
        os.killpg(0, int(os.readlink(faults.pop())))
    return all_reduce(group, tensor)

def observed_confirm(group):
    confirm(group)
    print("group of", len(group.plan.hosts))
    open_end.mark(f"group of {len(group.plan.hosts)}", step)

network_group.make_backend, Group.all_reduce, Group.confirm = observed_backend, faulty_all_reduce, observed_confirm
"""
TRUSTED: Final = ("--trusted-network", "train.py")
FAILED: Final = "torch.distributed failed"


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.setenv("PAUSE", "0.012")  # sharding must pay on a busy machine too
    (tmp_path / "train.py").write_text(OBSERVER + SCRIPT)
    with machines(tmp_path) as start:
        yield start


def joined(peer: Machine) -> Machine:
    peer.wait_until_member()
    return peer


@pytest.mark.nightly
def test_a_pause_a_kill_and_a_restart_leave_the_result(machine: Start, open_end: OpenEnd) -> None:
    words = [*RUN, "--join", free_address(), "--min-peers", "3", *TRUSTED]
    leader, steady, paused = (joined(machine(*words)) for _ in range(3))

    def cause_fault(peer: Machine, number: int) -> None:
        steady.wait_for_more("^group of 3", 3)
        num_failures = steady.output.count(FAILED)
        (open_end.folder / f"fault-{peer.pid}").symlink_to(str(number))
        if peer is not leader:  # which may die before the others have its approval to begin the collective
            steady.wait_for(FAILED, count=num_failures + 1)
        steady.wait_for_more("^group of 2", 3)

    cause_fault(paused, signal.SIGSTOP)
    os.killpg(paused.pid, signal.SIGCONT)
    cause_fault(leader, signal.SIGKILL)
    restarted = machine(*words)
    restarted.wait_for("^group of 3", count=3)
    open_end.end()
    assert_as_python(machine, [each.finish() for each in (steady, paused, restarted)])


def test_all_processes_of_a_host_are_members(machine: Start, open_end: OpenEnd) -> None:
    words = [*RUN, "--join", free_address(), "--min-peers", "3"]
    peers = [joined(machine(*words, "--local", count, *TRUSTED, GRAPEVINE_GROUP="on")) for count in "21"]
    peers[0].wait_for_marks("group of 3", 3)
    open_end.end()
    assert_as_python(machine, [each.finish() for each in peers])


def test_no_backend_listens_if_a_peer_lacks_the_option(machine: Start, open_end: OpenEnd) -> None:
    words = [*RUN, "--join", free_address(), "--min-peers", "2"]
    peers = [joined(machine(*words, *TRUSTED)), machine(*words, "train.py")]
    peers[0].wait_for("--trusted-network has no effect, because peer 1 was started without it")
    peers[1].wait_for_marks("shard", 5)
    open_end.end()
    assert_as_python(machine, outputs := [each.finish() for each in peers])
    assert "new backend" not in "".join(outputs)


@pytest.mark.nightly
def test_the_peers_use_grpc_if_the_group_cannot_connect(machine: Start, open_end: OpenEnd) -> None:
    words = [*RUN, "--join", free_address(), "--min-peers", "2", *TRUSTED]
    peers = [joined(machine(*words)), machine(*words, BLOCKED="1")]
    peers[1].wait_for(FAILED, count=4)
    open_end.end()
    assert_as_python(machine, outputs := [each.finish() for each in peers])
    assert outputs[1].count(" shard\n") > outputs[1].count("new backend") + 3, "the attempts back off"
