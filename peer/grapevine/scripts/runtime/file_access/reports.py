"""Tells the user where the model is, and which files are missing."""

import zipfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from grapevine.channel.events import FilesNotWritten, emit
from grapevine.scripts.system.mirror import original
from grapevine.system.own_process import print_notice


def report_unsaved(files: Mapping[str, bool]) -> None:
    """Name the withheld files. The values say whether an older version exists."""
    for exists in (False, True):
        if names := [name for name in files if files[name] == exists]:
            emit(FilesNotWritten(names, are_outdated=exists))


def report_unverified(names: Sequence[str]) -> None:
    if names:
        print_notice(f"these files have data from replayed steps, which can differ from the run's: {', '.join(names)}")


def place_of_model(written: Sequence[Path], home: Path) -> Path | None:
    """Return where the model was saved: the last written file, or its folder if that holds a multi-file checkpoint."""
    written = [path for path in written if path.exists()]
    if not (written := [original(path) for path in written if len(written) == 1 or not _is_tensor(path)]):
        return None
    last = written[-1]
    is_alone = sum(path.parent == last.parent for path in written) == 1
    place = last if is_alone or last.parent == home else last.parent
    return place.relative_to(home) if place.is_relative_to(home) else place


def _is_tensor(path: Path) -> bool:
    """Return whether `torch.save` has written a single tensor to this file, such as generated samples."""
    with suppress(OSError, zipfile.BadZipFile, StopIteration), zipfile.ZipFile(path) as archive:
        pickle_file = next(name for name in archive.namelist() if name.endswith("/data.pkl"))
        with archive.open(pickle_file) as pickled:
            return pickled.read(64).startswith(b"ctorch._utils\n_rebuild_tensor", 2)
    return False
