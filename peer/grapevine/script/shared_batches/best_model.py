"""Preserves a script's best score and best model across skipped steps, in its variables and in its files."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import wraps
from pathlib import Path
from typing import Any

from grapevine.channel.events import FilesWithWrongWeights, emit
from grapevine.script.file_access.earlier_files import EarlierFiles
from grapevine.script.file_access.functions import DELETE, SAVE_ARGUMENTS, by_position, is_binary, replaced
from grapevine.script.file_access.kept_files import KeptFiles
from grapevine.script.file_access.redirection import absolute_path
from grapevine.script.patching import Method


class ModelFiles(KeptFiles):
    """Keeps a fast-forwarding script from overwriting or deleting the model files that the run saved.

    If the script now saves under different names, as Lightning does, the earlier files are copied to those names.

    Args:
        is_skipping: Returns whether the script is at a step that the run has made earlier.
        step: Returns the number of this step.
    """

    def __init__(self, is_skipping: Callable[[], bool], step: Callable[[], int]) -> None:
        super().__init__(is_skipping)
        self._earlier, self._step = EarlierFiles(step), step

    @contextmanager
    def active(self) -> Iterator[None]:
        with super().active(), replaced({DELETE: self._delete}):
            yield

    def describe(self) -> dict[str, tuple[str, int]]:
        """Return which files the script has written after which steps."""
        return self._earlier.describe(())

    def repair(self, described: Mapping[str, tuple[str, int]], steps: range) -> None:
        """Replace the files written in these skipped steps by the run's, or else warn. Call this before the fast-forward ends."""
        self._earlier.expect(described)
        wrong = []
        for name, _ in self.describe().values():
            if self._earlier.call_of(path := absolute_path(name)) in steps and not self._repair(path):
                wrong.append(name)
        if wrong:
            emit(FilesWithWrongWeights(wrong))

    def _repair(self, path: Path) -> bool:
        if self._keeps(path):
            return path not in self._earlier.outdated
        if not is_binary(path):
            return True
        # If its evaluations have other results than in the run, the script writes its best model after another step.
        for earlier in (self._earlier.namesake(path), self._earlier.counterpart(path)):
            if earlier is None or not self._keeps(earlier):
                continue
            with (
                suppress(OSError),
                earlier.open("rb") as old,
                path.open("r+b") as new,
            ):  # "wb" would count as a new file
                shutil.copyfileobj(old, new)
                new.truncate()
                return True
        return False

    def _see_write(self, path: Any) -> None:
        if self._step() and self.is_result(path):
            self._earlier.see_write(absolute_path(path))

    def write(self, save: Method) -> Method:
        guarded = super().write(save)

        @wraps(save)
        def new(content: Any, target: Any, *args: Any, **options: Any) -> Any:
            self._see_write(target)
            return guarded(content, target, *args, **options)

        return by_position(new, *SAVE_ARGUMENTS)

    def open(self, old: Method) -> Method:
        guarded = super().open(old)

        @wraps(old)
        def new(file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
            if {*mode} >= {*"wb"} and options.get("opener") is None:
                self._see_write(file)
            return guarded(file, mode, *args, **options)

        return new

    def change(self, old: Method) -> Method:
        guarded = super().change(old)

        @wraps(old)
        def new(source: Any, target: Any, **options: Any) -> None:
            if self._step() and not options and self.is_result(target):
                self._earlier.see_move(absolute_path(source), absolute_path(target))
            guarded(source, target, **options)

        return by_position(new, "src", "dst")

    def _delete(self, delete: Method) -> Method:
        @wraps(delete)
        def new(path: Any, *args: Any, **options: Any) -> None:
            if self._is_skipping() and options.get("dir_fd") is None:
                inside = (os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names)
                if any(self._keeps(each) and is_binary(each) for each in (path, *inside)):
                    return
            delete(path, *args, **options)

        return new
