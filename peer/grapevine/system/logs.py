"""Write log messages to standard error: human-readable lines, or with `--log-format json` one JSON object per line.

    {"time": "2026-11-21T18:25:19.123456+00:00", "level": "warning", "logger": "grapevine.conversation", "peer": 3,
     "event": "link-lost", "message": "peer 3 lost its link to peer 2: ...", "neighbor": 2, "reason": "..."}

`peer` is the id of the peer that writes the line, null for the launcher. `event` is the kind of the event, or "log" for messages without
one. `traceback` contains the traceback of an exception.

NaN and infinite values become null, because they are not valid JSON. No line is longer than LINE_BYTES, so the lines of several processes
that write to the same pipe do not mix.
"""

import json
import logging
import math
import sys
import threading
from collections.abc import Mapping
from typing import Any, Final

from pythonjsonlogger.core import BaseJsonFormatter

from grapevine.system.own_process import without_controls

#: The maximum line length, including the newline. On Linux, pipe writes up to this size are atomic (PIPE_BUF).
LINE_BYTES: Final = 4096
KEYS: Final = ("time", "level", "logger", "peer", "event", "message")
#: The values of a line are truncated to the first of these lengths that makes it fit.
_LONGEST: Final = (LINE_BYTES, 2048, 1024, 512, 128)
_TEXT = "%(asctime)s %(levelname)s %(name)s %(message)s"
log = logging.getLogger("grapevine.run")


def configure_logs(format: str, level: str, peer: int | None = None) -> None:
    """Write the log messages of this process to standard error.

    Args:
        format: "text" or "json". After a call with "json", later calls do not change the format any more.
        level: The lowest level of the messages that are written.
        peer: The id of the peer that this process runs, which each line in JSON contains; None for the launcher.
    """
    root = logging.getLogger()
    if format != "json":
        text = logging.StreamHandler(sys.stderr)
        text.setFormatter(TextLines(_TEXT))
        logging.basicConfig(level=level.upper(), handlers=[text])
        return
    handler = _json_handler()
    if handler is None:
        handler = logging.StreamHandler(sys.stderr)
        root.addHandler(handler)
    handler.setFormatter(JsonLines(peer))
    root.setLevel(level.upper())
    log.setLevel(logging.INFO)  # these events replace the text on standard output, so --log-level does not hide them
    logging.captureWarnings(True)
    threading.excepthook = _thread_failed


def as_json() -> bool:
    return _json_handler() is not None


def _json_handler() -> logging.Handler | None:
    return next((h for h in logging.getLogger().handlers if isinstance(h.formatter, JsonLines)), None)


def event(name: str, **fields: object) -> dict[str, object]:
    """Return the `extra` argument of a logging call, which adds a structured event to the JSON line.

    Args:
        name: The event's name, such as "link-lost".
        fields: Additional JSON fields.
    """
    return {"event": {"event": name, **fields}}


class TextLines(logging.Formatter):
    """Formats log records for a terminal. They can contain names and error messages of the user."""

    def format(self, record: logging.LogRecord) -> str:
        return without_controls(super().format(record))


class JsonLines(BaseJsonFormatter):
    """Formats each log record of the peer with this id as one JSON object."""

    def __init__(self, peer: int | None = None) -> None:
        names = {"levelname": "level", "name": "logger", "exc_info": "traceback"}
        super().__init__(
            "time,levelname,name,peer,event,message",
            style=",",
            rename_fields=names,
            static_fields={"peer": peer},
            timestamp="time",
        )

    def jsonify_log_record(self, entry: dict[str, Any]) -> str:
        fields = entry["event"] if isinstance(entry["event"], Mapping) else {}
        entry["time"] = entry["time"].isoformat(timespec="microseconds")
        entry["level"] = entry["level"].lower()
        entry["event"] = fields.get("event", "log")
        return line(entry | {name: value for name, value in fields.items() if name not in entry})


def line(entry: Mapping[str, Any]) -> str:
    """Return a log entry as JSON in one line, which is shorter than LINE_BYTES. The line end is not included.

    If the entry is too long, this function first removes the middle of long texts. If that is not enough, it also removes all fields except
    KEYS."""
    full = plain(entry)
    for longest in _LONGEST:
        text = json.dumps({name: _cut(value, longest) for name, value in full.items()})
        if len(text) < LINE_BYTES:
            return text
    return json.dumps({name: _cut(full[name], _LONGEST[-1]) for name in KEYS if name in full})


def _cut(value: Any, longest: int) -> Any:
    text = value if isinstance(value, str) else json.dumps(value)
    if len(text) <= longest:
        return value
    return f"{text[: longest // 2]} ... {text[-longest // 2 :]}"


def plain(value: Any) -> Any:
    """Convert a value to one that JSON can represent. NaN and infinite values become None, and other objects text."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if value is None or isinstance(value, bool | int | str):
        return value
    if isinstance(value, Mapping):
        return {str(key): plain(entry) for key, entry in value.items()}
    if isinstance(value, list | tuple):
        return [plain(entry) for entry in value]
    return str(value)


def _thread_failed(failed: threading.ExceptHookArgs) -> None:
    if failed.exc_type is not SystemExit and failed.exc_value is not None:
        name = failed.thread.name if failed.thread is not None else "?"
        log.critical(
            "thread %s failed",
            name,
            exc_info=(failed.exc_type, failed.exc_value, failed.exc_traceback),
            extra=event("thread-failed", thread=name),
        )
