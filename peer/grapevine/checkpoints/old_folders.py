"""Keeps the checkpoints and the model that a new start or a rollback replaces, in FOLDER/peer-ID-old-N."""

import shutil
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from grapevine.checkpoints.notes import read_note, write_note

#: For each run name, a peer keeps this many of the latest folders, and the one with the most samples.
KEPT_FOLDERS: Final = 3
#: The note with the name of the run. A folder without it is never deleted.
RUN: Final = "run.json"
#: The subfolder for the model file.
MODEL: Final = "model"


def set_aside(files: Sequence[Path], run: str | None, model: Path | None, needed: Collection[Path] = ()) -> Path:
    """Move checkpoints of one peer to a new folder, prune the folders of their run, and return the new one. Raises OSError.

    Args:
        run: The name of their run, or None if it is unknown.
        model: The model file that the next training will overwrite. It also stays in its place.
        needed: Checkpoints whose folders must not be deleted.
    """
    own = files[0].parent
    numbers = (path.name.rpartition("-")[2] for path in own.parent.glob(f"{own.name}-old-*"))
    used = sorted(int(number) for number in numbers if number.isdecimal())
    folders = [own.with_name(f"{own.name}-old-{number}") for number in (*used, max(used, default=0) + 1)]
    aside = folders[-1]
    aside.mkdir()
    try:
        if model is not None and model.is_file():
            (aside / MODEL).mkdir()
            link_or_copy(model.resolve(), aside / MODEL / model.name)
        if run is not None:
            write_note(aside / RUN, {"run": run})
    except OSError:
        shutil.rmtree(aside, ignore_errors=True)
        raise
    for file in files:
        file.rename(aside / file.name)
    of_run = [folder for folder in folders if read_note(folder / RUN) == {"run": run}]
    furthest = max(of_run, key=_newest_name, default=None)
    for folder in of_run[:-KEPT_FOLDERS]:
        if folder != furthest and all(file.resolve().parent != folder.resolve() for file in needed):
            shutil.rmtree(folder, ignore_errors=True)
    return aside


def link_or_copy(source: Path, target: Path) -> None:
    """Create a hard link, or a copy where that is impossible. Raises OSError."""
    target.unlink(missing_ok=True)
    try:
        target.hardlink_to(source)
    except OSError:
        shutil.copyfile(source, target)


def _newest_name(folder: Path) -> str:
    return max((file.name for file in folder.glob("*.safetensors")), default="")
