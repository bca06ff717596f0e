"""Tests that a run ends properly after Ctrl-C or when the terminal closes, whatever it does at this time. If only standard output is
closed, the run must continue.

The tasks in these tests have functions that take an hour, so a run that waits for them fails the test."""

import asyncio
import json
import os
import signal
import time
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path

import pytest

from grapevine.launch.slots.process import check_open_files
from grapevine.system.event_loop import Background, Interrupted, handling_stops, unless_stopped
from grapevine.system.exit_codes import ConfigError
from tests.conftest import Grapevine
from tests.tasks.launch.test_up import DONE_WITHIN, assert_no_orphans, start_command, wait_for


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("loading", ["first", "others"])
def test_ctrl_c_ends_a_run_that_loads_its_data(loading: str, tmp_path: Path) -> None:
    environment = {"LOADED": str(tmp_path / "loaded")} if loading == "others" else {}
    with start_command("up", "--peers", "2", "--task", "tests.tasks.launch.tasks:SlowToLoad", **environment) as process:
        wait_for(process, "loading the data" if loading == "first" else "1 of 2 peers have loaded")
        os.killpg(process.pid, signal.SIGINT)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        assert "interrupted before training began" in out
        assert err == ""
        assert_no_orphans(process.pid)


@pytest.mark.slow
@pytest.mark.processes
def test_ctrl_c_ends_a_run_during_an_evaluation(tmp_path: Path) -> None:
    report, model = tmp_path / "r.json", tmp_path / "m.safetensors"
    words = ["--peers", "2", "--task", "tests.tasks.launch.tasks:SlowToEvaluate", "--lr", "0.01"]
    with start_command("up", *words, "--report", str(report), "--save", str(model)) as process:
        wait_for(process, "2 peers train")
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        assert_no_orphans(process.pid)
    result = json.loads(report.read_text())
    assert (result["stop_reason"], result["train_loss"], result["curve"]) == ("interrupted", None, [])
    assert "interrupted before it was evaluated" in out
    assert model.exists() or "no round was finished" in " ".join(out.split()), "a busy machine may not finish a round"


@pytest.mark.slow
@pytest.mark.processes
def test_a_second_ctrl_c_during_the_final_evaluation_keeps_the_model(tmp_path: Path) -> None:
    model = tmp_path / "m.safetensors"
    words = [
        "--peers",
        "2",
        "--task",
        "tests.tasks.launch.tasks:SlowToEvaluateLater",
        "--lr",
        "0.01",
        "--save",
        str(model),
    ]
    with start_command("up", *words, STALL=str(model)) as process:
        wait_for(process, "loss")
        wait_for(process, "loss")  # the first line may precede the first round
        process.send_signal(signal.SIGINT)
        wait_for(process, "evaluating the final model ...")
        process.send_signal(signal.SIGINT)
        out, _ = process.communicate(timeout=DONE_WITHIN)
        assert_no_orphans(process.pid)
    assert process.returncode == 130
    assert f"the model is in {model}" in out
    assert [path.name for path in tmp_path.iterdir()] == [model.name]


@pytest.mark.processes
def test_a_run_writes_its_report_and_model_when_the_terminal_closes(tmp_path: Path) -> None:
    """When a terminal closes, it sends SIGHUP to all processes of the run. The peers must not end at once, because the launcher still needs
    their results."""
    report, model = tmp_path / "r.json", tmp_path / "m.safetensors"
    words = ["--peers", "3", "--chunk-seconds", "0.005", "--report", str(report), "--save", str(model)]
    with start_command("up", *words) as process:
        wait_for(process, "loss")
        os.killpg(process.pid, signal.SIGHUP)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        assert_no_orphans(process.pid)
    result = json.loads(report.read_text())
    assert (result["stop_reason"], result["lost"], len(result["peers"])) == ("interrupted", {}, 3)
    assert model.exists()


@pytest.mark.slow
@pytest.mark.processes
def test_a_run_continues_when_its_standard_output_is_closed(tmp_path: Path) -> None:
    """Standard output is closed for instance in `grapevine up | head -1`, after the first line."""
    report, model = tmp_path / "r.json", tmp_path / "m.safetensors"
    words = ["--peers", "2", "--max-rounds", "5", "--report", str(report), "--save", str(model)]
    with start_command("up", *words) as process:
        assert process.stdout.readline().startswith("2 peers share batches")
        process.stdout.close()
        err = process.stderr.read()
        process.wait(DONE_WITHIN)
        assert process.returncode == 0, err
        assert err == "grapevine: standard output is closed; the run continues without it\n"
        assert_no_orphans(process.pid)
    assert json.loads(report.read_text())["rounds"] == 5
    assert model.exists()


async def test_only_a_second_ctrl_c_ends_the_process_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signal, "getsignal", lambda sign: signal.SIG_DFL)  # also if the tests run with nohup
    stops: asyncio.Queue[str] = asyncio.Queue()
    ended = asyncio.Event()
    async with asyncio.timeout(10):
        with handling_stops(stops.put_nowait, ended.set):
            for sign in (signal.SIGTERM, signal.SIGHUP, signal.SIGTERM, signal.SIGINT):
                os.kill(os.getpid(), sign)
                assert await stops.get() == sign.name
            assert not ended.is_set()
            os.kill(os.getpid(), signal.SIGINT)
            await ended.wait()


async def test_nohup_is_respected() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with handling_stops(lambda sign: pytest.fail("SIGHUP was not ignored"), lambda: None):
            os.kill(os.getpid(), signal.SIGHUP)
            await asyncio.sleep(0.05)
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)


async def test_background_work_can_check_whether_it_is_cancelled() -> None:
    background, stop, cancelled = Background(), asyncio.Event(), asyncio.Event()
    loop = asyncio.get_running_loop()

    def work(is_cancelled: object) -> None:
        assert callable(is_cancelled)
        loop.call_soon_threadsafe(stop.set)
        while not is_cancelled():
            time.sleep(0.001)
        loop.call_soon_threadsafe(cancelled.set)

    async with asyncio.timeout(10):
        with pytest.raises(Interrupted):
            await unless_stopped(stop, background.run(work))
        await cancelled.wait()
        assert await background.run(lambda _: 7) == 7
    with pytest.raises(ZeroDivisionError):
        await background.run(lambda _: 1 // 0)


@pytest.mark.parametrize("divisor", [1, 0])
async def test_background_work_is_not_busy_when_its_result_arrives(
    divisor: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a command that ends after the result would skip the shutdown of the interpreter, which removes its temporary files."""
    was_busy: list[bool] = []

    def watched() -> Future[int]:
        future: Future[int] = Future()
        future.add_done_callback(lambda _: was_busy.append(Background.busy))
        return future

    monkeypatch.setattr("grapevine.system.event_loop.Future", watched)
    with suppress(ZeroDivisionError):
        await Background().run(lambda _: 1 // divisor)
    assert was_busy == [False]


def test_a_limit_of_open_files_that_is_too_low_is_reported_in_one_sentence(
    grapevine: Grapevine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grapevine.launch.slots.process.resource.getrlimit", lambda which: (60, 60))
    check_open_files(4)
    with pytest.raises(ConfigError, match="may open 60 files, but needs about 70; raise the limit"):
        check_open_files(10)
    done = grapevine("up", "--peers", "30")
    assert (done.code, done.out) == (2, "")
    assert done.err.startswith("grapevine: this process may open 60 files, but needs about 150; raise the limit")
