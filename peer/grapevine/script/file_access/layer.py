"""The file layer of a script, for all engines. It follows the script's progress, and chooses the policy for each file operation.

| state of the process | policy |
|---|---|
| it replays steps, after a restart or because it is behind | replay.py |
| it has caught up | withheld.py |
| it does not write the results | redirection.py, below the other two |
"""

from __future__ import annotations

import io
import os
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple
from weakref import WeakSet
from zlib import crc32

from grapevine.script.daemon_connection import ClusterError
from grapevine.script.file_access import disk, overlay
from grapevine.script.file_access.conflicts import Conflicts
from grapevine.script.file_access.functions import translated
from grapevine.script.file_access.history import MAX_EARLY_PATHS, History
from grapevine.script.file_access.paths import CHECKPOINTS, MODELS, Results, absolute_path, is_hidden, is_path, place_of
from grapevine.script.file_access.policy import REPLACING, Call, Delete, FilePolicy, Read, Write, paused
from grapevine.script.file_access.publishing import Publication
from grapevine.script.file_access.redirection import Redirection
from grapevine.script.file_access.replay import Replay
from grapevine.script.file_access.reports import place_of_model, report_unsaved
from grapevine.script.file_access.runs import Run
from grapevine.script.file_access.scratch import Scratch
from grapevine.script.file_access.withheld import Withheld
from grapevine.system.exit_codes import ExitCode
from grapevine.system.mirror import OUTSIDE, original
from grapevine.system.own_process import print_notice


class ScriptPosition(NamedTuple):
    """How far a script is. Both counts include replayed steps, and are the same at the same point after a restart.

    Attributes:
        steps: The number of optimizer steps.
        calls: The number of training forward passes, or else of steps.
        is_replaying: Whether the script's weights are not those of this step.
        has_joined: Whether the engine has found out where the run is.
    """

    steps: int = 0
    calls: int = 0
    is_replaying: bool = False
    has_joined: bool = True


class Workplace(NamedTuple):
    """How `grapevine run` has started a script. The defaults are those of `grapevine.join`.

    Attributes:
        words: The script and its arguments.
        temporary: The command's temporary folder.
        private: The folder of the launcher's private copy, if this process does not write the results.
        started_at: When the workers were started, if several run in this folder.
        is_child: Whether a script has started this one, and has lent it its connection.
    """

    words: Sequence[str] = ()
    temporary: Path | None = None
    private: Path | None = None
    started_at: float = 0.0
    local_rank: int = 0
    is_child: bool = False


class FileLayer(FilePolicy):
    """Keeps replays and additional processes from changing the user's files.

    Args:
        checkpoints: The folder of `--checkpoint`.

    Attributes:
        position: Returns how far the script is.
        before_save: Called before the script writes a binary file.
        on_stale_read: Called with the name of a file with stale weights that the script reads.
        has_own_results: Whether no other peer can have this script's files, so that none are withheld.
    """

    def __init__(self, workplace: Workplace | None = None, checkpoints: str | None = None) -> None:
        self.position: Callable[[], ScriptPosition] = ScriptPosition
        self.before_save: Callable[[], object] = lambda: None
        self.on_stale_read: Callable[[str], object] = lambda name: None
        self.has_own_results = False
        self._workplace = workplace = workplace or Workplace()
        self._now = ScriptPosition()
        self._history = history = History(Results(checkpoints), workplace.words, lambda: self._now.calls)
        self._redirection = workplace.private and Redirection(workplace.private / OUTSIDE, workplace.started_at)
        self._withheld = Withheld(
            self._redirection or FilePolicy(), lambda place: history.before_change(original(place), exists=True)
        )
        self._conflicts = None if workplace.private else Conflicts(history, self._withheld)
        self._scratch = Scratch(workplace.temporary)
        self._replay: Replay | None = None
        self._run: Run | None = None
        self._open_files = WeakSet[IO[Any]]()
        self._buffers: set[tuple[int, int]] = set()  # the size and the checksum of stale weights in memory
        self._suspects: set[Path] = set()  # the files into which the script may have copied such a buffer
        self._incomplete: set[Path] = set()
        self._left_over: set[Path] = set()  # what the interrupted run has created, but the script has not seen
        self._models: dict[Path, None] = {}
        self._unsaved: list[str] | None = None  # set at the end
        self._pid, self._thread, self._lock = os.getpid(), threading.get_ident(), threading.RLock()

    @contextmanager
    def active(self) -> Iterator[None]:
        """Patch the file functions inside a `with` block."""
        try:
            with translated(self):
                yield
        finally:
            if os.getpid() == self._pid:
                self._leave_replay()
                if self._history.journal:
                    self._history.journal.close()

    # for the cluster

    def begin(self, run: Run) -> None:
        """Open the run's journal before the script's first line. After a restart, enter a replay. Raises ClusterError."""
        history, workplace, self._run = self._history, self._workplace, run
        history.is_recording = not workplace.local_rank
        with self._changing():
            if workplace.is_child or run.is_resumed is not False:
                history.journal = run.find_journal(history, workplace.words, is_standby=bool(workplace.private))
            if workplace.is_child:
                with suppress(FileNotFoundError):
                    self._replay = Replay.from_json(self._loan.read_text(), history)
            elif history.last_step or run.has_checkpoint:
                if not workplace.private:
                    self._scratch.take_over(repr((run.journals, workplace.words)))
                rewinds = bool(history.last_step and run.is_resumed)
                self._enter_replay(rewinds=rewinds)
                if rewinds and not workplace.private:
                    print_notice(
                        "the script starts with its files as they were when this run began; "
                        "its newer files stay untouched until it has caught up"
                    )
            else:
                self._begin_run()

    def _begin_run(self) -> None:
        history, history.journal = self._history, None
        if self._run is not None and not self._workplace.private:
            history.journal = self._run.new_journal(history, self._workplace.words)

    def words(self) -> list[str]:
        """Return the script and its arguments. In a replay, the absolute paths of possible outputs may lead into the overlay."""
        words, replay = [*self._workplace.words], self._replay
        if replay is None or replay.has_real_paths or not overlay.CAN_LINK:
            return words
        with paused():
            inputs = self._history.inputs_among(words[1:])  # the script may store their paths, as for a base model
            return [word if word in inputs else replay.argument(word) for word in words]

    def lend(self) -> None:
        """Let a child process that borrows the connection continue the replay."""
        with paused():
            if self._replay is not None:
                self._loan.write_text(self._replay.to_json())

    @property
    def _loan(self) -> Path:
        return Path(self._workplace.temporary or "", f"replay-{self._workplace.local_rank}")

    def begin_training(self) -> None:
        history, self._thread = self._history, threading.get_ident()
        with paused():
            if self._redirection:
                self._redirection.begin()
                if self._run and history.is_recording and not history.last_step:  # the writer has created it by now
                    history.journal = self._run.find_journal(history, self._workplace.words, is_standby=True)
                    if history.journal:
                        history.journal.last_step = 0
            history.begin_training()

    def describe(self) -> dict[str, Any]:
        """Return what `expect` needs, for a checkpoint."""
        with paused(), self._for_change():  # so the journal is never behind a checkpoint
            return self._history.describe({*map(original, self._withheld.files())})

    def expect(self, described: Mapping[str, Any]) -> None:
        """Learn about the files of the run that this script continues."""
        with paused():
            self._history.expect(described)

    def unsaved(self) -> list[str]:
        """Return the user's paths of the withheld files."""
        with paused():
            return [str(original(each)) for each in self._withheld.files()] if self._unsaved is None else self._unsaved

    def place_of_model(self) -> Path | None:
        with paused():
            return place_of_model([*self._models], self._history.results.home)

    def update(self) -> None:
        """Follow the script's progress. Call this after each step, and when a replay begins. Raises ClusterError."""
        if self._unsaved is not None or os.getpid() != self._pid or (now := self.position()) == self._now:
            return
        before, self._now = self._now, now
        if (now.steps, now.is_replaying) == (before.steps, before.is_replaying):
            return
        with self._changing():
            if self._replay is None:
                self._withheld.prune()
                self._history.reach(now.steps - now.is_replaying, is_writer=not self._redirection)
                if now.is_replaying and not self._workplace.local_rank:
                    self._enter_replay(rewinds=False)
            else:
                self._follow(self._replay, before, now)

    def finish(self, *, has_succeeded: bool) -> None:
        """Publish a replay that has got far enough, and name the files that are missing. Raises ClusterError."""
        if self._unsaved is not None:
            return
        history, now = self._history, self._now
        with self._changing():
            replay = self._policy() is self._replay and self._replay
            if replay and not (self._workplace.is_child and not history.has_trained):
                is_ahead = history.has_trained and now.steps >= history.last_step + now.is_replaying
                is_premature = now.is_replaying and self._run is not None and self._run.has_checkpoint
                if has_succeeded or (is_ahead and not is_premature):
                    if now.is_replaying or now.steps < history.last_step:
                        self._catch_up(replay, was_stale=now.is_replaying)
                    self._publish(replay)
            self._leave_replay()
            if has_succeeded:
                self._withheld.prune()
            unsaved = [*self._withheld.files(), *self._delete_copied_buffers()]
            for folder in sorted(self._incomplete, reverse=True):
                with suppress(OSError):
                    folder.rmdir()
            self._scratch.collect()
            if self._conflicts:
                self._conflicts.restore()
            self._unsaved = [str(original(each)) for each in unsaved]
            if not self._workplace.local_rank:
                report_unsaved({history.name(original(each)): os.path.lexists(each) for each in unsaved})

    # replays

    @contextmanager
    def _changing(self) -> Iterator[None]:
        try:
            with paused(), self._lock:
                yield
        except OSError as error:
            self._unsaved = []
            raise ClusterError(f"can't keep the files of replayed steps apart: {error}", ExitCode.INCOMPLETE) from error

    def _enter_replay(self, *, rewinds: bool) -> None:
        self._flushed()
        replay = Replay(self._scratch.new_root(), self._history, is_later=self._scratch.has_retired)
        replay.prepare(self._withheld.shadows(), rewinds=rewinds)
        replay.enter(os.chdir if replay.has_real_paths else _change_folder, Path.cwd())
        self._replay = replay

    def _leave_replay(self) -> None:
        replay, self._replay = self._replay, None
        if replay is not None:
            with paused(), suppress(OSError):
                _change_folder(replay.working_folder())

    def _follow(self, replay: Replay, before: ScriptPosition, now: ScriptPosition) -> None:
        history, run = self._history, self._run
        if run and run.is_resumed is None and (now.is_replaying or (now.steps and now.has_joined)):
            self._run = run._replace(is_resumed=now.is_replaying)
            if not now.is_replaying:
                self._begin_run()
                history.begin_training()
        if now.is_replaying and not before.is_replaying:
            replay.begin_stale()
        if before.is_replaying and not now.is_replaying:
            self._catch_up(replay, was_stale=True)
        if before.steps < history.last_step <= now.steps and not (self._run and self._run.is_resumed is None):
            if now.is_replaying:
                replay.adopt(self._flushed(), is_covered=True)
            elif not replay.has_adopted:
                self._catch_up(replay, was_stale=False)
            self._flushed()
            replay.reach_last_step()
        if not now.is_replaying and now.has_joined and now.steps > history.last_step:
            self._publish(replay)

    def _catch_up(self, replay: Replay, *, was_stale: bool) -> None:
        history, open_files = self._history, self._flushed()
        is_covered = self._now.steps <= history.last_step or not history.is_exact
        if was_stale and (is_covered or not self.has_own_results):
            replay.end_stale(open_files)
        if not replay.is_later:
            replay.adopt(open_files, is_covered=is_covered)
        if self.has_own_results and not history.last_step:
            replay.stale.clear()

    def _publish(self, replay: Replay) -> None:
        history = self._history
        if history.journal is None and self._run is not None and not self._redirection:
            history.journal = self._run.empty_journal(history, self._workplace.words)
        publication = Publication(replay, self._withheld, self._conflicts, self._flushed())
        publication.run()
        for path, label in [*history.logs.labels.items()]:
            history.see_log(path, label, is_published=True)
        history.reach(self._now.steps, is_writer=False)
        self._incomplete |= publication.incomplete
        self._left_over |= replay.hidden
        self._leave_replay()
        self._scratch.retire(replay)

    def _flushed(self) -> disk.OpenFiles:
        """Flush the script's file objects, and return all open files."""
        descriptors = []
        for file in [*self._open_files]:
            with suppress(OSError, ValueError, RuntimeError):  # it is closed, or in use
                file.flush()
                descriptors.append(file.fileno())
        return disk.OpenFiles(descriptors)

    def _delete_copied_buffers(self) -> Iterator[Path]:
        sizes = {size for size, _ in self._buffers}
        for path in self._suspects:
            if disk.size_of(path) in sizes and _mark(path.read_bytes()) in self._buffers:
                self._withheld.inner.delete(os.unlink, path, "file")
                yield path

    # `FilePolicy`

    def _policy(self) -> FilePolicy:
        if (replay := self._replay) is not None and replay.is_dissolved:  # by a parent or child process
            self._leave_replay()
        return self._replay or self._withheld

    @contextmanager
    def _for_change(self) -> Iterator[FilePolicy]:
        """Yield the current policy, and keep it from changing inside a `with` block."""
        if os.getpid() != self._pid:
            yield self._policy()
            return
        if threading.get_ident() == self._thread:
            self.update()
        with self._lock:
            yield self._policy()

    def _record(self, place: Path, how: Write | None) -> None:
        """Record a change before it happens, and keep a foreign file that it would destroy."""
        if self._replay is not None or place not in self._history.results or os.getpid() != self._pid:
            return
        if how and self._conflicts and self._history.is_foreign(place):
            may_truncate = how == "descriptor" and disk.size_of(place)
            if how in REPLACING or may_truncate or place in self._withheld.shadows(place):
                self._conflicts.set_aside(place)
        if self._buffers and how == "binary":
            self._suspects.add(place)
        self._history.before_change(original(place), how, exists=os.path.lexists(place))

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
                if (replay := self._replay) is not None and each in results:
                    replay.reveal(each)

    def _label_new_log(self, policy: FilePolicy, place: Path) -> None:
        history = self._history
        if self._redirection or os.getpid() != self._pid or len(history.logs.labels) >= MAX_EARLY_PATHS:
            return
        if place not in history.logs.labels and not os.path.lexists(policy.read(place, "link")):
            label = history.logs.new_label(history.name(place), self._now.calls)
            history.see_log(place, label, is_published=self._replay is None)

    def _see_model(self, place: Path) -> None:
        self._models.pop(place, None)
        self._models[place] = None

    def read(self, path: Any, how: Read) -> Any:
        if not self._redirection and self._history.results.is_cached(path):
            return path
        policy, history = self._policy(), self._history
        found = policy.read(path, how)
        if how != "content":
            return found
        if self._run is not None and history.wants_read(os.fsdecode(path)):
            for follows in (False, True):
                history.see_read(original(policy.place(path, follows=follows)))
        if found is not path and not self._now.is_replaying and os.getpid() == self._pid:
            stored, replay = Path(found), self._replay
            is_stale = disk.version_of(stored) in replay.stale if replay else self._scratch.has(stored)
            if is_stale and disk.is_binary(stored) and not self._workplace.local_rank:
                self.on_stale_read(history.name(original(policy.place(path))))
        return found

    def find_missing(self, path: Any, how: Read) -> Any:
        if self._history.results.is_cached(path):
            return None
        found, replay = self._policy().find_missing(path, how), self._replay
        if found is None and replay is not None and replay.may_appear(place := replay.place(path)):
            return self._withheld.inner.find_missing(place, how)
        return found

    def write(self, path: Any, how: Write) -> Any:
        self._claim(absolute_path(path), how)
        if how != "model" and not self._history.results.is_near(absolute_path(path)):
            return self._policy().write(path, how)
        if how in ("model", "binary") and threading.get_ident() == self._thread and os.getpid() == self._pid:
            self.before_save()
        with self._for_change() as policy:
            if how != "metadata":
                place = policy.place(path, follows=not self._redirection)
                if how == "model":
                    self._see_model(place)
                if how in REPLACING and self._history.has_trained and place in self._history.results:
                    self._history.labels.see_write(original(place), is_text=how == "text")
                if how == "append" or (how == "text" and not self._history.has_trained):
                    self._label_new_log(policy, place)
                self._record(place, how)
            return policy.write(path, how)

    def opened(self, file: IO[Any], path: Any, how: Write) -> None:
        if self._history.results.is_near(absolute_path(path)):
            with self._for_change() as policy:
                self._open_files.add(file)
                policy.opened(file, path, how)

    def created_exclusively(self, path: Any) -> None:
        self._withheld.inner.created_exclusively(path)

    def save_to_stream(self, call: Call, stream: Any) -> Any:
        if threading.get_ident() == self._thread and os.getpid() == self._pid:
            self.before_save()
        name: Any = getattr(stream, "name", None)
        with self._for_change() as policy:
            replay = self._replay if self._now.is_replaying else None
            if is_path(name):
                self._see_model(policy.place(name))
                if replay is not None:
                    replay.capture(stream, name)
        done = call(stream)
        if replay is not None and isinstance(stream, io.BytesIO) and not self.has_own_results:
            self._buffers.add(_mark(stream.getvalue()))
        return done

    def load_from_stream(self, call: Call, stream: Any) -> Any:
        if self._buffers and isinstance(stream, io.BytesIO) and _mark(stream.getvalue()) in self._buffers:
            self.on_stale_read("a buffer")
        return call(stream)

    def move(self, call: Call, source: Any, target: Any) -> None:
        history = self._history
        with self._for_change() as policy:
            if absolute_path(source) in self._models or os.fsdecode(target).endswith(".ckpt"):
                self._claim(absolute_path(target), "model")
            start, end = policy.place(source), policy.place(target)
            if self._replay is None and self._conflicts and end in self._withheld.shadows(end):
                self._conflicts.move_folder(end)
            if end.name.endswith(CHECKPOINTS):  # Lightning first writes a temporary file
                self._see_model(end)
            stored = Path(os.fsdecode(policy.read(source, "link")))
            if os.path.lexists(stored) and (start in history.results or end in history.results):
                self._record(start, "binary" if history.is_foreign(start) else None)
                for each in disk.tree(stored):
                    name, is_folder = each.relative_to(stored), disk.is_folder(each)
                    self._record(end / name, None if is_folder else "binary")
                    if history.has_trained and not is_folder and end in history.results:
                        history.labels.see_move(original(start / name), original(end / name))
            policy.move(call, source, target)
            if label := history.logs.labels.get(start):
                history.see_log(end, label, is_published=self._replay is None)

    def delete(self, call: Call, path: Any, how: Delete) -> None:
        with self._for_change() as policy:
            if self._replay is None and os.path.lexists(place := policy.place(path)) and place in self._history.results:
                if self._conflicts and self._history.last_step and how != "folder":
                    foreign = {*filter(self._history.is_foreign, disk.tree(place))} - {*self._withheld.shadows(place)}
                    for each in foreign:
                        self._conflicts.spare(each)
                    if place in foreign:
                        return
                self._record(place, None)
            policy.delete(call, path, how)

    def link(self, call: Call, source: Any, path: Any) -> None:
        with self._for_change() as policy:
            self._record(policy.place(path), "binary")
            policy.link(call, self._scratch.without_roots(source) if self._replay is None else source, path)

    def make_folder(self, call: Call, path: Any) -> None:
        with self._for_change() as policy:
            if not os.path.lexists(place := policy.place(path)):
                self._record(place, None)
            try:
                policy.make_folder(call, path)
            except FileExistsError:
                since, found = self._workplace.started_at, disk.status_of(place)
                is_of_other_worker = since and found and found.st_ctime >= since
                if not is_of_other_worker and self._left_over.isdisjoint((place, *place.parents)):
                    raise

    def enter(self, call: Call, path: Any) -> None:
        self._policy().enter(call, path)

    def name_folder(self, path: str) -> str:
        replay = self._replay
        return str(replay.outside(Path(path))) if replay is not None and replay.has_real_paths else path

    def entries(self, path: Any) -> dict[str, Path] | None:
        return self._policy().entries(path)


def _change_folder(path: Path) -> None:
    os.chdir(path)
    if "PWD" in os.environ:
        os.environ["PWD"] = str(path)


def _mark(data: bytes) -> tuple[int, int]:
    return len(data), crc32(data)
