"""Keeps stale weights out of the user's files while a peer fast-forwards its script to catch up with the cluster.

Checkpoints and other binary files that the script writes meanwhile go to a temporary folder. A file with that name stays as it was, or
absent. If the script reads such a file later, it gets the temporary one, and its weights count as stale again."""

from __future__ import annotations

import io
import os
import platform
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import wraps
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Final
from zlib import crc32

from grapevine.channel.events import FilesNotWritten, emit
from grapevine.script.file_access.earlier_files import EarlierFiles
from grapevine.script.file_access.functions import (
    INNER_LOAD,
    INNER_SAVE,
    LOAD,
    MAKE_FOLDER,
    SAVE,
    SAVE_ARGUMENTS,
    by_position,
    is_binary,
    replaced,
)
from grapevine.script.file_access.redirection import (
    OwnFiles,
    absolute_path,
    is_path,
    place_of,
    redirected,
)
from grapevine.script.file_access.rewind import FileRewind
from grapevine.script.patching import Method
from grapevine.system.mirror import PREFIX, original
from grapevine.system.own_process import print_notice

#: Some file systems round the times of files to this many seconds.
CLOCK_SECONDS: Final = 2.0
_delete = os.unlink


class StaleWeightGuard(OwnFiles):
    """Withholds the files that a script saves while its weights are stale.

    Args:
        is_wrong: Returns whether the weights are currently stale.
        on_read: Called when the script reads stale weights.
        calls: Returns the number of forward passes so far.

    Attributes:
        rewind: Set if a restart can rewind the script's files.
    """

    def __init__(self, is_wrong: Callable[[], bool], on_read: Callable[[], object], calls: Callable[[], int]) -> None:
        super().__init__(Path(), is_wrong, 0.0)
        self.rewind: FileRewind | None = None
        self._is_wrong = is_wrong
        self._on_read = on_read
        self._patches: ExitStack | None = None
        self._has_fallen_behind = False
        self._earlier = EarlierFiles(calls)
        self._kept: set[Path] = set()  # what the script believes it has deleted or moved, but `expect` keeps
        self._began_at = time.time()  # of the training, also across checkpoints
        self._home = _home()
        self._start_folder = Path.cwd()  # the script may change its working directory
        self._buffers: set[tuple[int, int]] = set()  # the size and the checksum of stale weights in memory
        self._suspects: set[Path] = set()  # the files into which the script may have copied such a buffer

    @contextmanager
    def active(self) -> Iterator[None]:
        """Watch the functions that save weights inside a `with` block, because a script may import them before it fast-forwards."""
        try:
            with replaced({SAVE + INNER_SAVE: self.write, LOAD + INNER_LOAD: self.load}):
                yield
        finally:
            if self._patches is not None:
                self._patches.close()
            if self._has_fallen_behind:
                self._delete_copied_buffers()
                for path in [*self._written]:
                    self._has_wrong_weights(path)
                shutil.rmtree(self._folder, ignore_errors=True)
                with self._real_files():
                    self._report()

    def watch(self) -> None:
        """Watch all files from now on."""
        if self._patches is None:
            self._patches = ExitStack()
            self._patches.enter_context(redirected(self))
            self._patches.enter_context(replaced({MAKE_FOLDER: self._keep_folder}))

    def begin(self) -> None:
        """Handle the beginning of a fast-forward."""
        if not self._has_fallen_behind:
            self._folder, self._has_fallen_behind = Path(mkdtemp(prefix=PREFIX)), True
            self._since = self._folder.stat().st_mtime
            self.watch()

    def describe(self) -> dict[str, Any]:
        """Return what `resume` needs, for a checkpoint."""
        unsaved, files = [*map(os.path.relpath, self._written)], self._earlier.describe(self._written)
        return {"began at": self._began_at, "home": self._home, "withheld": unsaved, "files": files}

    def expect(self, described: Mapping[str, Any]) -> None:
        """Protect the interrupted run's files until `resume`. A script that prunes old checkpoints would delete them."""
        if {*self._home} & {*described["home"]}:
            self._earlier.expect(described.get("files", {}))

    def resume(self, described: Mapping[str, Any]) -> None:
        """Adopt the interrupted run's local files, which have valid weights, when the fast-forward reaches its checkpoint."""
        self._began_at = described["began at"]
        if not {*self._home} & {*described["home"]}:
            return
        with self._real_files():
            self._adopt_earlier_files(described)

    def _real_files(self) -> AbstractContextManager[None]:
        return nullcontext() if self.rewind is None else self.rewind.paused()

    def _adopt_earlier_files(self, described: Mapping[str, Any]) -> None:
        self.expect(described)
        for path in sorted(self._earlier.outdated):
            print_notice(f"warning: {os.path.relpath(path)} is older than the checkpoint, so the script can't use it")
        for path in [*self._written]:
            with suppress(OSError):
                earlier = self._earlier.counterpart(path)
                if earlier is not None and not os.path.lexists(path):
                    _copy_whole(earlier, path)
                is_right = os.lstat(path).st_mtime > self._began_at - CLOCK_SECONDS
                if (
                    is_right
                    and path not in self._earlier.outdated
                    and os.path.relpath(path) not in described["withheld"]
                ):
                    self._forget(path)
                    if self.rewind is not None:
                        self.rewind.reveal(path)
        self._earlier.expect({})
        self._kept.clear()

    def originals(self) -> list[str]:
        """Return the paths of the withheld files, mapped from the private copy to the user's folder."""
        return [str(original(place_of(path))) for path in [*self._written]]

    def _is_in_copy(self, path: Any) -> bool:
        return False  # a private copy may be published

    def _delete_copied_buffers(self) -> None:
        sizes = {size for size, _ in self._buffers}
        for path in self._suspects:
            with suppress(OSError):
                if path.stat().st_size in sizes and _mark(path.read_bytes()) in self._buffers:
                    path.unlink()
                    self._own(path)

    def _report(self) -> None:
        for exists in (False, True):
            names = [os.path.relpath(path, self._start_folder) for path in self._written if path.exists() == exists]
            if names:
                emit(FilesNotWritten(names, are_outdated=exists))

    def _withholds(self) -> bool:
        return self._is_wrong() and self._has_fallen_behind

    def _target(self, path: Any) -> Any:
        """Return the path to which a file with weights is actually written."""
        if self._patches is not None and self.is_result(path):
            self._earlier.see_write(absolute_path(path))
        if self._withholds():
            return path if absolute_path(path).is_relative_to(self._folder) else self._own(path)
        self._forget(path)
        return path

    def _has_wrong_weights(self, path: Any) -> bool:
        """Return whether a file was withheld. If this peer saved the same version before its restart, use that one instead."""
        if self._find(path) is None:
            return False
        path = absolute_path(path)
        if self.rewind is None or not self.rewind.reuse(path, self._earlier.call_of(path)):
            return True
        self._forget(path)
        return False

    def _forget(self, path: Any) -> None:
        if self._find(path) is not None:
            self._written.pop(absolute_path(path)).unlink(missing_ok=True)

    def write(self, save: Method) -> Method:
        @wraps(save)
        def new(content: Any, target: Any, *args: Any, **options: Any) -> Any:
            if is_path(target):
                return save(content, self._target(target), *args, **options)
            if not self._withholds():
                return save(content, target, *args, **options)
            name: Any = getattr(target, "name", None)
            if self.is_result(name) and "w" in str(getattr(target, "mode", "")) and not _is_temporary(target):
                with suppress(OSError):  # the script has opened it before the fast-forward
                    os.unlink(name)
                target = self._own(name)
            done = save(content, target, *args, **options)
            if isinstance(target, io.BytesIO):
                self._buffers.add(_mark(target.getvalue()))
            return done

        return by_position(new, *SAVE_ARGUMENTS)

    def load(self, load: Method) -> Method:
        read = self.read(load)

        @wraps(load)
        def new(source: Any, *args: Any, **options: Any) -> Any:
            is_wrong = self._buffers and isinstance(source, io.BytesIO) and _mark(source.getvalue()) in self._buffers
            if is_wrong or self._has_wrong_weights(source):
                self._on_read()
            return read(source, *args, **options)

        return by_position(new, "f", "filename", "path")

    def open(self, old: Method) -> Method:
        @wraps(old)
        def new(file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
            # With an opener, the path can be that of a folder, as in `tempfile`.
            if {*mode} & {*"wx"} and options.get("opener") is None and self.is_result(file):
                if "b" not in mode:
                    self._forget(file)
                    return old(file, mode, *args, **options)
                if self._buffers:
                    self._suspects.add(absolute_path(file))
                return old(self._target(file), mode, *args, **options)
            if "r" in mode and self._has_wrong_weights(file):
                self._on_read()
            return old(self._find(file) or file, mode, *args, **options)

        return new

    def change(self, old: Method) -> Method:
        redirect = super().change(old)

        @wraps(old)
        def new(source: Any, *rest: Any, **options: Any) -> None:
            if not is_path(source) or any(value is not None for name, value in options.items() if "dir_fd" in name):
                old(source, *rest, **options)
                return
            inside, target = absolute_path(source), rest[0] if rest and is_path(rest[0]) else None
            if target is not None and self.is_result(target):
                self._earlier.see_move(inside, absolute_path(target))
            if is_needed := self._earlier.is_needed(inside):
                self._kept.add(inside)
            if any(path.is_relative_to(inside) for path in self._written):
                redirect(source, *rest, **options)
                if self.rewind is not None and target is None:
                    self.rewind.see_deletion(inside)
                if is_needed or not os.path.lexists(source):
                    return
                if not os.path.isdir(source):
                    if target is None or not os.path.getsize(source):  # `mkstemp` leaves an empty file
                        os.unlink(source)
                    return
            elif is_needed:
                return
            elif target is not None and self.is_result(target):
                if self._withholds() and self._may_have_weights(source):  # a temporary file becomes a checkpoint
                    self._copy(source, target)
                    os.unlink(source)
                    return
                if self._buffers:
                    self._suspects.add(absolute_path(target))
            if target is not None and os.path.isdir(source) and self._earlier.is_needed(absolute_path(target)):
                shutil.rmtree(source)  # the interrupted run has left this folder complete
                return
            old(source, *rest, **options)
            self._forget(target)

        return by_position(new, "src", "dst", "path")

    def _keep_folder(self, old: Method) -> Method:
        """Return a version of `os.mkdir` that accepts a folder which the script could not delete."""

        @wraps(old)
        def new(path: Any, *args: Any, **options: Any) -> None:
            if absolute_path(path) not in self._kept:
                old(path, *args, **options)

        return new

    def _may_have_weights(self, path: Any) -> bool:
        """Return whether this is a binary file that was written during a fast-forward."""
        if not os.path.isfile(path) or os.path.islink(path) or os.stat(path).st_mtime < self._since:
            return False
        return is_binary(path)

    def link(self, old: Method) -> Method:
        return old


def _home() -> list[str]:
    """Return two identifiers of the script's folder. One is stable across the hosts of a network folder, and the other survives a copy."""
    return [f"folder {os.lstat(original(Path.cwd())).st_ino}", f"host {platform.node()}"]


def _copy_whole(source: Path, target: Path) -> None:
    """Copy a file without the functions that `StaleWeightGuard` replaces. On OSError, no partial copy remains."""
    try:
        with io.FileIO(source) as old, io.BufferedWriter(io.FileIO(target, "w")) as new:
            shutil.copyfileobj(old, new)
    except OSError:
        _delete(target)
        raise


def _mark(data: bytes) -> tuple[int, int]:
    return len(data), crc32(data)


def _is_temporary(file: Any) -> bool:
    """Return whether a file object comes from `tempfile`. The script will rename such a file."""
    return type(file).__module__ == "tempfile"
