"""Tests that a script gets the signals with which a scheduler warns its job, once, and trains on."""

import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from grapevine.scripts.launch.local.processes import SIGNAL_SECONDS
from grapevine.scripts.system import passed_signals
from tests.scripts.launch.ssh.lab import ROOT, Expected, wait_until
from tests.scripts.machines import machines

TRAIN = str(ROOT / "tests/scripts/programs/cluster_train.py")


def test_only_a_signal_that_the_script_lacks_is_passed_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    command, script = (passed_signals.Receipts(tmp_path, 0) for _ in range(2))
    script.record(signal.SIGUSR1)
    assert not command.claim(signal.SIGUSR1)
    for _ in range(2):
        assert command.claim(signal.SIGUSR1)
        script.record(signal.SIGUSR1)
    script.record(signal.SIGUSR2)
    monkeypatch.setattr(passed_signals, "SAME_SECONDS", -1.0)
    assert command.claim(signal.SIGUSR2), "the script has got an earlier one"


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.nightly
@pytest.mark.timeout(400)
def test_each_script_gets_each_signal_once_and_trains_on(tmp_path: Path) -> None:
    (project := tmp_path / "project").mkdir()
    logs, sent = [tmp_path / f"logs/peer-{number}.log" for number in (0, 1)], list[str]()

    def signals() -> list[list[str]]:
        return [[line[4:] for line in log.read_text().splitlines() if line.startswith("got ")] for log in logs]

    with machines(tmp_path) as machine:
        options = ["--local", "2", "--min-peers", "2", "--log-dir", "../logs"]
        script = [TRAIN, "--epochs", "3", "--warned", "--until", str(tmp_path / "go")]
        run = machine(sys.executable, "-m", "grapevine", "run", *options, *script, folder=project)
        # The second process has its handlers by then. It may be idle at any earlier step, because this model is not worth sharding.
        wait_until(lambda: logs[0].exists() and "progress 9" in logs[0].read_text(), lambda: run.output)
        senders: list[Callable[[int, int], None]] = [os.kill, os.killpg, os.kill]
        for send in senders:
            for sign in (signal.SIGUSR1, signal.SIGUSR2):
                send(run.pid, sign)
                sent.append(sign.name)
                wait_until(lambda: min(map(len, signals())) >= len(sent), signals)
            time.sleep(2 * SIGNAL_SECONDS)  # a duplicate would arrive now
        for name in ("go", "go.2"):
            (tmp_path / name).touch()
        run.finish()
    assert signals() == [sent, sent]
    assert (project / "warned.pt").exists()
    Expected(tmp_path).check_files(project)


@pytest.mark.slow
@pytest.mark.processes
def test_a_script_without_a_handler_ends_as_with_python(tmp_path: Path) -> None:
    with machines(tmp_path) as machine:
        (run := machine("run", TRAIN, "--epochs", "3", "--until", "never")).wait_for("step 9")
        os.kill(run.pid, signal.SIGUSR1)
        run.finish(128 + signal.SIGUSR1)
