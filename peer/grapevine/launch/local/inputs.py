"""Decides how the workers of `grapevine run` get its standard input. The launcher never reads it."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple


class WorkerInputs(NamedTuple):
    """The standard input of all workers.

    Attributes:
        descriptors: One for each worker. None: it reads nothing, or its terminal.
        is_recorded: Whether the other workers replay what the first one reads (script/standard_input.py).
    """

    descriptors: list[int | None]
    is_recorded: bool


def open_inputs(num_workers: int, stack: ExitStack, *, is_shown: bool) -> WorkerInputs:
    """Return the inputs. stack: closes new descriptors. is_shown: whether the user sees the questions of the first worker."""
    nothing: list[int | None] = [None] * (num_workers - 1)
    mode = os.fstat(0).st_mode
    if os.isatty(0):
        return WorkerInputs([None, *nothing], is_shown and num_workers > 1)
    if stat.S_ISREG(mode):
        try:
            return WorkerInputs([0, *(_reopen(stack) for _ in nothing)], False)
        except OSError:  # only Linux can open the file again
            pass
    is_null = os.name != "nt" and os.path.samestat(os.fstat(0), os.stat(os.devnull))
    return WorkerInputs([0, *nothing], num_workers > 1 and not is_null)


def mark_input() -> Callable[[], object]:
    """Return a function that moves the standard input back to its present position. It has no effect on a pipe or a terminal."""
    if not stat.S_ISREG(os.fstat(0).st_mode):
        return lambda: None
    return partial(os.lseek, 0, os.lseek(0, 0, os.SEEK_CUR), os.SEEK_SET)


def _reopen(stack: ExitStack) -> int:
    """Return a descriptor of the same file at the same position. Unlike a duplicate, it moves independently."""
    descriptor = os.open("/proc/self/fd/0", os.O_RDONLY)
    stack.callback(os.close, descriptor)
    os.lseek(descriptor, os.lseek(0, 0, os.SEEK_CUR), os.SEEK_SET)
    return descriptor
