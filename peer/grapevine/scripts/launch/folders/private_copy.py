"""Private copies of the working folder, which ensure that only one process writes a script's results.

Every other process runs in a snapshot of the folder from the start of the run. This works for any library or child process, and needs no
privileges. The snapshot covers the working folder, the script's folder, and absolute paths in its arguments. All other paths, and large
files, are symlinks to the originals. scripts/runtime/file_access/redirection.py stops Python from writing through these symlinks or to
other absolute paths.
"""

import os
import shutil
import stat
import sys
import tarfile
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Final, Literal

from grapevine.scripts.system.mirror import OUTSIDE, PREFIX, TREE, from_mirror, in_mirror

#: A folder is symlinked instead of copied if it has more than MAX_IN_FOLDER entries, or if the copy would exceed MAX_ENTRIES.
MAX_IN_FOLDER, MAX_ENTRIES = 1000, 5000
#: Maximum number of entries in an ancestor of a copied folder. Each entry needs a symlink.
MAX_LINKS: Final = 20_000
#: The smallest files are copied, up to this total size. The others are links.
MAX_BYTES: Final = 64 << 20
#: Only administrators may create links on Windows.
CAN_COPY: Final = os.name != "nt"
NO_FILES: Final = ("dev", "proc", "sys")
#: SQLite would apply the journal of another process to a database that has been replaced.
JOURNALS: Final = ("-journal", "-wal", "-shm")

#: A "link" is a symlink to the original. An "alias" is one of the user's own symlinks, and points to the copy of its target.
Kind = Literal["folder", "file", "link", "alias"]
#: A file's size and modification time, used to detect changes.
Version = tuple[int, int]


def save_start(words: Sequence[str], archive: Path) -> None:
    """Write an archive from which private copies can be made.

    Args:
        words: The script and its arguments.

    Raises:
        OSError: The folder can't be archived.
    """
    kinds = _select(words) if CAN_COPY else {}
    archive.touch(0o600)  # the folder may contain the secret
    with tarfile.open(archive, "w") as tar:
        for path in sorted(kinds.keys() - {Path(os.sep)}):
            _add(tar, path, kinds[path])


def _select(words: Sequence[str]) -> dict[Path, Kind]:
    """Return the entries of the copy. Raises OSError."""
    named = [Path(os.path.realpath(text)) for text in map(_path_in, words[1:]) if text]
    homes = [Path.cwd(), *([Path(words[0]).resolve().parent] if words and _is_users(words[0]) else [])]
    listed = cache(_links_to)
    kinds: dict[Path, Kind] = {}
    for folder in (*homes, *(path.parent for path in named)):
        way = [each for each in (folder, *folder.parents) if os.path.isdir(each)]
        if all(len(listed(each)) <= MAX_LINKS for each in way):
            kinds = {path: kind for each in way for path, kind in listed(each).items()} | kinds
            kinds |= dict.fromkeys(way, "folder")
        elif folder == homes[0]:
            raise OSError(f"this folder or one above it has more than {MAX_LINKS} entries")
    shown = [path for home in homes for path in sorted(listed(home)) if not _is_cache(path)]
    found: dict[Path, os.stat_result] = {}
    for top in (*named, *shown):
        if kinds.get(top) == "link" and top not in found:
            # Copy a folder recursively or not at all, because `os.walk` and `rglob` do not follow nested symlinks.
            limit = min(MAX_IN_FOLDER, MAX_ENTRIES - len(found))
            inside = dict(islice(_walk(top), limit + 1))
            found |= inside if len(inside) <= limit else {}
    room = MAX_BYTES
    for path, each in sorted(found.items(), key=lambda item: item[1].st_size):
        if stat.S_ISREG(each.st_mode):
            room -= each.st_size
            kinds[path] = "file" if room >= 0 and os.access(path, os.R_OK) else "link"
        else:
            kinds[path] = "folder" if stat.S_ISDIR(each.st_mode) else "alias" if stat.S_ISLNK(each.st_mode) else "link"
    return kinds


def _links_to(folder: Path) -> dict[Path, Kind]:
    """Return the entries of a folder, without touching them, because one may be a network drive that hangs."""
    with suppress(OSError), os.scandir(folder) as entries:
        return {Path(each): "alias" if each.is_symlink() else "link" for each in islice(entries, MAX_LINKS + 1)}
    return {}


def _is_cache(path: Path) -> bool:
    """Return whether this is a folder that all processes can use together, such as `.cache`, `.git` or `.venv`."""
    return path.name.startswith((".", "__pycache__", PREFIX)) and os.path.isdir(path)


def _is_users(script: str) -> bool:
    """Return whether a script is a file of the user, and neither a module nor an installed command."""
    return os.path.isfile(script) and not Path(script).resolve().is_relative_to(Path(sys.prefix).resolve())


def _path_in(word: str) -> str:
    """Return the absolute path in an argument such as `/data` or `--out=/results/new`, or "" if it has none."""
    text = word if word.startswith(os.sep) else word.partition("=")[2]
    path = Path(text)
    if not text.startswith(os.sep) or len(path.parts) < 2 or path.parts[1] in NO_FILES:
        return ""
    return text if os.path.isdir(Path(*path.parts[:2])) else ""


def _walk(path: Path) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield a path and everything in it, without following links."""
    try:
        found = path.lstat()
    except OSError:
        return
    yield path, found
    if stat.S_ISDIR(found.st_mode):
        with suppress(OSError), os.scandir(path) as entries:
            for each in entries:
                yield from () if each.name == "__pycache__" else _walk(Path(each))


def _add(tar: tarfile.TarFile, path: Path, kind: Kind) -> None:
    entry = tarfile.TarInfo(str(path).lstrip(os.sep))
    if kind == "file":
        with suppress(FileNotFoundError), path.open("rb") as file:
            found = os.fstat(file.fileno())
            entry.size, entry.mtime, entry.mode = found.st_size, found.st_mtime, stat.S_IMODE(found.st_mode) | 0o600
            tar.addfile(entry, file)
        return
    entry.type, entry.mode = tarfile.DIRTYPE if kind == "folder" else tarfile.SYMTYPE, 0o700
    if kind == "link":
        entry.linkname = str(path)
    elif kind == "alias":
        entry.linkname = os.path.relpath(path.parent / os.readlink(path), path.parent)
    tar.addfile(entry)


class PrivateCopy:
    """A private copy of the working folder for one process.

    Args:
        folder: A new folder for the files of this process.
        archive: The archive from `save_start`. If None, the process runs in the original folder, and only
        scripts/runtime/file_access/redirection.py redirects its writes.

    Raises:
        OSError: The copy can't be created.
    """

    def __init__(self, folder: Path, archive: Path | None) -> None:
        self.folder = folder
        self._tree = folder / TREE
        self._tree.mkdir(parents=True, exist_ok=True)
        self._links: set[str] = set()  # the targets of the links to originals
        if archive is not None:
            try:
                with tarfile.open(archive) as tar:
                    tar.extraction_filter = lambda entry, _: entry  # the links must lead outside
                    tar.extractall(self._tree)
                    self._links = {entry.linkname for entry in tar if os.path.isabs(entry.linkname)}
            except (OSError, tarfile.TarError) as error:
                shutil.rmtree(self._tree, ignore_errors=True)
                raise OSError(*error.args) from None
        self._is_used = bool(self._links)
        self._start = self._seen = self._versions()
        self._published: dict[Path, tuple[Version, Version | None]] = {}  # the versions of the copy and of the original

    @property
    def cwd(self) -> Path | None:
        """The working folder for the process, or None to use the original."""
        return in_mirror(self._tree, Path.cwd()) if self._is_used else None

    def words(self, words: Sequence[str]) -> list[str]:
        """Return the script and its arguments with the paths of this copy."""
        paths = [_path_in(word) if self._is_used else "" for word in words]
        if words and not _is_users(words[0]):
            paths[0] = ""
        return [
            f"{word.removesuffix(path)}{self._tree}{path}" if path else word
            for word, path in zip(words, paths, strict=True)
        ]

    def publish(self, unsaved: Collection[str], *, has_ended: bool) -> None:
        """Copy the process's changes back to the original folders.

        While the process runs, only files that are unchanged since the previous call are copied. Only files that an earlier call published
        can be deleted.

        Args:
            unsaved: Paths of originals that must not be overwritten.

        Raises:
            OSError: A file can't be written.
        """
        before, self._seen = self._seen, self._versions()
        now = {self._original(path): path for path in self._seen if self._seen[path] != self._start.get(path)}
        for path in sorted(self._published.keys() - self._seen.keys(), reverse=True):
            target, (_, version) = self._original(path), self._published.pop(path)
            if target not in now and _version(target) == version:
                with suppress(OSError):
                    (os.rmdir if os.path.isdir(target) and not target.is_symlink() else os.unlink)(target)
        for target, path in now.items():
            version = self._seen[path]
            is_ready = (has_ended or before.get(path) == version) and str(target) not in unsaved
            if is_ready and self._published.get(path) != (version, _version(target)):
                with suppress(FileNotFoundError):  # the process has just deleted it
                    self._published[path] = version, self._replace(path, target)

    def _replace(self, path: Path, target: Path) -> Version | None:
        """Replace the target, and return the version that was written. Another process may have changed it since."""
        if path.is_dir() and not path.is_symlink():
            target.mkdir(parents=True, exist_ok=True)
            return _version(target)
        target.parent.mkdir(parents=True, exist_ok=True)
        new = target.with_name(f".{PREFIX}{os.urandom(8).hex()}")
        try:
            if not path.is_symlink():
                shutil.copy2(path, new)
            elif (link := os.readlink(path)) in self._links:  # the process has renamed a file that it has no copy of
                return _version(target)
            else:
                new.symlink_to(link.removeprefix(str(self._tree)))
            for end in JOURNALS:
                if not os.path.lexists(f"{path}{end}"):
                    with suppress(OSError):
                        os.unlink(f"{target}{end}")
            version = _version(new)
            new.replace(target)
            return version
        finally:
            new.unlink(missing_ok=True)

    def _original(self, path: Path) -> Path:
        return from_mirror(self._tree if path.is_relative_to(self._tree) else self.folder / OUTSIDE, path)

    def _versions(self) -> dict[Path, Version]:
        return {
            path: version
            for name in (TREE, OUTSIDE)
            for path, found in islice(_walk(self.folder / name), 1, None)
            if (version := _version_of(found)) is not None
        }


def _version(path: Path) -> Version | None:
    with suppress(OSError):
        return _version_of(path.lstat())
    return None


def _version_of(found: os.stat_result) -> Version | None:
    if stat.S_ISDIR(found.st_mode):
        return -1, 0
    return (found.st_size, found.st_mtime_ns) if stat.S_IFMT(found.st_mode) in (stat.S_IFREG, stat.S_IFLNK) else None
