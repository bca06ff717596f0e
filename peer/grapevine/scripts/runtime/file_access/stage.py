"""Describes where a script runs, and how far it is."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple, Protocol

from grapevine.scripts.runtime.file_access.policy import FilePolicy
from grapevine.scripts.runtime.file_access.replay import Replay
from grapevine.scripts.runtime.file_access.runs import Run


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


class Stage(Protocol):
    """The part of `FileLayer` on which a file operation depends."""

    now: ScriptPosition
    run: Run | None
    replay: Replay | None
    has_own_results: bool
    before_save: Callable[[], object]
    on_stale_read: Callable[[str], object]

    def policy(self) -> FilePolicy: ...

    def for_change(self) -> AbstractContextManager[FilePolicy]: ...

    def is_training_thread(self) -> bool: ...
