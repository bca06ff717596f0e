"""Tests how running peers save and send a state that counts as large, and what that may cost."""

import asyncio
import logging
import weakref
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from grapevine.checkpoints.checkpoints import files_of
from grapevine.checkpoints.snapshot import read
from grapevine.cli.export import Mean
from grapevine.daemon.snapshots import SHARED_SECONDS, Snapshots
from grapevine.launch.slots.start import local_slot
from grapevine.members.health import CheckpointHealth
from tests.checkpoints.packed import unpack
from tests.checkpoints.test_snapshot import snapshot
from tests.daemon.rig import config
from tests.daemon.test_checkpoints import ROUNDS, first_rounds, settings, train
from tests.transport.rig import KEYRING
from tests.virtual.test_final_model import ended, running
from tests.virtual.trainer import in_virtual_time

OPTIONS: dict[str, Any] = {"peers": 2, "chunks": 1, "chunk_seconds": 1.0, "max_rounds": None, "optimizer": "adamw"}


@pytest.fixture(autouse=True)
def all_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("daemon.checkpointing", "daemon.sent_copies"):
        monkeypatch.setattr(f"grapevine.{module}.SMALL_BYTES", 0)
    monkeypatch.setattr("grapevine.checkpoints.snapshot.EXAMINED_BYTES", 0)


@pytest.mark.slow
def test_a_run_resumes_exactly_although_its_newest_checkpoint_is_damaged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    values = {**settings(tmp_path, peers=2, optimizer="adamw"), "chunk_seconds": 0.5}
    _, expected = train(**values)
    _flip_bit(newest := files_of(tmp_path, 0)[-1])
    rig, models = train(**values)
    assert f"{newest} is truncated or damaged; it is not used" in caplog.text
    assert first_rounds(rig) == [ROUNDS - 1] * 2
    assert all(map(torch.equal, models, expected, strict=True))


@pytest.mark.slow
def test_a_peer_whose_only_checkpoint_is_damaged_copies_that_of_another(tmp_path: Path) -> None:
    values = {**settings(tmp_path, peers=2, optimizer="adamw"), "chunk_seconds": 0.5}
    train(**values)
    *older, newest = files_of(tmp_path, 0)
    for path in older:
        path.unlink()
    _flip_bit(newest)
    rig, _ = train(**values)
    assert "the checkpoint of peer 1" in rig.peers[0].resumed


@pytest.mark.slow
@pytest.mark.parametrize("chosen", [{}, {"checkpoint_every": 30.0}], ids=str)
@in_virtual_time
async def test_only_the_default_interval_follows_the_cost(
    chosen: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    take, stops = Snapshots._take, list[float]()

    async def slowly(snapshots: Snapshots, *arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(0.25)
        if snapshots._peer == 0:
            stops.append(asyncio.get_running_loop().time())
        return await take(snapshots, *arguments, **options)

    monkeypatch.setattr(Snapshots, "_take", slowly)
    monkeypatch.setattr(Snapshots, "typical_bytes", 150_000_000)
    with caplog.at_level(logging.DEBUG, "grapevine.checkpoint"):
        async with running(**dict[str, Any](OPTIONS, chunk_seconds=2.0), **chosen, checkpoint=tmp_path):
            await asyncio.sleep(45)
            shares = [0.25 * count / at for count, at in enumerate(stops, 1)]
    assert max(shares) > 0.05 if chosen else 0.005 < max(shares) <= 0.02
    written = next(each for each in caplog.records if "wrote the checkpoint" in each.message)
    assert vars(written)["event"]["stop_seconds"] == pytest.approx(0.25, abs=0.1)


@pytest.mark.slow
@in_virtual_time
async def test_joiners_share_one_copy_or_wait_until_it_is_sent(tmp_path: Path) -> None:
    async with running(**dict[str, Any](OPTIONS, chunk_seconds=5.0), checkpoint=tmp_path) as cluster:
        await asyncio.sleep(6)
        request = cluster.current[0].peer.snapshots.for_other_peer
        first = await request()
        assert first is not None
        await asyncio.sleep(6)
        assert await request() is first
        await asyncio.sleep(SHARED_SECONDS)
        later, round = asyncio.ensure_future(request()), unpack(first.numpy().tobytes()).round
        await asyncio.sleep(20)
        assert not later.done()
        assert read(files_of(tmp_path, 0)[-1]).round > round
        sent, first = weakref.ref(first), None
        second = await later
        assert sent() is None
        assert second is not None
        assert unpack(second.numpy().tobytes()).round > round


def _spoil_optimizer(path: Path) -> None:
    path.write_bytes(replace(read(path), optimizer={}).pack().numpy().tobytes())


def _flip_bit(path: Path) -> None:
    path.write_bytes((data := path.read_bytes())[:-1] + bytes([data[-1] ^ 1]))


@pytest.mark.slow
@pytest.mark.parametrize("spoil", [_spoil_optimizer, _flip_bit])
@in_virtual_time
async def test_a_peer_copies_a_state_if_its_recent_checkpoint_is_unusable(
    spoil: Callable[[Path], None], tmp_path: Path
) -> None:
    options = {**OPTIONS, "checkpoint": tmp_path, "max_seconds": 16}
    async with running(**options) as first:
        for i, seconds in enumerate((10, 3)):
            await asyncio.sleep(seconds)
            await first.end(first.current[i])
    spoil(files_of(tmp_path, 0)[-1])
    async with running(**options) as second:
        peers = await ended(second)
    assert "the checkpoint of peer 1" in peers[0].resumed


@pytest.mark.parametrize("chosen", [{}, {"checkpoint_every": 30.0}], ids=str)
def test_a_peer_of_up_knows_whether_the_interval_was_chosen(chosen: dict[str, Any], tmp_path: Path) -> None:
    child = local_slot(config(checkpoint=tmp_path, **chosen), 0, KEYRING).config
    assert ("checkpoint_every" in child.model_fields_set) == bool(chosen)


def test_a_long_write_is_healthy_while_it_makes_progress() -> None:
    health = CheckpointHealth(30.0, cost=2.0)
    health.begin_write(0.0)
    health.continue_write(3000.0)
    assert not health.problems(3100.0)
    assert [*health.problems(3200.0)] == ["checkpoint_old"]


def test_export_does_not_load_the_state_of_the_optimizer() -> None:
    assert Mean(None).parts_needed(snapshot()) == ["model", "integers", "task_state"]
