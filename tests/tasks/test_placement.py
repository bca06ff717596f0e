"""Tests the option `--trainer`, which chooses whether a thread or a separate process computes the gradients."""

import os
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from torch import Tensor

from grapevine.launch.forking.forkserver import context
from grapevine.launch.slots.process import open_peer
from grapevine.launch.slots.start import Slot
from grapevine.options.config import Config
from grapevine.security.keyring import new_keyring
from grapevine.system.event_loop import run_loop
from grapevine.system.exit_codes import ConfigError, Fatal
from grapevine.tasks import placement
from grapevine.tasks.parts import assemble, warm_up
from grapevine.tasks.peer import TaskPeer
from grapevine.tasks.placement import HEAVY_FROM, make_gradient_worker, num_cores
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.chunks.gradient_process import GradientProcess
from grapevine.training.devices import use_cores
from grapevine.training.model.replica import Replica
from grapevine.training.task import Task, TaskError
from tests.daemon.rig import config
from tests.daemon.tasks import Large, Linear

WORKER = 1


def worker_of(task: Task, **options: object) -> tuple[LocalGradientWorker | GradientProcess, str]:
    replica = Replica(task).check()
    return make_gradient_worker(config(**options), WORKER, replica, replica.train_data)


def test_a_large_model_stays_in_the_process_of_its_peer() -> None:
    assert worker_of(Large(), trainer="auto")[1] == "thread"


def test_a_task_with_a_hook_is_not_copied_to_a_process(caplog: pytest.LogCaptureFixture) -> None:
    task = type("Hooked", (Linear,), {"before_optimizer_step": lambda self, params: None})()
    assert worker_of(task, trainer="process")[1] == "thread"
    assert "not in a separate process: the optimizer step" in caplog.text


def test_only_the_trainer_uses_several_cores() -> None:
    def cores_of_thread(setup: Callable[[], object]) -> int:
        with ThreadPoolExecutor(1, initializer=setup) as thread:
            return thread.submit(torch.get_num_threads).result()

    torch.set_num_threads(1)
    assert [cores_of_thread(lambda: use_cores(2)), cores_of_thread(bool), torch.get_num_threads()] == [2, 1, 1]


def test_a_peer_uses_its_part_of_the_cores(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    limit = tmp_path / "cpu.max"
    monkeypatch.setattr(placement, "CPU_LIMIT", limit)
    monkeypatch.setattr(os, "process_cpu_count", lambda: 12)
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
    assert f"at least {HEAVY_FROM:,} parameters" in document


def test_another_system_than_linux_supports_no_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.platform", "darwin")
    with pytest.raises(
        ConfigError, match=r"^--trainer: a separate process for gradients needs Linux with /proc; use thread$"
    ):
        worker_of(Linear(), trainer="process")


@pytest.mark.parametrize("function", ["grapevine.training.chunks.gradient_process.map_vector", "os.fork"])
def test_it_is_an_error_if_memory_or_processes_run_out(function: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def none_left(*_: object) -> None:
        raise OSError(12, "Cannot allocate memory")

    monkeypatch.setattr(function, none_left)
    with pytest.raises(
        ConfigError, match=r"^--trainer: can't start a process that computes gradients: Cannot allocate"
    ):
        worker_of(Linear(), trainer="process")


def has_a_child() -> bool:
    """Return whether this process has a running child process."""
    with suppress(ChildProcessError):
        os.waitpid(-1, os.WNOHANG)
        return True
    return False


def refuse_a_config_after_the_fork() -> None:
    task = "tests.daemon.tasks:Large"
    with pytest.raises(TaskError, match="optimizer 'adamm' is unknown"):
        assemble(config(task=task, trainer="process", optimizer="adamm"), WORKER, lambda event: None)
    assert not has_a_child()


async def open_and_close(options: Config) -> None:
    async with open_peer(Slot(WORKER, options, new_keyring(), {}), TaskPeer, TaskPeer.prepare):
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
    options = config(task="tests.tasks.test_placement:CountsCalls", trainer="process")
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
