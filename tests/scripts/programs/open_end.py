"""Lets a test decide when a training ends. So it can wait for an event, and need not guess how many steps a busy computer makes until then.

The first machine that reaches a step decides whether the training ends there, and records this in a folder. All other machines and later
runs read the decision. The environment variable OPEN_END has the path of the folder.

A script that calls `reach` also tells its `Machine` how far it is. The test can hold it at a step, and cause a fault there."""

import os
import posix  # during a fast-forward, the functions of `os` use a private copy
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, takewhile
from pathlib import Path


def has_ended(num_steps: int) -> bool:
    """Return whether the training ends after so many steps."""
    folder = Path(os.environ["OPEN_END"])
    decision = folder / str(num_steps)
    with suppress(FileExistsError):  # a link gets its name and its content at once
        posix.symlink("end" if posix.access(folder / "enough", os.F_OK) else "continue", decision)
    return posix.readlink(decision) == "end"


def steps(multiple: int = 1) -> Iterator[int]:
    """Count from 0 until the training ends. The number of steps is a multiple of the argument."""
    return takewhile(lambda step: step % multiple or not has_ended(step), count())


def mark(kind: str, number: int) -> None:
    """Record that something has happened in a step, for `Machine.wait_for_marks`. With `--local`, only the first script does."""
    if (folder := os.environ.get("TEST_PROGRESS")) and os.environ.get("_GRAPEVINE_EVENTS"):
        with suppress(FileExistsError):
            posix.symlink(kind, f"{folder}/{kind}-{number}")


def reach(num_steps: int) -> None:
    """Record that this script has made or skipped so many steps, and wait while the test holds it."""
    mark("step", num_steps)
    with suppress(KeyError, FileNotFoundError):
        while int(posix.readlink(f"{os.environ['TEST_PROGRESS']}/hold")) <= num_steps:
            mark("held", num_steps)
            time.sleep(0.01)


class OpenEnd:
    """The side of the test."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir()

    @property
    def latest(self) -> int:
        """The last step at which a machine has asked whether the training ends."""
        return max((int(each.name) for each in self.folder.iterdir() if each.name.isdigit()), default=0)

    def end(self) -> None:
        """End the training before the first step that no machine has begun."""
        (self.folder / "enough").touch()
