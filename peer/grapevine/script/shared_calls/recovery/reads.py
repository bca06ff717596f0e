"""Logs the values that a script reads from tensors, for example with `item()`, and replays them during a fast-forward.

The tensors of a fast-forwarding script can come from stale weights, or from the zeros that replace large outputs. With the logged values,
it still makes the same decisions as the other peers, for example about early stopping, the learning rate or the best model.

All reads between two events (forward passes or optimizer steps) form one log entry. A read is identified by its source line
(state/read_keys.py) and its index among that line's reads, so a line that only one peer runs does not affect the others.

The log may drop values, but it keeps a checksum for each source line. A script can therefore continue if its own values turn out to be
correct, as random indices are.
"""

from __future__ import annotations

import json
import math
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, Final, NamedTuple
from zlib import crc32

import numpy

from grapevine.protocols.shared_calls.messages import LogEntry, join, split
from grapevine.protocols.shared_calls.records import READS
from grapevine.protocols.shared_calls.shared_values import MAX_SECONDS
from grapevine.script.daemon_connection import ClusterError
from grapevine.script.shared_calls.communicator import Communicator
from grapevine.script.shared_calls.recovery.legacy_read_keys import are_legacy, legacy_key
from grapevine.script.shared_calls.tensors.packing import CALL_BYTES, EVALUATION_BYTES, FEW
from grapevine.script.state.read_hooks import PLAIN
from grapevine.script.state.read_keys import read_key
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_warning

#: A full log still keeps the first values of each source line, up to this many characters each. Longer ones become checksums.
SHORT: Final = 400
#: A checksum begins with this character.
CHECKSUM: Final = "#"
UNKNOWN: Final = (
    "{} reads a value that is not in the log; it may be wrong, because a fast-forward replaces large outputs with zeros"
)
TO_RESUME: Final = (
    "The checkpoint is unchanged. If no decision (such as early stopping) depends on this value, add --resume-changed; otherwise "
    "start again with another checkpoint folder, and reduce large outputs with torch before you read them"
)
TO_JOIN: Final = "Reduce large outputs with torch before you read them, or start all peers together with --min-peers"
_ENCODER: Final = json.JSONEncoder(default=lambda number: {"real": number.real, "imag": number.imag})
_DECODER: Final = json.JSONDecoder(object_hook=lambda parts: complex(**parts))


class LineReads(NamedTuple):
    """The number and the checksum of one source line's reads since the last event."""

    num_reads: int = 0
    checksum: int = 0


_UNREAD: Final = LineReads()


class TensorReadLog:
    """Records or replays the tensor reads since the last forward pass or optimizer step.

    Args:
        communicator: Gives access to the replicated log.
        is_replaying: Returns whether the script's tensors may be wrong, so that reads must come from the log.

    Attributes:
        is_lenient: Whether a value that is missing from the log causes a warning instead of an error.
        is_logged: False if the log was written by a version that did not record reads.
    """

    def __init__(self, communicator: Communicator, is_replaying: Callable[[], bool]) -> None:
        self.is_lenient = False
        self.is_logged = True
        self._communicator = communicator
        self._is_replaying = is_replaying
        self._lines: dict[str, LineReads] = {}
        self._unconfirmed: dict[str, str] = {}  # "file:line" of the reads whose local values await the checksum test
        self._values: dict[str, list[str]] = {}
        self._bytes_left = CALL_BYTES
        self._logged: tuple[dict[str, LineReads], dict[str, list[str]]] | None = None
        self._unmatched = ""  # "file:line" of a read that was not found in an entry of format 2
        self._has_warned = False

    def see(self, name: str, value: Any, caller: FrameType) -> Any:
        """Record or replay a read, and return the value that the script should get.

        Args:
            name: The name of the reading method, such as "item".
            value: The result on this peer.
            caller: The frame that made the read.

        Raises:
            ClusterError: If the value may be wrong, and the log can't correct it.
        """
        if not isinstance(value, PLAIN):
            return value
        key = read_key(name, caller)
        if key is None:
            return value
        if self._is_replaying():
            value = self._replay(key, name, value, caller)
            if self._communicator.failure is not None:
                raise self._communicator.failure
            return value
        text = _encode(value)
        line = self._add(key, text)
        if line.num_reads <= FEW or self._bytes_left > 0:
            text = text if len(text) <= max(self._bytes_left, SHORT) else _checksum(text)
            self._values.setdefault(key, []).append(text)
            self._bytes_left -= len(text) + 4
        return value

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
            self._logged = self._logged or _unpack(communicator.lookup_reads())
            _, values = self._logged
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

    def _replay(self, key: str, name: str, value: Any, caller: FrameType) -> Any:
        """Return the logged value of a read. If the log lacks it, return the local value, which the line's checksum must confirm."""
        self._logged = self._logged or _unpack(self._communicator.lookup_reads())
        lines, values = self._logged
        is_legacy = key not in lines and are_legacy(lines)
        if is_legacy:
            key = legacy_key(name, caller, lines) or key
        try:
            text = values[key][self._lines.get(key, _UNREAD).num_reads]
            if text.startswith(CHECKSUM):
                logged_checksum = text
                text = _encode(value)
                is_known = logged_checksum == _checksum(text)
            else:
                value = _decode(text, value)
                is_known = True
        except (LookupError, ValueError, TypeError):
            text = _encode(value)
            is_known = False
        own = self._add(key, text)
        logged = lines.get(key, _UNREAD)
        if not is_known and self._communicator.has_zeros:
            location = f"{caller.f_code.co_filename}:{caller.f_lineno}"
            may_decide = name != "__repr__"
            if may_decide and own.num_reads <= logged.num_reads:
                self._unconfirmed[key] = location
            else:  # the other peers did not read this value, so none of their decisions depended on it
                self._report_missing(location, may_decide=may_decide and not self.is_logged)
                if may_decide and is_legacy:
                    self._unmatched = location
        if own.num_reads == logged.num_reads:
            location = self._unconfirmed.pop(key, "")
            if location and own != logged:
                self._report_missing(location, may_decide=True)
        return value

    def _report_missing(self, location: str, *, may_decide: bool) -> None:
        """Report a value that may be wrong: with an error if it may affect the script's decisions, and otherwise with one warning."""
        communicator = self._communicator
        message = UNKNOWN.format(location)
        if may_decide and not self.is_lenient:
            fix = TO_RESUME if communicator.link.view.can_resume else TO_JOIN
            communicator.failure = ClusterError(f"{message}. {fix}", ExitCode.INCOMPLETE)
        elif not self._has_warned:
            self._has_warned = True
            print_warning(message)

    def flush(self) -> None:
        """Write the pending reads to the log, and report unconfirmed values. Called before each event and at the end of the script."""
        while self._unconfirmed:
            self._report_missing(self._unconfirmed.popitem()[1], may_decide=True)
        if self._unmatched and self._logged is not None and self._logged[0].keys() - self._lines.keys():
            # Another version of Python may have logged the read with that key.
            self._report_missing(self._unmatched, may_decide=True)
        self._unmatched = ""
        if self._values:
            first = {
                key: [text if len(text) <= SHORT else _checksum(text) for text in texts[:FEW]]
                for key, texts in self._values.items()
            }
            parts = self._lines, first, {key: texts for key, texts in self._values.items() if texts != first[key]}
            data = join([join(json.dumps(each).encode() for each in parts)])
            self._communicator.record(LogEntry(self._communicator.positions.reads, READS, data=data))
        self._lines.clear()
        self._values = {}
        self._bytes_left = CALL_BYTES
        self._logged = None


def _checksum(text: str) -> str:
    return text if text.startswith(CHECKSUM) else f"{CHECKSUM}{crc32(text.encode()):x}"


def _encode(value: Any) -> str:
    """Return a value as text for the log. A large array is reduced to its checksum."""
    if type(value) in (float, int) and math.isfinite(value):
        return repr(value)  # the same text as JSON, but faster
    if not isinstance(value, numpy.ndarray):
        return _ENCODER.encode(value)
    if value.nbytes > EVALUATION_BYTES:
        return f"{CHECKSUM}{crc32(numpy.ascontiguousarray(value).data):x}"
    return json.dumps([value.shape, b64encode(value.tobytes()).decode()])


def _decode(text: str, own: Any) -> Any:
    """Decode a logged value into the type of the local value `own`. Raises ValueError or TypeError."""
    if type(own) is float:
        return float(text)
    value, _ = _DECODER.raw_decode(text)
    if not isinstance(own, numpy.ndarray):
        return type(own)(value)
    array = numpy.frombuffer(b64decode(value[1]), own.dtype).reshape(value[0])
    if array.shape != own.shape:
        return array.copy()
    if array.tobytes() != own.tobytes():  # the array must still share its memory with the tensor
        own[...] = array
    return own


def _unpack(entry: LogEntry | None) -> tuple[dict[str, LineReads], dict[str, list[str]]]:
    """Return two dicts by source line: its count and checksum, and the values that the log still has. Empty for an invalid entry."""
    with suppress(ValueError, IndexError, TypeError, AttributeError, RecursionError):
        if entry is not None:
            lines, *parts = json.loads(f"[{b','.join(split(split(entry.data)[0])).decode()}]")
            values = {key: [*map(str, texts)] for part in parts for key, texts in part.items()}
            return {key: LineReads(*map(int, line)) for key, line in lines.items()}, values
    return {}, {}
