"""Computes gradients for the simulator in advance, in a second process on another core.

A simulated peer needs its gradient when a round closes. But the gradient depends only on the parameters at the opening of the round. So the
simulation requests the gradient when the round opens, and takes it when the round closes. The result does not depend on which process
computes a gradient: both compute the same function with one thread, so the bits are equal.

The second process gets one request at a time. If the simulation needs a gradient whose request is still in the queue, it computes the
gradient itself. So both processes always have work, whatever their speeds are. If the second process fails, the simulation continues alone.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import time
from collections import deque
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from grapevine.training.chunk import Chunk, LocalGradientWorker
from grapevine.training.data import Indices
from grapevine.training.gradient_process import GradientProcess, GradientWorkerDied, GradientWorkerFailed, shared_model
from grapevine.training.task import Task

#: How many finished gradients wait at most until the simulation takes them, to save memory.
MAX_FINISHED: Final = 64
#: A file of Linux with the number of processes that use a core now.
LOAD: Final = Path("/proc/loadavg")


def start_prefetcher(task: Task, module: nn.Module, data: Dataset[Any]) -> Prefetcher | None:
    """Start a second process that computes gradients of this task. Return None if it would not make the simulation faster.

    Call this before the vectors of the peers are allocated, because the new process would keep a copy of them."""
    if not is_useful(task):
        return None
    model = shared_model(module)
    try:
        return Prefetcher(GradientProcess(LocalGradientWorker(task, model, data), model, np.arange(1)))
    except OSError:  # there is no memory or no process
        return None


def is_useful(task: Task) -> bool:
    """Return whether a second process can compute a part of the gradients of this simulation.

    This needs a core that no other program uses now, and a task whose gradients are repeatable. The simulation must also run in the main
    process. If it runs in a child process, other simulations run at the same time and use all cores already."""
    if not task.repeatable or sys.platform != "linux" or torch.get_num_threads() != 1:
        return False
    num_running = int(LOAD.read_text().split()[3].partition("/")[0])  # processes of all programs, with this one
    return num_running < len(os.sched_getaffinity(0)) and multiprocessing.parent_process() is None


@dataclass(slots=True, eq=False)
class GradientRequest:
    """A request to compute a gradient in the background.

    Attributes:
        params: [d] The parameters, which must not change until the request is taken or dropped.
        chunk: The result, or None until it is ready.
    """

    params: Tensor
    indices: Indices
    chunk: Chunk | None = None
    is_dropped: bool = False


class Prefetcher:
    """Gives the requests of a simulation to a second process, and collects the results."""

    def __init__(self, process: GradientProcess) -> None:
        self._process: GradientProcess | None = process
        self._waiting: deque[GradientRequest] = deque()
        self._current: GradientRequest | None = None
        self._num_finished = 0
        self._seconds = 0.0  # the shortest time of a gradient so far
        self._began_at = 0.0

    def request(self, params: Tensor, indices: Indices) -> GradientRequest:
        request = GradientRequest(params, indices)
        if self._process is not None:
            self._waiting.append(request)
            self._collect()
        return request

    def take(self, request: GradientRequest) -> Chunk | None:
        """Return the gradient that was requested. None: it is not finished, and the caller must compute it itself."""
        self._collect()
        if request is self._current:  # wait at most as long as it would take to compute the gradient here
            self._collect(self._seconds)
        self.drop(request)
        return request.chunk

    def drop(self, request: GradientRequest) -> None:
        request.is_dropped = True
        self._num_finished -= request.chunk is not None

    def close(self) -> None:
        """End the second process. The simulation then computes all gradients itself."""
        if self._process is not None:
            self._process.close()
        self._process = self._current = None
        self._waiting.clear()

    def _collect(self, seconds: float = 0.0) -> None:
        """Wait up to `seconds` for the result of the second process, and send it the next request."""
        if self._process is None:
            return
        try:
            if self._current is not None and self._process.is_ready(seconds):
                self._finish(self._current, self._process.result())
            while self._current is None and self._waiting and self._num_finished < MAX_FINISHED:
                if not (request := self._waiting.popleft()).is_dropped:
                    self._process.load(request.params)
                    self._process.request(request.indices)
                    self._current, self._began_at = request, time.monotonic()
        except (GradientWorkerDied, GradientWorkerFailed):
            self.close()

    def _finish(self, request: GradientRequest, chunk: Chunk) -> None:
        seconds = time.monotonic() - self._began_at
        self._seconds = min(self._seconds or seconds, seconds)
        self._current = None
        if not request.is_dropped:
            request.chunk = chunk._replace(gradient=chunk.gradient.clone())
            self._num_finished += 1
