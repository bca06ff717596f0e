"""The policy of a process that does not write the results. It redirects writes that would leave its private copy of the folder.

Such writes use an absolute path, or follow a symlink to something that was too large to copy (scripts/launch/folders/private_copy.py). They
go to a per-process folder, and later reads return the redirected file.

Before its first step, a script may download data or prepare it for other programs. So until then, new files other than checkpoints are not
redirected. Files that are still open at the first step, such as logs, are redirected at that point.
"""

import os
import shutil
import weakref
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from grapevine.scripts.runtime.file_access.disk import reopen
from grapevine.scripts.runtime.file_access.paths import Results, absolute_path, is_inside, place_of
from grapevine.scripts.runtime.file_access.policy import REPLACING, Call, Delete, FilePolicy, Read, Write
from grapevine.scripts.system.mirror import in_mirror, is_private, original

#: A script that looks for a missing file POLLS times is polling for it, as for a stop file. At most MAX_MISSED files are tracked.
POLLS, MAX_MISSED = 3, 10_000


class Redirection(FilePolicy):
    """Redirects the files that this process writes.

    Args:
        folder: An empty folder that receives them.
        since: When the workers were started.
    """

    def __init__(self, folder: Path, since: float) -> None:
        self._folder, self._since, self._results = folder, since, Results()
        self._has_begun = False
        self._written: dict[Path, Path] = {}
        self._early = weakref.WeakKeyDictionary[IO[Any], Path]()  # those that were created before the first step
        self._misses = Counter[Path]()  # how often the script has not found a file of its private copy
        self._exclusive: set[Path] = set()

    def begin(self) -> None:
        """Redirect all files from now on, including those that are open for writing. Call this at the first step."""
        self._has_begun = True
        for file, path in [*self._early.items()]:
            with suppress(OSError, ValueError):  # the script has closed it
                file.flush()
                reopen(file.fileno(), self._find(path) or self._copy(path, path))
        self._early.clear()

    def read(self, path: Any, how: Read) -> Any:
        return self._find(path) or path

    def find_missing(self, path: Any, how: Read) -> Path | None:
        """Return a file that the script polls for, once it appears in the user's folder."""
        if how == "link" or not is_private(place := place_of(path)):
            return None
        if len(self._misses) > MAX_MISSED:
            self._misses.clear()
        self._misses[place] += 1
        if self._misses[place] < POLLS or not os.path.lexists(found := original(place)):
            return None
        if not os.path.isdir(found):
            return found
        with suppress(OSError):  # the script may write into it next
            os.mkdir(place)
        return place

    def write(self, path: Any, how: Write) -> Any:
        if (own := self._find(path)) or how in ("descriptor", "metadata"):
            return own or path
        if is_private(place_of(path)):
            _detach(path, keeps_content=how not in REPLACING)
            return path
        is_redirected = self._is_result(path) and (self._has_begun or how not in REPLACING or os.path.isfile(path))
        if not (is_redirected or how == "model"):
            return path
        return self._copy(path, path) if how not in REPLACING and os.path.exists(path) else self._own(path)

    def opened(self, file: IO[Any], path: Any, how: Write) -> None:
        if not self._has_begun and self._find(path) is None and self._is_result(path):
            self._early[file] = absolute_path(path)

    def created_exclusively(self, path: Any) -> None:
        if self._is_shared(path) and not (self._has_begun and os.path.isdir(path)):
            self._exclusive.add(absolute_path(path))

    def move(self, call: Call, source: Any, target: Any) -> None:
        start, end = absolute_path(source), absolute_path(target)
        if self._move_own(start, end) or not self._release(start, is_deleting=False):
            return
        becomes_result = self._has_begun and self._is_shared(end)
        if becomes_result and start.is_file():
            self._copy(start, end)
            start.unlink()
        elif becomes_result and is_private(place_of(start)):
            for file in [*filter(Path.is_file, start.rglob("*"))]:
                self._copy(file, end / file.relative_to(start))
            shutil.rmtree(start)
        else:
            call(source, target)

    def delete(self, call: Call, path: Any, how: Delete) -> None:
        """Delete a file or folder. Shared paths are left to the process that writes the results."""
        place, start = place_of(path), absolute_path(path)
        is_polled = self._misses[place] >= POLLS and not os.path.lexists(path)
        if self._move_own(start, None) or is_polled:
            return
        if how == "tree" and is_private(place) and place.is_symlink():
            place.unlink()
        elif how == "folder" or self._release(start, is_deleting=True):  # an empty folder may be a lock
            call(path)

    def link(self, call: Call, source: Any, path: Any) -> None:
        if not (self._has_begun and self._is_shared(path)):
            call(source, path)
        elif own := self._find(absolute_path(path).parent / os.fsdecode(source)):
            self._copy(own, path)

    def _move_own(self, source: Path, target: Path | None) -> bool:
        """Move or delete the redirected files at or below a path. Return whether there were any."""
        own = [path for path in self._written if is_inside(path, source)]
        for path in own:
            file = self._written.pop(path)
            with suppress(FileNotFoundError):
                if target is None:
                    file.unlink()
                else:
                    file.replace(self._own(target / path.relative_to(source)))
            with suppress(OSError):
                while (file := file.parent) != self._folder:
                    file.rmdir()
        return bool(own)

    def _release(self, path: Path, *, is_deleting: bool) -> bool:
        """Return whether this process may move or delete a path, and give up any exclusive ownership of it."""
        is_own = path in self._exclusive or not self._is_shared(path)
        self._exclusive.discard(path)
        if is_own or self._has_begun:
            return is_own
        # Scripts often begin by deleting old results. The first worker may have done so already, and created new ones.
        with suppress(OSError):
            return not is_deleting or os.lstat(path).st_mtime < self._since
        return True

    def _copy(self, source: Any, target: Any) -> Path:
        """Copy `source` to this process's private path for `target`, and return that path."""
        return shutil.copyfile(source, self._own(target))

    def _find(self, path: Any) -> Path | None:
        """Return this process's private path for a file, or None if it has not written the file."""
        if not self._written:
            return None
        return self._written.get(absolute_path(path)) or self._written.get(place_of(path))

    def _own(self, path: Any) -> Path:
        """Return the private path to which this process's writes of a file are redirected."""
        if is_private(place := place_of(path)):
            _detach(place, keeps_content=False)
            return place
        own = self._written.setdefault(absolute_path(path), in_mirror(self._folder, place))
        own.parent.mkdir(parents=True, exist_ok=True)
        return own

    def _is_shared(self, path: Any) -> bool:
        return not is_private(place_of(path)) and absolute_path(path) in self._results

    def _is_result(self, path: Any) -> bool:
        return self._is_shared(path) and (self._has_begun or absolute_path(path) not in self._exclusive)


def _detach(path: Any, *, keeps_content: bool) -> None:
    """Replace a link from the private copy to an original file, so that the process can write it."""
    target = Path(os.path.realpath(os.fsdecode(path)))
    if not is_private(target) and target.is_file():
        os.unlink(path)
        if keeps_content:
            shutil.copyfile(target, path)
