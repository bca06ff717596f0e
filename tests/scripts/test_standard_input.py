"""All workers of `--local` get the same standard input."""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy
import pytest

from grapevine.channel.variables import INPUT_ENDED
from grapevine.scripts.launch.local.inputs import (
    CHUNKS,
    PipedInput,
    mark_input,
    named_descriptors,
    open_inputs,
    reject_pipes,
)
from grapevine.scripts.runtime import standard_input
from grapevine.scripts.runtime.standard_input import BLOCK_BYTES, Recorder, Replayer, common_input
from grapevine.system.exit_codes import ConfigError
from tests.scripts.machines import Start


@contextmanager
def redirected(descriptor: int) -> Iterator[None]:
    """Move a descriptor to standard input inside a `with` block."""
    old = os.dup(0)
    os.dup2(descriptor, 0)
    os.close(descriptor)
    try:
        yield
    finally:
        os.dup2(old, 0)
        os.close(old)


def pipe_with(data: bytes) -> int:
    reader, writer = os.pipe()
    os.write(writer, data)
    os.close(writer)
    return reader


@pytest.fixture(autouse=True)
def _real_stdin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with open(0, closefd=False) as stream:
        monkeypatch.setattr(sys, "stdin", stream)
        yield


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("[input(), sys.stdin.readline(), *sys.stdin, sys.stdin.read()]", ["y", "2\n", "end", ""]),
        ("sys.stdin.buffer.read()", b"y\n2\nend"),
        ("Path('/dev/stdin').read_text()", "y\n2\nend"),
        ("open(0, 'rb', 0).read(3)", b"y\n2"),
    ],
)
def test_a_pipe_reaches_each_worker(code: str, expected: object, tmp_path: Path) -> None:
    with redirected(pipe_with(b"y\n2\nend")):
        for is_first in (True, False, False):
            with common_input(str(tmp_path / "input"), str(tmp_path), is_first=is_first):
                assert eval(code) == expected


def test_a_worker_does_not_wait_for_input_that_the_first_one_never_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(standard_input, "PATIENCE_SECONDS", 0.0)
    replayer, recorder = Replayer(str(tmp_path), str(tmp_path / INPUT_ENDED)), Recorder(str(tmp_path))
    assert replayer.read(9) == b""
    reader, writer = os.pipe()
    with redirected(reader), ThreadPoolExecutor() as threads:
        first = threads.submit(recorder.read, 9)
        while not (tmp_path / standard_input.READING).exists():
            wait([first], 0.01)
        second = threads.submit(replayer.read, 9)
        wait([second], 0.1)
        os.write(writer, b"late")
        os.close(writer)
        assert (first.result(), second.result()) == (b"late", b"late")


def test_a_restarted_script_reads_a_file_again(tmp_path: Path) -> None:
    (tmp_path / "input").write_text("header data")
    with redirected(os.open(tmp_path / "input", os.O_RDONLY)):
        os.read(0, 7)
        rewind = mark_input()
        os.read(0, 9)
        rewind()
        assert os.read(0, 9) == b"data"


def test_a_restarted_script_reads_a_pipe_again(tmp_path: Path) -> None:
    with redirected(pipe_with(b"abcdef")):
        assert Recorder(str(tmp_path)).read(3) == b"abc"
        for source in (Recorder(str(tmp_path)), Replayer(str(tmp_path), "ended"), Recorder(str(tmp_path))):
            assert [source.read(2) for _ in range(5)] == [b"ab", b"c", b"de", b"f", b""]
        (tmp_path / "0").unlink()
        with pytest.raises(OSError, match="too large to replay"):
            Recorder(str(tmp_path)).read(1)


def test_piped_input_moves_to_the_folder_of_the_next_start(tmp_path: Path) -> None:
    piped = PipedInput()
    with redirected(pipe_with(b"data")):
        for folder in (tmp_path / "first", tmp_path / "second"):
            folder.mkdir()
            piped.restore(folder)
            with common_input(str(folder / CHUNKS), str(folder), is_first=True):
                assert sys.stdin.read() == "data"
            piped.keep(folder)


def test_numpy_reads_a_pipe_in_each_worker(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("3 4")
    with redirected(pipe_with(b"1 2")):
        for is_first in (True, False):
            with common_input(str(tmp_path / "input"), str(tmp_path), is_first=is_first):
                assert [*numpy.loadtxt("/dev/stdin"), *numpy.loadtxt(tmp_path / "file")] == [1, 2, 3, 4]


def test_workers_do_not_divide_the_data_of_a_named_pipe(tmp_path: Path) -> None:
    os.mkfifo(path := tmp_path / "pipe")
    with redirected(pipe_with(b"")):
        reject_pipes(["/dev/stdin", str(tmp_path), "--lr=1", "x" * 5000])
    with pytest.raises(ConfigError, match="can't share the pipe"):
        reject_pipes([f"--data={path}"])


def test_a_worker_gets_only_inherited_descriptors() -> None:
    with open(pipe_with(b"")) as pipe:
        words = ["/dev/fd/0", "/dev/fd/99999", f"--data=/dev/fd/{pipe.fileno()}"]
        assert not named_descriptors(words)
        os.set_inheritable(pipe.fileno(), True)
        assert named_descriptors(words) == [pipe.fileno()]


ON_A_TERMINAL = """
import readline, sys
from grapevine.scripts.runtime.standard_input import common_input
for is_first in (True, False):
    with common_input("input", ".", is_first=is_first):
        print([sys.stdin.read(), input("Replace? ")], file=sys.stderr)
"""


@pytest.mark.processes
def test_a_terminal_reaches_each_worker(tmp_path: Path) -> None:
    """Input continues after Ctrl-D. This needs a new process, because editline binds to the terminal when it is imported."""
    keyboard, terminal = os.openpty()
    os.write(keyboard, b"some text\n\x04yes\n")
    command = [sys.executable, "-c", ON_A_TERMINAL]
    try:
        done = subprocess.run(
            command, stdin=terminal, stdout=terminal, stderr=subprocess.PIPE, text=True, cwd=tmp_path, timeout=120
        )
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert done.stderr.splitlines() == [str(["some text\n", "yes"])] * 2


def test_each_worker_has_its_own_position_in_a_file(tmp_path: Path) -> None:
    (tmp_path / "answers").write_text("skipped\nyes\n")
    with redirected(os.open(tmp_path / "answers", os.O_RDONLY)), ExitStack() as stack:
        os.read(0, 8)
        inputs = open_inputs(3, stack, is_shown=True)
        assert [each is not None and os.read(each, 100) for each in inputs.descriptors] == [b"yes\n"] * 3
    assert not inputs.is_recorded


def test_only_the_newest_input_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standard_input, "MAX_BYTES", 2 * BLOCK_BYTES)
    recorder, ended = Recorder(str(tmp_path)), tmp_path / INPUT_ENDED
    prompt, late = (Replayer(str(tmp_path), str(ended)) for _ in range(2))
    with redirected(pipe_with(b"abcdef")):
        assert all(recorder.read(1) == prompt.read(1) for _ in range(6))
    assert sorted(os.listdir(tmp_path)) == ["4", "5", "oldest", "reading"]
    with pytest.raises(OSError, match="too far behind"):
        late.read(1)
    ended.touch()
    assert prompt.read(1) == b""


COMMAND = """
import os, runpy, sys
reader, writer = os.pipe()
os.write(writer, b"first\\nsecond\\n")
os.dup2(reader, 0)
runpy.run_module("grapevine", run_name="__main__")
"""


@pytest.mark.slow
def test_the_command_passes_its_input_on(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "command.py").write_text(COMMAND)
    (tmp_path / "ask.py").write_text("print('got', input(), input())")
    machine("command.py", "run", "--local", "2", "--log-dir", "logs", "ask.py").finish()
    for number in range(2):
        assert "got first second" in (tmp_path / f"logs/peer-{number}.log").read_text()
