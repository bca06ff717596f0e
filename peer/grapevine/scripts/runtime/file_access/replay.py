"""The policy of a script that replays steps. It runs in an overlay, which is published when the script has caught up.

1. After a restart, the overlay shows the files as they were when the run began. So the script chooses the same names, and does not resume
   from its own checkpoint.
2. When the weights are valid again, the overlay adopts the interrupted run's versions of the files that the replay has written.
3. The script stays in the overlay until it has passed the last step of the interrupted run. So the user's folder never goes back in time.
"""

import json
import os
import shutil
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from grapevine.scripts.runtime.file_access import disk, logs, overlay
from grapevine.scripts.runtime.file_access.escapes import Escapes, has_other_writers
from grapevine.scripts.runtime.file_access.history import History
from grapevine.scripts.runtime.file_access.overlay import Overlay, source_of
from grapevine.scripts.runtime.file_access.paths import MODELS, absolute_path
from grapevine.scripts.runtime.file_access.policy import REPLACING, Call, Read
from grapevine.scripts.runtime.file_access.survey import Survey
from grapevine.scripts.system.mirror import in_mirror, original
from grapevine.system.own_process import print_notice, print_warning

#: Files are copied up to this total size. The others are references.
MAX_BYTES = 64 << 20
#: Folders that have neither changed in this run nor contain a model are copied up to this many entries, the smallest first.
MAX_OLD_ENTRIES: Final = 300


class Replay(Overlay):
    """An overlay that knows which of its files have stale contents.

    Attributes:
        is_later: Whether this process has caught up before, so that there is nothing to adopt.
        has_real_paths: Whether the script gets the user's absolute paths, which it may store or compare later. Paths into the overlay are
            needed only to isolate native code and child processes.
        stale: The versions of the files that were written with stale weights.
        superseded: Those among them of which the user's folder has a valid version.
        known_rows: How many rows of each text file the interrupted run has certainly written.
        rewound: The files that were reset to their version at the start of the run.
        streams: The inodes of open files into which stale weights were saved.
    """

    def __init__(self, root: Path, history: History, *, is_later: bool) -> None:
        super().__init__(root, history.results)
        self.history, self.is_later, self.has_adopted = history, is_later, False
        self.has_real_paths = False
        self.stale: set[disk.Version | None] = set()
        self.superseded: set[disk.Version | None] = set()
        self.known_rows: dict[Path, int] = {}
        self.streams: set[int] = set()
        self.began_at = disk.modification_time(root.parent)
        self._valid: set[disk.Version | None] = set()
        self.rewound: set[Path] = set()
        self._room = MAX_BYTES
        self.escapes = Escapes(history, root.with_name("earlier"))
        here = Path.cwd()
        self._outer = None if here == original(here) else here.parents[len(original(here).parts) - 2]

    def to_json(self) -> str:
        """Describe a replay before its first step, for a child process that continues it."""
        versions = [[*each.items()] for each in (self.shown, self.copies)]
        places = [[*each] for each in (self.hidden, self.removed, self.rewound, self.made)]
        return json.dumps(
            [self.root, self.escapes.folder, self._outer, self.began_at, [*self.modes.items()], versions, places],
            default=str,
        )

    @classmethod
    def from_json(cls, text: str, history: History) -> Replay:
        root, earlier, base, began_at, modes, versions, places = json.loads(text)
        replay = cls(Path(root), history, is_later=False)
        replay.escapes.folder = Path(earlier)
        replay._outer, replay.began_at, replay.modes = base and Path(base), began_at, dict(modes)
        replay.shown, replay.copies = (
            {Path(name): version and disk.Version(*version) for name, version in each} for each in versions
        )
        replay.hidden, replay.removed, replay.rewound, replay.made = ({*map(Path, each)} for each in places)
        return replay

    # the beginning

    def prepare(self, shadows: Mapping[Path, Path | None], *, rewinds: bool) -> None:
        """Fill the overlay. `shadows` is what the script sees of an earlier replay."""
        history = self.history
        if rewinds and history.journal and self._outer is None:
            history.journal.remove_empty_folders()
            self.escapes.folder = history.journal.folder / "earlier"
            self.escapes.report()  # of a replay that was killed
        found = history.survey()
        added = history.added_paths(found) if rewinds else set()
        found = _likely_outputs(found, history)
        self.hidden = {place for each in added for place in self._places(each)} | shadows.keys()
        for folder in {Path.cwd(), *(each.parent for each in self.hidden), *(self._places(each)[0] for each in found)}:
            self.expand(folder)
        for path, backup in sorted(history.journal.backups.items()) if rewinds and history.journal else ():
            for place in self._places(path):
                self._restore(place, backup)
        for place, stored in shadows.items():
            if stored is not None:
                disk.put(stored, self.entry(place), may_link=True)
                self.stale.add(disk.version_of(self.entry(place)))
        self._protect(found)
        if self._outer is None:
            is_covered = rewinds and history.results.is_near(history.results.home)
            self.has_real_paths = is_covered and not has_other_writers(history, found)
            self.escapes.watch(found, is_restart=rewinds)

    def _places(self, path: Path) -> list[Path]:
        """Return the places of one of the user's paths. A process that is not the writer also has it in the launcher's private copy."""
        return [path] if self._outer is None else [in_mirror(self._outer, path), path]

    def _restore(self, place: Path, backup: Path) -> None:
        self.expand(place.parent)
        entry = self.entry(place)
        with suppress(FileNotFoundError):
            entry.parent.mkdir(parents=True, exist_ok=True)
            if disk.is_folder(backup):
                self.expand(place)
                entry.mkdir(exist_ok=True)
            else:
                self.show(place, backup, is_copy=True)
                self.rewound.add(place)

    def _protect(self, found: Survey) -> None:
        """Replace the links through which native code might write. The files that have changed in this run come first."""
        since = self.history.trained_at
        files = [
            (status.st_mtime_ns < since, not name.endswith(MODELS), status.st_size, folder / name)
            for folder, names in found.items()
            for name, status in names.items()
            if stat.S_ISREG(status.st_mode)
        ]
        for is_older, is_no_model, size, path in sorted(files):
            place = self._places(path)[0]
            entry = self.entry(place)
            if not disk.is_folder(entry.parent) or (source := source_of(entry)) is None:
                continue
            with suppress(PermissionError, FileNotFoundError):
                if self._has_room(size) or path.suffix == ".py":
                    self.show(place, source, is_copy=True)
                elif not is_older:
                    is_saved_whole = not is_no_model or bool(self.history.labels.label_of(path))
                    self.show(place, source, is_copy=not is_saved_whole, is_stub=True)

    def _has_room(self, size: int) -> bool:
        if fits := size <= self._room:
            self._room -= size
        return fits

    # changes from outside

    def read(self, path: Any, how: Read) -> Any:
        """Bypass the copy of a file that has changed since, such as one that pauses the training."""
        found = super().read(path, how)
        if found is path or self._outer is not None or (place := self.outside(Path(found))) in self.rewound:
            return found
        is_copy = (shown := self.shown.get(place)) and self.copies.get(place) == disk.version_of(Path(found))
        return str(place) if is_copy and shown != disk.version_of(place) else found

    def find_missing(self, path: Any, how: Read) -> Path | None:
        """Return a file that has appeared during the replay, or an input that the user added after the run began."""
        if self.may_appear(place := self.place(path, follows=how != "link")):
            return place if os.path.lexists(place) else None
        is_native = self._outer is None and disk.is_file(place) and disk.modification_time(place) > self.began_at
        if is_native and absolute_path(path) == place and place not in self.removed:
            return place  # native code has written it, by this path
        is_hidden = how == "content" and not self.hidden.isdisjoint((place, *place.parents))
        is_output = self.history.is_written(original(place)) or place.name.endswith(MODELS) or place in self.removed
        return place if is_hidden and not is_output and place.is_file() else None

    def may_appear(self, place: Path) -> bool:
        """Return whether a path is missing only because it did not exist when the replay began."""
        way = (place, *place.parents)
        is_known = place in self.shown or not (self.hidden.isdisjoint(way) and self.removed.isdisjoint(way))
        return not is_known and (self._outer is None or not self.history.is_written(original(place)))

    def move(self, call: Call, source: Any, target: Any) -> None:
        start, end = self.place(source), self.place(target)
        is_missing = not os.path.lexists(self.read(source, "link"))
        if is_missing and self._outer is not None and start == original(start):
            return  # the process that writes the results moves it
        # `mkstemp` leaves an empty file in the overlay.
        is_placeholder = self.has_real_paths and disk.is_file(start) and not disk.size_of(self.stored(start))
        if (is_missing or is_placeholder) and disk.modification_time(start) >= self.began_at:
            shutil.move(start, self.write(source, "binary"))  # native code has written it, by its absolute path
        super().move(call, source, target)
        is_prepared = (
            overlay.CAN_LINK
            and not self.history.has_trained
            and absolute_path(target) == end
            and not os.path.lexists(end)
        )
        is_prepared = is_prepared and not self.history.is_written(end)
        if is_prepared and disk.is_file(entry := self.entry(end)):  # native code may read such a new cache next
            disk.put(self.stored(end), end)
            self.shown[end], self.copies[end] = disk.version_of(end), disk.version_of(entry)

    def make_folder(self, call: Call, path: Any) -> None:
        super().make_folder(call, path)
        if (place := self.place(path)) in self.made and self.history.journal and self.history.is_recording:
            self.history.journal.add("incomplete", original(place))

    # stale files

    def changes(self) -> Iterator[tuple[Path, Path, disk.Version]]:
        """Yield the place, the entry and the version of each file or symlink that the script has written or moved."""
        for place, entry in [*self.all_entries()]:
            version = disk.version_of(entry)
            if version and version != self.copies.get(place) and (disk.is_file(entry) or entry.is_symlink()):
                yield place, entry, version

    def begin_stale(self) -> None:
        self._valid = {version for _, _, version in self.changes() if version not in self.stale}

    def end_stale(self, open_files: disk.OpenFiles) -> None:
        """Mark what the script has written since `begin_stale`, except for logs."""
        valid = self._valid | {*self.copies.values()}
        for place, entry, version in self.changes():
            if version in valid or source_of(entry) or place not in self.history.results:
                continue
            if version.inode in self.streams or not self.is_log(place, version, open_files):
                self.stale.add(version)
        self.streams.clear()

    def unverified(self) -> Iterator[Path]:
        """Yield the binary files of stale steps that will be published, although the interrupted run has no version to replace them."""
        history, settled = self.history, self._valid | self.stale | {*self.copies.values()}
        for place, entry, version in self.changes():
            if (
                version in settled
                or place not in history.results
                or not disk.is_binary(entry)
                or logs.is_database(entry)
            ):
                continue
            events = filter(logs.is_event_file, place.parent.glob("*"))
            if not (logs.is_event_file(place) and any(map(history.is_earlier, events))):
                yield place

    def capture(self, stream: Any, name: Any) -> None:
        """Withhold an open file into which the script saves stale weights, also if it was opened before the replay."""
        with suppress(OSError, ValueError, AttributeError):
            place, found = self.place(name), os.fstat(stream.fileno())
            if place in self.history.results and place.exists() and os.path.samestat(found, place.stat()):
                disk.reopen(stream.fileno(), Path(self.write(place, "append")))
                if not found.st_size:
                    place.unlink()
            self.streams.add(os.fstat(stream.fileno()).st_ino)

    def is_log(self, place: Path, version: disk.Version, open_files: disk.OpenFiles) -> bool:
        """Return whether the script adds to a file, instead of replacing it."""
        entry, how = self.entry(place), self.modes.get(version.inode)
        if open_files.of(entry) or how in ("append", "update") or logs.is_event_file(entry) or logs.is_database(entry):
            return True
        copy = self.copies.get(place)
        has_grown = how is None and copy is not None and copy.inode == version.inode and copy.size < version.size
        return has_grown and not disk.is_binary(entry) and disk.head_of(entry).startswith(disk.head_of(place))

    # the files of the interrupted run

    def adopt(self, open_files: disk.OpenFiles, *, is_covered: bool) -> None:
        """Replace the files of the replay by those of the interrupted run.

        Args:
            is_covered: Whether that run has written all steps so far. Otherwise only a label proves that a file is the right version.
        """
        history, self.has_adopted = self.history, True
        labelled = history.journal.labels() if history.journal and history.last_step else {}
        for place, entry, version in self.changes():
            path = original(place)
            if path not in history.results:
                continue
            is_valid, is_text = history.is_valid(path), disk.is_file(entry) and not disk.is_binary(entry)
            if entry.is_symlink() and not source_of(entry):
                self._accept(entry, is_valid and is_covered)
            elif self.is_log(place, version, open_files):
                is_valid = history.is_valid(history.earlier_log(path))
                if is_valid and (is_text or (place in self.copies and self.modes.get(version.inode) == "append")):
                    self._adopt_rows(place, open_files)
            elif earlier := history.kept_version(path) or self._counterpart(path, labelled, is_covered=is_covered):
                self._adopt_file(place, earlier)
            elif not (is_valid and is_covered and disk.is_file(path)):
                continue
            elif not is_text or source_of(entry):
                self._adopt_file(place, path)
                if not is_text and history.versions.is_read(path) and history.is_ahead(path):
                    print_warning(f"{history.name(path)} is newer than the checkpoint, so it may repeat some rows")
            elif self.modes.get(version.inode) in REPLACING:
                self.superseded.add(version)  # the script may read it, and must not find the rows of later steps
            else:
                self._adopt_rows(place, open_files, may_be_whole=True)
        if is_covered:  # the interrupted run has made these deletions, so what exists now is newer
            gone = {each for each in (*self.shown, *self.removed) if not os.path.lexists(self.entry(each))}
            for place in gone if history.is_exact else [each for each in gone if history.is_earlier(original(each))]:
                self.shown.pop(place, None)
                self.removed.discard(place)
                self.hidden.add(place)

    def _counterpart(self, path: Path, labelled: Mapping[str, Path], *, is_covered: bool) -> Path | None:
        """Return the file that the interrupted run wrote at the same point of the script."""
        history, labels = self.history, self.history.labels
        own = history.journal.saved.get(path, ("", 0))[0] if history.journal else ""
        found = [labelled.get(labels.label_of(path))]
        if history.is_valid(path) and not (own and labels.is_ahead(own)):
            # Another name is possible only if that run has renamed the file since.
            is_described = not (is_covered and history.is_exact) and labels.counterpart(path) == path
            return path if path in found or is_described or (is_covered and labelled.get(own) == path) else None
        if not own:
            found = [labels.namesake(path), *found, labels.counterpart(path)]
        valid = (each for each in found if each and history.is_valid(each))
        return next((each for each in valid if path.suffix in (*each.suffixes, "")), None)

    def _accept(self, entry: Path, is_valid: bool = True) -> None:
        if is_valid:
            self._valid.add(version := disk.version_of(entry))
            self.stale.discard(version)

    def _adopt_file(self, place: Path, source: Path) -> None:
        with suppress(FileNotFoundError):  # the process that writes the results may have pruned it
            self.show(place, source, is_copy=True)
            self._accept(self.entry(place))
            if source != place:
                del self.copies[place]

    def _adopt_rows(self, place: Path, open_files: disk.OpenFiles, *, may_be_whole: bool = False) -> None:
        entry, path, journal = self.entry(place), original(place), self.history.journal
        old, earlier = entry.read_bytes(), self.history.earlier_log(path).read_bytes()
        replayed, copy = old, self.copies.get(place)
        if copy is not None and place not in self.rewound and old[: copy.size] == earlier[: copy.size]:
            # The replay has appended to the rows of the interrupted run.
            start = journal.size_at_start(path) if journal and self.history.last_step else None
            replayed = earlier if start is None else old[: min(start, copy.size)] + old[copy.size :]
            replayed = old if may_be_whole and len(old) == copy.size else replayed
            if start is None and len(old) > copy.size and self._outer is None:
                print_notice(f"{self.history.name(path)} may repeat the rows that were written after the checkpoint")
        self.rewound.add(place)
        new = replayed if disk.is_binary(entry) else logs.with_earlier_rows(replayed, earlier)
        if may_be_whole and replayed.count(b"\n") == earlier.count(b"\n"):
            new = earlier
        logs.rewrite(entry, old, new, open_files.of(entry))
        self.shown[place] = disk.version_of(place)
        self._accept(entry, not disk.is_binary(entry) or earlier.startswith(new))
        if may_be_whole and earlier.startswith(new[: new.rfind(b"\n") + 1]):
            self.superseded.add(disk.version_of(entry))

    def reach_last_step(self) -> None:
        """Record the rows that the interrupted run has certainly written."""
        self.known_rows = {
            place: entry.read_bytes().count(b"\n")
            for place, entry, _ in self.changes()
            if disk.is_file(entry) and not disk.is_binary(entry)
        }


def _likely_outputs(found: Survey, history: History) -> Survey:
    """Leave out the folders that probably contain data, because each entry delays a peer that is behind."""
    since, room, chosen = history.trained_at, MAX_OLD_ENTRIES, Survey()
    for folder, names in sorted(found.items(), key=lambda item: len(item[1])):
        is_used = folder == history.results.home or disk.modification_time(folder) >= since
        is_used = is_used or any(each.st_mtime_ns >= since or name.endswith(MODELS) for name, each in names.items())
        if is_used or (room := room - len(names)) >= 0:
            chosen[folder] = names
    return chosen
