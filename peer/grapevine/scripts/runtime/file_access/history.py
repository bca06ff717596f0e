"""Knows which files a run has written: from its journal, from its checkpoint, and from the script's calls."""

import os
import platform
import re
import stat
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from grapevine.scripts.runtime.file_access import disk
from grapevine.scripts.runtime.file_access.earlier_files import EarlierFiles
from grapevine.scripts.runtime.file_access.functions import MAX_DATABASE_BYTES
from grapevine.scripts.runtime.file_access.journal import FileJournal
from grapevine.scripts.runtime.file_access.log_labels import LogLabels
from grapevine.scripts.runtime.file_access.paths import CHECKPOINTS, MODELS, Results, is_inside, paths_in_source
from grapevine.scripts.runtime.file_access.policy import REPLACING, Write
from grapevine.scripts.runtime.file_access.survey import Survey, named_paths, survey
from grapevine.scripts.runtime.file_access.versions import Versions
from grapevine.system.own_process import print_warning

#: Some file systems round the times of files to this many seconds.
CLOCK_SECONDS: Final = 2.0
#: The journal records at most this many paths.
MAX_PATHS: Final = 100_000
#: It records this many versions of a file that is not a model. A script may rewrite a status file in each step.
MAX_SAVES = 10_000
#: A script may read or write all its samples at its start. After this many files, only those named like checkpoints are recorded.
MAX_EARLY_PATHS: Final = 10_000
#: What a script has created before its first step counts as a download from this size, in bytes.
DOWNLOAD_BYTES: Final = 1 << 20


class History:
    """The files of one run. All paths are absolute, and outside of private copies.

    Args:
        words: The script and its arguments.
        calls: Returns the number of training forward passes so far.

    Attributes:
        journal: The run's journal, if a peer can restart.
        is_recording: Whether this process adds to the journal.
        labels: Matches files whose names differ after a restart.
        logs: The same for logs.
        versions: The earlier versions of files that the training reads.
        began_at: When the run began, in seconds, also across restarts.
    """

    def __init__(self, results: Results, words: Sequence[str], calls: Callable[[], int]) -> None:
        self.results, self._named = results, named_paths(words)
        self._script = os.path.abspath(words[0]) if words else ""
        self._requested: set[Path] = set()
        self.journal: FileJournal | None = None
        self.is_recording = self.has_trained = False
        self.labels = EarlierFiles(calls, results.home)
        self.logs = LogLabels()
        self.versions = Versions(results.home)
        self.began_at = self._started_at = time.time()
        self._is_resumed = False
        self._unsaved: set[Path] = set()  # what the interrupted run has withheld
        self._inputs: set[Path] = set()  # paths read before training, and their parent folders
        self._saving: set[Path] = set()
        self._num_saves = Counter[Path]()
        self._folders: set[Path] = set()  # in which this process has written

    @property
    def last_step(self) -> int:
        """The last step in which an earlier process wrote to the user's folder."""
        return self.journal.last_step if self.journal else 0

    @property
    def is_exact(self) -> bool:
        """Whether the journal covers the run from its start."""
        return bool(self.journal and self.journal.began_at and self.last_step)

    # checkpoints

    def describe(self, unsaved: Collection[Path]) -> dict[str, Any]:
        """Return what `expect` needs, for a checkpoint."""
        names = [os.path.relpath(each, self.results.home) for each in unsaved]
        files = self.labels.describe(unsaved)
        return {"began at": self.began_at, "home": self._home(), "withheld": names, "files": files}

    def expect(self, described: Mapping[str, Any]) -> None:
        """Learn about the files of the run that this process continues. Only the key "began at" is required."""
        self.began_at = min(self.began_at, described["began at"])
        if {*self._home()} & {*described.get("home", self._home())}:
            self._is_resumed = True
            self._unsaved = {self.results.home / name for name in described.get("withheld", ())}
            self.labels.expect(described.get("files", {}))
            for path in sorted(self.labels.outdated) if "home" in described else ():
                print_warning(f"{self.name(path)} is older than the checkpoint, so the script can't use it")

    def _home(self) -> list[str]:
        """Return two identifiers of the folder. One is stable across the hosts of a network folder, and the other survives a copy."""
        return [f"folder {os.lstat(self.results.home).st_ino}", f"host {platform.node()}"]

    # questions

    def name(self, path: Path) -> str:
        """Return a path for messages."""
        return os.path.relpath(path, self.results.home) if path.drive == self.results.home.drive else str(path)

    def is_earlier(self, path: Path) -> bool:
        """Return whether an earlier process of this run was the last to write a file."""
        if self.journal and self.last_step and self.journal.is_own(path):
            return True
        is_recent = self.began_at - CLOCK_SECONDS < disk.modification_time(path) / 1e9 < self._started_at
        return self._is_resumed and not self.is_exact and is_recent

    def is_valid(self, path: Path) -> bool:
        """Return whether an earlier process has written a file, and has not withheld a newer version."""
        is_outdated = self.journal and self.journal.outdated.get(path) == disk.modification_time(path)
        is_unsaved = path in self._unsaved and not self.is_exact
        return self.is_earlier(path) and not (is_outdated or is_unsaved or path in self.labels.outdated)

    def is_ahead(self, path: Path) -> bool:
        """Return whether an earlier process has written a file at a point that the script has not reached yet."""
        if self.journal is None or path not in self.journal.written:
            return False
        label = self.journal.saved.get(path, ("", 0))[0]  # a file of the last step has none
        return not label or (label != self.labels.label_of(path) and self.labels.is_ahead(label))

    def own_checkpoint(self) -> Path | None:
        """Return a model that the script has loaded before its first step, but that an earlier process has saved during this run."""
        since, until = max(self.trained_at, self.began_at * 1e9), self._started_at * 1e9
        models = (each for each in self._inputs if each.name.endswith(MODELS) and self.is_earlier(each))
        return next((each for each in models if since < disk.modification_time(each) < until), None)

    def is_foreign(self, path: Path) -> bool:
        return self.journal is not None and self.journal.is_foreign(path)

    def is_written(self, path: Path) -> bool:
        """Return whether the patched functions have written a file in this run."""
        return bool(self.labels.label_of(path) or (self.journal and path in self.journal.written))

    def earlier_log(self, path: Path) -> Path:
        """Return where the interrupted run has left the rows of a log."""
        return (self.journal and self.journal.logs.path_of(self.logs.labels.get(path, ""))) or path

    def kept_version(self, path: Path) -> Path | None:
        """Return the interrupted run's copy of the version that the script has written last, if that run has replaced it since."""
        label = self.labels.label_of(path)
        if self.journal is None or self.is_foreign(path):
            return None
        if label and self.journal.saved.get(path) == (label, disk.modification_time(path)):
            return None
        return place if disk.is_file(place := self.versions.place(self.journal.folder, path, label)) else None

    @property
    def trained_at(self) -> float:
        """Files that changed after this time, in nanoseconds, may be written again."""
        return (self.journal.trained_at if self.journal else 0) or self.began_at * 1e9

    def survey(self) -> Survey:
        known = (self.journal.written | self.journal.created) if self.journal and self.last_step else ()
        late = {each.parent for each in known if disk.modification_time(each) >= self.trained_at}
        return survey({*self._named, *self._folders, *late}, self.results, self.trained_at)

    def fixed_folders(self) -> set[Path]:
        """Return the folders outside the working folder that the script names in its source, or has tried to create."""
        named = {each if os.path.isdir(each) else each.parent for each in paths_in_source(self._script)}
        folders = map(os.path.realpath, named | self._requested | (self.journal.requested if self.journal else set()))
        home = self.results.home
        return {
            each
            for each in map(Path, filter(os.path.isdir, folders))
            if each in self.results and not (is_inside(each, home) or is_inside(home, each))
        }

    def inputs_among(self, words: Sequence[str]) -> set[str]:
        """Return the arguments with an absolute path that had contents when the run began, and has not changed since."""
        named = {word: path for word in words if os.path.isabs(word.rpartition("=")[2]) for path in named_paths([word])}
        if not (named and self.journal and self.is_exact):
            return set()
        since, changed = self.journal.began_at, {self.results.home, *self.journal.written, *self.journal.created}
        for folder, names in self.survey().items():
            changed.update(folder / name for name, status in names.items() if status.st_mtime_ns >= since)
        return {
            word
            for word, path in named.items()
            if disk.modification_time(path) < since and (disk.is_file(path) or disk.names_in(path))
            if not any(is_inside(each, path) for each in changed)
        }

    def added_paths(self, found: Survey) -> set[Path]:
        """Return the paths that a restarted script must not see, because they did not exist when the run began.

        Downloads, modules and the user's new inputs stay visible. Other experiments don't, because scripts count them to name a folder.
        """
        if (journal := self.journal) is None:
            return set()
        listed = {folder / name: each for folder, names in found.items() for name, each in names.items()}
        created = filter(self.results.is_near, journal.created)
        new = {each for each in (*listed, *created) if journal.is_new(each) and os.path.lexists(each)}
        contents = {each: [each] for each in new if new.isdisjoint(each.parents)}
        for path in listed:
            for top in contents.keys() & path.parents:
                contents[top].append(path)
        own, others = set[Path](), set[Path]()
        for top, paths in contents.items():
            statuses = {each: status for each in paths if (status := listed.get(each) or disk.status_of(each))}
            is_large = sum(each.st_size for each in statuses.values()) >= DOWNLOAD_BYTES or any(
                stat.S_ISDIR(status.st_mode) and each not in found for each, status in statuses.items()
            )
            is_download = is_large and all(each.st_mtime_ns <= journal.trained_at for each in statuses.values())
            is_input = top not in journal.created and any(each.suffix == ".py" or each in self._named for each in paths)
            is_signal = top not in journal.created and disk.is_file(top) and not disk.size_of(top)
            if not (is_download or is_signal or is_input or is_inside(journal.folder, top)):
                (own if top in journal.created or any(map(journal.is_own, paths)) else others).add(top)
        series = {self._series(each) for each in own}
        return own | {each for each in others if self._series(each) in series}

    def _series(self, path: Path) -> Path:
        """Return a key that is the same for the outputs of all experiments."""
        return Path(re.sub(r"[\d_-]+", "", path.name)) if path.parent == self.results.home else path.parent

    # recording

    def begin_training(self) -> None:
        self.has_trained = True
        if self.journal and self.is_recording and not self.last_step:
            self.journal.add("training", self.results.home, at=self.journal.now())

    def wants_read(self, name: str) -> bool:
        limit = MAX_PATHS if name.endswith(CHECKPOINTS) else MAX_EARLY_PATHS
        return self.is_recording and not self.has_trained and len(self._inputs) < limit

    def see_read(self, path: Path) -> None:
        if path in self.results:
            self._inputs.update((path, *path.parents))

    def before_change(self, path: Path, how: Write | None = None, *, exists: bool) -> None:
        """Record a change to the user's folder before it happens. `how` is None for a deletion or a new folder."""
        if self.has_trained and len(self._folders) < MAX_EARLY_PATHS:
            self._folders.add(path.parent)
        if (journal := self.journal) is None or not self.is_recording:
            return
        is_known = path in journal.written or path in journal.created
        is_input = disk.size_of(path) <= MAX_DATABASE_BYTES if how == "update" else path in self._inputs
        is_input |= how != "update" and self.versions.is_read(path)
        if exists and is_input and how != "append" and path not in journal.written:
            journal.back_up(path)
        if not is_known and len(journal.created) >= (MAX_PATHS if self.has_trained else MAX_EARLY_PATHS):
            return
        was_listed = path.name in journal.start.get(path.parent, ())
        if not (exists or is_known or was_listed or path in journal.backups):
            journal.add("created", path)
        if how == "append" and journal.size_at_start(path) is None:
            journal.add("found", path, disk.size_of(path))
        if how and (path in journal.saved or path not in journal.written):
            journal.add("saving", path)
        if how in REPLACING and (self._num_saves[path] < MAX_SAVES or path.name.endswith(MODELS)):
            self._saving.add(path)
        else:
            self._saving.discard(path)

    def keep_version(self, path: Path, source: Path) -> None:
        """Keep the current version of a file, which is stored at `source`."""
        if self.journal and self.is_recording:
            place = self.versions.place(self.journal.folder, path, self.labels.label_of(path))
            try:
                self.versions.keep(source, path, place)
            except OSError as error:
                self.journal.warn(error)

    def see_folder(self, path: Path) -> None:
        """Record a folder that the script tries to create. Native code may write there, even if it exists already."""
        is_known = is_inside(path, self.results.home) or not self._requested.isdisjoint((path, *path.parents))
        if not is_known and path in self.results and len(self._requested) < MAX_EARLY_PATHS:
            self._requested.add(path)
            if self.journal and self.is_recording:
                self.journal.add("requested", path)

    def see_log(self, path: Path, label: str, *, is_published: bool) -> None:
        self.logs.put(path, label)
        if is_published and self.journal and self.is_recording:
            self.journal.add("log", path, label)

    def see_saved(self, path: Path, at: int) -> None:
        if self.journal and self.is_recording and at:
            self._num_saves[path] += 1
            self.journal.add("saved", path, self.labels.label_of(path), at)

    def reach(self, step: int, *, is_writer: bool) -> None:
        """Record a step that writes to the user's folder. The files of earlier steps are now finished."""
        while self._saving:
            path = self._saving.pop()
            if is_writer:
                self.see_saved(path, disk.modification_time(path))
        if self.journal and self.is_recording:
            self.journal.reach(step)
