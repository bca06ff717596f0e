"""Stores the default engine's tensor reads (scripts/runtime/recovery/reads.py) in the replicated log.

All reads between two events (forward passes or optimizer steps) form one log entry.

The log may drop values, but it keeps a checksum for each source line. A script can therefore continue if its own values turn out to be
correct, as random indices are.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, Final, NamedTuple
from zlib import crc32

import numpy

from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.recovery.legacy_read_keys import are_legacy, legacy_key
from grapevine.scripts.forward.hooks.tensors.packing import CALL_BYTES, EVALUATION_BYTES, FEW
from grapevine.scripts.forward.protocol.messages import LogEntry, join, split
from grapevine.scripts.forward.protocol.records import READS
from grapevine.scripts.forward.protocol.shared_values import MAX_SECONDS
from grapevine.scripts.runtime.recovery.exports import Place, is_exported, running_places
from grapevine.scripts.runtime.recovery.reads import Read, ReadRecorder, encode
from grapevine.scripts.runtime.state.read_keys import read_key
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_warning

#: A full log still keeps the first values of each source line, up to this many characters each. Longer ones become checksums.
SHORT: Final = 400
#: A checksum begins with this character.
CHECKSUM: Final = "#"
UNKNOWN: Final = "{} reads a value that is not in the log; it may be wrong, because a fast-forward has stale weights and placeholders"
TO_RESUME: Final = (
    "The checkpoint is unchanged. If no decision (such as early stopping) depends on this value, add --resume-changed; otherwise "
    "start again with another checkpoint folder, and reduce large outputs with torch before you read them"
)
TO_JOIN: Final = (
    "This peer fell behind or joined late. Reduce large outputs with torch before you read them; --min-peers makes the run wait for "
    "late peers"
)
UNLOGGED: Final = (
    "{} reads more values from tensors than a checkpoint keeps. If they depend on the model, a resume can't reproduce them, and may "
    "need --resume-changed; reduce large tensors with torch before you read them"
)


class LineReads(NamedTuple):
    """The number and the checksum of one source line's reads since the last event."""

    num_reads: int = 0
    checksum: int = 0


_UNREAD: Final = LineReads()


class TensorReadLog(ReadRecorder):
    """Records or replays the tensor reads since the last forward pass or optimizer step.

    Args:
        communicator: Gives access to the replicated log.
        is_replaying: Returns whether the script's tensors may be wrong, so that reads must come from the log.

    Attributes:
        is_lenient: Whether a value that is missing from the log causes a warning instead of an error.
        is_logged: False if the log was written by a version that did not record reads.
        is_checkpointed: Whether this process saves checkpoints.
    """

    def __init__(self, communicator: Communicator, is_replaying: Callable[[], bool]) -> None:
        self.is_lenient = False
        self.is_logged = True
        self.is_checkpointed = False
        self._communicator = communicator
        self._is_replaying = is_replaying
        self._lines: dict[str, LineReads] = {}
        # "file:line" of the reads whose local values await the checksum test, and whether a difference is an error
        self._unconfirmed: dict[str, tuple[str, bool]] = {}
        self._unlogged = ""  # "file:line" of the first read that the log lacks, and that is no export
        self._training: list[Place] = []
        self._values: dict[str, list[str]] = {}
        self._bytes_left = CALL_BYTES
        self._logged: tuple[dict[str, LineReads], dict[str, list[str]]] | None = None
        self._has_warned = False

    def see_step(self) -> None:
        """Record where the script trains, and warn once if checkpoints from this step on lack values."""
        self._training = running_places()
        if self._unlogged and self.is_checkpointed and not self._has_warned:
            self._has_warned = True
            print_warning(UNLOGGED.format(self._unlogged))

    def _select(self, name: str, value: Any, caller: FrameType) -> str | None:
        key = read_key(name, caller)
        if key is not None and self._is_replaying():
            lines, _ = self._entry()
            if key not in lines and are_legacy(lines):
                return legacy_key(name, caller, lines) or key
        return key

    def _entry(self) -> tuple[dict[str, LineReads], dict[str, list[str]]]:
        self._logged = self._logged or _unpack(self._communicator.lookup_reads())
        return self._logged

    def _lookup(self, read: Read) -> str | None:
        if not self._is_replaying():
            return None
        texts, index = self._entry()[1].get(read.key, ()), self._lines.get(read.key, _UNREAD).num_reads
        return texts[index] if index < len(texts) else None

    def _adopt(self, recorded: Any, own: Any) -> Any:
        if not isinstance(own, numpy.ndarray):
            return type(own)(recorded)
        if recorded.shape != own.shape:
            return recorded.copy()
        if recorded.tobytes() != own.tobytes():  # the array must still share its memory with the tensor
            own[...] = recorded
        return own

    def _store(self, read: Read, value: Any, *, is_replayed: bool) -> None:
        """Log a value, or verify it in a fast-forward. Raises ClusterError if it may be wrong."""
        text = _encode(value)
        if self._is_replaying():
            self._verify(read, text, is_known=is_replayed or self._lookup(read) == _checksum(text))
            if self._communicator.failure is not None:
                raise self._communicator.failure
            return
        if has_room := self._add(read.key, text).num_reads <= FEW or self._bytes_left > 0:
            text = text if len(text) <= max(self._bytes_left, SHORT) else _checksum(text)
            self._values.setdefault(read.key, []).append(text)
            self._bytes_left -= len(text) + 4
        is_missing = not has_room or text.startswith(CHECKSUM)
        if is_missing and not self._unlogged and self._may_decide(read):
            self._unlogged = read.location

    def _may_decide(self, read: Read) -> bool:
        return read.method != "__repr__" and not is_exported(read.caller, self._training)

    def logged_clock_reading(self, key: str, agree: Callable[[], float]) -> float:
        """Return the logged clock reading for a source line, or the result of `agree` if there is none.

        A lagging peer needs the log even if its weights are correct, because the other peers keep only the latest agreed readings.
        """
        if (seconds := self._logged_seconds(key)) is None:
            agreed = agree()  # the daemon's reply can deliver the log entry
            seconds = self._logged_seconds(key) or agreed
        text = _encode(seconds)
        self._add(key, text)
        if not self._is_replaying():
            self._values.setdefault(key, []).append(text)
        return seconds

    def _logged_seconds(self, key: str) -> float | None:
        """Return the next logged clock reading of a source line, or None if it is missing or invalid."""
        communicator = self._communicator
        if self._is_replaying():
            _, values = self._entry()
        else:
            _, values = _unpack(communicator.link.entry(communicator.positions.reads))
        with suppress(LookupError, ValueError):
            index = self._lines.get(key, _UNREAD).num_reads
            seconds = float(values[key][index])
            if abs(seconds) < MAX_SECONDS:
                return seconds
        return None

    def _add(self, key: str, text: str) -> LineReads:
        """Add an encoded value to the count and the checksum of its source line, and return both."""
        num_reads, checksum = self._lines.get(key, (0, 0))
        self._lines[key] = line = LineReads(num_reads + 1, crc32(f"{text} ".encode(), checksum))
        return line

    def _verify(self, read: Read, text: str, *, is_known: bool) -> None:
        """Count a read of a fast-forward. If the log lacks its value, the line's checksum must confirm the local one."""
        lines, _ = self._entry()
        own, logged = self._add(read.key, text), lines.get(read.key, _UNREAD)
        has_zeros = self._communicator.has_zeros
        if not is_known and own.num_reads <= logged.num_reads:
            if self._may_decide(read):
                self._unconfirmed[read.key] = read.location, has_zeros or self._communicator.link.view.can_resume
        elif not is_known and has_zeros:
            # No decision of the run depended on this value, unless an old log lacks the read, or has another key for it.
            is_old = not self.is_logged or are_legacy(lines)
            self._report_missing(read.location, is_error=is_old and self._may_decide(read))
        if own.num_reads == logged.num_reads and (problem := self._unconfirmed.pop(read.key, None)) and own != logged:
            self._report_missing(*problem)

    def _report_missing(self, location: str, is_error: bool) -> None:
        """Report a value that may be wrong, with an error or with one warning."""
        communicator = self._communicator
        message = UNKNOWN.format(location)
        if is_error and not self.is_lenient:
            fix = TO_RESUME if communicator.link.view.can_resume else TO_JOIN
            communicator.failure = ClusterError(f"{message}. {fix}", ExitCode.INCOMPLETE)
        elif not self._has_warned:
            self._has_warned = True
            print_warning(message)

    def flush(self) -> None:
        """Write the pending reads to the log, and report unconfirmed values. Called before each event and at the end of the script."""
        while self._unconfirmed:
            self._report_missing(*self._unconfirmed.popitem()[1])
        if self._values:
            first = {
                key: [text if len(text) <= SHORT else _checksum(text) for text in texts[:FEW]]
                for key, texts in self._values.items()
            }
            parts = self._lines, first, {key: texts for key, texts in self._values.items() if texts != first[key]}
            data = join([join([json.dumps(each).encode() if each else b"{}" for each in parts])])
            self._communicator.record(LogEntry(self._communicator.positions.reads, READS, data=data))
        self._lines.clear()
        self._values = {}
        self._bytes_left = CALL_BYTES
        self._logged = None


def _checksum(text: str) -> str:
    return text if text.startswith(CHECKSUM) else f"{CHECKSUM}{crc32(text.encode()):x}"


def _encode(value: Any) -> str:
    """Return a value as text for the log. A large array is reduced to its checksum."""
    if isinstance(value, numpy.ndarray) and value.nbytes > EVALUATION_BYTES:
        return f"{CHECKSUM}{crc32(numpy.ascontiguousarray(value).data):x}"
    return encode(value)


def _unpack(entry: LogEntry | None) -> tuple[dict[str, LineReads], dict[str, list[str]]]:
    """Return two dicts by source line: its count and checksum, and the values that the log still has. Empty for an invalid entry."""
    with suppress(ValueError, IndexError, TypeError, AttributeError, RecursionError):
        if entry is not None:
            lines, *parts = json.loads(f"[{b','.join(split(split(entry.data)[0])).decode()}]")
            values = {key: [*map(str, texts)] for part in parts for key, texts in part.items()}
            return {key: LineReads(*map(int, line)) for key, line in lines.items()}, values
    return {}, {}
