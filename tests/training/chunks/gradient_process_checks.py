"""Contains the checks of test_gradient_process.py. Each one runs in a new process, because `GradientProcess` must fork before any other
thread starts.

If an assertion fails, the exit code of that process is not 0. This module imports only what it needs, to keep the processes small.
"""

import os
import select
import signal
import socket
import tempfile
import threading
import time
import warnings
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from grapevine.channel.gradient_worker import CheckSplit
from grapevine.system.event_loop import run_loop
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.chunks.gradient_process import (
    GradientProcess,
    GradientWorkerDied,
    GradientWorkerFailed,
    shared_vector,
)
from grapevine.training.data.sampling import Indices, SampleStream
from grapevine.training.loading import load_task
from grapevine.training.model.flat import FlatModel
from grapevine.training.task import Task, build_model
from tests.processes import open_process
from tests.training.counting import Counting
from tests.training.random_task import RandomTask

FIRST = np.array([0, 1])


def make_both(task: Task, first: Indices = FIRST) -> tuple[LocalGradientWorker, GradientProcess]:
    """Return two gradient workers for the same task: one computes in this process, and the other one in a process of its own.

    first: the samples with which the new process tests itself."""
    torch.set_num_threads(1)
    data = task.train_data()
    model = FlatModel(build_model(task, 0), shared_vector)
    process = GradientProcess(LocalGradientWorker(task, model, data), model, first)
    return LocalGradientWorker(task, FlatModel(build_model(task, 0)), data), process


def gradients_have_the_same_bits() -> None:
    """The model has BatchNorm. So the gradient also contains the changes of its buffers."""
    warnings.simplefilter("error")
    local_worker, process = make_both(load_task("digits-cnn"))
    assert local_worker.dim == process.dim
    params = build_vector("digits-cnn")
    for step in range(4):
        indices = np.arange(3 * step, 3 * step + 2 + step)
        if step != 2:  # the third chunk is computed at the parameters of the second
            for gradient_worker in (local_worker, process):
                gradient_worker.load(params)
        expected, found = local_worker.compute(indices), process.compute(indices)
        assert torch.equal(expected.gradient, found.gradient)
        assert (expected.num_samples, expected.loss_sum, expected.finite) == (
            found.num_samples,
            found.loss_sum,
            found.finite,
        )
        params = params - 0.01 * expected.gradient
    for name, number in process.integers.items():  # the first chunk, a test, leaves no trace
        assert number == local_worker.integers[name] == 4
    process.close()
    process.close()


def random_numbers_depend_on_the_seed_only() -> None:
    """The task uses random numbers for dropout, and to change its samples. With the same seed, both gradient workers must use the same
    numbers."""
    local_worker, process = make_both(RandomTask())
    indices = np.arange(4)
    for seed in (1, 2**63 - 1):
        expected, found = local_worker.compute(indices, seed), process.compute(indices, seed)
        assert torch.equal(expected.gradient, found.gradient)
    assert not torch.equal(local_worker.compute(indices, 1).gradient, found.gradient)
    process.close()


def build_vector(name: str) -> Tensor:
    return FlatModel(build_model(load_task(name), 0)).vector


class SpecialSamples(Counting):
    """A task that raises an error for sample 7, and never finishes sample 8."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        assert targets is not None
        if outputs.detach().eq(7).any():
            raise ValueError("no sevens")
        while outputs.detach().eq(8).any():
            time.sleep(1)
        return super().loss(outputs, targets)


class Numbered(SpecialSamples):
    """The output of the initial model for sample i is i."""

    def model(self) -> nn.Module:
        module = super().model()
        with torch.no_grad():
            next(module.parameters()).copy_(torch.arange(30.0).view_as(next(module.parameters())))
        return module


def start_process(first: int = 0) -> GradientProcess:
    return make_both(Numbered(), np.array([first]))[1]


def an_error_of_the_task_is_raised_and_the_process_continues() -> None:
    process = start_process()
    with pytest.raises(GradientWorkerFailed, match=r"^ValueError: no sevens \(.*\.py, line \d+\)$"):
        process.compute(np.array([6, 7]))
    assert process.compute(np.array([5, 6])).loss_sum == 11.0
    process.close()


def the_error_names_the_signal_that_killed_the_process() -> None:
    process = start_process()
    os.kill(process.pid, signal.SIGKILL)
    with pytest.raises(GradientWorkerDied, match="was killed by signal 9"):
        process.compute(np.array([1]))
    process.close()


def close_interrupts_a_chunk() -> None:
    process = start_process()
    threading.Timer(0.3, process.close).start()
    with pytest.raises(GradientWorkerDied):
        process.compute(np.array([8]))
    with pytest.raises(ProcessLookupError):
        os.kill(process.pid, 0)


def a_split_check_at_the_start_has_a_deadline() -> None:
    task = load_task("digits")
    model = FlatModel(build_model(task, 0), shared_vector)
    process = GradientProcess(LocalGradientWorker(task, model, task.train_data()), model, FIRST, check_seconds=0.01)
    os.kill(process.pid, signal.SIGSTOP)
    for _ in range(2):
        assert not process.check_split(CheckSplit(4, 2)).is_equal
    os.kill(process.pid, signal.SIGCONT)
    process.finish_start()
    assert process.compute(FIRST).finite
    assert process.check_split(CheckSplit(4, 2)).is_equal
    process.close()


class OpenFiles(Counting):
    """A task that opens a file and a pair of sockets. In the gradient process, the file must be open and the sockets must be closed.

    Otherwise the loss raises an error."""

    def __init__(self) -> None:
        self.file, self.sockets = tempfile.TemporaryFile(), socket.socketpair()  # noqa: SIM115
        self.file.write(b"data")
        self.file.flush()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        assert os.pread(self.file.fileno(), 4, 0) == b"data"
        with pytest.raises(OSError, match="Bad file descriptor"):
            self.sockets[0].send(b"data")
        return super().loss(outputs, targets)


def files_of_the_task_stay_open_and_its_sockets_are_closed() -> None:
    _, process = make_both(OpenFiles())
    process.load(torch.ones(30))
    assert process.compute(np.array([1, 2])).loss_sum == 2.0
    process.close()


class Forking(Counting):
    """A task that opens pipes and forks, like a DataLoader. Its loss raises an error if the new process has lost one of the pipes."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        numbers = [
            number for _ in range(50) for number in os.pipe()
        ]  # enough to fill all gaps between open descriptors
        inodes = [os.fstat(number).st_ino for number in numbers]
        if not (child := os.fork()):
            try:
                os._exit([os.fstat(number).st_ino for number in numbers] != inodes)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0, "a fork handler has replaced a pipe"
        return super().loss(outputs, targets)


def pipes_of_the_task_survive_a_fork() -> None:
    """The event loop of the daemon registers a fork handler, which closes two descriptors by their numbers."""

    async def daemon() -> None:
        _, process = make_both(Forking())
        try:
            process.compute(FIRST)
        finally:
            process.close()

    run_loop(daemon())


class LargeSamples(Dataset[Any]):
    """Each sample is larger than the buffer of a pipe. Its target is the id of the process that has loaded it."""

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return torch.zeros(1 << 19), os.getpid()


class LoadsInWorker(Counting):
    """A task whose loss is the process id of its DataLoader worker."""

    loader = {"num_workers": 1}  # noqa: RUF012

    def model(self) -> nn.Module:
        return nn.Linear(1 << 19, 1)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return 0 * outputs.sum() + targets[0]


def loader_workers_end_with_the_process() -> None:
    """The worker has prefetched samples that nobody will read, so it can't finish writing them."""
    task, (ahead, order) = LoadsInWorker(), (SampleStream(np.arange(30), 0, 0, 1) for _ in range(2))
    model, first = FlatModel(build_model(task, 0), shared_vector), order.next()
    process = GradientProcess(LocalGradientWorker(task, model, LargeSamples(), ahead), model, first)
    try:
        pid = round(process.compute(order.next(), position=1).loss_sum)
        assert pid != process.pid
        worker = open_process(pid)
    finally:
        process.close()
    if not select.select([worker], [], [], 20)[0]:
        os.kill(pid, signal.SIGKILL)
        pytest.fail("the worker has outlived its parent")
