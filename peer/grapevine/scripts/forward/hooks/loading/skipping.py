"""Logs the batches of slow loaders, and decides which ones a fast-forward skips.

A few batches are loaded nevertheless, and compared with the log: one before the first skip, some on the way, and the last ones. If one
differs after a skip, or if the script needs the values of a placeholder, `grapevine run` restarts the script, which then loads the data."""

import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

from grapevine.options.request import ClusterRequest
from grapevine.scripts.channel.reloading import ALL_LOADERS, Reload
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.loading.fetching import LoadedBatch
from grapevine.scripts.forward.hooks.loading.outline import BatchOutline, decode
from grapevine.scripts.forward.hooks.loading.placeholder import (
    PlaceholderTensor,
    as_tensors,
    make_placeholder,
    tracked_constructors,
)
from grapevine.scripts.forward.hooks.tensors.trees import tensors_in
from grapevine.scripts.forward.protocol.messages import LogEntry, Position, join, split
from grapevine.scripts.runtime import stop_signals
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice

#: Logging starts for a loader once NUM_SLOW consecutive batches each took longer than SLOW_SECONDS.
NUM_SLOW: Final = 3
SLOW_SECONDS: Final = 0.002
#: A loader that works in bursts is logged once it has exceeded that rate by this many seconds in total.
BURST_SECONDS: Final = 1.0
#: Skipping starts only if the peer is more than this many training forward passes behind.
MIN_DISTANCE: Final = 16
#: The number of skipped batches grows by this factor between two checks.
CHECK_GROWTH: Final = 8
#: A script that uses a batch after more than this many training forward passes is assumed to store its batches.
MAX_AGE: Final = 512
#: The most that is logged between two events, such as forward passes.
MAX_ENTRY_BYTES: Final = 1 << 20
#: A notice explains why a fast-forward has loaded this many batches in a row.
NUM_UNSKIPPED: Final = 8
KEEPS_BATCHES: Final = "the script keeps its batches and uses them later"
_HEADER: Final = struct.Struct("<II")  # the key and the checksum of a batch


@dataclass(eq=False)
class LoaderHistory:
    """What is known about all DataLoaders with the same kind of dataset and batch size.

    Attributes:
        name: Identifies these loaders in all processes.
        label: The name of the dataset's class.
        classes: Those that occur in its batches. None until a loaded batch has matched the log.
        max_age: After how many training forward passes the script has still used a placeholder.
        seconds: The time that its batches have taken, divided by the number of workers.
        is_substituted: Whether its next batches will probably not come from its own workers.
    """

    name: str
    label: str
    num_workers: int
    classes: dict[str, type] | None = None
    max_age: int = 0
    seconds: float = 0.0
    excess_seconds: float = 0.0
    num_slow: int = 0
    num_skipped: int = 0
    num_unskipped: int = 0
    next_check: int = 0
    is_explained: bool = False
    is_substituted: bool = False

    @property
    def is_slow(self) -> bool:
        return self.num_slow >= NUM_SLOW or self.excess_seconds > BURST_SECONDS

    @property
    def margin(self) -> int:
        """For how many training forward passes before the end of a fast-forward the batches are real."""
        return 2 * max(self.max_age, 1)

    def add(self, seconds: float) -> None:
        """Record how long a batch took to load."""
        self.seconds += seconds / max(self.num_workers, 1)
        if not self.is_slow:
            self.num_slow = self.num_slow + 1 if seconds > SLOW_SECONDS else 0
            self.excess_seconds = max(self.excess_seconds + seconds - SLOW_SECONDS, 0.0)


class BatchSkipper:
    """Writes descriptions of batches to the log, and builds placeholder batches from them during a fast-forward.

    Args:
        communicator: Gives access to the replicated log.
        request: The options of the run.
        destination: Returns the number of training forward passes at the end of the fast-forward, or None if that is not known yet.
        restart: Asks `grapevine run` to restart the script. None with `grapevine.join`, which neither logs nor skips batches.
        is_first: Whether this is the first peer on its host.
    """

    def __init__(
        self,
        communicator: Communicator,
        request: ClusterRequest,
        destination: Callable[[], int | None],
        restart: Callable[[Reload], object] | None,
        *,
        is_first: bool,
    ) -> None:
        self.communicator = communicator
        self._request = request
        self._destination = destination
        self._restart = restart
        self._is_first = is_first
        self._records: list[bytes] = []  # since the last event
        self._bytes_left = MAX_ENTRY_BYTES
        self._logged: dict[int, list[LoadedBatch]] | None = None
        self._skipped_after: Position | None = None  # where a state was loaded before the last skip
        self._rejection: ClusterError | None = None
        self._has_started_late = False
        self._patches = ExitStack()

    @property
    def has_log(self) -> bool:
        return self._restart is not None

    @property
    def is_skipping(self) -> bool:
        """Whether the script is in a fast-forward that has skipped a batch."""
        return not self.communicator.is_up_to_date and self._skipped_after == self.communicator.status.loaded

    @property
    def is_behind(self) -> bool:
        """Whether this peer is far enough behind to look for its batches in the log."""
        return self.is_skipping or self._distance() > MIN_DISTANCE

    # the log

    def flush(self) -> None:
        """Log the batches since the last event."""
        if self._records:
            data = join([join([b"", join(self._records)])])  # the log never drops the first two parts of a result
            self.communicator.record(LogEntry(self.communicator.positions.batches, "batches", data=data))
        self._records = []
        self._bytes_left = MAX_ENTRY_BYTES
        self._logged = None
        if self.communicator.position[0] < 3 and self.is_behind:
            self._has_started_late = True
        if self.communicator.is_up_to_date and self._skipped_after is not None:
            self._patches.close()

    def find(self, history: LoaderHistory, key: int) -> LoadedBatch | None:
        """Return the description of the next batch, if this script is far behind and the log has one."""
        communicator = self.communicator
        if not self.is_behind or self._refusal(history):
            return None
        if self._logged is None:
            if not communicator.is_up_to_date:
                communicator.lookup_reads()  # waits until the log reaches the next event
            self._logged = _unpack(communicator.link.entry(communicator.positions.batches))
        found = self._logged.get(key)
        return found.pop(0) if found else None

    def record_loaded(self, history: LoaderHistory, key: int, loaded: LoadedBatch, logged: LoadedBatch | None) -> None:
        """Log a real batch, and compare it with the log."""
        if history.is_slow and loaded.outline and self.has_log and self._bytes_left > 0:
            self._records.append(join([_HEADER.pack(key, loaded.checksum), loaded.changes, loaded.outline]))
            self._bytes_left -= len(self._records[-1])
        if logged is None:
            self._explain(history, self._refusal(history) or loaded.obstacle or "the log does not describe its batches")
        elif not loaded.outline:
            self._explain(history, loaded.obstacle)
        elif loaded.checksum == logged.checksum:
            history.classes = BatchOutline(loaded.batch).classes
            history.num_unskipped = 0
            if history.num_skipped >= history.next_check:
                history.next_check = max(CHECK_GROWTH * history.num_skipped, 2 * history.num_workers, 2)
        else:
            self.handle_mismatch(history)

    def handle_mismatch(self, history: LoaderHistory) -> None:
        """Stop skipping a loader whose batch differs from the log. If batches were already skipped, the script must restart."""
        if history.num_skipped:
            self.reject(history, "its batches depend on state that Grapevine can't restore")
        history.classes = None
        self._explain(history, "its batches differ from those in the log")

    # skipping

    def _distance(self) -> int:
        """Return how many training forward passes this script is behind."""
        view = self.communicator.link.view
        end = self._destination()
        if end is None:
            end = view.head[0] if view.head else 0
        return end - self.communicator.position[0]

    def _refusal(self, history: LoaderHistory) -> str:
        """Return why this process must load the batches of a loader, or an empty string."""
        request = self._request
        if not self.has_log:
            return "skipping them needs `grapevine run`"
        if request.reload_data:
            return "--reload-data is set"
        return request.reloads.get(history.name) or request.reloads.get(ALL_LOADERS, "")

    def would_skip(self, history: LoaderHistory) -> bool:
        """Return whether the logged batches of a loader are skipped now, apart from the checks."""
        view = self.communicator.link.view
        if history.classes is None or (self.communicator.is_up_to_date and not view.can_follow):
            return False
        if not (self.is_skipping or self._can_restart()):
            return False
        if not (self.is_skipping and history.num_skipped):
            return self._distance() > max(MIN_DISTANCE, history.margin)
        return self._destination() is None or self._distance() > history.margin

    def _can_restart(self) -> bool:
        """Return whether a failure of skipping would only cost time."""
        if not self._is_first:  # it restarts only with the first process, which must therefore fast-forward too
            return self._has_started_late and not self.communicator.status.loaded
        return self._request.checkpoint is not None or self.communicator.link.view.num_peers > self._request.num_loops

    def skip(self, history: LoaderHistory, logged: LoadedBatch) -> tuple[Any, dict[str, Any]] | None:
        """Return a placeholder batch and the changes that loading would make, or None if the batch must be loaded."""
        communicator = self.communicator
        if history.num_skipped >= history.next_check or not self.would_skip(history):
            return None
        origin = SkippedBatches(self, {history: communicator.position[0]}, communicator.status.loaded)
        try:
            changes = dict(decode(logged.changes))
            batch = decode(logged.outline, history.classes or {}, partial(make_placeholder, origin=origin))
        except ValueError, TypeError:
            return None
        if not self.is_skipping:
            self._patches.enter_context(tracked_constructors())
        communicator.start_fast_forward()
        communicator.has_zeros = True
        self._skipped_after = communicator.status.loaded
        history.num_skipped += 1
        # The state must be far enough ahead that the last batches before it are real ones.
        lead = history.margin + 3
        if lead > communicator.status.lead:
            communicator.status = communicator.status._replace(lead=lead)
        return batch, changes

    def placeholders_in(self, arguments: object) -> list[PlaceholderTensor]:
        if self._skipped_after is None:
            return []
        return [each for each in tensors_in(arguments) if type(each) is PlaceholderTensor]

    # when skipping fails

    def reject(self, history: LoaderHistory, reason: str) -> NoReturn:
        """End the script with a ClusterError, and request a restart in which this loader's batches are loaded."""
        raise self._request_restart(Reload(history.name, reason), f"the batches of {history.label}")

    def blame(self, error: BaseException) -> BaseException:
        """Return the error to report for a failed script. If placeholders may have caused the failure, request a restart."""
        has_failed = isinstance(error, Exception) or (isinstance(error, SystemExit) and bool(error.code))
        if not has_failed or stop_signals.received:
            return error
        if self._rejection is not None or not self.is_skipping:
            return self._rejection or error
        if not isinstance(error, ClusterError):
            reason = f"the script raised {type(error).__name__} with placeholder batches"
        elif error.code == ExitCode.INCOMPLETE and error is self.communicator.failure:
            reason = "the script reads values that are not in the log"
        else:
            return error
        return self._request_restart(Reload(ALL_LOADERS, reason), "the batches")

    def _request_restart(self, reload: Reload, what: str) -> ClusterError:
        """Request a restart, once and only if no progress would be lost. Return the error that ends the script."""
        if self._rejection is None:
            assert self._restart is not None
            message = f"can't skip {what}, because {reload.reason}"
            if self._is_first and self._can_restart():
                self._restart(reload)
            else:
                message += "; use --reload-data with this script"
            self._rejection = ClusterError(message, ExitCode.INCOMPLETE)
        self.communicator.failure = self._rejection
        return self._rejection

    def _explain(self, history: LoaderHistory, reason: str) -> None:
        """Print once why a fast-forward can't skip the batches of a slow loader, and how much time that adds."""
        distance = self._distance()
        if distance <= MIN_DISTANCE or not history.is_slow or history.is_explained or not reason:
            return
        history.num_unskipped += 1
        seconds = distance * history.seconds / (self.communicator.position[0] + 1)
        if history.num_unskipped >= NUM_UNSKIPPED and seconds >= 1:
            history.is_explained = True
            duration = f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:,.0f} min"
            print_notice(
                f"the fast-forward loads the batches of {history.label}, because {reason}. This adds about {duration}"
            )


class SkippedBatches(NamedTuple):
    """The origin of placeholders.

    Attributes:
        calls: For each loader, the number of training forward passes before its oldest batch.
        loaded: Where the script had last loaded a state. This identifies the fast-forward.
    """

    skipping: BatchSkipper
    calls: dict[LoaderHistory, int]
    loaded: Position

    def combined(self, other: SkippedBatches) -> SkippedBatches:
        """Return the origin of a tensor computed from two placeholders. It keeps the older batch of each loader."""
        older = {history: min(call, self.calls.get(history, call)) for history, call in other.calls.items()}
        return SkippedBatches(self.skipping, self.calls | older, min(self.loaded, other.loaded))

    def record_use(self) -> bool:
        """Record a use of the batches, and return whether it comes from the script's own code. Reject batches that are too old."""
        communicator = self.skipping.communicator
        for history, call in self.calls.items():
            history.max_age = max(history.max_age, communicator.position[0] - call)
            if communicator.status.loaded != self.loaded or history.max_age > MAX_AGE:
                self.reject(KEEPS_BATCHES)
        return not (communicator.depth or communicator.positions.is_nested)

    def reject(self, reason: str) -> NoReturn:
        self.skipping.reject(min(self.calls, key=self.calls.__getitem__), reason)


@contextmanager
def passed_to_model(placeholders: list[PlaceholderTensor]) -> Iterator[None]:
    """Let a forward pass treat its inputs as ordinary tensors, because its results come from the log."""
    origins = [each.skipped_batch for each in placeholders]
    for origin in origins:
        origin.record_use()
    with as_tensors(placeholders):
        yield
    for origin in origins:  # their age now includes this forward pass
        origin.record_use()


def _unpack(entry: LogEntry | None) -> dict[int, list[LoadedBatch]]:
    """Return the batch descriptions in a log entry, by key."""
    found: dict[int, list[LoadedBatch]] = {}
    if entry is not None:
        with suppress(ValueError, IndexError, struct.error):
            for header, changes, outline in map(split, split(split(split(entry.data)[0])[1])):
                key, checksum = _HEADER.unpack(header)
                found.setdefault(key, []).append(LoadedBatch(None, 0.0, changes, outline, checksum))
    return found
