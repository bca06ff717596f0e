"""Chooses whether a thread or a separate process computes the gradients of a peer (`--trainer`). See docs/guides/own-task.md.

`--trainer auto` chooses a process if the model is large and on the CPU. But in these cases a process is not possible, so a thread computes
the gradients:

- on a system other than Linux,
- if this process already has other threads, which a fork does not copy,
- if the new process fails in its first computation, or does not finish it.

So `auto` works whenever a thread works. With `--trainer process`, the peer stops with an error in these cases. On a GPU, it logs a warning
and uses a thread.
"""

from __future__ import annotations

import logging
import math
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Literal

import numpy as np
import torch
from torch.utils.data import Dataset, IterableDataset

from grapevine.options.config import Config
from grapevine.system.exit_codes import ConfigError
from grapevine.system.logs import event
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.chunks.gradient_process import (
    GradientProcess,
    GradientWorkerDied,
    GradientWorkerFailed,
    shared_model,
)
from grapevine.training.data import Indices, SampleStream, ShardedStream
from grapevine.training.devices import device_of_peer
from grapevine.training.flat import FlatModel
from grapevine.training.task import Task, build_model, num_samples

log = logging.getLogger("grapevine.peer")

TrainerKind = Literal["thread", "process"]

#: With `--trainer auto`, a process computes the gradients if the model has at least this many elements.
#:
#: A thread shares Python's interpreter lock with the exchanges of the peer, so they slow each other down. This loss grows with the size of
#: the model. A process costs the same for every model: two messages for each chunk. Between 0.3 and 2.4 million elements both are equally
#: fast.
PROCESS_FROM: Final = 2_000_000

#: The cgroup file with a container's CPU quota and period.
CPU_LIMIT: Final = Path("/sys/fs/cgroup/cpu.max")

#: If the new process uses no processor time for this long during its first chunk, it hangs. `auto` then uses a thread.
STALLED_SECONDS: Final = 5.0


def make_gradient_worker(
    config: Config,
    peer: int,
    task: Task,
    data: Dataset[Any],
    order: SampleStream | None = None,
    module: torch.nn.Module | None = None,
) -> tuple[LocalGradientWorker | GradientProcess, TrainerKind]:
    """Return (the object that computes the gradients of a peer, its kind). Raises ConfigError if `--trainer process` is not possible.

    Call this before the process starts threads, and before it allocates the vectors of the peer, of which a fork would keep a copy.

    Args:
        module: The initial model, if it is already built. Its parameters move into a new vector.
    """
    model = FlatModel(build_model(task, config.seed) if module is None else module)
    has_workers = bool(task.loader.get("num_workers"))
    if trainer_kind(config, peer, model.layout.dim, has_workers=has_workers) == "process":
        try:
            model = shared_model(model.module)
            worker = LocalGradientWorker(task, model, data, order)
            return _start_process(config, peer, worker, model, first_chunk(config, peer, data)), "process"
        except (OSError, GradientWorkerDied, GradientWorkerFailed) as error:
            if not _can_use_thread(config):
                raise ConfigError(
                    f"--trainer: can't start a process that computes gradients: {_describe(error)}; use thread"
                ) from None
            _log_fallback(logging.WARNING, peer, _describe(error))
            model = FlatModel(model.module)
    if config.device != "cpu":
        model = FlatModel(model.module.to(device_of_peer(config.device, peer)))
    return LocalGradientWorker(task, model, data, order), "thread"


def num_cores(config: Config, peer: int) -> int:
    """Return how many cores a peer uses for its gradients: its share of this host's cores, or OMP_NUM_THREADS."""
    if (given := os.environ.get("OMP_NUM_THREADS", "")).isdecimal():
        return max(int(given), 1)
    return max(available_cores() // len(local_peers(config, peer)), 1)


def local_peers(config: Config, peer: int) -> list[int]:
    """Return the peers on the host of this one."""
    hosts = [address.rpartition(":")[0] for address in config.addresses]
    # `grapevine up` gives no addresses, and runs all peers on this host.
    if not hosts:
        return [*range(config.peers)]
    return [j for j, host in enumerate(hosts) if host == hosts[peer]] if peer < len(hosts) else [peer]


def available_cores() -> int:
    """Return how many processor cores this process may use. A container may have a limit that the number of cores does not show."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    with suppress(OSError, ValueError):  # there is no limit
        quota, period = CPU_LIMIT.read_text().split()
        cores = min(cores, math.ceil(int(quota) / int(period)))
    return cores


def trainer_kind(config: Config, peer: int, num_elements: int, *, has_workers: bool = False) -> TrainerKind:
    """Return whether a thread or a process computes the gradients of a model with this number of elements.

    Args:
        has_workers: Whether worker processes of a DataLoader read the data. The DataLoader forks them, which is not safe in a process with
            threads. So `auto` then chooses a process for any size.

    Raises:
        ConfigError: If this system does not support `--trainer process`.
    """
    if config.trainer == "process" and (why := _unsupported_system()):
        raise ConfigError(f"--trainer: {why}; use thread")
    if config.trainer != "auto":
        return config.trainer
    is_large = num_elements >= PROCESS_FROM or has_workers
    if peer == config.method.idle_peer or config.device != "cpu" or not is_large:
        return "thread"
    if why := why_no_process():
        _log_fallback(logging.INFO, peer, why)
    return "thread" if why else "process"


def why_no_process() -> str:
    """Return why this process can't fork another process for the gradients. Return "" if it can."""
    if why := _unsupported_system():
        return why
    if num_threads() > 1:
        return "this process has other threads, which a fork does not copy"
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return "CUDA is initialized, and a forked process can't use it"
    return ""


def num_threads() -> int:
    """Return the number of threads of this process, including those that C libraries started."""
    return len(os.listdir("/proc/self/task"))


def first_chunk(config: Config, peer: int, data: Dataset[Any]) -> Indices:
    """Return the indices of some samples, with which a new gradient worker computes its first gradient as a test."""
    size = config.chunk_samples if config.chunks or config.method.shares_batches else config.batch_size
    if isinstance(data, ShardedStream) and data.shards:  # it must open only the shard of this peer
        return peer + len(data.shards) * np.arange(size)
    return np.arange(size if isinstance(data, IterableDataset) else min(size, num_samples(data)))


def _start_process(
    config: Config, peer: int, worker: LocalGradientWorker, model: FlatModel, first: Indices
) -> GradientProcess:
    """Start a process that computes gradients. If a thread can replace it, wait until it has computed a first gradient.

    Raises OSError, GradientWorkerDied or GradientWorkerFailed."""
    device = str(device_of_peer(config.device, peer))
    process = GradientProcess(
        worker, model, first, num_cores(config, peer), device, max(config.round_timeout, config.start_timeout)
    )
    try:
        if _can_use_thread(config):
            process.test(STALLED_SECONDS, config.start_timeout / 2)
    except BaseException:
        process.close()
        raise
    return process


def _can_use_thread(config: Config) -> bool:
    """Return whether a thread replaces a process that fails. On a GPU, this is always so."""
    return config.trainer == "auto" or config.device != "cpu"


def _unsupported_system() -> str:
    if sys.platform == "linux" and Path("/proc/self/fd").is_dir():
        return ""
    return "a separate process for gradients needs Linux with /proc"


def _log_fallback(level: int, peer: int, reason: str) -> None:
    fields = event("computes-in-thread", reason=reason)
    log.log(level, "peer %d computes gradients in a thread, not in a separate process: %s", peer, reason, extra=fields)


def _describe(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return f"its first chunk made no progress for {STALLED_SECONDS:g} s"
    if isinstance(error, OSError):
        return error.strerror or str(error)
    return f"it {error}" if isinstance(error, GradientWorkerDied) else str(error)
