"""A copy-on-write private copy of the file system, in which a script replays steps.

It is a mirror (scripts/system/mirror.py) whose entries start as references to the originals. Native code and child processes run
in it. The patched functions also send absolute paths there, and replace a reference by a copy before they write to it.

A reference is a symlink, or a stub: a small file that names the original. Native code can't write through a stub, but can't read through it
either. Windows has only stubs. References are recognized on disk, so forked processes and native renames need no bookkeeping.
"""

import errno
import os
import shutil
import stat
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final

from grapevine.scripts.runtime.file_access import disk
from grapevine.scripts.runtime.file_access.paths import Results, absolute_path, is_inside
from grapevine.scripts.runtime.file_access.policy import REPLACING, Call, Delete, FilePolicy, Read, Write, file_error
from grapevine.scripts.system.mirror import from_mirror, in_mirror, is_private, original

#: Only administrators may create links on Windows.
CAN_LINK = os.name != "nt"
#: The prefix of a symlink's target, and the modification time of a stub, that mark them as references.
LINK_MARK: Final = "/././."
STUB_TIME: Final = 400_000_002 * 10**9
MAX_SYMLINKS: Final = 40

_expanding: dict[int, threading.RLock] = {}  # by process id, because a fork may inherit a held lock


class Overlay(FilePolicy):
    """Keeps all changes in a mirror. A "place" is the path of an original, and an "entry" is its path in the mirror.

    Attributes:
        root: The folder of the mirror.
        shown: The places that got an entry, with the version of the original at that time. It is None if that was not needed yet.
        copies: The places whose entry began as a copy, with the version of that copy.
        hidden: The places that get no entry.
        removed: The places that the script has deleted or moved away.
        modes: How the script last opened each file, by inode.
        made: The empty folders that were created outside the mirror.
    """

    def __init__(self, root: Path, results: Results) -> None:
        self.root, self._results = root, results
        self.shown: dict[Path, disk.Version | None] = {}
        self.copies: dict[Path, disk.Version | None] = {}
        self.hidden: set[Path] = set()
        self.removed: set[Path] = set()
        self.modes: dict[int, Write] = {}
        self.made: set[Path] = set()
        root.parent.mkdir(0o700, parents=True, exist_ok=True)

    # entries

    def entry(self, place: Path) -> Path:
        return in_mirror(self.root, place)

    def outside(self, path: Path) -> Path:
        """Return the place of an entry. Other paths are returned unchanged."""
        return from_mirror(self.root, path) if is_inside(path, self.root) else path

    def all_entries(self) -> Iterator[tuple[Path, Path]]:
        """Yield each place and its entry, except for the references that are where they began."""
        return self._entries_in(self.root, os.sep)

    def _entries_in(self, folder: Path, outside: str) -> Iterator[tuple[Path, Path]]:
        for name in disk.names_in(folder) if disk.is_folder(folder) else ():
            # Most entries are unchanged links to the contents of parent folders. Skip them without pathlib, which is much slower.
            with suppress(OSError):
                if name == "__pycache__" or os.readlink(f"{folder}/{name}") == LINK_MARK + os.path.join(outside, name):
                    continue
            entry = folder / name
            place, source = self.outside(entry), source_of(entry)
            if source != place and (source is None or source != original(place)):
                yield place, entry
            yield from self._entries_in(entry, str(place))

    def stored(self, place: Path) -> Path:
        """Return where the contents of a place are stored now."""
        return self._resolve(place, follows=False)[1]

    def expand(self, folder: Path) -> None:
        """Turn the references on the way to a folder into folders of references."""
        with _expanding.setdefault(os.getpid(), threading.RLock()):
            for place in (*reversed(folder.parents), folder):
                entry = self.entry(place)
                if place == place.parent and not os.path.lexists(entry):
                    self._fill(entry, place, place)
                elif (source := source_of(entry)) is not None and source.is_dir():
                    self._fill(new := disk.beside(self.root), place, source)
                    disk.exchange(new, entry)
                    disk.remove(new)
                if not disk.is_folder(entry):
                    return

    def reveal(self, path: Path) -> None:
        """Add the folders on the way to a path that the script has created outside the mirror."""
        for place in reversed(self.outside(path).parents):
            entry, is_known = self.entry(place), place in self.hidden or place in self.shown
            if not (is_known or os.path.lexists(entry)) and disk.is_folder(entry.parent) and place.is_dir():
                self.shown[place] = None
                _refer(entry, place, is_stub=False)

    def _fill(self, entry: Path, place: Path, source: Path) -> None:
        entry.mkdir(parents=True)
        try:
            with os.scandir(source) as found:
                links = {each.name: each.is_symlink() for each in found}
        except PermissionError:  # such as /home on some clusters
            known = [each for each in (Path.cwd(), self._results.home) if source in each.parents]
            links = {each.parts[len(source.parts)]: False for each in known}
        for name, is_link in links.items():
            if place / name in self.hidden:
                continue
            self.shown.setdefault(place / name, None)
            with suppress(FileNotFoundError):
                if is_link and CAN_LINK and not _is_launchers(source / name):
                    target = os.readlink(source / name)
                    os.symlink(self.entry(Path(target)) if os.path.isabs(target) else target, entry / name)
                    self.copies[place / name] = disk.version_of(entry / name)
                else:
                    _refer(entry / name, original(source / name) if is_link else source / name, is_stub=False)

    def show(self, place: Path, source: Path, *, is_copy: bool, is_stub: bool = False) -> None:
        """Let the script see the file `source` at a place."""
        entry = self.entry(place)
        self.shown[place] = disk.version_of(place)
        if is_copy:
            disk.put(source, entry)
        else:
            _refer(new := disk.beside(entry), source, is_stub=is_stub)
            new.replace(entry)
        self.copies[place] = version = disk.version_of(entry)
        if version is not None:
            self.modes.pop(version.inode, None)

    def dissolve(self) -> Path:
        """Make the paths into the mirror lead to the originals, because the script keeps them. Return the mirror's new path."""
        retired = self.root.with_name("retired")
        if not CAN_LINK:
            retired.touch()
            return self.root
        retired.symlink_to(os.sep)
        disk.exchange(retired, self.root)
        return retired

    @property
    def is_dissolved(self) -> bool:
        return self.root.is_symlink() if CAN_LINK else self.root.with_name("retired").exists()

    def working_folder(self) -> Path:
        """Return the place of the working folder, also after `dissolve`."""
        here, retired = Path.cwd(), self.root.with_name("retired")
        return from_mirror(retired, here) if is_inside(here, retired) else self.outside(here)

    def argument(self, word: str) -> str:
        """Return an argument such as `/results` or `--out=/results` with the path of the entry."""
        text = word if os.path.isabs(word) else word.partition("=")[2]
        parts = Path(text).parts
        if not os.path.isabs(text) or len(parts) < 2 or not os.path.isdir(Path(*parts[:2])):
            return word
        if is_inside(Path(text), Path(sys.prefix, "bin")) or Path(text) not in self._results:
            return word
        self.expand(self.place(text).parent)
        return f"{word.removesuffix(text)}{self.root}{text}"

    def _resolve(self, path: Any, *, follows: bool) -> tuple[Path, Path]:
        """Return the place that a path means, and where it is stored."""
        start = self.outside(Path(os.fsdecode(path)).absolute())
        names, way, num_links = [*reversed(start.parts)], list[tuple[Path, Path]](), 0
        while names:
            if os.path.isabs(name := names.pop()):
                top = self.entry(Path(name))
                way = [(Path(name), top if top.exists() else Path(name))]
            elif name == os.pardir:
                way = way[:-1] or way
            else:
                place, stored = way[-1][0] / name, way[-1][1] / name
                stored = (source_of(stored) if is_inside(stored, self.root) else None) or stored
                if not os.path.islink(stored):
                    way.append((place, stored))
                elif _is_launchers(stored):
                    way.append((place, original(stored)))
                elif not (names or follows):
                    way.append((place, stored))
                elif (num_links := num_links + 1) > MAX_SYMLINKS:
                    raise file_error(errno.ELOOP, path)
                else:
                    names += reversed(self.outside(stored.readlink()).parts)
        return way[-1]

    def _covers(self, path: Any) -> bool:
        path = absolute_path(path)
        return is_inside(path, self.root) or self._results.is_near(path)

    def _changeable(self, path: Any, *, follows: bool = False) -> Path:
        """Return the entry for a path that the script changes. Existing caches are shared, so their paths lead to the originals."""
        if not self._covers(path):
            return absolute_path(path)
        place = self.place(path, follows=follows)
        if place in self._results or place.parent in self._results:
            self.expand(place.parent)
        if self.shown.get(place) is None and place in self.shown:
            self.shown[place] = disk.version_of(place)
        return self.stored(place.parent) / place.name

    # `FilePolicy`

    def place(self, path: Any, *, follows: bool = False) -> Path:
        return self._resolve(path, follows=follows)[0] if self._covers(path) else absolute_path(path)

    def read(self, path: Any, how: Read) -> Any:
        return str(self._resolve(path, follows=how != "link")[1]) if self._covers(path) else path

    def write(self, path: Any, how: Write) -> Any:
        if not self._covers(path):
            return path
        entry = self._changeable(path, follows=True)
        if (source := source_of(entry)) is not None:
            place = self.outside(entry)
            if source.exists() and not source.is_file():
                return str(source)
            if how in REPLACING or not source.exists():
                entry.unlink()
            elif source in (place, original(place)) or self.copies.get(place) == disk.version_of(entry):
                self.show(place, source, is_copy=True)
            else:
                disk.put(source, entry)
        return str(entry)

    def opened(self, file: IO[Any], path: Any, how: Write) -> None:
        if self._covers(path):
            self.modes[os.fstat(file.fileno()).st_ino] = how

    def move(self, call: Call, source: Any, target: Any) -> None:
        start, end = self._changeable(source), self._changeable(target)
        self.expand_all(start)
        self.expand_all(end)
        if not is_inside(end, self.root):
            for entry in disk.tree(start):
                if (referred := source_of(entry)) is not None:
                    disk.put(referred, entry)
        places, replaced = self._places_in(start), disk.version_of(end)
        try:
            call(start, end)
        except OSError as error:
            if error.errno != errno.EXDEV or is_inside(start, self.root) == is_inside(end, self.root):
                raise
            disk.remove(end)
            shutil.move(start, end)
        self.removed.update(places)
        if replaced is not None:
            self.modes.pop(replaced.inode, None)

    def delete(self, call: Call, path: Any, how: Delete) -> None:
        self.expand_all(entry := self._changeable(path))
        places, versions = self._places_in(entry), [*map(disk.version_of, disk.tree(entry))]
        call(entry)
        self.removed.update(places)
        for version in filter(None, versions):
            self.modes.pop(version.inode, None)

    def expand_all(self, entry: Path) -> None:
        """Expand all folders at and below an entry."""
        for each in disk.tree(entry) if is_inside(entry, self.root) else ():
            if (source := source_of(each)) is not None and disk.is_folder(source):
                self.expand(self.outside(each))

    def _places_in(self, entry: Path) -> list[Path]:
        return [*map(self.outside, disk.tree(entry))] if is_inside(entry, self.root) else []

    def link(self, call: Call, source: Any, path: Any) -> None:
        call(source, self._changeable(path))

    def make_folder(self, call: Call, path: Any) -> None:
        call(entry := self._changeable(path))
        if is_inside(entry, self.root) and not is_inside(absolute_path(path), self.root):
            with suppress(OSError):  # native code may use this path next
                os.mkdir(path)
                self.made.add(self.outside(entry))

    def enter(self, call: Call, path: Any) -> None:
        if CAN_LINK and self._covers(path):
            self.expand(place := self.place(path, follows=True))
            path = self.stored(place)
        call(path)

    def entries(self, path: Any) -> dict[str, Path] | None:
        if not self._covers(path):
            return None
        place, stored = self._resolve(path, follows=True)
        if not is_inside(stored, self.root) and os.path.exists(path) and stored.samefile(path):
            return None
        names = os.listdir(stored)
        if not is_inside(stored, self.root):
            return {name: stored / name for name in names}
        ranks = {name: rank for rank, name in enumerate(disk.names_in(original(place)))}
        names.sort(key=lambda name: ranks.get(name, len(ranks)))
        return {name: source_of(stored / name) or stored / name for name in names}


def source_of(entry: Path) -> Path | None:
    """Return the original of a reference, or None for any other entry."""
    with suppress(OSError):
        found = os.lstat(entry)
        if stat.S_ISLNK(found.st_mode) and (target := os.readlink(entry)).startswith(LINK_MARK):
            return Path(target)
        if stat.S_ISREG(found.st_mode) and found.st_mtime_ns == STUB_TIME:
            return Path(os.fsdecode(entry.read_bytes()))
    return None


def _refer(entry: Path, source: Path, *, is_stub: bool) -> None:
    if CAN_LINK and not is_stub:
        os.symlink(f"{LINK_MARK}{source}", entry)
    else:
        entry.write_bytes(bytes(source))
        os.utime(entry, ns=(STUB_TIME, STUB_TIME))


def _is_launchers(link: Path) -> bool:
    """Return whether a symlink leads from the launcher's private copy to its original."""
    return is_private(link) and os.readlink(link) == str(original(link))
