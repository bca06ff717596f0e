"""Decides how the workers of `grapevine run` get its standard input. The launcher never reads it."""

import os
import re
import stat
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from grapevine.system.exit_codes import ConfigError

#: The names of the folders with recorded input begin with this. Each child script has its own.
CHUNKS: Final = "input"
DESCRIPTOR: Final = re.compile(r"/(?:dev|proc/self)/fd/(\d{1,6})")


class WorkerInputs(NamedTuple):
    """The standard input of all workers.

    Attributes:
        descriptors: A file descriptor for each worker, or None if it reads from its terminal or has no input.
        is_recorded: Whether the first worker saves what it reads, for the others and for a restart (scripts/runtime/standard_input.py).
    """

    descriptors: list[int | None]
    is_recorded: bool


class PipedInput:
    """Preserves recorded standard input across a restart of the script. On a terminal, the script prompts again instead."""

    def __init__(self) -> None:
        self._files: dict[Path, bytes] = {}

    def keep(self, folder: Path) -> None:
        if not (os.isatty(0) or stat.S_ISREG(os.fstat(0).st_mode)):  # a file is rewound instead
            self._files = {path.relative_to(folder): path.read_bytes() for path in folder.glob(f"{CHUNKS}*/*")}

    def restore(self, folder: Path) -> None:
        while self._files:
            path, data = self._files.popitem()
            (folder / path).parent.mkdir(exist_ok=True)
            (folder / path).write_bytes(data)


def open_inputs(num_workers: int, stack: ExitStack, *, is_shown: bool) -> WorkerInputs:
    """Open the standard input of each worker.

    Args:
        stack: Closes new descriptors.
        is_shown: Whether the user sees the prompts of the first worker.
    """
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
    return WorkerInputs([0, *nothing], not is_null)


def named_descriptors(words: Sequence[str]) -> list[int]:
    """Return the inherited descriptors that the arguments of a script name, as `<(command)` does in a shell."""
    found = list[int]()
    for number in map(int, DESCRIPTOR.findall(" ".join(words))):
        with suppress(OSError):
            if number > 2 and os.get_inheritable(number):
                found.append(number)
    return found


def reject_pipes(words: Sequence[str], problem: str = "--local: several processes can't share") -> None:
    """Raise ConfigError if an argument names a pipe other than a standard stream. Its data can be read only once."""
    for path in (word.split("=", 1)[-1] for word in words):
        with suppress(OSError):
            status = os.stat(path)
            if stat.S_ISFIFO(status.st_mode) and not any(os.path.samestat(status, os.fstat(each)) for each in range(3)):
                raise ConfigError(
                    f"{problem} the pipe {path}. Use a file, or send the data to the standard input and pass /dev/stdin"
                )


def mark_input() -> Callable[[], object]:
    """Return a function that moves the standard input back to its current position. It has no effect on a pipe or a terminal."""
    if not stat.S_ISREG(os.fstat(0).st_mode):
        return lambda: None
    return partial(os.lseek, 0, os.lseek(0, 0, os.SEEK_CUR), os.SEEK_SET)


def _reopen(stack: ExitStack) -> int:
    """Return a descriptor of the same file at the same position. Unlike a duplicate, it moves independently."""
    descriptor = os.open("/proc/self/fd/0", os.O_RDONLY)
    stack.callback(os.close, descriptor)
    os.lseek(descriptor, os.lseek(0, 0, os.SEEK_CUR), os.SEEK_SET)
    return descriptor
