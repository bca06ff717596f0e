"""The policy after a replay: the script still sees the files that were not published, and not those that it may not delete."""

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from grapevine.scripts.runtime.file_access import disk
from grapevine.scripts.runtime.file_access.paths import is_inside, place_of
from grapevine.scripts.runtime.file_access.policy import (
    REPLACING,
    Call,
    Delete,
    FilePolicy,
    Read,
    Write,
    file_error,
    missing,
)

#: A new file replaces a checkpoint if it has at least this fraction of its size. A smaller one may be a plot.
MIN_SIZE_RATIO: Final = 0.75


class Shadow(NamedTuple):
    """What the script sees in place of a file, until native code writes the real one.

    Attributes:
        stored: The withheld file, or None if the script sees nothing.
        covered: The version of the real file.
    """

    stored: Path | None
    covered: disk.Version | None


class Withheld(FilePolicy):
    """Lays shadows over another policy.

    Args:
        before_delete: Called with each path that is deleted late.

    Attributes:
        pruned: The checkpoints that a replay has deleted. They stay on disk until the script saves a newer one.
    """

    def __init__(self, inner: FilePolicy, before_delete: Callable[[Path], object]) -> None:
        self.inner, self._before_delete = inner, before_delete
        self.pruned: set[Path] = set()
        self._shadows: dict[Path, Shadow] = {}
        self._names: set[str] = set()  # rules out most paths without resolving their links
        self._newer: set[Path] = set()

    def cover(self, place: Path, stored: Path | None) -> None:
        self._shadows[place] = Shadow(stored, disk.version_of(place))
        self._names.add(place.name)
        self._newer.clear()

    def uncover(self, place: Path) -> None:
        self._shadows.pop(place, None)
        self.pruned.discard(place)

    def shadows(self, folder: Path | None = None) -> dict[Path, Path | None]:
        """Return what the script sees at each covered place, or at those in a folder."""
        places = [each for each in [*self._shadows] if folder is None or is_inside(each, folder)]
        return {place: shadow.stored for place in places if (shadow := self._at(place))}

    def files(self) -> list[Path]:
        """Return the places of the withheld files."""
        return [place for place, stored in self.shadows().items() if stored]

    def prune(self) -> None:
        """Delete the pruned checkpoints if the script has finished a newer one."""
        newer, self._newer = self._newer, set()
        if not newer or _largest_binary(newer) < MIN_SIZE_RATIO * _largest_binary(self.pruned):
            return
        for place in sorted(self.pruned, reverse=True):
            with suppress(OSError):
                if self._at(place):
                    self._before_delete(place)
                    self._remove(place)
                    self.uncover(place)
        self.pruned.clear()

    def _remove(self, place: Path) -> None:
        if disk.is_folder(place):
            self.inner.delete(os.rmdir, place, "folder")
        else:
            self.inner.delete(os.unlink, place, "file")

    def _at(self, place: Path) -> Shadow | None:
        shadow = self._shadows.get(place)
        if shadow and shadow.covered != disk.version_of(place) and not disk.is_folder(place):
            self.uncover(place)
            return None
        return shadow

    def _find(self, path: Any) -> Shadow | None:
        if self._shadows and os.path.basename(os.path.abspath(os.fsdecode(path))) in self._names:
            return self._at(place_of(path))
        return None

    # `FilePolicy`

    def read(self, path: Any, how: Read) -> Any:
        if (shadow := self._find(path)) is None:
            return self.inner.read(path, how)
        if shadow.stored is None:
            return os.path.join(place_of(path).parent, ".grapevine-absent", "file")
        if how != "link" and shadow.stored.is_symlink():
            return self.read(place_of(path).parent / shadow.stored.readlink(), how)
        return str(shadow.stored)

    def find_missing(self, path: Any, how: Read) -> Any:
        return None if self._find(path) else self.inner.find_missing(path, how)

    def write(self, path: Any, how: Write) -> Any:
        if self.pruned:
            self._newer.add(place_of(path))
        if shadow := self._find(path):
            if how == "metadata" or (how not in REPLACING and shadow.stored and disk.is_binary(shadow.stored)):
                return self.read(path, "status")
            self.uncover(place := place_of(path))
            if shadow.stored is None:
                self._remove(place)
            elif how not in REPLACING:  # it is a log after all
                disk.put(shadow.stored, Path(self.inner.write(place, "text")))
        return self.inner.write(path, how)

    def opened(self, file: IO[Any], path: Any, how: Write) -> None:
        self.inner.opened(file, path, how)

    def move(self, call: Call, source: Any, target: Any) -> None:
        if not self._shadows:
            self.inner.move(call, source, target)
            return
        start, end = place_of(source), place_of(target)
        moved = self.shadows(start)
        if start not in moved:
            if self._at(end) and disk.is_folder(end) and end in self.pruned:
                disk.remove(end)
            self.inner.move(call, source, target)
            for place in self.shadows(end):
                self.uncover(place)
        elif moved[start] is None:
            raise missing(source)
        for place, stored in moved.items():
            new, was_pruned = end / place.relative_to(start), place in self.pruned
            self._hide(place)
            self.uncover(new)
            self.cover(new, stored)
            if was_pruned:
                self.pruned.add(new)
        if self.pruned and not moved:
            self._newer.update(disk.tree(end))

    def _hide(self, place: Path) -> None:
        """Drop a withheld file. The older version below it may be the last valid checkpoint."""
        self.uncover(place)
        if (version := disk.version_of(place)) is not None:
            self._shadows[place] = Shadow(None, version)
            self._names.add(place.name)
            self.pruned.add(place)

    def delete(self, call: Call, path: Any, how: Delete) -> None:
        if not (self._shadows and (covered := self.shadows(place := place_of(path)))):
            self.inner.delete(call, path, how)
        elif place in covered:
            call(self.read(path, "link"))
            if covered[place] is not None:
                self._hide(place)
        elif how == "file":
            call(path)
        elif how == "folder" and self.entries(path):
            raise file_error(errno.ENOTEMPTY, path)
        else:
            for name, stored in (self._listing(place)).items():
                self.delete(
                    lambda each: disk.remove(Path(each)), place / name, "tree" if disk.is_folder(stored) else "file"
                )
            with suppress(OSError):
                self._remove(place)
            self._hide(place)

    def link(self, call: Call, source: Any, path: Any) -> None:
        if (shadow := self._find(path)) is not None:
            if shadow.stored is not None:
                raise file_error(errno.EEXIST, path)
            self._remove(place_of(path))
        self.inner.link(call, source, path)

    def make_folder(self, call: Call, path: Any) -> None:
        if self._find(path) and os.path.isdir(path):
            self.uncover(place_of(path))
        else:
            self.inner.make_folder(call, path)

    def entries(self, path: Any) -> dict[str, Path] | None:
        if not (self._shadows and (covered := self.shadows(folder := self.place(path, follows=True)))):
            return None
        if folder in covered:
            raise missing(path)
        return self._listing(folder)

    def _listing(self, folder: Path) -> dict[str, Path]:
        found = {folder / name: folder / name for name in os.listdir(folder)} | self.shadows(folder)
        return {place.name: stored for place, stored in found.items() if stored and place.parent == folder}


def _largest_binary(paths: set[Path]) -> int:
    """Return the size of the largest binary file among these paths, or 0."""
    return next(map(disk.size_of, filter(disk.is_binary, sorted(paths, key=disk.size_of, reverse=True))), 0)
