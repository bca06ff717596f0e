"""Compares random file operations that are interrupted and replayed with the same operations in a plain folder."""

import io
import os
import shutil
from contextlib import chdir, suppress
from pathlib import Path
from random import Random
from typing import Final

import pytest

from grapevine.scripts.runtime.file_access import overlay, replay
from tests.scripts.file_access.peers import Peer, contents

STEPS: Final = 10
FOLDERS: Final = ("", "old", "new", "new/inner")


def operate(seed: int, step: int, home: Path, *, is_stale: bool = False) -> list[str]:
    """Run the operations of one step, and return the paths that the script then sees. `io.FileIO` stands for native code."""
    random, value = Random(f"{seed} {step}"), f"{'stale' if is_stale else 'valid'} {step}"
    for _ in range(4):
        is_absolute, kind = random.random() < 0.3, random.randrange(10)
        folder = Path(home if is_absolute else "", name := random.choice(FOLDERS))
        is_native = random.random() < 0.5 and overlay.CAN_LINK and not is_absolute
        model, write = folder / f"{random.randrange(2)}.pt", io.FileIO if is_native else open
        with suppress(FileNotFoundError):
            if kind < 2:
                folder.mkdir(parents=True, exist_ok=True)
            elif kind < 4:
                with write(model, "wb") as file:
                    file.write(f"\0{value}".encode())
            elif kind < 6:
                with write(folder / "log.txt", "ab") as file:
                    file.write(f"{value}\n".encode())
            elif kind == 6:
                (folder / "score.txt").write_text(value)
            elif kind == 7:
                (folder / "partial").write_bytes(f"\0{value}".encode())
                (folder / "partial").replace(model)
            elif kind == 8:
                model.unlink()
            elif name:
                shutil.rmtree(folder)
    return sorted(str(each) for each in Path().rglob("*") if ".journal" not in each.parts)


def prepare(home: Path) -> Path:
    (home / "old").mkdir(parents=True)
    (home / "old/0.pt").write_bytes(b"\0another run")
    (home / "log.txt").write_text("another run\n")
    return home


@pytest.mark.parametrize("mode", ["small files", "large files", "no symlinks"])
@pytest.mark.parametrize("seed", sorted({*range(3 * int(os.environ.get("TEST_ROUNDS", 1))), 7, 11, 12, 15, 18}))
@pytest.mark.slow
def test_a_run_with_kills_leaves_the_folder_of_a_plain_run(
    seed: int, mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overlay, "CAN_LINK", mode != "no symlinks")
    monkeypatch.setattr(replay, "MAX_BYTES", 0 if mode == "large files" else replay.MAX_BYTES)
    with chdir(plain := prepare(tmp_path / "plain")):
        expected = [(operate(seed, step, plain), contents(plain)) for step in range(STEPS + 1)]
    random, checkpoint, reached = Random(seed), 0, 0
    os.chdir(home := prepare(tmp_path / "run"))
    for last in (random.randrange(2, STEPS), random.randrange(1, STEPS), STEPS):
        with Peer() as peer:
            for step in range(last + 1):
                if step == 1 and checkpoint:
                    peer.start_fast_forward()
                if step:
                    peer.step(catches_up=step == checkpoint)
                seen, reached = operate(seed, step, home, is_stale=peer.is_replaying), max(reached, step)
                assert files_of(contents(home)) == files_of(expected[reached][1]), (step, checkpoint, reached)
                assert step < reached or seen == expected[step][0]
            if last == STEPS:
                peer.finish()
        checkpoint = max(checkpoint, random.randint(1, last))
    assert contents(home) == expected[-1][1]


def files_of(found: dict[str, bytes | None]) -> dict[str, bytes]:
    return {name: data for name, data in found.items() if data is not None}
