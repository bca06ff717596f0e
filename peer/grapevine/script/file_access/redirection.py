"""Redirects a worker's writes outside its private copy of the folder (launch/folders/private_copy.py), and locates its saved model.

Such writes use an absolute path, or follow a symlink to something that was too large to copy. They go to a per-process folder, and later
reads return the redirected file. Only the file functions of Python, torch and safetensors are covered.

Before its first step, a script may download data or prepare it for other programs. So until then, new files other than checkpoints are not
redirected. Files that are still open at the first step, such as logs, are redirected at that point.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
import tempfile
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, wraps
from pathlib import Path
from typing import IO, Any, Final

from grapevine.script.file_access.functions import (
    DELETE,
    LINK,
    LOAD,
    MAKE_FOLDER,
    MAKE_TEMPORARY_FOLDER,
    METADATA,
    MOVE,
    OPEN,
    OPEN_DESCRIPTOR,
    SAVE,
    SAVE_ARGUMENTS,
    by_position,
    replaced,
)
from grapevine.script.patching import Method
from grapevine.system.mirror import in_mirror, is_private, original

TEMPORARY: Final = Path(tempfile.gettempdir())
#: Files in these folders are not results of a training, unless the script runs in such a folder, or names a folder for temporary files.
SYSTEM_FOLDERS: Final = (TEMPORARY, *map(Path, ("/dev", "/proc", "/sys")))
#: These environment variables name caches, which libraries prepare for use by several processes.
CACHES: Final = re.compile(r"(HF|TORCH)_HOME|\w+_CACHE(_DIR|_HOME)?")
#: `OwnFiles` replaces these functions.
_delete, _move, _open = os.unlink, os.replace, open
#: A file that is renamed to one of these suffixes is a checkpoint. Lightning first writes a temporary file.
CHECKPOINTS: Final = (".ckpt", ".pt", ".pth", ".safetensors")
#: A script that looks for a missing file POLLS times is polling for it, as for a stop file. At most MAX_MISSED files are tracked.
POLLS, MAX_MISSED = 3, 10_000


class OwnFiles:
    """Redirects the files that this process writes.

    Args:
        folder: An empty folder that receives them.
        has_begun: Returns whether training has started.
        since: When the workers were started.
    """

    def __init__(self, folder: Path, has_begun: Callable[[], bool], since: float) -> None:
        self._since = since
        self._folder = folder
        self._has_begun = has_begun
        self._caches = [absolute_path(path) for name, path in os.environ.items() if CACHES.fullmatch(name) and path]
        self._written: dict[Path, Path] = {}
        self._early: list[tuple[weakref.ref[IO[Any]], Path]] = []  # those that were created before the first step
        self._misses = Counter[Path]()  # how often the script has not found a file of its private copy
        self._exclusive: set[Path] = set()  # locks and temporary files, which no other process uses

    def begin(self) -> None:
        """Redirect the files that the script still has open for writing. Call this at the first step."""
        for reference, path in self._early:
            file = reference()
            if file is None or file.closed:
                continue
            with suppress(OSError):
                file.flush()
                reopen(file, self._find(path) or self._copy(path, path))
        self._early.clear()

    def write(self, save: Method) -> Method:
        """Wrap a function that writes a checkpoint to the path in its second argument."""

        @wraps(save)
        def new(content: Any, target: Any, *args: Any, **options: Any) -> Any:
            return save(content, self._own(target) if is_path(target) else target, *args, **options)

        return by_position(new, *SAVE_ARGUMENTS)

    def read(self, load: Method) -> Method:
        """Wrap a function that reads the file at the path in its first argument."""

        @wraps(load)
        def new(source: Any, *args: Any, **options: Any) -> Any:
            try:
                return load(self._find(source) or source, *args, **options)
            except FileNotFoundError:
                if load.__name__ in ("chmod", "utime") or "dir_fd" in options or not (found := self._polled(source)):
                    raise
            return load(found, *args, **options)

        return by_position(new, "f", "filename", "path")

    def _polled(self, path: Any) -> Path | None:
        """Return the path to use for a missing file that the script polls for, once it appears in the user's folder. Otherwise None."""
        if not self._is_in_copy(path):
            return None
        if len(self._misses) > MAX_MISSED:
            self._misses.clear()
        self._misses[place := place_of(path)] += 1
        if self._misses[place] < POLLS or not os.path.lexists(found := original(place)):
            return None
        if not os.path.isdir(found):
            return found
        with suppress(OSError):  # the script may write into it next
            os.mkdir(place)
        return place

    def load(self, load: Method) -> Method:
        """Wrap a function that loads weights from the path in its first argument."""
        return self.read(load)

    def open(self, old: Method) -> Method:
        """Wrap `open`."""

        @wraps(old)
        def new(file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
            if {*mode} & {*"wa+"} and self._is_in_copy(file):
                _detach(file, keeps_content="w" not in mode)
            own = self._find(file)
            writes_result = own is None and {*mode} & {*"wax+"} and self.is_result(file)
            writes_result = writes_result and (self._has_begun() or absolute_path(file) not in self._exclusive)
            if writes_result and (self._has_begun() or "a" in mode or os.path.isfile(file)):
                own = self._copy(file, file) if {*mode} & {*"ar"} and os.path.exists(file) else self._own(file)
            try:
                opened = old(own or file, mode, *args, **options)
            except FileNotFoundError:
                if {*mode} & {*"wax+"} or not (found := self._polled(file)):
                    raise
                return old(found, mode, *args, **options)
            if writes_result and own is None:
                self._early.append((weakref.ref(opened), absolute_path(file)))
            return opened

        return new

    def open_descriptor(self, old: Method) -> Method:
        """Wrap `os.open`, without redirecting it."""

        @wraps(old)
        def new(path: Any, flags: int, *args: Any, **options: Any) -> Any:
            descriptor = old(path, flags, *args, **options)
            if flags & os.O_EXCL and self.is_result(path):
                self._exclusive.add(absolute_path(path))
            return descriptor

        return new

    def make_folder(self, old: Method) -> Method:
        """Wrap `tempfile.mkdtemp`."""

        @wraps(old)
        def new(*args: Any, **options: Any) -> Any:
            path = old(*args, **options)
            if not self._has_begun() and self.is_result(path):
                self._exclusive.add(absolute_path(path))
            return path

        return new

    def change(self, old: Method) -> Method:
        """Wrap a function that moves or deletes a file or folder. Shared paths are left to the first worker."""
        is_deleting = old.__name__ not in ("rename", "replace")

        @wraps(old)
        def new(source: Any, *target: Any, **options: Any) -> None:
            own = (
                [path for path in self._written if path.is_relative_to(absolute_path(source))]
                if is_path(source)
                else []
            )
            for path in own:
                file = self._written.pop(path)
                with suppress(FileNotFoundError):
                    if target and is_path(target[0]):
                        _move(file, self._own(absolute_path(target[0]) / path.relative_to(absolute_path(source))))
                    else:
                        _delete(file)
                with suppress(OSError):
                    while (file := file.parent) != self._folder:
                        file.rmdir()
            if (
                is_deleting
                and is_path(source)
                and self._misses[place_of(source)] >= POLLS
                and not os.path.lexists(source)
            ):
                return  # the process that writes the results deletes it
            if own or ("dir_fd" not in options and self.is_result(source) and not self._release(source, is_deleting)):
                return
            if target and self._has_begun() and self.is_result(target[0]) and os.path.isfile(source):
                self._copy(source, target[0])  # a temporary file becomes a result
                _delete(source)
            elif target and self._has_begun() and self.is_result(target[0]) and self._is_in_copy(source):
                for file in [*filter(Path.is_file, absolute_path(source).rglob("*"))]:
                    self._copy(file, absolute_path(target[0]) / file.relative_to(absolute_path(source)))
                shutil.rmtree(source)
            elif old.__name__ == "rmtree" and self._is_in_copy(source) and os.path.islink(source):
                _delete(source)
            else:
                old(source, *target, **options)

        return by_position(new, "src", "dst", "path")

    def link(self, old: Method) -> Method:
        """Wrap `os.symlink`, which scripts use to mark their best checkpoint."""

        @wraps(old)
        def new(source: Any, target: Any, *args: Any, **options: Any) -> None:
            if not (self._has_begun() and self.is_result(target)):
                old(source, target, *args, **options)
            elif own := self._find(absolute_path(target).parent / os.fsdecode(source)):
                self._copy(own, target)

        return by_position(new, "src", "dst")

    def _release(self, path: Any, is_deleting: bool) -> bool:
        """Return whether this process may move or delete a shared path, and give up any exclusive ownership of it."""
        path = absolute_path(path)
        is_exclusive = path in self._exclusive
        self._exclusive.discard(path)
        if is_exclusive or self._has_begun():
            return is_exclusive
        # Scripts often begin by deleting old results. The first worker may have done so already, and created new ones.
        with suppress(OSError):
            return not is_deleting or os.lstat(path).st_mtime < self._since
        return True

    def _copy(self, source: Any, target: Any) -> Path:
        """Copy `source` to this process's private path for `target`, and return that path."""
        with _open(source, "rb") as old, _open(self._own(target), "wb") as new:
            shutil.copyfileobj(old, new)
        return self._own(target)

    def _find(self, path: Any) -> Path | None:
        """Return this process's private path for a file, or None if it has not written the file."""
        return self._written.get(absolute_path(path)) if is_path(path) and self._written else None

    def _own(self, path: Any) -> Path:
        """Return the private path to which this process's writes of a file are redirected."""
        path = absolute_path(path)
        if self._is_in_copy(path):
            _detach(path, keeps_content=False)
            return Path(path)
        own = self._written.setdefault(path, in_mirror(self._folder, place_of(path)))
        own.parent.mkdir(parents=True, exist_ok=True)
        return own

    def _is_in_copy(self, path: Any) -> bool:
        """Return whether a file is in a folder that only this process uses."""
        return is_path(path) and bool(os.fspath(path)) and is_private(place_of(path))

    def is_result(self, path: Any) -> bool:
        """Return whether a file belongs to the results of the training. Hidden, cached and temporary files do not."""
        if not is_path(path) or self._is_in_copy(path):
            return False
        absolute, here = original(absolute_path(path)), original(Path.cwd())
        if any(absolute.is_relative_to(cache) and not here.is_relative_to(cache) for cache in self._caches):
            return False
        is_here = absolute.is_relative_to(here)
        for folder in SYSTEM_FOLDERS:
            if absolute.is_relative_to(folder) and not (is_here and folder in here.parents):
                return folder == TEMPORARY != absolute and _is_named(folder / absolute.relative_to(folder).parts[0])
        return not any(part.startswith(".") for part in (absolute.relative_to(here) if is_here else absolute).parts)


def reopen(file: IO[Any], path: Path) -> None:
    """Redirect an open file object to its copy at this path. Raises OSError."""
    position = os.lseek(file.fileno(), 0, os.SEEK_CUR)
    new = os.open(path, os.O_RDWR | getattr(os, "O_BINARY", 0))
    os.dup2(new, file.fileno(), inheritable=False)
    os.close(new)
    os.lseek(file.fileno(), position, os.SEEK_SET)


def absolute_path(path: Any) -> Path:
    return Path(os.path.abspath(os.fsdecode(path)))


def place_of(path: Any) -> Path:
    """Return a file's absolute path, with the symlinks in its parent folders resolved."""
    path = absolute_path(path)
    return Path(os.path.realpath(path.parent), path.name)


def _detach(path: Any, *, keeps_content: bool) -> None:
    """Replace a link from the private copy to an original file, so that the process can write it."""
    target = Path(os.path.realpath(os.fsdecode(path)))
    if not is_private(target) and target.is_file():
        _delete(path)
        if keeps_content:
            with _open(target, "rb") as old, _open(path, "wb") as new:
                shutil.copyfileobj(old, new)


def is_path(value: Any) -> bool:
    return isinstance(value, str | bytes | os.PathLike)


def _is_named(path: Path) -> bool:
    """Return whether the user has chosen a path, because the script or its arguments contain it."""
    return any(str(path) in word for word in (*sys.argv, _source(sys.argv[0])))


@cache
def _source(script: str) -> str:
    with suppress(OSError):
        return Path(script).read_text(errors="replace")
    return ""


@contextmanager
def recorded_files() -> Iterator[list[Path]]:
    """Yield a list that gets the paths of the files which torch and safetensors write in this process, inside a `with` block."""
    written: list[Path] = []

    def record(save: Method) -> Method:
        @wraps(save)
        def new(content: Any, target: Any, *args: Any, **options: Any) -> Any:
            done = save(content, target, *args, **options)
            path: Any = target if is_path(target) else getattr(target, "name", None)
            if is_path(path):
                written.append(Path(os.fsdecode(path)))
            return done

        return by_position(new, *SAVE_ARGUMENTS)

    def follow(move: Method) -> Method:
        @wraps(move)
        def new(source: Any, target: Any, **options: Any) -> None:
            if is_path(target) and os.fsdecode(target).endswith(CHECKPOINTS):
                written.append(Path(os.fsdecode(target)))
            move(source, target, **options)

        return by_position(new, "src", "dst")

    with replaced({SAVE: record, MOVE: follow}):
        yield written


def place_of_model(written: Sequence[Path]) -> Path | None:
    """Return where the model was saved: the last written file, or its folder if that holds a multi-file checkpoint."""
    written = [path for path in written if path.exists()]
    if not written:
        return None
    last = written[-1]
    num_together = len({path.absolute() for path in written if path.absolute().parent == last.absolute().parent})
    return original(last if num_together == 1 or last.absolute().parent == Path.cwd() else last.parent)


@contextmanager
def own_files(folder: Path, has_begun: Callable[[], bool], since: float) -> Iterator[OwnFiles]:
    """Redirect the files that this process writes inside a `with` block. The arguments are those of `OwnFiles`.

    Call `begin` of the result at the first step."""
    files = OwnFiles(folder, has_begun, since)
    with replaced({SAVE: files.write, LOAD: files.load}), redirected(files):
        yield files


@contextmanager
def redirected(files: OwnFiles) -> Iterator[None]:
    """Patch Python's file functions to use this redirection inside a `with` block."""
    with replaced(
        {
            METADATA: files.read,
            OPEN: files.open,
            OPEN_DESCRIPTOR: files.open_descriptor,
            MAKE_TEMPORARY_FOLDER: files.make_folder,
            LINK: files.link,
            MOVE + DELETE: files.change,
        }
    ):
        yield


@contextmanager
def common_folders(since: float) -> Iterator[None]:
    """Inside a `with` block, tolerate folders that another worker created after `since`, the workers' start time."""

    def make(old: Method) -> Method:
        @wraps(old)
        def new(path: Any, *args: Any, **options: Any) -> None:
            try:
                old(path, *args, **options)
            except FileExistsError:
                if os.stat(path).st_ctime < since:
                    raise

        return new

    with replaced({MAKE_FOLDER: make}):
        yield
