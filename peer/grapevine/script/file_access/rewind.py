"""Shows a restarted script its files as they were when the run began, so that it starts like the other peers did.

A script that resumed from its own newest checkpoint would not match the cluster's log. So files that the run created are hidden, and files
that it replaced are read from their backups (journal.py). Nothing is moved on disk.

While the script catches up, its changes to these files go to temporary files (stand-ins), so the newest checkpoint survives a kill at any
moment. This also applies to a peer that falls behind without a restart, whose script would otherwise prune the last checkpoint with valid
weights.

The patches of stale_weights.py wrap these patches, so writes of stale weights never reach this module.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial, wraps
from os import replace, unlink  # bound at import, because the script gets patched versions
from pathlib import Path
from typing import IO, Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from grapevine.script.file_access import functions
from grapevine.script.file_access.journal import FileJournal, copy_entry, is_folder, modification_time, tree
from grapevine.script.file_access.listing_order import Entries, PlacedEntry
from grapevine.script.file_access.redirection import CHECKPOINTS, is_path, place_of, reopen
from grapevine.script.patching import Method
from grapevine.script.user_code import is_user_file
from grapevine.system.mirror import in_mirror, is_private, original
from grapevine.system.own_process import print_notice

#: The limit for each set of paths.
MAX_PATHS: Final = 100_000
#: A script may read all its samples at its start. After this many files, only those named like checkpoints are recorded.
MAX_OTHER_INPUTS: Final = 10_000
#: A new file replaces a checkpoint if it has at least this fraction of its size. A smaller one may be a plot.
MIN_SIZE_RATIO: Final = 0.75


class ScriptProgress(NamedTuple):
    """The script's progress.

    Attributes:
        calls: The number of training forward passes so far.
        is_up_to_date: Whether the weights are up to date.
        is_member: Whether the script is still in the cluster. If not, `calls` no longer advances.
        steps: The number of optimizer steps so far.
    """

    calls: int = 0
    is_up_to_date: bool = True
    is_member: bool = True
    steps: int = 0


class FileRewind:
    """Keeps the journal of a script's files, and rewinds the changes that the journal already has.

    Args:
        journal: The journal of this run.
        progress: Returns how far the script is.
        is_result: Returns whether a path belongs to the results of the training.
        private_folder: A temporary folder, if the process runs in a private copy. Unless it is a standby, it only reads the journal.
    """

    def __init__(
        self,
        journal: FileJournal,
        progress: Callable[[], ScriptProgress],
        is_result: Callable[[Any], bool],
        private_folder: Path | None = None,
    ) -> None:
        self._journal, self._progress, self._is_result = journal, progress, is_result
        self._is_writer = private_folder is None
        self._scratch = (private_folder or journal.folder) / f".stand-ins-{os.urandom(8).hex()}"
        # What the script sees in place of a path. None: the path is hidden.
        self._view: dict[Path, Path | None] = {**dict.fromkeys(journal.created), **journal.backups}
        self._earlier = {each for path in (*self._view, *journal.saved) for each in (path, *path.parents)}
        self._names = {path.name for path in self._earlier}  # rules out most paths without resolving their links
        self._last_save = journal.last_save or -1
        self._last_step = journal.last_step
        self._inputs: set[Path] = set()  # paths read before training, and their parent folders
        self._prepared: set[Path] = set()  # paths created before training
        self._recreated: set[Path] = set()  # paths from the journal that were absent at the restart
        self._written = OrderedDict[Path, None]()  # the paths last written with valid weights, and the folders above
        self._stand_ins: dict[Path, Path] = {}
        self._open_files = WeakKeyDictionary[IO[Any], str]()  # with the paths of their stand-ins
        self._deleted: dict[Path, int] = {}  # deferred deletions, with modification times
        self._saving: dict[Path, int] = {}
        self._newer: dict[Path, int] = {}  # the binary files since the last of those deletions, with their calls
        self._has_warned = False
        self._thread, self._pid = threading.local(), os.getpid()

    @contextmanager
    def active(self) -> Iterator[None]:
        """Patch the file functions inside a `with` block."""
        wrappers: dict[functions.Functions, Callable[[Method], Method]] = {
            functions.SAVE + functions.INNER_SAVE: partial(self._wrap, self._save, functions.SAVE_ARGUMENTS, at=1),
            functions.LOAD + functions.INNER_LOAD: partial(self._wrap, self._load, ("f", "filename")),
            functions.OPEN: partial(self._wrap, self._open, ("file",)),
            functions.METADATA + functions.EXISTENCE: partial(self._wrap, self._inspect, ("path",)),
            functions.LIST: lambda old: _in_current_folder(self._wrap(self._list, (), old)),
            functions.MOVE: partial(self._wrap, self._move, ("src", "dst")),
            functions.DELETE: partial(self._wrap, self._delete, ("path",)),
            functions.DELETE_FOLDER: partial(self._wrap, self._delete_folder, ("path",)),
            functions.LINK: partial(self._wrap, self._link, ("src", "dst"), at=1),
            functions.MAKE_FOLDER: partial(self._wrap, self._make_folder, ("path",)),
        }
        try:
            with functions.replaced(wrappers), functions.patchable_glob():
                yield
        finally:
            self._pid = 0  # the script may keep a patched function
            self._view.clear()
            shutil.rmtree(self._scratch, ignore_errors=True)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Let this thread see the real files inside a `with` block."""
        before, self._thread.is_paused = getattr(self._thread, "is_paused", False), True
        try:
            yield
        finally:
            self._thread.is_paused = before

    def reveal(self, path: Path) -> None:
        """Let the script see the real file at this path."""
        with self.paused():
            self._reveal(place_of(path))

    def reuse(self, path: Path, call: int) -> bool:
        """Reveal a file if this peer saved it after the same training forward pass before its restart. Return whether it did."""
        with self.paused():
            if is_same := self._is_writer and self._journal.has_version(place_of(path), call):
                self.reveal(path)
        return is_same

    def see_deletion(self, path: Path) -> None:
        """Handle the deletion of a file that a fast-forward has withheld."""
        with self.paused():
            if self._is_protected(place := place_of(path)):
                self._hide(place)

    def confirm_saves(self) -> None:
        """Mark files as complete once the script has continued training after them, and delete those that they replace."""
        if self._newer and max(self._newer.values()) < self._progress().calls:
            with self.paused():
                self._apply_deletions()
        for place, call in [*self._saving.items()]:
            if call < self._progress().calls:
                del self._saving[place]
                with self.paused(), self._journaling():
                    self._journal.add("saved", place, call)

    def finish(self) -> None:
        """Apply the changes that were held back, because the script has completed its training."""
        with self.paused():
            self._release()
            self._apply_deletions()

    # the patched functions

    def _wrap(self, handle: Method, names: tuple[str, ...], old: Method, at: int = 0) -> Method:
        """Return a version of `old` that calls `handle`.

        Args:
            names: The names of its first arguments.
            at: The index of its path argument.
        """

        @wraps(old)
        def new(*args: Any, **options: Any) -> Any:
            has_descriptor = any(value is not None for name, value in options.items() if "dir_fd" in name)
            if getattr(self._thread, "is_paused", False) or has_descriptor or len(args) <= at or not is_path(args[at]):
                return old(*args, **options)
            with self.paused():
                return handle(old, *args, **options)

        return functions.by_position(new, *names)

    def _inspect(self, old: Method, path: Any, *args: Any, **options: Any) -> Any:
        return old(self._visible(path), *args, **options)

    def _load(self, old: Method, path: Any, *args: Any, **options: Any) -> Any:
        loaded = old(self._visible(path), *args, **options)
        name = os.fsdecode(path)
        limit = MAX_PATHS if name.endswith(CHECKPOINTS) else MAX_OTHER_INPUTS
        if not self._progress().calls and len(self._inputs) < limit and is_user_file(name):
            for each in {os.path.abspath(name), str(place_of(name)), os.path.realpath(name)}:
                read = original(Path(each))
                self._inputs.update((read, *read.parents))
        return loaded

    def _save(self, old: Method, content: Any, path: Any, *args: Any, **options: Any) -> Any:
        return old(content, self._target(path, is_save=True), *args, **options)

    def _open(self, old: Method, path: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        if options.get("opener") is not None:  # the path can be that of a folder, as in `tempfile`
            return old(path, mode, *args, **options)
        if {*mode} & {*"wx"}:
            path = self._target(path, is_save="b" in mode)
        elif not {*mode} & {*"a+"}:
            return self._load(old, path, mode, *args, **options)
        elif (visible := self._visible(path)) is not path:
            path = self._target(path, is_save=False)
            if path != visible and os.path.exists(visible):
                copy_entry(Path(visible), place_of(path))
        file = old(path, mode, *args, **options)
        if isinstance(path, str) and path.startswith(str(self._scratch)):
            self._open_files[file] = path
        return file

    def _list(self, old: Method, path: Any) -> Any:
        if not self._view or isinstance(path, bytes):
            return old(path)
        folder = original(Path(os.path.realpath(path)))
        source = path if self._view.get(folder) and os.path.isdir(path) else self._visible(path)
        found = old(source)
        if source is path and not any(folder in paths for paths in (self._earlier, self._inputs, self._written)):
            return found
        changed = {each.name: shown for each, shown in [*self._view.items()] if each.parent == folder}
        entries = {getattr(each, "name", each): each for each in found}
        for other in {shown.parent for name, shown in changed.items() if shown and name not in entries}:
            entries = {name: each for each in old(other) if (name := getattr(each, "name", each)) in changed} | entries
        listed = [each for name, each in entries.items() if changed.get(name, True)]
        if isinstance(found, list):
            return listed
        # With the path of a backup, the script could delete it.
        return Entries(
            [each if each.path == os.path.join(path, each.name) else PlacedEntry(each, path) for each in listed]
        )

    def _make_folder(self, old: Method, path: Any, *args: Any, **options: Any) -> None:
        if self._is_result(path):
            place = place_of(path)
            was_hidden = self._is_hidden(place)
            self._reveal(place)
            if not os.path.lexists(place):
                self._record(place, is_new_folder=True)
            elif was_hidden:
                return
        old(path, *args, **options)

    def _link(self, old: Method, source: Any, path: Any, *args: Any, **options: Any) -> None:
        place = place_of(path)
        if self._is_hidden(place) and not self._is_protected(place):
            place.unlink(missing_ok=True)
        old(source, self._target(path, is_save=False), *args, **options)

    def _delete(self, old: Method, path: Any, *args: Any, **options: Any) -> None:
        if self._is_result(path):
            place = place_of(path)
            if self._is_protected(place) or original(place) in self._view:
                self._hide(place)
                return
            if os.path.lexists(place):
                self._record(place)
        old(path, *args, **options)

    def _delete_folder(self, old: Method, path: Any, **options: Any) -> None:
        place = place_of(path)
        contents = tree(place)[1:] if self._view else []
        seems_empty = contents and all(map(self._is_hidden, contents))
        is_only_backup = original(place) in self._journal.backups and not os.path.lexists(place)
        if seems_empty or is_only_backup:
            self._hide(place)
            return
        if self._is_result(path) and is_folder(place) and not os.listdir(place):
            self._record(place)
        old(path, **options)

    def _move(self, old: Method, source: Any, target: Any, **options: Any) -> None:
        start, end = place_of(source), place_of(target)
        visible = place_of(self._visible(source))
        if not os.path.lexists(visible):
            old(self._visible(source), target, **options)
            return
        keeps_source = visible != start or (self._is_result(source) and self._is_protected(start))
        is_simulated = keeps_source or self._is_protected(end) or self._is_hidden(end)
        if not keeps_source and self._is_result(source):
            self._record(start)
        for name in [each.relative_to(visible) for each in tree(visible)]:
            if is_folder(visible / name):
                self._make_folder(_ensure_folder if is_simulated else id, end / name)
            elif not self._is_hidden(start / name):
                new = place_of(self._target(end / name, is_save=functions.is_binary(self._visible(start / name))))
                if keeps_source:
                    copy_entry(place_of(self._visible(start / name)), new)
                elif is_simulated and new != end / name:
                    _move_file(start / name, new)
                elif is_simulated:
                    old(start / name, new)
        if keeps_source:
            self._hide(start)
        elif not is_simulated:
            old(source, target, **options)
        elif is_folder(start):
            _remove(start)

    # the view

    def _visible(self, path: Any) -> Any:
        """Return the path at which the script finds a file."""
        if not self._view or os.path.basename(os.path.abspath(os.fsdecode(path))) not in self._names:
            return path
        key = original(place_of(path))
        shown = self._view.get(key, key)
        return path if shown is key else str(shown or self._scratch / "hidden" / key.name)

    def _target(self, path: Any, *, is_save: bool) -> Any:
        """Return the path at which the script writes a file. Set `is_save` if the file may be a checkpoint."""
        if not self._is_result(path):
            return path
        place = place_of(path)
        self._reveal(place)
        if self._is_protected(place):
            stand_in = self._view[original(place)] = self._stand_ins[place] = in_mirror(self._scratch, original(place))
            self._names.add(place.name)
            stand_in.parent.mkdir(parents=True, exist_ok=True)
            if stand_in.is_symlink():
                unlink(stand_in)
            return str(stand_in)
        if is_save and self._progress().calls and not self._is_behind() and os.getpid() == self._pid:
            if self._deleted and len(self._newer) < MAX_PATHS:
                self._newer[place] = self._progress().calls
            self._release()
        self._record(place, is_save=is_save)
        return path

    def _is_behind(self) -> bool:
        progress = self._progress()
        has_passed_alone = not progress.is_member and progress.steps > self._last_step
        return not progress.is_up_to_date or (progress.calls <= self._last_save and not has_passed_alone)

    def _is_hidden(self, place: Path) -> bool:
        return self._view.get(original(place), place) is None

    def _is_protected(self, place: Path) -> bool:
        """Return whether a path may belong to a checkpoint that is newer than any which the script can write now."""
        if os.getpid() != self._pid or not (self._is_writer or is_private(place)):
            return False
        key = original(place)
        is_known = (key in self._earlier or key in self._inputs) and key not in self._recreated
        is_newer = (is_known and self._is_behind()) or (key in self._written and not self._progress().is_up_to_date)
        return is_newer and os.path.lexists(place)

    def _hide(self, place: Path) -> None:
        if self._is_behind():
            self._newer.clear()
        for each in tree(place):
            self._view[original(each)] = None
            self._names.add(each.name)
            if stand_in := self._stand_ins.pop(each, None):
                stand_in.unlink(missing_ok=True)
            if self._is_writer or is_private(place):
                self._deleted[each] = modification_time(each)

    def _reveal(self, place: Path) -> None:
        self._stand_ins.pop(place, None)
        self._view.pop(original(place), None)
        for each in (place, *place.parents):
            self._deleted.pop(each, None)
        for folder in filter(self._is_hidden, place.parents):
            del self._view[original(folder)]

    def _release(self) -> None:
        """End the rewind: move the stand-ins to their places, and show the real files."""
        while self._stand_ins:
            place, stand_in = self._stand_ins.popitem()
            self._record(place)
            with suppress(FileNotFoundError):
                _move_file(stand_in, place)
                for file, path in [*self._open_files.items()]:
                    with suppress(OSError, ValueError):  # the script has closed it
                        if path == str(stand_in) and not os.path.samestat(os.fstat(file.fileno()), place.stat()):
                            reopen(file, place)
        hidden = self._journal.incomplete | {*map(original, self._deleted)}
        self._view = {path: None for path, shown in [*self._view.items()] if shown is None and path in hidden}

    def _apply_deletions(self) -> None:
        """Perform the deferred deletions, if the script has saved a checkpoint since it requested them."""
        newer, self._newer = self._newer, {}
        if _largest_binary(newer) < MIN_SIZE_RATIO * _largest_binary(self._deleted):
            return
        deleted, self._deleted = self._deleted, {}
        for place, modified_at in sorted(deleted.items(), reverse=True):
            with suppress(OSError):
                if is_folder(place):
                    place.rmdir()
                elif modification_time(place) == modified_at:  # else native code has written a new file
                    self._record(place)
                    unlink(place)

    # the journal

    def _record(self, place: Path, *, is_save: bool = False, is_new_folder: bool = False) -> None:
        """Record a file system change in the journal, before it happens."""
        journal, progress = self._journal, self._progress()
        is_new = not os.path.lexists(place)
        place = original(place)
        if is_new and place in self._earlier:
            self._recreated.add(place)
        if is_new:
            self._written.pop(place, None)
        if not ((self._is_writer or journal.is_standby) and progress.is_member and os.getpid() == self._pid):
            return
        with self._journaling():
            if place in self._inputs and not is_new and place not in self._prepared:
                journal.back_up(place)
            if not progress.calls:  # such as downloaded data, which stay visible unless the training changes them
                if is_new and len(self._prepared) < MAX_PATHS:
                    self._prepared.add(place)
                return
            created = self._prepared & {place, *place.parents} | ({place} if is_new else set())
            for each in created:
                if each not in journal.created and each not in journal.backups and len(journal.created) < MAX_PATHS:
                    journal.add("created", each)
            if is_new_folder and not progress.is_up_to_date and self._is_writer:
                journal.add("incomplete", place)
            if is_save and progress.is_up_to_date and (place in journal.saved or len(journal.saved) < MAX_PATHS):
                journal.add("saving", place, progress.calls, progress.steps)
                if self._is_writer:
                    self._saving[place] = progress.calls
            if progress.is_up_to_date:
                for each in (place, *place.parents):
                    self._written[each] = None
                    self._written.move_to_end(each)
                while len(self._written) > MAX_PATHS:
                    self._written.popitem(last=False)

    @contextmanager
    def _journaling(self) -> Iterator[None]:
        """Turn an error of the journal inside a `with` block into a warning."""
        try:
            yield
        except OSError as error:
            if self._is_writer and not self._has_warned:  # a standby can outlast the journal
                print_notice(
                    f"warning: can't write into {self._journal.folder.parent}: {error.strerror}. "
                    "If the script resumes from its own checkpoint, this peer can't rejoin after a restart"
                )
            self._has_warned = True


def _in_current_folder(list_folder: Method) -> Method:
    return wraps(list_folder)(lambda path=".": list_folder(path))


def _largest_binary(paths: Iterable[Path]) -> int:
    """Return the size of the largest binary file among these paths, or 0."""
    largest = 0
    for path in [*paths]:
        with suppress(OSError):
            if (size := path.lstat().st_size) > largest and functions.is_binary(path):
                largest = size
    return largest


def _ensure_folder(path: Path) -> None:
    path.mkdir(exist_ok=True)


def _move_file(source: Path, target: Path) -> None:
    try:
        replace(source, target)
    except OSError:  # they are on different file systems
        if source.is_symlink():
            target.unlink(missing_ok=True)
            target.symlink_to(source.readlink())
        else:
            copy_entry(source, target)
        unlink(source)


def _remove(path: Path) -> None:
    for each in reversed(tree(path)):
        if is_folder(each):
            each.rmdir()
        else:
            unlink(each)
