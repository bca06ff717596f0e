"""Tests of two processes that start at the same time on one host, with one folder of checkpoints."""

from contextlib import closing
from pathlib import Path

import pytest

from grapevine.checkpoints.checkpoints import CheckpointFolder
from grapevine.launch.slots import start
from grapevine.launch.slots.process import open_peer
from grapevine.launch.slots.start import Slot, SlotSearch
from grapevine.security.keyring import new_keyring
from grapevine.system.exit_codes import CheckpointsInUse, ExitCode
from grapevine.tasks.peer import TaskPeer
from tests.ports import free_address

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def keep_the_logs_and_threads_of_pytest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.launch.slots.process.prepare_process", lambda config: None)


async def open_slot(slot: Slot) -> int:
    async with open_peer(slot, TaskPeer, TaskPeer.prepare):
        return slot.number


def search_in(folder: Path) -> SlotSearch:
    return SlotSearch([free_address()], new_keyring(), new_run={"checkpoint": folder, "metrics_port": -1})


async def test_the_search_continues_if_another_process_has_just_locked_the_slot(tmp_path: Path) -> None:
    attempts = []

    async def run_peer(slot: Slot) -> int:
        attempts.append(slot.number)
        with closing(CheckpointFolder(tmp_path, 0 if len(attempts) == 1 else 1)):
            return await open_slot(slot)

    assert await search_in(tmp_path).run({}, run_peer) == 0
    assert attempts == [0, 0]


async def test_a_lasting_lock_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(start, "LOCKED_SECONDS", 0.1)
    with closing(CheckpointFolder(tmp_path, 0)), pytest.raises(CheckpointsInUse, match="another process") as error:
        await search_in(tmp_path).run({}, open_slot)
    assert error.value.code is ExitCode.CONFIG
