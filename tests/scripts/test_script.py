"""Tests that a script runs in `grapevine run` as with `python SCRIPT`."""

import multiprocessing.context
import signal
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from grapevine.channel.variables import DAEMON, FILES
from grapevine.options.request import ClusterRequest
from grapevine.scripts import script_process as script
from grapevine.scripts.cluster import Cluster
from grapevine.scripts.loader.hooks.shared_loop import SplitLoop
from grapevine.scripts.runtime.engine import ScriptContext
from grapevine.scripts.runtime.engine_connection import EngineConnection
from grapevine.scripts.runtime.loader.own_batches import num_samples
from grapevine.sites.channel.messages import DaemonFailed, Joined
from grapevine.sites.core.daemon_connection import ClusterError

SCRIPT = """
import sys
from pathlib import Path

from helper import fail

def typed(number: int):
    pass

assert typed.__annotations__["number"] is int
assert Path(__file__).is_absolute()
assert __spec__ or (__builtins__.len is len and __loader__.path == __file__)
assert sys.modules["__main__"].fail is fail
try:
    fail(sys.argv[1])
except ValueError as error:
    raise RuntimeError("second") from error
"""
HELPER = """
def fail(word):
    return sorted([word], key=int)
"""


class Broken:
    def __len__(self) -> int:
        raise ValueError("no length")


def errors_of(words: list[str], folder: Path) -> str:
    """Return what `python` prints to standard error."""
    return subprocess.run([sys.executable, *words], cwd=folder, capture_output=True, text=True, timeout=150).stderr


@pytest.mark.parametrize("words", [["train.py", "one"], ["-m", "package.train", "one"], ["syntax.py"]], ids=str)
def test_an_error_has_the_traceback_of_python(
    words: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "package").mkdir()
    (tmp_path / "package" / "train.py").write_text(SCRIPT)
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "helper.py").write_text(HELPER)
    (tmp_path / "syntax.py").write_text("x = (\n")
    monkeypatch.chdir(tmp_path)
    for name in ("path", "argv"):
        monkeypatch.setattr(sys, name, [*getattr(sys, name)])
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    is_module = words[0] == "-m"
    with pytest.raises((RuntimeError, SyntaxError)) as error:
        script.run(words[is_module:], is_module=is_module)
    sys.modules.pop("helper", None)
    assert error.value.__traceback__ is not None
    script.print_error(error.value.with_traceback(error.value.__traceback__.tb_next))  # without the call in this test
    expected = [line for line in errors_of(words, tmp_path).splitlines() if "runpy" not in line]
    assert capsys.readouterr().err.splitlines() == expected


@pytest.mark.skipif(sys.platform != "linux", reason="other systems can't fork safely")
@pytest.mark.parametrize(
    ("line", "method"),
    [("", "fork"), ("if __name__ == '__main__': pass", "forkserver"), ("context.set_start_method('spawn')", "spawn")],
)
def test_the_workers_of_a_script_without_a_main_guard_are_forked(
    line: str, method: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "train.py").write_text(f"from multiprocessing.context import _default_context as context\n{line}\n")
    context = multiprocessing.context.DefaultContext(multiprocessing.get_context("forkserver"))
    monkeypatch.setattr(multiprocessing.context, "_default_context", context)
    for name in ("path", "argv"):
        monkeypatch.setattr(sys, name, [*getattr(sys, name)])
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    script.run([str(tmp_path / "train.py")], is_module=False)
    assert context.get_start_method() == method


def test_a_traceback_has_no_calls_inside_grapevine(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(ValueError, match="no length") as error:
        num_samples(Broken())
    script.print_error(error.value)
    printed = capsys.readouterr().err
    assert "in __len__" in printed
    assert "own_batches.py" not in printed


@pytest.mark.parametrize(
    ("num_empty_passes", "line", "code"),
    [
        (0, "sum(losses) / len(losses)", 1),
        (1, "sum(losses) / len(losses)", 0),
        (1, "max(losses)", 0),
        (1, "open('/')", 1),
    ],
)
def test_the_mean_of_an_epoch_without_data_is_no_error(
    num_empty_passes: int,
    line: str,
    code: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """When the training is complete, a machine that was late gets no more data, and many scripts divide by the number of batches."""
    (tmp_path / "train.py").write_text(f"losses = []\nprint({line})\n")
    monkeypatch.setattr(EngineConnection, "_join", lambda _: Joined(0, 0, 0, "", ""))
    monkeypatch.setattr("grapevine.scripts.cluster.connect_or_inherit", lambda variable, number: Mock())
    request = ClusterRequest([], seed=0, split="loader")
    cluster = Cluster("", 0, request)
    cluster._daemon.is_open = False
    cluster.split_loader()
    assert isinstance(cluster._engine, SplitLoop)
    cluster._engine.batches.num_empty_passes = num_empty_passes
    monkeypatch.setattr(script, "Cluster", lambda *args, **options: cluster)
    monkeypatch.setattr(signal, "signal", lambda *args: None)
    monkeypatch.setattr(script, "connect", Mock())
    monkeypatch.setattr(script, "_watch", Mock())
    monkeypatch.setattr("grapevine.sites.core.daemon_connection.is_launched", False)  # `main` sets it
    monkeypatch.setenv(DAEMON, "")
    monkeypatch.setenv(FILES, str(tmp_path))
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "argv", ["", "0", request.to_json(), "path", str(tmp_path / "train.py")])
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    with pytest.raises(SystemExit) as ended:
        script.main()
    assert ended.value.code == code
    assert ("Traceback" in capsys.readouterr().err) == bool(code)
    with nullcontext() if code == 0 else pytest.raises((OSError, ZeroDivisionError)), cluster:  # as in `grapevine.join`
        eval(line, {"losses": []})


def test_a_loop_with_a_seed_needs_its_daemon_only_at_the_first_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the daemon has failed, a loop that catches the error gets the same one again."""
    receive = Mock(side_effect=[DaemonFailed("no port", 2), EOFError])
    monkeypatch.setattr("grapevine.sites.core.daemon_connection.receive", receive)
    SplitLoop(ScriptContext(EngineConnection(Mock()), ClusterRequest([], seed=7))).close()
    receive.assert_not_called()
    cluster = SplitLoop(ScriptContext(EngineConnection(Mock()), ClusterRequest([], seed=7)))
    for _ in range(2):
        with pytest.raises(ClusterError, match="no port"):
            cluster.allocate(1)
