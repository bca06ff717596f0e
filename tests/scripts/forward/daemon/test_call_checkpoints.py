"""The incremental checkpoints of shared calls: failures, hosts that share a folder, and older formats."""

import errno
import os
import shutil
from itertools import count
from pathlib import Path

import pytest
import torch

from grapevine.options.request import ClusterRequest
from grapevine.scripts.checkpoints import script_checkpoints as files
from grapevine.scripts.forward.daemon import log_files
from grapevine.scripts.forward.daemon.checkpoints import CallCheckpoints
from grapevine.scripts.forward.daemon.log_store import LogStore
from grapevine.scripts.forward.protocol.actions import StateSaved
from grapevine.scripts.forward.protocol.encoding import Message
from grapevine.scripts.forward.protocol.leader import LeaderOptions
from grapevine.scripts.forward.protocol.log import ReplicatedLog
from grapevine.scripts.forward.protocol.member import Member
from grapevine.scripts.forward.protocol.messages import LogEntry, SharedValue, StateOffer
from grapevine.scripts.forward.protocol.replica import LogReplica, before
from grapevine.system.exit_codes import ConfigError
from tests.scripts.forward_protocol.test_log import BRIEF, calls, content, fill

FACT = SharedValue(7, True, b"order")


class Host:
    def __init__(self, folder: Path, log: ReplicatedLog | None = None) -> None:
        self.log = log or ReplicatedLog(LogStore(), tail_bytes=50_000)
        self.member = Member(0, LeaderOptions(), host=0, replica=LogReplica(self.log))
        request = ClusterRequest([], {"checkpoint": str(folder), "checkpoint_every": 1e6})
        self._checkpoints = CallCheckpoints(request, 0, self.log)

    async def train(self, first: int, last: int) -> None:
        fill(self.log, calls(first, last))
        saved = StateSaved(StateOffer((last, 1), 1, steps=last), before((last, 1)), [FACT])
        self._checkpoints.save(saved, torch.zeros(1, dtype=torch.uint8))
        await self._checkpoints.finish()

    async def resume(self) -> list[Message]:
        await self._checkpoints.resume(self.member, lambda _: Path("state"))
        return content(self.log)


def snapshot(folder: Path, pattern: str = "*.ckptlog") -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.glob(pattern)}


async def test_a_checkpoint_appends_only_the_new_entries(tmp_path: Path) -> None:
    await (host := Host(tmp_path)).train(1, 250)
    old = snapshot(tmp_path)
    await host.train(251, 252)
    new = snapshot(tmp_path)
    assert new.keys() == old.keys()
    assert all(new[path].startswith(data) and len(new[path]) < 1.01 * len(data) for path, data in old.items())
    host = Host(tmp_path)
    assert await host.resume() == calls(1, 252)
    host.member.link_up(1, 0.0)
    assert (1, FACT) in host.member.outbox


async def test_gradients_and_old_large_values_take_no_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_files, "FILE_BYTES", 50_000)
    monkeypatch.setattr(log_files, "WINDOW_BYTES", 150_000)
    (host := Host(tmp_path)).log.add(gradients := LogEntry((0, 1), "gradients", is_all_reduce=True, data=bytes(10)))
    for first in range(1, 100, 10):
        await host.train(first, first + 9)
    assert sum(map(len, snapshot(tmp_path).values())) < 350_000
    old = [each._replace(data=BRIEF) for each in calls(1, 80)]
    assert await Host(tmp_path).resume() == [gradients._replace(data=b""), *old, *calls(81, 100)]


@pytest.mark.parametrize(("cut", "added", "last"), [(9, b"", 10), (9, b"different", 10), (0, b"torn", 20)])
async def test_a_torn_write_costs_at_most_the_newest_checkpoint(
    tmp_path: Path, cut: int, added: bytes, last: int
) -> None:
    await (host := Host(tmp_path)).train(1, 10)
    await host.train(11, 20)
    for path, data in snapshot(tmp_path).items():
        path.write_bytes(data[: len(data) - cut] + added)
    host = Host(tmp_path)
    assert await host.resume() == calls(1, last)
    await host.train(last + 1, 30)
    assert await Host(tmp_path).resume() == calls(1, 30)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("num_synced", [0, 2], ids=["log", "state"])
async def test_a_full_disk_leaves_the_folder_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_synced: int, restarts: bool
) -> None:
    def fsync(descriptor: int) -> None:
        if next(numbers) == num_synced:
            raise OSError(errno.ENOSPC, "No space left on device")

    await (host := Host(tmp_path)).train(1, 10)
    if restarts:
        await (host := Host(tmp_path)).resume()
    old, numbers = snapshot(tmp_path, "*"), count()
    monkeypatch.setattr(os, "fsync", fsync)
    await host.train(11, 20)
    assert snapshot(tmp_path, "*") == old
    await host.train(21, 30)
    assert await Host(tmp_path).resume() == calls(1, 30)


async def test_a_deleted_log_file_is_named_and_written_again(tmp_path: Path) -> None:
    await (host := Host(tmp_path)).train(1, 10)
    (path := min(snapshot(tmp_path))).unlink()
    with pytest.raises(ConfigError, match=f"needs {path.name}, which is missing"):
        await Host(tmp_path).resume()
    await host.train(11, 20)
    assert await Host(tmp_path).resume() == calls(1, 20)


async def test_a_host_continues_the_log_of_a_silent_one_in_its_own_files(tmp_path: Path) -> None:
    hosts = Host(tmp_path), Host(tmp_path)
    await hosts[0].train(1, 10)
    for number in (1, 2):
        old = snapshot(tmp_path)
        await hosts[number % 2].train(1, 10 * number + 5)
        assert snapshot(tmp_path) == old, "the other host has just written"
        for path in snapshot(tmp_path, "*"):
            os.utime(path, (0, 0))
        await hosts[number % 2].train(1, 10 * number + 10)
        assert snapshot(tmp_path).items() > old.items()
    assert sum(map(len, snapshot(tmp_path).values())) < 320_000
    assert await Host(tmp_path).resume() == calls(1, 30)


async def test_checkpoints_continue_without_a_store_but_never_have_a_hole(tmp_path: Path) -> None:
    host = Host(tmp_path, ReplicatedLog(max_bytes=50_000))
    for first in range(1, 100, 10):
        await host.train(first, first + 9)
    assert host.log.forgotten
    await host.train(101, 300)
    assert len(await Host(tmp_path).resume()) == 100
    with pytest.raises(ConfigError, match="set TMPDIR"):
        await Host(tmp_path, ReplicatedLog(max_bytes=50_000)).resume()


@pytest.mark.parametrize(("number", "place"), [(1, "scripts/forward_protocol"), (2, "daemon")])
async def test_the_next_checkpoint_migrates_an_older_format(tmp_path: Path, number: int, place: str) -> None:
    shutil.copytree(Path(__file__).parents[3] / f"{place}/format-{number}", folder := tmp_path / "saved")
    old = await (host := Host(folder)).resume()
    assert len(old) > 7
    await host.train(100, 101)
    assert [files.read(path).header.format for path in files.files_in(folder)] == [5, number]
    assert await Host(folder).resume() == [*old, *calls(100, 101)]
