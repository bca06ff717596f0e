"""Tests that machines find their run again after `kill -9`, with the command that started them, and are the same peers as before."""

import re
import time
from pathlib import Path
from urllib.request import urlopen

import pytest

from grapevine.channel.events import ClusterStarted, FastForwarded, PageServed
from grapevine.security.secret import private_file
from tests.ports import free_address
from tests.scripts.machines import PATIENCE_SECONDS, Machine, Start
from tests.scripts.programs.open_end import OpenEnd
from tests.scripts.test_machines import SEEDED, assert_as_alone

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def command(tmp_path: Path, open_end: OpenEnd) -> list[str]:
    (tmp_path / "train.py").write_text(SEEDED + "train(*make(), steps=None, after_backward=lambda _: time.sleep(0.03))")
    return ["run", "--join", free_address(), "train.py"]


def arrival(started: Machine) -> tuple[str, int]:
    """Return whether a machine has "started" or "joined" a run, and its id."""
    event = started.wait_until_member()
    return "started" if isinstance(event, ClusterStarted) else "joined", event.peer


def wait_for_peers(started: Machine, number: int) -> None:
    """Wait until the page of a machine shows so many peers, all of them alive."""
    page, end = started.wait_for_event(PageServed).url, time.monotonic() + PATIENCE_SECONDS
    while True:
        with urlopen(f"{page}metrics", timeout=30) as answer:
            found = re.findall(r'^grapevine_peers{.*state="(\w+)".* (.*)', answer.read().decode(), re.MULTILINE)
        counts = {state: float(count) for state, count in found if float(count)}
        if counts == {"alive": number}:
            return
        assert time.monotonic() < end, counts
        time.sleep(0.2)


def test_the_first_machine_finds_its_run_without_any_file(
    machine: Start, command: list[str], open_end: OpenEnd, tmp_path: Path
) -> None:
    first = machine(*command)
    assert arrival(first) == ("started", 0)
    second = machine(*command)
    assert arrival(second) == ("joined", 1)
    second.wait_for_step(6)
    with first.held(6):
        first.kill()
    first = machine(*command, XDG_STATE_HOME=str(tmp_path / "new"), GRAPEVINE_SECRET=private_file().read_text())
    assert arrival(first) == ("joined", 0)
    wait_for_peers(second, 2)
    first.wait_for_step(11)
    open_end.end()
    assert_as_alone(machine, first.finish())
    second.finish()
    assert not [*(tmp_path / "new" / "grapevine" / "peers").iterdir()], "a complete run is forgotten"


@pytest.mark.nightly
def test_restarted_machines_keep_their_ids_and_form_one_run_after_all_were_killed(
    machine: Start, command: list[str], open_end: OpenEnd
) -> None:
    words = [*command[:-1], "--local", "2", "train.py"]
    started = [machine(*words)]
    wait_for_peers(started[0], 2)
    started.append(machine(*words))
    for number in (1, 0, 1):
        wait_for_peers(started[1 - number], 4)
        started[number].kill()
        started[number] = machine(*words)
        assert arrival(started[number])[0] == "joined"
        wait_for_peers(started[number], 4)
        started[number].wait_for("^step 5 ")
    for each in started:
        each.kill()
    started = [machine(*words) for _ in range(3)]
    assert sorted(arrival(each)[0] for each in started) == ["joined", "joined", "started"]
    wait_for_peers(started[0], 6)
    open_end.end()
    for each in started:
        assert_as_alone(machine, each.finish())


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_a_run_outlives_more_restarts_than_it_has_slots(machine: Start, command: list[str], open_end: OpenEnd) -> None:
    """The second machine stays. The other two restart together, and may take each other's slot, because they are on the same computer."""
    started = [machine(*command)]
    started[0].wait_until_ahead("^step ")
    started.append(machine(*command))
    started[1].wait_for_event(FastForwarded)  # before that, the weights would be lost with the first machine
    started.append(machine(*command))
    arrival(started[2])
    for _ in range(20):
        for number in (0, 2):
            started[number].kill()
        for number in (2, 0):
            started[number] = machine(*command)
        assert {arrival(started[number]) for number in (0, 2)} == {("joined", 0), ("joined", 2)}
    wait_for_peers(started[1], 3)
    open_end.end()
    for each in started:
        assert_as_alone(machine, each.finish())
