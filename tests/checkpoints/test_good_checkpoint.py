"""The checkpoint of the last good validation outlasts the newest ones."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from grapevine.checkpoints.checkpoints import CheckpointFolder, files_of


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[CheckpointFolder]:
    yield (made := CheckpointFolder(tmp_path, 0))
    made.close()


def write(folder: CheckpointFolder, *clocks: int) -> None:
    for clock in clocks:
        folder.write(torch.tensor([clock], dtype=torch.uint8), clock)


def good(folder: CheckpointFolder) -> list[int]:
    return [file.read_bytes()[0] for file in files_of(folder.path.parent / "good", 0)]


def test_the_newest_checkpoint_before_the_validation_is_kept(folder: CheckpointFolder) -> None:
    write(folder, 10, 20, 30)
    folder.keep_good(25)
    write(folder, 40, 50, 60)
    assert good(folder) == [20]
    folder.keep_good(50)
    assert good(folder) == [50]


def test_an_evaluation_may_outlast_all_checkpoints(folder: CheckpointFolder) -> None:
    for first, expected in ((10, []), (40, [10]), (70, [40])):
        write(folder, first, first + 10, first + 20)
        folder.keep_good(first - 5)
        assert good(folder) == expected
    assert len([*folder.path.parent.glob("good/peer-0/*")]) == 2


@pytest.mark.parametrize("source", ["own", "good", "none"])
def test_only_a_run_that_continues_keeps_the_good_checkpoint_in_its_place(
    folder: CheckpointFolder, source: str
) -> None:
    write(folder, 10)
    folder.keep_good(10)
    write(folder, 20, 30, 40)
    root = folder.path.parent
    sources, clock = {"own": (files_of(root, 0), 40), "good": (files_of(root / "good", 0), 10), "none": ((), 0)}[source]
    aside = folder.begin(clock, sources, is_late=False, run=None, model=None)
    assert good(folder) == ([] if source == "none" else [10])
    moved = [] if aside is None else [file.read_bytes()[0] for file in sorted(aside.glob("*.safetensors"))]
    assert moved == {"own": [], "good": [20, 30, 40], "none": [10, 20, 30, 40]}[source]
