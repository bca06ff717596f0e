"""Tests the option `--trainer`, which chooses whether a thread or a separate process computes the gradients.

With `auto`, a thread replaces a process that fails.
"""

from __future__ import annotations

import logging
import math
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor

from grapevine.daemon import trainer_choice
from grapevine.daemon.peer import Peer
from grapevine.daemon.peer_parts import assemble, warm_up
from grapevine.daemon.trainer_choice import PROCESS_FROM, make_gradient_worker, num_cores, trainer_kind, why_no_process
from grapevine.launch.slots.process import open_peer
from grapevine.launch.slots.start import Slot
from grapevine.launch.tasks.forkserver import context
from grapevine.options.config import Config
from grapevine.security.keyring import new_keyring
from grapevine.system.event_loop import run_loop
from grapevine.system.exit_codes import ConfigError, Fatal
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.chunks.gradient_process import GradientProcess
from grapevine.training.task import TaskError
from tests.daemon.rig import config
from tests.daemon.tasks import Large

AUTO = config(trainer="auto")
WORKER, PARAMETER_SERVER = 1, 0


@pytest.fixture
def single_threaded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pretend that this process has only one thread, like a peer that has just started. Only such a process may start a gradient
    process."""
    monkeypatch.setattr(trainer_choice, "num_threads", lambda: 1)


@pytest.mark.usefixtures("single_threaded")
@pytest.mark.parametrize(
    ("options", "peer", "size", "kind"),
    [
        (AUTO, WORKER, PROCESS_FROM, "process"),
        (AUTO, WORKER, PROCESS_FROM - 1, "thread"),
        (config(trainer="auto", device="cuda"), WORKER, PROCESS_FROM, "thread"),
        (config(trainer="thread"), WORKER, PROCESS_FROM, "thread"),
        (config(trainer="process"), WORKER, 1, "process"),
        (config(trainer="process", device="cuda"), WORKER, 1, "process"),
        (config(trainer="process", device="cuda", algorithm="relay"), WORKER, 1, "process"),
        (config(trainer="auto", algorithm="async-sgd"), PARAMETER_SERVER, PROCESS_FROM, "thread"),
        (config(trainer="auto", algorithm="async-sgd"), WORKER, PROCESS_FROM, "process"),
        (config(trainer="auto", algorithm="sync-sgd"), PARAMETER_SERVER, PROCESS_FROM, "process"),
        (config(trainer="auto", algorithm="relay"), WORKER, 1, "thread"),
        (config(trainer="auto", algorithm="relay"), WORKER, PROCESS_FROM, "process"),
    ],
    ids=lambda value: f"{value.trainer}-{value.device}-{value.algorithm}" if isinstance(value, Config) else str(value),
)
def test_the_choice_depends_on_the_options_and_the_size_of_the_model(
    options: Config, peer: int, size: int, kind: str
) -> None:
    assert trainer_kind(options, peer, size) == kind


def test_a_peer_uses_its_part_of_the_cores(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    limit = tmp_path / "cpu.max"
    monkeypatch.setattr(trainer_choice, "CPU_LIMIT", limit)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(12))
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    here = config(peers=4)
    spread = config(peers=3, addresses=["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.2:7001"])
    assert [num_cores(here, 1), num_cores(spread, 0), num_cores(spread, 2)] == [3, 12, 6]
    limit.write_text("max 100000\n")
    assert num_cores(spread, 0) == 12
    limit.write_text("250000 100000\n")
    assert [num_cores(here, 1), num_cores(spread, 0)] == [1, 3]
    monkeypatch.setenv("OMP_NUM_THREADS", "5")
    assert num_cores(here, 1) == 5


def test_the_documentation_has_the_right_size() -> None:
    document = (Path(__file__).parents[2] / "docs" / "guides" / "own-task.md").read_text()
    assert f"at least {PROCESS_FROM:,} elements ({4 * PROCESS_FROM / 1e6:g} MB" in document


@pytest.mark.usefixtures("single_threaded")
def test_another_system_than_linux_supports_no_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.platform", "darwin")
    assert trainer_kind(AUTO, WORKER, PROCESS_FROM) == "thread"
    with pytest.raises(
        ConfigError, match=r"^--trainer: a separate process for gradients needs Linux with /proc; use thread$"
    ):
        trainer_kind(config(trainer="process"), WORKER, PROCESS_FROM)


def test_a_process_with_threads_or_cuda_is_not_forked(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    may_end = threading.Event()
    other_thread = threading.Thread(target=may_end.wait)
    other_thread.start()
    with caplog.at_level(logging.INFO):
        assert trainer_kind(AUTO, WORKER, PROCESS_FROM) == "thread"
    may_end.set()
    other_thread.join()
    assert (
        "peer 1 computes gradients in a thread, not in a separate process: this process has other threads"
        in caplog.text
    )
    monkeypatch.setattr(trainer_choice, "num_threads", lambda: 1)
    assert why_no_process() == ""
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    assert why_no_process().startswith("CUDA is initialized")


@pytest.mark.usefixtures("single_threaded")
@pytest.mark.parametrize("function", ["grapevine.training.chunks.gradient_process.map_vector", "os.fork"])
def test_a_thread_computes_if_memory_or_processes_run_out(
    function: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def none_left(*_: object) -> None:
        raise OSError(12, "Cannot allocate memory")

    monkeypatch.setattr(function, none_left)
    task = Large()
    gradient_worker, kind = make_gradient_worker(AUTO, WORKER, task, task.train_data())
    assert (type(gradient_worker), kind) == (LocalGradientWorker, "thread")
    assert "peer 1 computes gradients in a thread, not in a separate process: Cannot allocate memory" in caplog.text
    assert gradient_worker.compute(np.arange(2)).finite
    with pytest.raises(
        ConfigError, match=r"^--trainer: can't start a process that computes gradients: Cannot allocate"
    ):
        make_gradient_worker(config(trainer="process"), WORKER, task, task.train_data())


class FailsInAnotherProcess(Large):
    """A task that works only in the process that has created it. In a gradient process, it calls `in_another_process`, which fails."""

    def __init__(self) -> None:
        self.home = os.getpid()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if os.getpid() != self.home:
            self.in_another_process()
        return super().loss(outputs, targets)

    def in_another_process(self) -> None:
        raise OSError(9, "Bad file descriptor")


class CrashesInAnotherProcess(FailsInAnotherProcess):
    def in_another_process(self) -> None:
        os.abort()


class HangsInAnotherProcess(FailsInAnotherProcess):
    def in_another_process(self) -> None:
        time.sleep(1000)


class StartsThreadsOfALibrary(Large):
    """A task that starts threads of OpenMP. Python does not list them, and a forked process does not have them. So the forked process would
    hang."""

    def __init__(self) -> None:
        torch.set_num_threads(2)
        torch.ones(500, 500) @ torch.ones(500, 500)


def compute_by_default(task: type[Large], connection: Connection) -> None:
    """Compute a chunk with `--trainer auto`, in a process without other threads.

    Send the result over the connection: (type of the gradient worker, its kind, sum of the gradient, whether a child process runs)."""
    torch.set_num_threads(1)
    trainer_choice.STALLED_SECONDS = 30.0 if task is not HangsInAnotherProcess else 0.3  # type: ignore[misc]
    instance = task()
    if task is StartsThreadsOfALibrary:
        trainer_choice.STALLED_SECONDS = math.inf  # type: ignore[misc]
    gradient_worker, kind = make_gradient_worker(AUTO, WORKER, instance, instance.train_data())
    gradient_worker.load(torch.full((gradient_worker.dim,), 1e-3))
    total = gradient_worker.compute(np.arange(4)).gradient.sum().item()
    forked = has_a_child()
    gradient_worker.close()
    connection.send((type(gradient_worker), kind, total, forked))


def has_a_child() -> bool:
    """Return whether this process has a running child process."""
    with suppress(ChildProcessError):
        os.waitpid(-1, os.WNOHANG)
        return True
    return False


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "task", [Large, FailsInAnotherProcess, CrashesInAnotherProcess, HangsInAnotherProcess, StartsThreadsOfALibrary]
)
def test_a_thread_replaces_a_process_whose_first_chunk_fails(task: type[Large]) -> None:
    ours, theirs = context().Pipe(duplex=False)
    process = context().Process(target=compute_by_default, args=(task, theirs))
    process.start()
    try:
        assert ours.poll(60), "the error is on standard error"
        gradient_worker, kind, total, forked = ours.recv()
        process.join(20)
    finally:
        process.kill()  # this also ends its child process
    expected = (GradientProcess, "process", True) if task is Large else (LocalGradientWorker, "thread", False)
    assert (gradient_worker, kind, forked) == expected
    expected_task = Large()
    reference, _ = make_gradient_worker(config(trainer="thread"), WORKER, expected_task, expected_task.train_data())
    assert isinstance(reference, LocalGradientWorker)
    reference.load(torch.full((reference.dim,), 1e-3))
    assert total == pytest.approx(reference.compute(np.arange(4)).gradient.sum().item(), rel=1e-4)


def refuse_a_config_after_the_fork() -> None:
    task = "tests.daemon.tasks:Large"
    with pytest.raises(TaskError, match="optimizer 'adamm' is unknown"):
        assemble(config(task=task, trainer="process", optimizer="adamm"), WORKER, lambda event: None)
    assert not has_a_child()


async def open_and_close(options: Config) -> None:
    async with open_peer(Slot(WORKER, options, new_keyring(), {}), Peer):
        pass


def fail_before_the_peer_runs() -> None:
    """Try to start a peer whose metrics port is in use. The program may continue after this error, so no gradient process must remain."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        options = config(trainer="process", metrics_port=taken.getsockname()[1], peers=2)
        with pytest.raises(Fatal, match="can't serve metrics"):
            run_loop(open_and_close(options))
    assert not has_a_child()


class CountsCalls(Large):
    calls = 0

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        type(self).calls += 1
        return super().loss(outputs, targets)


def warm_up_without_data() -> None:
    """If a gradient process exists, the peer must not read data to warm up. Both processes share the position in an open file of the data
    set. So they would disturb each other."""
    torch.set_num_threads(1)
    options = config(task="tests.daemon.test_trainer_choice:CountsCalls", trainer="auto")
    parts = assemble(options, WORKER, lambda event: None)
    assert parts.trainer_kind == "process"
    before = CountsCalls.calls
    warm_up(options, parts)
    assert CountsCalls.calls == before
    parts.trainer.stop(10.0)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "check",
    [refuse_a_config_after_the_fork, fail_before_the_peer_runs, warm_up_without_data],
    ids=lambda check: check.__name__,
)
def test_the_gradient_process_ends_after_an_error_and_reads_the_data_alone(check: Callable[[], None]) -> None:
    process = context().Process(target=check)
    process.start()
    process.join(60)
    assert process.exitcode == 0, "its traceback is on standard error"
