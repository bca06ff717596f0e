"""Tests that a large snapshot is written and read in pieces, with a bounded copy."""

import errno
import io
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from grapevine.checkpoints import packing, spool
from grapevine.checkpoints.checkpoints import CheckpointFolder, files_of
from grapevine.checkpoints.snapshot import BadSnapshot, Snapshot, SnapshotBuffer, SnapshotReader, read
from grapevine.checkpoints.spool import Spool
from tests.checkpoints.test_snapshot import snapshot

PIECE = 256
LONG = 600.0


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "PIECE_BYTES", PIECE)
    monkeypatch.setattr(spool, "SMALL_BYTES", 0)
    monkeypatch.setattr(spool, "START_SECONDS", 0.0)


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[CheckpointFolder]:
    with closing(CheckpointFolder(tmp_path, 0)) as made:
        yield made


def large() -> Snapshot:
    edges = {1: [torch.randn(3, 200, 2).permute(2, 0, 1), torch.randn(999).bfloat16(), torch.ones(0, 3)]}
    return replace(snapshot(), model=torch.randn(5000), edges=edges, task_state={"teacher": torch.randn(500)})


def as_bytes(state: Snapshot) -> bytes:
    return state.pack().numpy().tobytes()


def test_pieces_are_small_and_cover_a_tensor_of_any_layout() -> None:
    x = torch.randn(4, 150, 3)
    for view in (x, x.permute(2, 0, 1), x[:, ::2], x[0, 0, 0], x[:1, :, :1].expand(2, 150, 9)):
        pieces = [*packing.pieces_of(view)]
        assert max(each.nbytes for each in pieces) <= PIECE
        assert torch.equal(torch.cat([each.reshape(-1) for each in pieces]), view.reshape(-1))


def test_the_training_does_not_wait_for_a_hung_disk_and_does_not_change_the_file(folder: CheckpointFolder) -> None:
    state = large()
    expected, layout = as_bytes(state), state.layout()
    (queue := Spool(layout.nbytes)).fill(layout, {"task_state.teacher"}, int, LONG)
    assert queue.held == layout.nbytes - len(layout.header) - state.task_state["teacher"].nbytes
    state.model.zero_()
    assert folder.write(queue, 1).read_bytes() == expected
    assert not queue.held


@pytest.mark.parametrize(("others", "is_needed"), [(0.0, False), (0.3, False), (1.0, True)])
def test_the_copies_take_half_of_the_state_if_the_disk_keeps_pace(
    others: float, is_needed: bool, folder: CheckpointFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spool, "START_SECONDS", 0.0 if is_needed else LONG)
    layout, held = (state := large()).layout(), []
    queue, elsewhere = Spool(layout.nbytes, is_needed=is_needed), int(others * layout.nbytes)

    def note() -> int:
        held.append(queue.held)
        return elsewhere

    with ThreadPoolExecutor(1) as thread:
        filling = thread.submit(queue.fill, layout, (), note, LONG)
        path = folder.write(queue, 1)
        filling.result()
    assert max(held) <= max(layout.nbytes // 2 - elsewhere, PIECE)
    assert path.read_bytes() == as_bytes(state)


def test_a_checkpoint_is_given_up_before_it_becomes_a_second_copy(folder: CheckpointFolder) -> None:
    layout = large().layout()
    (queue := Spool(layout.nbytes)).fill(layout, (), lambda: layout.nbytes // 2, LONG)
    assert not queue.held
    with pytest.raises(OSError, match="too slow while another peer copies"):
        folder.write(queue, 1)
    assert not [*folder.path.iterdir()]


def test_a_disk_that_fills_up_during_a_write_costs_the_oldest_checkpoint(
    folder: CheckpointFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    oldest, newer = (folder.write(snapshot().pack(), clock) for clock in (1, 2))

    class Full(io.FileIO):
        def write(self, data: Any) -> int:
            if self.tell() > 5000 and oldest.exists():
                raise OSError(errno.ENOSPC, "No space left on device")
            return super().write(data[:100])

    monkeypatch.setattr(os, "fdopen", lambda descriptor, *_, **__: Full(descriptor, "wb"))
    layout = (state := large()).layout()
    (queue := Spool(layout.nbytes)).fill(layout, (), int, LONG)
    assert (path := folder.write(queue, 3)).read_bytes() == as_bytes(state)
    assert files_of(folder.path.parent, 0) == [newer, path]


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 7, 4096])
def test_a_snapshot_is_read_from_pieces_of_any_size_into_separate_tensors(size: int) -> None:
    data, reader = memoryview(as_bytes(large())), SnapshotReader()
    for start in range(0, len(data), size):
        reader.add(data[start : start + size], len(data))
    state = reader.finish()
    assert as_bytes(state) == data
    assert all(each.untyped_storage().nbytes() == each.nbytes for each in state.layout().tensors.values())
    reader.add(data[:-1], len(data))
    with pytest.raises(BadSnapshot, match="truncated"):
        reader.finish()


def test_a_buffer_is_unpacked_while_it_is_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.checkpoints.snapshot.PIECE_BYTES", 1 << 16)
    packed = replace(large(), model=torch.randn(100_000)).pack()
    (buffer := SnapshotBuffer(len(packed))).content.copy_(packed)
    assert torch.equal(buffer.drain().pack(), packed)


def test_only_the_selected_parts_get_memory(folder: CheckpointFolder) -> None:
    state = read(folder.write((saved := large()).pack(), 1), values=lambda facts: ["model"])
    assert torch.equal(state.model, saved.model)
    assert [name for name, each in state.layout().tensors.items() if not each.is_meta] == ["model"]
