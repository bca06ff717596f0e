"""Tests the log format of `--log-format json`. Each line must be one valid JSON object, whatever is logged, and even if several processes
write at the same time."""

import ast
import json
import logging
import math
import os
import re
import sys
import threading
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest

from grapevine.launch.forking.forkserver import context
from grapevine.system.logs import LINE_BYTES, JsonLines, configure_logs, event, line, plain

LINES = 200
KEYS = ["time", "level", "logger", "peer", "event", "message"]


def logged(record: logging.LogRecord, peer: int | None = 3) -> dict[str, Any]:
    text = JsonLines(peer).format(record)
    assert "\n" not in text
    assert len(text.encode()) < LINE_BYTES
    entry: dict[str, Any] = json.loads(text, parse_constant=lambda name: pytest.fail(f"{name} is not valid JSON"))
    return entry


def record(message: str, *args: object, **fields: object) -> logging.LogRecord:
    made = logging.LogRecord("grapevine.test", logging.WARNING, "file.py", 1, message, args, None)
    made.__dict__.update(fields)
    return made


def test_a_line_has_time_level_logger_peer_event_message_and_fields() -> None:
    entry = logged(
        record("peer %d lost\n%s", 3, "peer 2", **event("link-lost", neighbor=2, reason="cut", peer=9, time=0))
    )
    assert list(entry) == [*KEYS, "neighbor", "reason"]
    assert (entry["level"], entry["logger"], entry["peer"]) == ("warning", "grapevine.test", 3)
    assert (entry["event"], entry["message"], entry["neighbor"]) == ("link-lost", "peer 3 lost\npeer 2", 2)
    assert entry["time"].endswith("+00:00")
    assert len(entry["time"]) == len("2026-11-21T18:25:19.123456+00:00")
    assert logged(record("nothing special"), None) | {"time": ""} == {
        **dict(zip(KEYS, ("", "warning", "grapevine.test", None, "log", "nothing special"), strict=True))
    }


def test_values_that_json_does_not_support_are_converted() -> None:
    made = plain({"loss": math.nan, 1: [math.inf, -math.inf, 0.5], "path": Path("/x"), "pair": (True, None)})
    assert made == {"loss": None, "1": [None, None, 0.5], "path": "/x", "pair": [True, None]}
    assert logged(record("x", **event("e", path=Path("/x"), lone="\ud800")))["lone"] == "\ud800"


def test_a_traceback_is_a_field_and_is_shortened() -> None:
    def fail(depth: int) -> None:
        if depth:
            fail(depth - 1)
        raise ArithmeticError("no flux " * 2000 if depth == 0 else "")

    for depth in (1, 200):
        try:
            fail(depth)
        except ArithmeticError:
            made = record("broken")
            made.exc_info = sys.exc_info()
        entry = logged(made)
        assert entry["message"] == "broken"
        assert entry["traceback"].startswith("Traceback (most recent call last)")
        assert "no flux" in entry["traceback"]


@pytest.mark.parametrize(
    "fields",
    [
        {"text": "x" * 100_000, "other": "y" * 100_000},
        {"text": "\u00e4\n" * 50_000},
        {"numbers": list(range(10_000))},
        {f"field{i}": i for i in range(5_000)},
    ],
    ids=["texts", "escapes", "list", "fields"],
)
def test_no_line_is_longer_than_an_atomic_write_to_a_pipe(fields: dict[str, Any]) -> None:
    text = line({"time": "now", "message": "that much", **fields})
    assert len(text) < LINE_BYTES
    assert json.loads(text)["message"] == "that much"


def _log_lines(peer: int, end: Connection) -> None:
    os.dup2(end.fileno(), 2)
    configure_logs("json", "info", peer)
    for number in range(LINES):
        extra = event("much", number=number)
        logging.getLogger("grapevine.test").info("%s", "long " * (number * 8), extra=extra)
    os._exit(0)


@pytest.mark.slow
@pytest.mark.processes
def test_lines_of_several_processes_on_one_pipe_do_not_mix() -> None:
    server = context()
    reader, writer = server.Pipe(duplex=False)
    processes = [server.Process(target=_log_lines, args=(peer, writer)) for peer in range(3)]
    for process in processes:
        process.start()
    writer.close()
    with os.fdopen(os.dup(reader.fileno())) as lines:
        entries = [json.loads(text) for text in lines]
    for process in processes:
        process.join(10)
        assert process.exitcode == 0
    reader.close()
    for peer in range(3):
        assert [entry["number"] for entry in entries if entry["peer"] == peer] == list(range(LINES))


def test_an_uncaught_exception_in_a_thread_is_logged(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    root = logging.getLogger()
    monkeypatch.setattr(root, "handlers", [])
    monkeypatch.setattr(root, "level", root.level)
    monkeypatch.setattr(threading, "excepthook", threading.excepthook)
    configure_logs("json", "error", 5)
    try:
        thread = threading.Thread(target=lambda: 1 / 0, name="worker")
        thread.start()
        thread.join()
    finally:
        logging.captureWarnings(False)
    (text,) = capsys.readouterr().err.splitlines()
    entry = json.loads(text)
    assert (entry["level"], entry["event"], entry["thread"], entry["peer"]) == (
        "critical",
        "thread-failed",
        "worker",
        5,
    )
    assert "ZeroDivisionError" in entry["traceback"]


def named_events(path: Path) -> Iterator[str]:
    """Yield the names of all log events in the source file at this path. They are arguments of `event(...)`, or of the methods with which a
    `Reporter` logs events."""
    if not re.search(
        r"grapevine\.(system\.logs|monitoring\.terminal\.console) import|^def event\(|\.emit\(",
        path.read_text(),
        re.MULTILINE,
    ):
        return
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Call):
            called = ast.unparse(node.func)
            position = {"event": 0, "self.show": 2}.get(called, 1 if called.endswith(".emit") else None)
            if position is not None and len(node.args) > position and isinstance(node.args[position], ast.Constant):
                yield ast.literal_eval(node.args[position])


@pytest.mark.slow
def test_the_documented_events_are_those_of_the_code() -> None:
    root = Path(__file__).parents[2]
    events = {name for path in (root / "peer").rglob("*.py") for name in named_events(path)}
    table = (root / "docs" / "reference" / "log-events.md").read_text().partition("| event | fields |")[2]
    rows = re.findall(r"^\| (`[^|]*) \|", table, re.MULTILINE)
    assert events == {name for row in rows for name in re.findall(r"`([a-z-]+)`", row)}
