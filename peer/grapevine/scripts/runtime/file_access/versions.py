"""Keeps earlier versions of the binary files that a script reads and then replaces, such as a pickled history.

After a kill, such a file is newer than the checkpoint. The resumed script must read the version of the checkpoint's step, or it adds the
later rows again. Each version is stored in the journal under its label (earlier_files.py).
"""

import os
from collections import defaultdict, deque
from pathlib import Path
from typing import Final
from zlib import crc32

from grapevine.scripts.runtime.file_access import disk

FOLDER: Final = "versions"
#: Each file keeps the last versions that belong to a saved state, for this many states. A peer has at most three checkpoints.
NUM_STATES: Final = 4
#: The run may also resume from another peer's checkpoint. So this many other versions are kept, if each has at most this many bytes.
MAX_OTHERS, MAX_OTHER_BYTES = 64, 1 << 20
#: The first write of a file is compared with this many earlier reads.
RECENT_READS: Final = 64
#: At most this many file names are tracked.
MAX_NAMES: Final = 100_000


class Versions:
    """Tracks which files the training reads, and stores their versions.

    Reads are matched by file name only, because resolving a path would slow down the loading of each sample.
    """

    def __init__(self, home: Path) -> None:
        self._home = home
        self._is_read: dict[str, bool] = {}  # by the names of written files
        self._recent: deque[str] = deque(maxlen=RECENT_READS)
        self._num_states = 0
        self._changed_at: dict[Path, int] = {}  # the number of states before the last change
        self._of_states: dict[Path, list[Path]] = defaultdict(list)
        self._others: list[Path] = []
        self._inherited: set[Path] | None = None  # the versions that earlier processes have stored

    def see_state(self) -> None:
        """Record that the script saves its state, which may become a checkpoint."""
        self._num_states += 1

    def see_read(self, path: str) -> None:
        if (name := os.path.basename(path)) in self._is_read:
            self._is_read[name] = True
        else:
            self._recent.append(name)

    def see_change(self, path: Path) -> None:
        if path.name not in self._is_read and len(self._is_read) < MAX_NAMES:
            self._is_read[path.name] = path.name in [*self._recent]

    def is_read(self, path: Path) -> bool:
        return self._is_read.get(path.name, False)

    def place(self, journal: Path, path: Path, label: str) -> Path:
        """Return where a version is stored. One from before the first step has no label."""
        name = path.name if label else str(path).removeprefix(str(self._home))
        return journal / FOLDER / f"{label or 'start'} {crc32(os.fsencode(name)):08x}"

    def keep(self, source: Path, path: Path, place: Path) -> None:
        """Copy the current version of `path` from `source` to its `place` if a resume may need it, and prune. Raises OSError."""
        has_state, self._changed_at[path] = self._changed_at.get(path, 0) < self._num_states, self._num_states
        if not has_state and disk.size_of(source) > MAX_OTHER_BYTES:
            return
        if self._inherited is None:
            self._inherited = {place.parent / name for name in disk.names_in(place.parent)}
        disk.put(source, place)
        if has_state:
            self._inherited.discard(place)
            self._others = [each for each in self._others if each != place]
        kept, limit = (self._of_states[path], NUM_STATES) if has_state else (self._others, MAX_OTHERS)
        if place not in kept and place not in self._of_states[path] and place not in self._inherited:
            kept.append(place)
        while len(kept) > limit:
            kept.pop(0).unlink(missing_ok=True)
        while self._inherited and self._num_states >= NUM_STATES:
            self._inherited.pop().unlink(missing_ok=True)
