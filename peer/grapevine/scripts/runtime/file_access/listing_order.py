"""Makes directory listings have the same order on all peers, because scripts derive sample and class indices from it.

All peers adopt the order of the first peer that lists the folder. Sorting would give different indices than a plain `python` run. A private
copy of a folder is listed in the order of its original.
"""

import os
import stat
import sys
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any
from zlib import crc32

from grapevine.scripts.runtime.file_access.policy import paused, this_thread
from grapevine.scripts.runtime.patching import Method, patched, unpatched
from grapevine.scripts.system.mirror import original
from grapevine.system.user_code import is_user_file


class Entries:
    """Works like the result of `os.scandir`."""

    def __init__(self, entries: Sequence[Any]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> Entries:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())


class PlacedEntry:
    """An `os.DirEntry` whose path is in the listed folder, wherever the file is stored. `Path.glob` uses this path."""

    def __init__(self, folder: Any, name: Any, stored: Path) -> None:
        self.name, self.path, self._stored = name, os.path.join(folder, name), stored

    def __fspath__(self) -> Any:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        with paused():
            found = os.lstat(self._stored)
        return os.stat(self.path) if follow_symlinks and stat.S_ISLNK(found.st_mode) else found

    def inode(self) -> int:
        return self.stat(follow_symlinks=False).st_ino

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return stat.S_ISDIR(self._mode(follow_symlinks))

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return stat.S_ISREG(self._mode(follow_symlinks))

    def is_symlink(self) -> bool:
        return stat.S_ISLNK(self._mode(False))

    def is_junction(self) -> bool:
        return False

    def _mode(self, follow_symlinks: bool) -> int:
        with suppress(FileNotFoundError):
            return self.stat(follow_symlinks=follow_symlinks).st_mode
        return 0


def common_order(agree: Callable[[int, bytes], bytes]) -> AbstractContextManager[None]:
    """List folders in the same order on all peers inside a `with` block.

    Args:
        agree: Returns the first value that any peer proposed for a key.
    """
    libraries = tuple(
        os.path.join(prefix, name, "") for prefix in (sys.prefix, sys.base_prefix) for name in ("lib", "Lib")
    )

    def ordered[T](path: Any, entries: list[T], names: Sequence[Any]) -> list[T]:
        folder = os.path.abspath(os.fsdecode(path or "."))
        if folder.startswith(libraries) or not is_user_file(folder):
            return entries
        by_name = sorted(range(len(names)), key=names.__getitem__)
        ranks = array("I", sorted(range(len(names)), key=by_name.__getitem__))
        agreed = agree(crc32(b"/".join(os.fsencode(names[number]) for number in by_name)), ranks.tobytes())
        common = array("I", agreed) if len(agreed) == len(ranks) * ranks.itemsize else ranks
        return [entries[by_name[rank]] for rank in common] if sorted(common) == sorted(ranks) else entries

    return _reordered(ordered)


def sorted_order() -> AbstractContextManager[None]:
    """List folders in the order of the names inside a `with` block, for peers that must not or can't compare their folders."""
    return common_order(lambda _, ranks: array("I", range(len(ranks) // array("I").itemsize)).tobytes())


def original_order() -> AbstractContextManager[None]:
    """List a private copy of a folder in the order of its original, inside a `with` block."""
    listdir = unpatched(os, "listdir")

    def ordered[T](path: Any, entries: list[T], names: Sequence[Any]) -> list[T]:
        folder = Path(os.path.realpath(os.fsdecode(path or ".")))
        if original(folder) != folder:
            with suppress(OSError):
                ranks = {name: rank for rank, name in enumerate(listdir(original(folder)))}
                order = sorted(range(len(names)), key=lambda each: ranks.get(os.fsdecode(names[each]), len(ranks)))
                return [entries[each] for each in order]
        return entries

    return _reordered(ordered)


@contextmanager
def _reordered(order: Callable[[Any, list[Any], Sequence[Any]], list[Any]]) -> Iterator[None]:
    """Reorder folder listings with `order`, which takes a folder, its entries and their names, and returns the entries."""

    def ordered(path: Any, entries: list[Any], names: Sequence[Any]) -> list[Any]:
        is_plain = len(entries) < 2 or isinstance(path, int) or this_thread.is_paused
        return entries if is_plain else order(path, entries, names)

    def listing(old: Method) -> Method:
        def listdir(path: Any = ".") -> list[Any]:
            names = old(path)
            return ordered(path, names, names)

        return listdir

    def scanning(old: Method) -> Method:
        def scandir(path: Any = ".") -> Any:
            if this_thread.is_paused:
                return old(path)
            with old(path) as found:
                entries = list(found)
            return Entries(ordered(path, entries, [entry.name for entry in entries]))

        return scandir

    with patched(os, "listdir", listing), patched(os, "scandir", scanning):
        yield
