"""Protects earlier checkpoints while a script skips steps. The script would overwrite all of them with its current model.

Unlike in the default engine's fast-forward (stale_weights.py), that model is valid, so the script may write it to new files.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any

from grapevine.script.file_access.functions import (
    INNER_SAVE,
    MOVE,
    OPEN,
    SAVE_ARGUMENTS,
    SAVE_TORCH,
    by_position,
    replaced,
)
from grapevine.script.file_access.redirection import OwnFiles
from grapevine.script.file_access.stale_weights import CLOCK_SECONDS
from grapevine.script.patching import Method
from grapevine.system.own_process import print_notice


class KeptFiles(OwnFiles):
    """Keeps the run's existing files unchanged during skipped steps.

    Args:
        is_skipping: Returns whether the script is at a step that the run already completed.

    Attributes:
        began_at: When the run started. Older files belong to another run, so the script overwrites them as usual.
    """

    def __init__(self, is_skipping: Callable[[], bool]) -> None:
        super().__init__(Path(), is_skipping, time.time())
        self._is_skipping, self._has_kept = is_skipping, False
        self.began_at = 0.0

    @contextmanager
    def active(self) -> Iterator[None]:
        with replaced({SAVE_TORCH + INNER_SAVE: self.write, OPEN: self.open, MOVE: self.change}):
            yield

    def _is_in_copy(self, path: Any) -> bool:
        return False  # a private copy may be published

    def _keeps(self, path: Any) -> bool:
        if not (self._is_skipping() and self.is_result(path) and os.path.isfile(path)):
            return False
        is_older = self.began_at - CLOCK_SECONDS < os.path.getmtime(path) < self._since
        if is_older and not self._has_kept:
            self._has_kept = True
            print_notice(f"skipped steps do not modify existing files such as {os.fsdecode(path)}")
        return is_older

    def write(self, save: Method) -> Method:
        @wraps(save)
        def new(content: Any, target: Any, *args: Any, **options: Any) -> Any:
            return None if self._keeps(target) else save(content, target, *args, **options)

        return by_position(new, *SAVE_ARGUMENTS)

    def open(self, old: Method) -> Method:
        @wraps(old)
        def new(file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
            if {*mode} >= {*"wb"} and self._keeps(file):
                return NamedTemporaryFile(mode)
            return old(file, mode, *args, **options)

        return new

    def change(self, old: Method) -> Method:
        @wraps(old)
        def new(source: Any, target: Any, **options: Any) -> None:
            if options or not self._keeps(target):
                old(source, target, **options)
            elif not self._keeps(source):
                os.unlink(source)

        return by_position(new, "src", "dst")
