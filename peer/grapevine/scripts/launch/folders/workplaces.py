"""Decides where each worker of a script runs: in the user's folder, or in a private copy of it."""

import os
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from zlib import crc32

from grapevine.channel.events import RunIncomplete, emit
from grapevine.channel.variables import CLUSTER
from grapevine.options.request import ClusterRequest
from grapevine.scripts.channel.journal_place import JOURNALS, save_place
from grapevine.scripts.channel.reached import ReachedStep
from grapevine.scripts.launch.folders.private_copy import PrivateCopy, save_start
from grapevine.scripts.launch.folders.shared_folder import QUEUE, SharedFolder
from grapevine.scripts.system.mirror import PREFIX
from grapevine.system.own_process import print_notice


def temporary_name(cwd: Path) -> str:
    """Return the name prefix for the temporary folders of commands that run in `cwd`."""
    return f"{PREFIX}{crc32(os.fsencode(cwd)):08x}"


@contextmanager
def temporary_folder() -> Iterator[str]:
    """Yield a new temporary folder. Its name is stable across runs where possible, because cache keys often contain data paths."""
    name = temporary_name(Path.cwd())
    for number in count():
        with suppress(FileExistsError):
            os.mkdir(folder := os.path.join(tempfile.gettempdir(), f"{name}-{number}"), 0o700)
            break
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _journal_folder(request: ClusterRequest, words: Sequence[str]) -> Path | None:
    """Return the folder for the script's file journals, or None if the run ends with this command and no peer can rejoin."""
    if request.checkpoint is not None:
        return Path(request.checkpoint, JOURNALS).absolute()
    if request.seed is not None:
        return None
    command = "\0".join([os.environ.get(CLUSTER, request.addresses[0]), *words])
    return Path.cwd() / f"{QUEUE}journal_{crc32(os.fsencode(command)):08x}"


class Workplaces:
    """Manages the working folders of a command's workers.

    Args:
        words: The script and its arguments.
        folder: The command's temporary folder.

    Attributes:
        copies: For each process its private copy, or None if it writes the results itself.
    """

    def __init__(
        self, request: ClusterRequest, words: Sequence[str], folder: Path, is_stopped: Callable[[], bool]
    ) -> None:
        self.copies: list[PrivateCopy | None] = [None] * request.num_loops
        self._request, self._words, self._folder, self._is_stopped = request, words, folder, is_stopped
        self._shared: SharedFolder | None = None
        self._following: threading.Thread | None = None
        self._has_ended = threading.Event()
        self._journals = _journal_folder(request, words)

    def prepare(self) -> None:
        """Make the private copies. Call this before any script starts."""
        if self._request.seed is None:  # other peers may participate
            with suppress(OSError):  # then no peer can write results to this folder
                address = os.environ.get(CLUSTER, self._request.addresses[0])
                self._shared = SharedFolder(address, self._words, partial(ReachedStep.load, self._folder))
        if (shared := self._shared) is not None:
            shared.begin(self._is_stopped)
        numbers = range(1 if shared is None or shared.is_first else 0, len(self.copies))
        if self._journals is not None:
            with suppress(OSError):
                save_place(self._journals, self._folder)
        if not numbers or self._is_stopped():
            return
        archive = self._folder / "start.tar" if shared is None else shared.archive
        try:
            if shared is None:
                save_start(self._words, archive)
            for number in numbers:
                self.copies[number] = PrivateCopy(self._folder / str(number), archive)
        except OSError as error:
            print_notice(f"can't make a private copy of this folder, so libraries may write files twice: {error}")
            for number in numbers:
                self.copies[number] = self.copies[number] or PrivateCopy(self._folder / str(number), None)
        if shared is not None and (copy := self.copies[0]) is not None:
            print_notice("another peer writes the results to this folder; this peer takes over if it fails")
            arguments = copy, self._has_ended, self._is_stopped
            self._following = threading.Thread(target=shared.follow, args=arguments, name="publish", daemon=True)
            self._following.start()

    def finish(self, *, has_succeeded: bool) -> bool:
        """Make sure that the folder has the results after the script has ended. Return False if they could not be written."""
        self._stop_following()
        has_succeeded &= not self._is_stopped()
        if self._shared and not self._shared.finish(self.copies[0], self._is_stopped, has_succeeded=has_succeeded):
            return False
        if has_succeeded and self._journals is not None and self._request.checkpoint is None:
            shutil.rmtree(self._journals, ignore_errors=True)
        return True

    def is_awaited(self) -> bool:
        """Return whether other peers in this folder have finished the training, and wait for this one to write the results."""
        return self._shared is not None and self._shared.is_awaited()

    def take_over(self, number: int, *, is_evicted: bool = False) -> bool:
        """Publish a surviving worker's files if its run ended with a site missing, or the first one `is_evicted`. Return success."""
        copy = self.copies[number]
        if copy is None or not ((reached := ReachedStep.load(copy.folder)).missing_sites or is_evicted):
            return False
        try:
            copy.publish(reached.unsaved, has_ended=True)
        except OSError as error:
            print_notice(f"can't write the results: {error}")
            return False
        print_notice(f"the results come from process {number}")
        if reached.missing_sites:
            emit(RunIncomplete(reached.missing_sites))
        return True

    def close(self) -> None:
        self._stop_following()
        if self._shared is not None:
            self._shared.leave()

    def _stop_following(self) -> None:
        self._has_ended.set()
        if self._following is not None:
            self._following.join()
