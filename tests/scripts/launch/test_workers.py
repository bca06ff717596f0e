"""Tests the worker processes that `grapevine run` starts for a script. Here they run short programs without torch."""

import errno
import io
import os
import signal
import sys
import threading
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from grapevine.scripts.launch.local.processes import LAST_BYTES, Worker, _open_logs
from grapevine.scripts.system.passed_signals import Receipts
from grapevine.system.exit_codes import ConfigError


class FullDisk(io.BytesIO):
    name = "peer-1.log"

    def write(self, data: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def start(program: str, log: io.BytesIO | None = None, *, is_shown: bool = False) -> Worker:
    with TemporaryDirectory() as folder:
        receipts = Receipts(Path(folder), 1)
    return Worker(1, [sys.executable, "-I", "-S", "-c", program], {}, log, is_shown=is_shown, receipts=receipts)


def test_only_the_last_output_of_a_worker_is_kept(capsys: pytest.CaptureFixture[str]) -> None:
    worker = start("for i in range(400): print(i, 'x' * 10_000)\nraise SystemExit(3)")
    assert worker.wait() == 3
    assert len(worker._last) == LAST_BYTES
    first, *lines = capsys.readouterr().err.splitlines()
    assert first == "grapevine: process 1 ended with exit code 3:"
    assert [line.split(" ")[0] for line in lines[1:]] == [str(i) for i in range(394, 400)]


@pytest.mark.parametrize("is_shown", [False, True])
def test_the_signal_that_kills_a_worker_is_reported(is_shown: bool, capsys: pytest.CaptureFixture[str]) -> None:
    assert start("import os; os.kill(os.getpid(), 9)", is_shown=is_shown).wait() == -signal.SIGKILL
    assert capsys.readouterr().err.startswith("grapevine: process 1 ended with signal 9 (Killed")


def test_a_worker_continues_if_the_disk_for_its_log_is_full(capsys: pytest.CaptureFixture[str]) -> None:
    worker = start("print('a', flush=True); print('b' * 100_000)", FullDisk())
    assert worker.wait() == 0
    sentence = "grapevine: can't write peer-1.log: No space left on device; the rest of this output is lost\n"
    assert capsys.readouterr().err == sentence


def test_the_log_contains_the_whole_output() -> None:
    log = io.BytesIO()
    assert start("print('a' * 100_000); print('end')", log).wait() == 0
    assert log.getvalue() == b"a" * 100_000 + b"\nend\n"


def test_a_stopped_worker_prints_no_error(capsys: pytest.CaptureFixture[str]) -> None:
    worker = start("import time\nprint('started', flush=True)\ntime.sleep(60)", log := io.BytesIO())
    codes: list[int] = []
    waiting = threading.Thread(target=lambda: codes.append(worker.wait()))
    waiting.start()
    while not log.getvalue() and waiting.is_alive():
        waiting.join(0.005)
    worker.stop(signal.SIGTERM)
    waiting.join(10)
    worker.stop(signal.SIGTERM)
    assert codes == [-signal.SIGTERM]
    assert capsys.readouterr().err == ""


def test_a_folder_for_logs_that_can_not_be_made_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=r"--log-dir: can't write .*file: (File exists|Not a directory)"):
        _open_logs(tmp_path / "file", 2)


def test_a_worker_has_a_terminal_of_the_same_size_without_input(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(os, "isatty", lambda number: True)
    monkeypatch.setattr("termios.tcgetwinsize", lambda number: (30, 111))
    program = "import os, sys; sys.exit(str([os.get_terminal_size(i).columns for i in range(3)] + [sys.stdin.read()]))"
    assert start(program).wait() == 1
    assert capsys.readouterr().err.endswith(":\n[111, 111, 111, '']\n")
