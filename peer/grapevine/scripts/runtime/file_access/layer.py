"""The file layer of a script, for all engines. It follows the script's progress, and chooses the policy for operations.py.

| state of the process | policy |
|---|---|
| it replays steps, after a restart or because it is behind | replay.py |
| it has caught up | withheld.py |
| it does not write the results | redirection.py, below the other two |
"""

import os
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from grapevine.scripts.channel.reloading import ALL_LOADERS, Reload
from grapevine.scripts.runtime.file_access import overlay
from grapevine.scripts.runtime.file_access.conflicts import Conflicts
from grapevine.scripts.runtime.file_access.functions import translated
from grapevine.scripts.runtime.file_access.history import History
from grapevine.scripts.runtime.file_access.operations import Operations
from grapevine.scripts.runtime.file_access.paths import Results
from grapevine.scripts.runtime.file_access.policy import FilePolicy, paused
from grapevine.scripts.runtime.file_access.publishing import Publication
from grapevine.scripts.runtime.file_access.redirection import Redirection
from grapevine.scripts.runtime.file_access.replay import Replay
from grapevine.scripts.runtime.file_access.reports import place_of_model, report_unsaved, report_unverified
from grapevine.scripts.runtime.file_access.runs import Run
from grapevine.scripts.runtime.file_access.scratch import Scratch
from grapevine.scripts.runtime.file_access.stage import ScriptPosition, Workplace
from grapevine.scripts.runtime.file_access.withheld import Withheld
from grapevine.scripts.system.mirror import OUTSIDE, original
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice


class FileLayer:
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
        self.has_own_results = self._may_have_resumed = False
        self._workplace = workplace = workplace or Workplace()
        self.now = ScriptPosition()
        self._history = history = History(Results(checkpoints), workplace.words, lambda: self.now.calls)
        self._redirection = workplace.private and Redirection(workplace.private / OUTSIDE, workplace.started_at)
        self._withheld = Withheld(
            self._redirection or FilePolicy(), lambda place: history.before_change(original(place), exists=True)
        )
        self._conflicts = None if workplace.private else Conflicts(history, self._withheld)
        self._scratch = Scratch(workplace.temporary)
        self.replay: Replay | None = None
        self.run: Run | None = None
        self._operations = Operations(self, workplace, history, self._withheld, self._conflicts, self._scratch)
        self._reported: set[str] = set()
        self._incomplete: set[Path] = set()
        self._unsaved: list[str] | None = None  # set at the end
        self._pid, self._thread, self._lock = os.getpid(), threading.get_ident(), threading.RLock()

    @contextmanager
    def active(self) -> Iterator[None]:
        """Patch the file functions inside a `with` block."""
        try:
            with translated(self._operations):
                yield
        finally:
            if os.getpid() == self._pid:
                self._leave_replay()
                if self._history.journal:
                    self._history.journal.close()

    # for the cluster

    def begin(self, run: Run) -> None:
        """Open the run's journal before the script's first line. After a restart, enter a replay. Raises ClusterError."""
        history, workplace, self.run = self._history, self._workplace, run
        history.is_recording, self._may_have_resumed = not workplace.local_rank, run.is_resumed is None
        with self._changing():
            if workplace.is_child or run.is_resumed is not False:
                history.journal = run.find_journal(history, workplace.words, is_standby=bool(workplace.private))
            if workplace.is_child:
                with suppress(FileNotFoundError):
                    self.replay = Replay.from_json(self._loan.read_text(), history)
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
        if self.run is not None and not self._workplace.private:
            history.journal = self.run.new_journal(history, self._workplace.words)

    def words(self) -> list[str]:
        """Return the script and its arguments. In a replay, the absolute paths of possible outputs may lead into the overlay."""
        words, replay = [*self._workplace.words], self.replay
        if replay is None or replay.has_real_paths or not overlay.CAN_LINK:
            return words
        with paused():
            inputs = self._history.inputs_among(words[1:])  # the script may store their paths, as for a base model
            return [word if word in inputs else replay.argument(word) for word in words]

    def lend(self) -> None:
        """Let a child process that borrows the connection continue the replay."""
        with paused():
            if self.replay is not None:
                self._loan.write_text(self.replay.to_json())

    @property
    def _loan(self) -> Path:
        return Path(self._workplace.temporary or "", f"replay-{self._workplace.local_rank}")

    def begin_training(self) -> None:
        history, self._thread = self._history, threading.get_ident()
        with paused():
            if self._redirection:
                self._redirection.begin()
                if self.run and history.is_recording and not history.last_step:  # the writer has created it by now
                    history.journal = self.run.find_journal(history, self._workplace.words, is_standby=True)
                    if history.journal:
                        history.journal.last_step = 0
            history.begin_training()

    def describe(self) -> dict[str, Any]:
        """Return what `expect` needs, for a checkpoint."""
        with paused(), self.for_change():  # so the journal is never behind a checkpoint
            return self._history.describe({*map(original, self._withheld.files())})

    def see_state(self) -> None:
        """Learn that the script saves its state, so that a resume may need the current versions of its files."""
        self._history.versions.see_state()
        with paused(), self._lock:
            if (replay := self.replay) is not None:  # a kill would lose the overlay
                for place, _, _ in replay.changes():
                    self._operations.keep_version(replay, place, place)

    def expect(self, described: Mapping[str, Any]) -> None:
        """Learn about the files of the run that this script continues."""
        with paused():
            self._history.expect(described)

    def rejoin(self, began_at: float) -> None:
        """Learn that a gossip run is under way. Raise ClusterError and restart the script if it has resumed by itself.

        It would otherwise skip the earlier steps twice."""
        self.expect({"began at": began_at})
        with paused():
            if self._may_have_resumed and (path := self._history.own_checkpoint()):
                reason = f"the script has resumed from {self._history.name(path)}, but its run is still under way"
                Reload(ALL_LOADERS, reason).save(Path(self._workplace.temporary or ""))
                raise ClusterError(reason, ExitCode.INCOMPLETE)

    def confirm_buffer(self, data: bytes) -> None:
        """Learn that weights in memory are those of the run, even if a replay has saved them."""
        self._operations.confirm_buffer(data)

    def unsaved(self) -> list[str]:
        """Return the user's paths of the withheld files."""
        with paused():
            return [str(original(each)) for each in self._withheld.files()] if self._unsaved is None else self._unsaved

    def place_of_model(self) -> Path | None:
        if self._workplace.local_rank:  # its files are discarded
            return None
        with paused():
            return place_of_model([*self._operations.models], self._history.results.home)

    def update(self) -> None:
        """Follow the script's progress. Call this after each step, and when a replay begins. Raises ClusterError."""
        if self._unsaved is not None or os.getpid() != self._pid or (now := self.position()) == self.now:
            return
        before, self.now = self.now, now
        if (now.steps, now.is_replaying) == (before.steps, before.is_replaying):
            return
        with self._changing():
            if self.replay is None:
                self._withheld.prune()
                self._history.reach(now.steps - now.is_replaying, is_writer=not self._redirection)
                if now.is_replaying and not self._workplace.local_rank:
                    self._enter_replay(rewinds=False)
            else:
                self._follow(self.replay, before, now)

    def finish(self, *, has_succeeded: bool) -> None:
        """Publish a replay that has got far enough, and name the files that are missing. Raises ClusterError."""
        if self._unsaved is not None:
            return
        history, now = self._history, self.now
        with self._changing():
            replay = self.policy() is self.replay and self.replay
            if replay and not (self._workplace.is_child and not history.has_trained):
                is_ahead = history.has_trained and now.steps >= history.last_step + now.is_replaying
                is_premature = now.is_replaying and self.run is not None and self.run.has_checkpoint
                if has_succeeded or (is_ahead and not is_premature):
                    if now.is_replaying or now.steps < history.last_step:
                        self._catch_up(replay, was_stale=now.is_replaying)
                    self._publish(replay)
            self._leave_replay()
            if has_succeeded:
                self._withheld.prune()
            unsaved = [*self._withheld.files(), *self._operations.delete_copied_buffers()]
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
        self._operations.flushed()
        replay = Replay(self._scratch.new_root(), self._history, is_later=self._scratch.has_retired)
        replay.prepare(self._withheld.shadows(), rewinds=rewinds)
        replay.enter(os.chdir if replay.has_real_paths else _change_folder, Path.cwd())
        self.replay = replay

    def _leave_replay(self) -> None:
        replay, self.replay = self.replay, None
        if replay is not None:
            with paused(), suppress(OSError):
                _change_folder(replay.working_folder())

    def _follow(self, replay: Replay, before: ScriptPosition, now: ScriptPosition) -> None:
        history, run = self._history, self.run
        if run and run.is_resumed is None and (now.is_replaying or (now.steps and now.has_joined)):
            self.run = run._replace(is_resumed=now.is_replaying)
            if not now.is_replaying:
                self._begin_run()
                history.begin_training()
        if now.is_replaying and not before.is_replaying:
            replay.begin_stale()
        if before.is_replaying and not now.is_replaying:
            self._catch_up(replay, was_stale=True)
        if before.steps < history.last_step <= now.steps and not (self.run and self.run.is_resumed is None):
            if now.is_replaying:
                replay.adopt(self._operations.flushed(), is_covered=True)
            elif not replay.has_adopted:
                self._catch_up(replay, was_stale=False)
            self._operations.flushed()
            replay.reach_last_step()
        if not now.is_replaying and now.has_joined and now.steps > history.last_step:
            self._publish(replay)

    def _catch_up(self, replay: Replay, *, was_stale: bool) -> None:
        history, open_files = self._history, self._operations.flushed()
        is_covered = self.now.steps <= history.last_step or not history.is_exact
        if was_stale and (is_covered or not self.has_own_results):
            replay.end_stale(open_files)
        if not replay.is_later:
            replay.adopt(open_files, is_covered=is_covered)
        if self.has_own_results and not history.last_step:
            replay.stale.clear()
        if was_stale and not self._redirection:
            replay.escapes.report()
            names = {*map(history.name, replay.unverified())} - self._reported
            self._reported |= names
            report_unverified(sorted(names))

    def _publish(self, replay: Replay) -> None:
        history = self._history
        if history.journal is None and self.run is not None and not self._redirection:
            history.journal = self.run.empty_journal(history, self._workplace.words)
        replay.escapes.discard()
        publication = Publication(replay, self._withheld, self._conflicts, self._operations.flushed())
        publication.run()
        for path, label in [*history.logs.labels.items()]:
            history.see_log(path, label, is_published=True)
        history.reach(self.now.steps, is_writer=False)
        self._incomplete |= publication.incomplete
        self._operations.left_over |= replay.hidden
        self._leave_replay()
        self._scratch.retire(replay)

    # `Stage`

    def is_training_thread(self) -> bool:
        return threading.get_ident() == self._thread and os.getpid() == self._pid

    def policy(self) -> FilePolicy:
        if (replay := self.replay) is not None and replay.is_dissolved:  # by a parent or child process
            self._leave_replay()
        return self.replay or self._withheld

    @contextmanager
    def for_change(self) -> Iterator[FilePolicy]:
        """Yield the current policy, and keep it from changing inside a `with` block."""
        if os.getpid() != self._pid:
            yield self.policy()
            return
        if threading.get_ident() == self._thread:
            self.update()
        with self._lock:
            yield self.policy()


def _change_folder(path: Path) -> None:
    os.chdir(path)
    if "PWD" in os.environ:
        os.environ["PWD"] = str(path)
