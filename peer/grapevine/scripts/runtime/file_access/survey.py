"""Lists the folders in which a script may write, within a fixed budget."""

import heapq
import math
import os
import stat
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from grapevine.scripts.runtime.file_access.paths import MODELS, Results, is_hidden
from grapevine.scripts.system.mirror import original

#: The limits for the entries of one folder and of all folders. Larger folders usually contain data.
MAX_IN_FOLDER: Final = 1000
MAX_ENTRIES: Final = 5000
#: A folder that contains a model may have this many entries.
MAX_NAMES: Final = 20_000

Survey = dict[Path, dict[str, os.stat_result]]


def named_paths(words: Sequence[str]) -> list[Path]:
    """Return the paths that a script and its arguments may name. They need not exist."""
    texts = [word if os.path.isabs(word) else word.rpartition("=")[2] for word in words]
    paths = [original(Path(os.path.realpath(text))) for text in texts if text and not text.startswith("-")]
    return [path for path in paths if not path.is_relative_to(Path(sys.prefix, "bin"))]


def survey(roots: Iterable[Path], results: Results, since: float = math.inf) -> Survey:
    """Return the entries of the working folder, of the folders at or above `roots`, and of their subfolders.

    The most recently changed folders come first. Those that have changed after `since`, in nanoseconds, are listed whatever their size.
    """
    tops = {next(filter(os.path.isdir, (each, *each.parents)), each) for each in roots}
    waiting = sorted((-math.inf, each) for each in {results.home, *tops} if each == results.home or each in results)
    found: Survey = {}
    room, names_left = MAX_ENTRIES, 5 * MAX_NAMES
    while waiting:
        _, folder = heapq.heappop(waiting)
        if folder in found or (folder == folder.parent and folder != results.home):
            continue
        with suppress(OSError):
            is_needed = folder == results.home or folder.stat().st_mtime_ns >= since
            limit = sys.maxsize - 1 if is_needed else MAX_NAMES if names_left > 0 else 0
            with os.scandir(folder) as listing:
                entries = [*islice(listing, limit + 1)]
            names_left -= len(entries)
            is_small = len(entries) <= MAX_IN_FOLDER and room > 0
            if len(entries) > limit or not (
                is_needed or is_small or any(each.name.endswith(MODELS) for each in entries)
            ):
                continue
            room -= len(entries)
            found[folder] = {}
            for each in entries:
                with suppress(OSError):
                    if is_hidden(each.name) or (path := folder / each.name) not in results:
                        continue
                    status = found[folder][each.name] = each.stat(follow_symlinks=False)
                    if each.is_dir() and not os.path.exists(path / "pyvenv.cfg"):
                        inner = path.resolve() if stat.S_ISLNK(status.st_mode) else path
                        heapq.heappush(waiting, (-each.stat().st_mtime, inner))
    return found
