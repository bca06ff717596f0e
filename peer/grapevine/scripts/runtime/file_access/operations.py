"""Records each file operation of a script, and passes it to the current policy."""

import io
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, Any
from weakref import WeakSet
from zlib import crc32

from grapevine.scripts.runtime.file_access import disk
from grapevine.scripts.runtime.file_access.conflicts import Conflicts
from grapevine.scripts.runtime.file_access.history import MAX_EARLY_PATHS, History
from grapevine.scripts.runtime.file_access.paths import CHECKPOINTS, MODELS, absolute_path, is_hidden, is_path, place_of
from grapevine.scripts.runtime.file_access.policy import REPLACING, Call, Delete, FilePolicy, Read, Write
from grapevine.scripts.runtime.file_access.scratch import Scratch
from grapevine.scripts.runtime.file_access.stage import Stage, Workplace
from grapevine.scripts.runtime.file_access.withheld import Withheld
from grapevine.scripts.system.mirror import original


class Operations(FilePolicy):
    """Receives the calls of the patched functions."""

    def __init__(
        self,
        stage: Stage,
        workplace: Workplace,
        history: History,
        withheld: Withheld,
        conflicts: Conflicts | None,
        scratch: Scratch,
    ) -> None:
        self._stage, self._workplace, self._history = stage, workplace, history
        self._withheld, self._conflicts, self._scratch = withheld, conflicts, scratch
        self._pid = os.getpid()
        self._open_files = WeakSet[IO[Any]]()
        self._buffers: set[tuple[int, int]] = set()  # the size and the checksum of stale weights in memory
        self._suspects: set[Path] = set()  # the files into which the script may have copied such a buffer
        self.left_over: set[Path] = set()  # what the interrupted run has created, but the script has not seen
        self.models: dict[Path, None] = {}

    def flushed(self) -> disk.OpenFiles:
        """Flush the script's file objects, and return all open files."""
        descriptors = []
        for file in [*self._open_files]:
            with suppress(OSError, ValueError, RuntimeError):  # it is closed, or in use
                file.flush()
                descriptors.append(file.fileno())
        return disk.OpenFiles(descriptors)

    def confirm_buffer(self, data: bytes) -> None:
        self._buffers.discard(_mark(data))

    def delete_copied_buffers(self) -> Iterator[Path]:
        """Delete and yield the files into which the script has copied stale weights from memory."""
        sizes = {size for size, _ in self._buffers}
        for path in self._suspects:
            if disk.size_of(path) in sizes and _mark(path.read_bytes()) in self._buffers:
                self._withheld.inner.delete(os.unlink, path, "file")
                yield path

    def _record(self, place: Path, how: Write | None) -> None:
        """Record a change before it happens, and keep a foreign file that it would destroy."""
        if self._stage.replay is not None or place not in self._history.results or os.getpid() != self._pid:
            return
        if how and self._conflicts and self._history.is_foreign(place):
            may_truncate = how == "descriptor" and disk.size_of(place)
            if how in REPLACING or may_truncate or place in self._withheld.shadows(place):
                self._conflicts.set_aside(place)
        if self._buffers and how == "binary":
            self._suspects.add(place)
        self._history.before_change(original(place), how, exists=os.path.lexists(place))

    def keep_version(self, policy: FilePolicy, path: Any, place: Path) -> None:
        """Keep a valid binary file that the training has read, before the script replaces, moves or deletes it."""
        history, replay = self._history, self._stage.replay
        if not history.has_trained or self._workplace.private or os.getpid() != self._pid:
            return
        history.versions.see_change(place)
        if not history.versions.is_read(place) or place not in history.results or self._stage.now.is_replaying:
            return
        stored = Path(os.fsdecode(policy.read(path, "content")))
        is_stale = disk.version_of(stored) in replay.stale if replay else self._scratch.has(stored)
        if not is_stale and stored.is_file() and disk.is_binary(stored):
            history.keep_version(original(place), stored.resolve())

    def _claim(self, path: Path, how: Write) -> None:
        """Treat a model as a result wherever the training saves it, and any other output in a hidden folder that is not a cache."""
        results, is_saved = self._history.results, how in REPLACING and self._history.has_trained
        if not (is_saved or how == "append") or path in results:
            return
        is_cache = any(is_hidden(name) and "cache" in name for name in path.parts)
        is_output = not is_cache and results.is_near(path) and (how == "append" or path.parent not in results)
        if is_output or (is_saved and (how == "model" or path.name.endswith(MODELS))):
            for each in (path, place_of(path)):
                results.claim(each)
                if (replay := self._stage.replay) is not None and each in results:
                    replay.reveal(each)

    def _label_new_log(self, policy: FilePolicy, place: Path) -> None:
        history = self._history
        if self._workplace.private or os.getpid() != self._pid or len(history.logs.labels) >= MAX_EARLY_PATHS:
            return
        if place not in history.logs.labels and not os.path.lexists(policy.read(place, "link")):
            label = history.logs.new_label(history.name(place), self._stage.now.calls)
            history.see_log(place, label, is_published=self._stage.replay is None)

    def _see_model(self, place: Path) -> None:
        self.models.pop(place, None)
        self.models[place] = None

    # `FilePolicy`

    def read(self, path: Any, how: Read) -> Any:
        if not self._workplace.private and self._history.results.is_cached(path):
            return path
        policy, history = self._stage.policy(), self._history
        found = policy.read(path, how)
        if how != "content":
            return found
        if history.has_trained:
            history.versions.see_read(os.fsdecode(path))
        if self._stage.run is not None and history.wants_read(os.fsdecode(path)):
            for follows in (False, True):
                history.see_read(original(policy.place(path, follows=follows)))
        if found is not path and not self._stage.now.is_replaying and os.getpid() == self._pid:
            stored, replay = Path(found), self._stage.replay
            is_stale = disk.version_of(stored) in replay.stale if replay else self._scratch.has(stored)
            if is_stale and disk.is_binary(stored) and not self._workplace.local_rank:
                self._stage.on_stale_read(history.name(original(policy.place(path))))
        return found

    def find_missing(self, path: Any, how: Read) -> Any:
        if self._history.results.is_cached(path):
            return None
        found, replay = self._stage.policy().find_missing(path, how), self._stage.replay
        if found is None and replay is not None and replay.may_appear(place := replay.place(path)):
            return self._withheld.inner.find_missing(place, how)
        return found

    def write(self, path: Any, how: Write) -> Any:
        self._claim(absolute_path(path), how)
        if how != "model" and not self._history.results.is_near(absolute_path(path)):
            return self._stage.policy().write(path, how)
        if how in ("model", "binary") and self._stage.is_training_thread():
            self._stage.before_save()
        with self._stage.for_change() as policy:
            if how != "metadata":
                place = policy.place(path, follows=not self._workplace.private)
                if how == "model":
                    self._see_model(place)
                if how in REPLACING and self._history.has_trained and place in self._history.results:
                    self.keep_version(policy, path, place)
                    self._history.labels.see_write(original(place), is_text=how == "text")
                if how == "append" or (how == "text" and not self._history.has_trained):
                    self._label_new_log(policy, place)
                self._record(place, how)
            return policy.write(path, how)

    def opened(self, file: IO[Any], path: Any, how: Write) -> None:
        if self._history.results.is_near(absolute_path(path)):
            with self._stage.for_change() as policy:
                self._open_files.add(file)
                policy.opened(file, path, how)

    def created_exclusively(self, path: Any) -> None:
        self._withheld.inner.created_exclusively(path)

    def save_to_stream(self, call: Call, stream: Any) -> Any:
        if self._stage.is_training_thread():
            self._stage.before_save()
        name: Any = getattr(stream, "name", None)
        with self._stage.for_change() as policy:
            replay = self._stage.replay if self._stage.now.is_replaying else None
            if is_path(name):
                self._see_model(policy.place(name))
                if replay is not None:
                    replay.capture(stream, name)
        done = call(stream)
        if replay is not None and isinstance(stream, io.BytesIO) and not self._stage.has_own_results:
            self._buffers.add(_mark(stream.getvalue()))
        return done

    def load_from_stream(self, call: Call, stream: Any) -> Any:
        if self._buffers and isinstance(stream, io.BytesIO) and _mark(stream.getvalue()) in self._buffers:
            self._stage.on_stale_read("a buffer")
        return call(stream)

    def move(self, call: Call, source: Any, target: Any) -> None:
        history = self._history
        with self._stage.for_change() as policy:
            if absolute_path(source) in self.models or os.fsdecode(target).endswith(".ckpt"):
                self._claim(absolute_path(target), "model")
            start, end = policy.place(source), policy.place(target)
            if self._stage.replay is None and self._conflicts and end in self._withheld.shadows(end):
                self._conflicts.move_folder(end)
            if end.name.endswith(CHECKPOINTS):  # Lightning first writes a temporary file
                self._see_model(end)
            stored = Path(os.fsdecode(policy.read(source, "link")))
            if os.path.lexists(stored) and (start in history.results or end in history.results):
                self.keep_version(policy, source, start)
                self.keep_version(policy, target, end)
                self._record(start, "binary" if history.is_foreign(start) else None)
                for each in disk.tree(stored):
                    name, is_folder = each.relative_to(stored), disk.is_folder(each)
                    self._record(end / name, None if is_folder else "binary")
                    if history.has_trained and not is_folder and end in history.results:
                        history.labels.see_move(original(start / name), original(end / name))
            policy.move(call, source, target)
            if label := history.logs.labels.get(start):
                history.see_log(end, label, is_published=self._stage.replay is None)

    def delete(self, call: Call, path: Any, how: Delete) -> None:
        with self._stage.for_change() as policy:
            if how == "file":
                self.keep_version(policy, path, policy.place(path))
            if (
                self._stage.replay is None
                and os.path.lexists(place := policy.place(path))
                and place in self._history.results
            ):
                if self._conflicts and self._history.last_step and how != "folder":
                    foreign = {*filter(self._history.is_foreign, disk.tree(place))} - {*self._withheld.shadows(place)}
                    for each in foreign:
                        self._conflicts.spare(each)
                    if place in foreign:
                        return
                self._record(place, None)
            policy.delete(call, path, how)

    def link(self, call: Call, source: Any, path: Any) -> None:
        with self._stage.for_change() as policy:
            self._record(policy.place(path), "binary")
            policy.link(call, self._scratch.without_roots(source) if self._stage.replay is None else source, path)

    def make_folder(self, call: Call, path: Any) -> None:
        with self._stage.for_change() as policy:
            if not os.path.lexists(place := policy.place(path)):
                self._record(place, None)
            self._history.see_folder(original(place))
            try:
                policy.make_folder(call, path)
            except FileExistsError:
                since, found = self._workplace.started_at, disk.status_of(place)
                is_of_other_worker = since and found and found.st_ctime >= since
                if not is_of_other_worker and self.left_over.isdisjoint((place, *place.parents)):
                    raise

    def enter(self, call: Call, path: Any) -> None:
        self._stage.policy().enter(call, path)

    def name_folder(self, path: str) -> str:
        replay = self._stage.replay
        return str(replay.outside(Path(path))) if replay is not None and replay.has_real_paths else path

    def entries(self, path: Any) -> dict[str, Path] | None:
        return self._stage.policy().entries(path)


def _mark(data: bytes) -> tuple[int, int]:
    return len(data), crc32(data)
