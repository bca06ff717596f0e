"""Runs the file layer in the process of a test, with a simulated engine."""

import os
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, chdir
from pathlib import Path

from grapevine.scripts.launch.folders.private_copy import PrivateCopy
from grapevine.scripts.runtime.file_access.layer import FileLayer
from grapevine.scripts.runtime.file_access.policy import paused
from grapevine.scripts.runtime.file_access.runs import Run
from grapevine.scripts.runtime.file_access.stage import ScriptPosition, Workplace
from grapevine.scripts.system.mirror import original


class Peer(ExitStack):
    """One start of a script. To leave the `with` block without `finish` is like a kill. A `run` of None has no journal."""

    def __init__(
        self,
        run: str | None = "first",
        copy: PrivateCopy | None = None,
        parent: Peer | None = None,
        words: Sequence[str] = (),
    ) -> None:
        super().__init__()
        self.steps, self.is_replaying, self.stale_reads = 0, False, list[str]()
        journals = original(Path(".journal").absolute())
        next_file_time()
        self.callback(next_file_time)
        self.temporary: Path = parent.temporary if parent else Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.enter_context(chdir(os.curdir if copy is None else str(copy.cwd)))
        self.files = FileLayer(
            Workplace(
                words, temporary=self.temporary, is_child=parent is not None, private=copy.folder if copy else None
            )
        )
        self.files.position = lambda: ScriptPosition(self.steps, self.steps, self.is_replaying)
        self.files.on_stale_read = self.stale_reads.append
        self.enter_context(self.files.active())
        if run is not None:
            self.files.begin(Run(journals, run))

    def start_fast_forward(self) -> None:
        self.is_replaying = True
        self.files.update()

    def catch_up(self) -> None:
        self.is_replaying = False
        self.files.update()

    def step(self, *, catches_up: bool = False) -> None:
        if not self.steps:
            self.files.begin_training()
        self.steps += 1
        self.is_replaying &= not catches_up
        self.files.update()

    def train(self, save: Callable[[int], object], first: int, last: int, *, catches_up: bool = False) -> None:
        for epoch in range(first, last + 1):
            self.step(catches_up=catches_up)
            save(epoch)

    def finish(self) -> None:
        self.files.finish(has_succeeded=True)
        self.close()


def next_file_time() -> None:
    """Wait for the clock of the file system, which ticks at least every 10 ms."""
    time.sleep(0.011)


def contents(folder: Path) -> dict[str, bytes | None]:
    """Return what is really in a folder, except for the journal."""
    with paused():
        paths = [each for each in folder.rglob("*") if ".journal" not in each.parts]
        return {str(each.relative_to(folder)): each.read_bytes() if each.is_file() else None for each in paths}
