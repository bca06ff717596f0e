"""Chooses whether a thread or a separate process computes the gradients of a peer (`--trainer`). See docs/guides/own-task.md.

A process has its own copy of the task, so only `--trainer process` selects one. Even then a thread computes, with a warning, if the task
has state that the two copies would not share, or if it uses an accelerator.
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
from torch.utils.data import Dataset, IterableDataset

from grapevine.options.config import Config
from grapevine.system.exit_codes import ConfigError
from grapevine.system.logs import event
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.chunks.gradient_process import GradientProcess, shared_vector
from grapevine.training.data import Indices, SampleStream, ShardedStream
from grapevine.training.devices import CPU, has_streams, is_accelerator
from grapevine.training.local_state import UnchangedEntries
from grapevine.training.replica import Replica
from grapevine.training.task import has_step_code, num_samples, overrides
from grapevine.training.vector_pool import VectorPool

log = logging.getLogger("grapevine.peer")

TrainerKind = Literal["thread", "process"]

#: A model with at least this many parameters is computed on several cores.
HEAVY_FROM: Final = 2_000_000

#: The cgroup file with a container's CPU quota and period.
CPU_LIMIT: Final = Path("/sys/fs/cgroup/cpu.max")


def make_gradient_worker(
    config: Config,
    peer: int,
    replica: Replica,
    data: Dataset[Any],
    order: SampleStream | None = None,
) -> tuple[LocalGradientWorker | GradientProcess, TrainerKind]:
    """Return (the object that computes the gradients of a peer, its kind). Raises ConfigError if `--trainer process` is not possible.

    Call this before the process starts threads, and before it allocates the vectors of the peer, of which a fork would keep a copy.
    """
    task = replica.task
    if config.trainer == "process" and (why := _unsupported_system()):
        raise ConfigError(f"--trainer: {why}; use thread")
    if config.trainer == "process" and (why := _needs_one_process(replica)):
        _log_fallback(peer, why)
    elif config.trainer == "process":
        try:
            model = replica.flatten(memory=shared_vector)
            worker = LocalGradientWorker(task, model, data, order)
            worker.after_pass = UnchangedEntries(
                replica.local_state, "a separate process would lose that; use --trainer thread"
            ).check
            replica.forget_data()
            first, seconds = first_chunk(config, peer, data), max(config.round_timeout, config.start_timeout)
            return GradientProcess(worker, model, first, num_cores(config, peer), seconds), "process"
        except OSError as error:
            raise ConfigError(
                f"--trainer: can't start a process that computes gradients: {error.strerror or error}; use thread"
            ) from None
    model = replica.flatten(keeps_masters=False)
    # Other threads sum and apply the gradients during a pass, which a device without streams does not allow.
    pool = VectorPool(model.layout.dim, model.device if has_streams(model.device) else CPU)
    worker = LocalGradientWorker(task, model, data, order, pool=pool)
    worker.after_pass = replica.note_integers
    return worker, "thread"


def _needs_one_process(replica: Replica) -> str:
    """Return why the passes must run on the same objects as the rest of the task, or ""."""
    if is_accelerator(replica.device):
        return f"checks and evaluations use {replica.device}, which a forked process can't use too"
    found = replica.findings
    if names := (*found.initialized, *replica.written, *replica.moving_frozen):
        return f"the forward pass writes to {names[0]!r}"
    if has_step_code(replica.task) or overrides(replica.task, "saved_state") or replica.model.registry.objects:
        return "the optimizer step or the saved state may share objects with the forward pass"
    return ""


def is_heavy(replica: Replica) -> bool:
    """Return whether a pass is long enough to gain from several cores."""
    is_large = sum(each.numel() for each in replica.module.parameters()) >= HEAVY_FROM
    return replica.model.device == CPU and (is_large or bool(replica.task.loader.get("num_workers")))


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


def first_chunk(config: Config, peer: int, data: Dataset[Any]) -> Indices:
    """Return the indices of some samples, with which a new gradient worker computes its first gradient as a test."""
    size = config.chunk_samples if config.chunks or config.method.shares_batches else config.batch_size
    if isinstance(data, ShardedStream) and data.shards:  # it must open only the shard of this peer
        return peer + len(data.shards) * np.arange(size)
    return np.arange(size if isinstance(data, IterableDataset) else min(size, num_samples(data)))


def _unsupported_system() -> str:
    if sys.platform == "linux" and Path("/proc/self/fd").is_dir():
        return ""
    return "a separate process for gradients needs Linux with /proc"


def _log_fallback(peer: int, reason: str) -> None:
    fields = event("computes-in-thread", reason=reason)
    log.warning("peer %d computes gradients in a thread, not in a separate process: %s", peer, reason, extra=fields)
