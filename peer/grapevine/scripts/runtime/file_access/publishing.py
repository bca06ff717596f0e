"""Moves the changes of a replay into the user's folder.

Each file is replaced atomically, and deletions come last, so a kill loses nothing. A published file is a hard link into the overlay. So
open files stay valid, also in native code and in child processes.
"""

import io
import os
from collections import Counter
from contextlib import suppress
from pathlib import Path

from grapevine.scripts.channel.journal_place import JOURNALS
from grapevine.scripts.runtime.file_access import disk, logs
from grapevine.scripts.runtime.file_access.conflicts import Conflicts
from grapevine.scripts.runtime.file_access.overlay import source_of
from grapevine.scripts.runtime.file_access.replay import Replay
from grapevine.scripts.runtime.file_access.withheld import Withheld
from grapevine.scripts.system.mirror import is_private, original
from grapevine.system.own_process import print_notice


class Publication:
    """Publishes one replay.

    Args:
        conflicts: None if this process does not write the results. It then publishes to the launcher's private copy.

    Attributes:
        incomplete: The new folders whose files are withheld.
    """

    def __init__(
        self, replay: Replay, withheld: Withheld, conflicts: Conflicts | None, open_files: disk.OpenFiles
    ) -> None:
        self.incomplete: set[Path] = set()
        self._replay, self._history, self._withheld = replay, replay.history, withheld
        self._conflicts, self._open_files = conflicts, open_files
        self._journal = replay.history.journal if replay.history.is_recording else None
        self._num_events: dict[Path, int] = {}  # how many events of TensorBoard each folder already has

    def run(self) -> None:
        """Raises OSError."""
        replay = self._replay
        for _, entry in [*replay.all_entries()]:
            if source_of(entry) is not None:
                replay.expand_all(entry)
        changes = sorted(replay.changes(), key=lambda change: (change[2].modified_at, change[0]))
        for _, entry, _ in changes:  # before any original is replaced
            if (source := source_of(entry)) is not None and os.path.lexists(source):
                disk.put(source, entry, may_link=self._conflicts is not None and source in replay.removed)
        for place in self._withheld.files():
            self._withheld.uncover(place)
        created = self._make_folders()
        for place, entry, _ in changes:  # before their write-ahead logs are replaced
            if logs.is_database(entry):
                self._keep_replaced(place, entry)
        for place, entry, version in changes:
            if version in replay.superseded and os.path.lexists(place):
                continue
            if version in replay.stale:
                self._withhold(place, entry, created)
            elif os.path.lexists(entry):
                self._publish(place, entry, version)
        self._delete()

    def _make_folders(self) -> set[Path]:
        created = {*self._replay.made}
        for place, entry in self._replay.all_entries():
            if not disk.is_folder(entry):
                continue
            self._withheld.uncover(place)
            if place in created or not (place.is_dir() or self._was_deleted_outside(place)):
                self._history.before_change(original(place), exists=False)
                if self._may_change(place):
                    if disk.is_file(place):
                        self._keep_if_foreign(place)
                        place.unlink()
                    place.mkdir(parents=True, exist_ok=True)
                    created.add(place)
        return created

    def _was_deleted_outside(self, place: Path) -> bool:
        return place in self._replay.shown and place not in self._replay.removed and not os.path.lexists(place)

    def _may_change(self, place: Path) -> bool:
        return self._conflicts is not None or is_private(place.parent.resolve())

    def _withhold(self, place: Path, entry: Path, created: set[Path]) -> None:
        disk.put(entry, stored := disk.beside(self._replay.root).with_suffix("") / place.name, may_link=True)
        self._withheld.uncover(place)
        self._withheld.cover(place, stored)
        folders = created.intersection(place.parents) - self.incomplete
        self.incomplete |= folders
        if self._journal and self._conflicts:
            for folder in folders:
                self._journal.add("incomplete", folder)
            if at := disk.modification_time(place):
                self._journal.add("outdated", place, at=at)

    def _is_foreign(self, place: Path) -> bool:
        """Return whether something else has written a file, before or during the replay."""
        if self._conflicts is None or not disk.is_file(place) or place not in self._history.results:
            return False
        shown = self._replay.shown.get(place)
        has_changed = (
            shown != disk.version_of(place) if shown else disk.modification_time(place) > self._replay.began_at
        )
        return has_changed or self._history.is_foreign(place)

    def _keep_if_foreign(self, place: Path) -> None:
        if self._conflicts and self._is_foreign(place):
            self._conflicts.set_aside(place)

    def _publish(self, place: Path, entry: Path, version: disk.Version) -> None:
        replay, path, descriptors = self._replay, original(place), self._open_files.of(entry)
        is_log = replay.is_log(place, version, self._open_files)
        is_appended = is_log and replay.modes.get(version.inode) in ("append", None) and not disk.is_binary(entry)
        self._withheld.uncover(place)
        if entry.is_symlink():
            if not self._may_change(place):
                return
            if (target := replay.outside(entry.readlink())) != entry.readlink():
                entry.unlink()
                entry.symlink_to(target)
        if logs.is_event_file(place) and not place.exists():
            self._drop_known_events(path.parent, entry)
        if is_appended and self._has_other_rows(place, entry):
            self._append(place, entry)
        else:
            self._keep_if_foreign(place)
            if is_log and not logs.is_database(entry):
                self._keep_replaced(place, entry)
            if path in self._history.results:
                self._history.before_change(path, "append" if is_log else "binary", exists=os.path.lexists(place))
                if self._conflicts:
                    self._history.see_saved(path, disk.modification_time(entry))
            place = Path(self._withheld.inner.write(place, "model"))
            self._replace(place, entry, is_log=is_log and not disk.is_folder(place))
        for each in descriptors if descriptors and not place.samefile(entry) else ():
            disk.reopen(each, place)

    def _replace(self, place: Path, entry: Path, *, is_log: bool) -> None:
        if disk.is_folder(place):  # the script has deleted it
            if any(map(self._is_foreign, disk.tree(place))):
                place.rename(aside := disk.backup_name(place))
                print_notice(f"{self._history.name(aside)} has files that were changed outside this run")
            disk.remove(place)
        for suffix in logs.SQLITE_SUFFIXES if is_log else ():  # SQLite would apply them to the new database
            old, new = Path(f"{place}{suffix}"), Path(f"{entry}{suffix}")
            if not os.path.lexists(new):
                self._keep_if_foreign(old)
                old.unlink(missing_ok=True)
        disk.put(entry, place, may_link=os.name != "nt")

    def _has_other_rows(self, place: Path, entry: Path) -> bool:
        """Return whether a log has rows that the replay has not written, such as those of another experiment."""
        if self._is_foreign(place) or self._open_files.of(place):
            return True
        if not (self._conflicts and disk.is_file(place) and self._history.is_earlier(place)):
            return False
        is_repeated = place in self._replay.copies and place not in self._replay.rewound and not self._replay.is_later
        return is_repeated or place.read_bytes().count(b"\n") > entry.read_bytes().count(b"\n")

    def _append(self, place: Path, entry: Path) -> None:
        """Add the new rows to a log that has other writers."""
        replay, data = self._replay, entry.read_bytes()
        copied = data[: copy.size].count(b"\n") if (copy := replay.copies.get(place)) else 0
        first, rows = replay.known_rows.get(place, copied), io.BytesIO(data).readlines()
        if copy and place not in replay.known_rows:  # the copy may end inside a row
            rows[first:] = io.BytesIO(data[copy.size :])
        with place.open("a+b") as file:
            file.seek(0)
            # The interrupted run may have written some of the new rows in its last step.
            unmatched = Counter(file if self._history.last_step and not replay.is_later else ())
            unmatched.subtract(rows[0 if place in replay.rewound else copied : first])
            for row in rows[first:]:
                unmatched[row] -= 1
                if unmatched[row] < 0:
                    file.write(row)

    def _keep_replaced(self, place: Path, entry: Path) -> None:
        """Keep a database or a log of the interrupted run, if its rows could not be carried over."""
        if not disk.is_file(place) or place.name.endswith(logs.SQLITE_SUFFIXES) or not self._journal:
            return
        parts = [suffix for suffix in ("", *logs.SQLITE_SUFFIXES) if self._history.is_earlier(Path(f"{place}{suffix}"))]
        if not (parts and self._conflicts) or self._replay.is_later:
            return
        if disk.is_binary(place) or place.read_bytes().count(b"\n") > entry.read_bytes().count(b"\n"):
            is_lasting = self._journal.folder.parent.name == JOURNALS  # without --checkpoint, it is deleted at the end
            kept = disk.backup_name(self._journal.place_for_replaced(place) if is_lasting else place)
            name = self._history.name
            for suffix in {"", *parts}:
                disk.put(Path(f"{place}{suffix}"), Path(f"{kept}{suffix}"), may_link=True)
            print_notice(f"the script has written {name(place)} again; its earlier version is in {name(kept)}")

    def _drop_known_events(self, folder: Path, entry: Path) -> None:
        """TensorBoard starts a new file in each process, and shows the events of all files in a folder."""
        if folder not in self._num_events:
            earlier = filter(self._history.is_earlier, filter(logs.is_event_file, folder.glob("*")))
            self._num_events[folder] = sum(len(logs.event_records(each)[1:]) for each in earlier)
        self._num_events[folder] -= logs.drop_events(entry, self._num_events[folder], self._open_files.of(entry))

    def _is_output(self, place: Path) -> bool:
        """Return whether the training has written a path. Of what native code has deleted in the overlay, only these are deleted."""
        history, replay = self._history, self._replay
        is_recent = disk.modification_time(place) >= history.trained_at
        return is_recent and place in history.results and (place in replay.copies or disk.is_folder(place))

    def _delete(self) -> None:
        replay, withheld = self._replay, self._withheld
        known = {*replay.shown, *replay.removed, *replay.made}
        gone = [each for each in known if not os.path.lexists(replay.entry(each)) and os.path.lexists(each)]
        gone = [each for each in gone if each in replay.removed or self._is_output(each)]
        replay.root.stat()  # if the whole overlay is gone, the script has not deleted these files
        lacks_checkpoint = any(stored and disk.is_binary(stored) for stored in withheld.shadows().values())
        for place in sorted(filter(self._may_change, gone), reverse=True):
            if self._conflicts and self._is_foreign(place):
                self._conflicts.spare(place)
                continue
            if not lacks_checkpoint:
                self._history.before_change(original(place), exists=True)
            with suppress(OSError):
                if disk.is_folder(place):
                    place.rmdir()
                elif not lacks_checkpoint:
                    place.unlink()
            if os.path.lexists(place):
                withheld.cover(place, None)
                withheld.pruned.add(place)
