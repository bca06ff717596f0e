"""Keeps the wrong weights of a fast-forward out of the user's files.

Checkpoints and other binary files that the script writes meanwhile go to a temporary folder. A file with that name stays as it was, or
absent. If the script reads such a file later, it gets the temporary one, and its weights count as wrong again."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Final

from grapevine.script.files import SAVING, OwnFiles, by_position, is_path, redirected, saving
from grapevine.script.patching import Method
from grapevine.system.own_process import print_notice

#: The line at the end names so many files.
MAX_NAMED: Final = 5


class WithheldFiles(OwnFiles):
    """is_wrong: returns whether the weights are wrong now. on_read: called when the script reads wrong weights."""

    def __init__(self, is_wrong: Callable[[], bool], on_read: Callable[[], object]) -> None:
        super().__init__(Path(), is_wrong, 0.0)
        self._is_wrong = is_wrong
        self._on_read = on_read
        self._patches: ExitStack | None = None

    @contextmanager
    def active(self) -> Iterator[None]:
        """Watch the functions that save weights inside a `with` block, because a script may import them before it fast-forwards."""
        try:
            with saving(self):
                yield
        finally:
            if self._patches is not None:
                self._patches.close()
                shutil.rmtree(self._folder, ignore_errors=True)
            if names := sorted(os.path.relpath(path) for path in self._written):
                more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
                files = ", ".join(names[:MAX_NAMED]) + more
                print_notice(
                    f"not written, because this machine was fast-forwarding: {files}; the other machines have them"
                )

    def begin(self) -> None:
        """Watch all files from now on, because a fast-forward begins."""
        if self._patches is None:
            self._folder, self._patches = Path(mkdtemp(prefix="grapevine-")), ExitStack()
            self._patches.enter_context(redirected(self))

    def _target(self, path: Any) -> Any:
        """Return where a file with weights goes."""
        if self._is_wrong() and self._patches is not None and is_path(path):
            return self._own(path)
        self._forget(path)
        return path

    def _forget(self, path: Any) -> None:
        if self._find(path) is not None:
            del self._written[Path(os.path.abspath(path))]

    def write(self, save: Method) -> Method:
        @wraps(save)
        def new(content: Any, target: Any, *args: Any, **options: Any) -> Any:
            return save(content, self._target(target), *args, **options)

        return by_position(new, *SAVING)

    def load(self, load: Method) -> Method:
        read = self.read(load)

        @wraps(load)
        def new(source: Any, *args: Any, **options: Any) -> Any:
            if self._find(source) is not None:
                self._on_read()
            return read(source, *args, **options)

        return by_position(new, "f", "filename", "path")

    def open(self, old: Method) -> Method:
        @wraps(old)
        def new(file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
            if "b" in mode and {*mode} & {*"wx"} and self._is_result(file):
                return old(self._target(file), mode, *args, **options)
            if (own := self._find(file)) is not None and "r" in mode:
                self._on_read()
            return old(own or file, mode, *args, **options)

        return new

    def change(self, old: Method) -> Method:
        redirect = super().change(old)

        @wraps(old)
        def new(source: Any, *target: Any, **options: Any) -> None:
            inside = Path(os.path.abspath(source)) if is_path(source) else None
            if inside is not None and any(path.is_relative_to(inside) for path in self._written):
                is_folder = os.path.isdir(source)
                redirect(source, *target, **options)
                if not is_folder:
                    return
            elif (
                target
                and self._is_wrong()
                and not self._is_result(source)
                and self._is_result(target[0])
                and os.path.isfile(source)
            ):
                redirect(source, *target, **options)  # a temporary file becomes a checkpoint
                return
            elif target:
                self._forget(target[0])
            old(source, *target, **options)

        return by_position(new, "src", "dst", "path")

    def link(self, old: Method) -> Method:
        return old
