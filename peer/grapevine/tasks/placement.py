"""Chooses where a task's peer computes its gradients and where it keeps its model, and warns if the memory is too small.

A thread computes the gradients. A process has its own copy of the task, so only `--trainer process` selects one. Even then a thread
computes, with a warning, if the task has state that the two copies would not share, or if it uses an accelerator.

The peer's own model and its optimizer are on the accelerator if they fit, and otherwise on the host.
"""

import logging
import math
import os
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from rich import filesize
from torch.utils.data import Dataset, IterableDataset

from grapevine.assembly.planning import memory_of, plan_of
from grapevine.assembly.splitting import is_split_chosen
from grapevine.daemon.parts import TrainerKind
from grapevine.options.config import Config
from grapevine.options.memory import BESIDE_MODEL, OPTIMIZER_STATES, MemoryNeed
from grapevine.options.plan import TrainingPlan, Workload
from grapevine.options.request import MIXING_GRADIENTS
from grapevine.system.address import host_of
from grapevine.system.exit_codes import ConfigError
from grapevine.system.host_memory import host_bytes
from grapevine.system.logs import event
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.chunks.gradient_process import GradientProcess, shared_vector
from grapevine.training.data.sampling import Indices, SampleStream, ShardedStream
from grapevine.training.devices import CPU, device_of_peer, free_bytes, has_streams, is_accelerator, is_out_of_memory
from grapevine.training.footprint import footprint_of, state_size, total_bytes
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.local_state import UnchangedEntries
from grapevine.training.model.replica import Replica
from grapevine.training.task import Optimizer, has_step_code, num_samples, overrides
from grapevine.training.vector_pool import VectorPool
from grapevine_topology import Schedule

log = logging.getLogger("grapevine.peer")

#: A model with at least this many parameters is computed on several cores.
HEAVY_FROM: Final = 2_000_000
#: The cgroup file with a container's CPU quota and period.
CPU_LIMIT: Final = Path("/sys/fs/cgroup/cpu.max")
#: A peer with this many vectors of free memory does not try whether its model fits.
AMPLE_VECTORS: Final = 16
#: With Adam, a peer needs this many vectors. It leaves them to each other peer on its device.
PEER_VECTORS: Final = 5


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
    task, part_samples = replica.task, config.own_batch_size or math.inf
    keeps_loss = not is_split_chosen(config)
    if config.trainer == "process" and not (sys.platform == "linux" and Path("/proc/self/fd").is_dir()):
        raise ConfigError("--trainer: a separate process for gradients needs Linux with /proc; use thread")
    if config.trainer == "process" and (why := _needs_one_process(replica)):
        message = "peer %d computes gradients in a thread, not in a separate process: %s"
        log.warning(message, peer, why, extra=event("computes-in-thread", reason=why))
    elif config.trainer == "process":
        try:
            model = replica.flatten(memory=shared_vector)
            guard = UnchangedEntries(replica.local_state, "a separate process would lose that; use --trainer thread")
            worker = LocalGradientWorker(task, model, data, order, after_pass=guard.check, keeps_loss=keeps_loss)
            worker.part_samples = part_samples
            guard.allow_changes()
            replica.forget_data()
            replica.is_alone = False
            first, seconds = first_chunk(config, peer, data), max(config.round_timeout, config.start_timeout)
            return GradientProcess(worker, model, first, num_cores(config, peer), seconds), "process"
        except OSError as error:
            raise ConfigError(
                f"--trainer: can't start a process that computes gradients: {error.strerror or error}; use thread"
            ) from None
    model = replica.flatten(keeps_masters=False)
    # Other threads sum and apply the gradients during a pass, which a device without streams does not allow.
    pool = VectorPool(model.layout.dim, model.device if has_streams(model.device) else CPU)
    worker = LocalGradientWorker(
        task, model, data, order, pool=pool, after_pass=replica.note_integers, keeps_loss=keeps_loss
    )
    worker.part_samples = part_samples
    return worker, "thread"


def _needs_one_process(replica: Replica) -> str:
    """Return why the passes must run on the same objects as the rest of the task, or ""."""
    if is_accelerator(replica.device):
        return f"checks and evaluations use {replica.device}, which a forked process can't use too"
    found = replica.findings
    if names := (*found.initialized, *replica.written, *replica.moving_frozen):
        return f"the forward pass writes to {names[0]!r}"
    if replica.hooks:
        return "its hooks may change the forward pass"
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
    hosts = [host_of(address) for address in config.addresses]
    # `grapevine up` gives no addresses, and runs all peers on this host.
    if not hosts:
        return [*range(config.peers)]
    return [j for j, host in enumerate(hosts) if host == hosts[peer]] if peer < len(hosts) else [peer]


def device_on_host(config: Config, peer: int) -> torch.device:
    """Return the device of a peer. Those of one host take its accelerators in turn, whatever their ids are. Raises ConfigError."""
    local = local_peers(config, peer)
    return device_of_peer(config.device, local[0] + sum(j < peer for j in local))


def available_cores() -> int:
    """Return how many processor cores this process may use. A container may have a limit that the number of cores does not show."""
    cores = os.process_cpu_count() or 1
    with suppress(OSError, ValueError):  # there is no limit
        quota, period = CPU_LIMIT.read_text().split()
        cores = min(cores, math.ceil(int(quota) / int(period)))
    return cores


def first_chunk(config: Config, peer: int, data: Dataset[Any]) -> Indices:
    """Return the indices of some samples, with which a new gradient worker computes its first gradient as a test."""
    size = config.chunk_samples if config.chunks or config.method.shares_batches else config.batch_size
    size = min(size, config.pass_samples)
    if isinstance(data, ShardedStream) and data.shards:  # it must open only the shard of this peer
        return peer + len(data.shards) * np.arange(size)
    return np.arange(size if isinstance(data, IterableDataset) else min(size, num_samples(data)))


def place_of_model(config: Config, peer: int, replica: Replica, try_pass: Callable[[], None]) -> torch.device:
    """Return the device of the peer's model. Unlike the optimizer's state, the model can't move to the host later.

    Args:
        try_pass: Runs the smallest forward and backward pass, and undoes it.
    """
    model = replica.model
    device, size = model.device, 4 * model.layout.dim
    if not (has_streams(device) and plan_of(config, Workload(fits_device=True)).mix_on_device):
        return CPU
    num_sharing = sum(device_on_host(config, j) == device for j in local_peers(config, peer))
    free = free_bytes(device)
    needs_copy = model.is_held and overrides(replica.task, "before_optimizer_step")  # the hook sees it in the module
    if needs_copy or free >= AMPLE_VECTORS * num_sharing * size:
        return device
    # Other algorithms may step with a received gradient while the peer's own one is in use.
    extra = BESIDE_MODEL.get(config.algorithm, 0) + (config.algorithm not in MIXING_GRADIENTS)
    if free >= (num_sharing - 1) * (PEER_VECTORS + extra) * size and _fits(model, 1 + extra, try_pass):
        return device
    log.warning(
        "peer %d: %s has no room for a second copy of the model, so the optimizer runs on the host. Each step copies %s between "
        "them, and takes some seconds per billion parameters; to avoid this, use activation checkpointing, or a device with more memory",
        *(peer, device, filesize.decimal(2 * size)),
        extra=event("optimizer-on-host", bytes=2 * size),
    )
    return CPU


def lacks_second_gradient(params: torch.Tensor) -> bool:
    """Return whether a second gradient would take the room of Adam's moments, beside a peer's model [d] and before its first pass."""
    return not params.is_cpu and 0 < free_bytes(params.device) < 4 * params.nbytes


def _fits(model: FlatModel, num_vectors: int, try_pass: Callable[[], None]) -> bool:
    """Return whether a pass has room beside this many vectors."""
    try:
        reserved = torch.empty(num_vectors * model.layout.dim, dtype=torch.float32, device=model.device)
        try_pass()
        del reserved
    except Exception as error:  # the training reports the other errors of a task
        return not is_out_of_memory(error)
    return True


def task_memory(
    config: Config,
    peer: int,
    replica: Replica,
    schedule: Schedule,
    plan: TrainingPlan,
    device: torch.device,
    optimizers: Sequence[Optimizer] = (),
) -> MemoryNeed:
    """Return the estimate for a peer whose passes run on `device`. `optimizers` are the task's own, once they exist."""
    module = replica.module
    trained = [each for each in module.parameters() if each.requires_grad]
    frozen = [*(each for each in module.parameters() if not each.requires_grad), *module.buffers()]
    model, is_own = footprint_of(trained, frozen, device), overrides(replica.task, "optimizer")
    uses = Counter(id(each) for _, each in module.named_parameters(remove_duplicate=False))
    tied = [3 * each.nbytes for each in trained if uses[id(each)] > 1]  # autograd holds two gradients and their sum
    model = model._replace(largest_bytes=max([model.largest_bytes, *tied]))
    count = OPTIMIZER_STATES["adam"] if is_own else OPTIMIZER_STATES.get(config.optimizer, 0)
    model = model._replace(state_bytes=4 * count * model.trained, is_state_assumed=is_own)
    if optimizers:
        state_bytes, is_assumed = state_size(optimizers, element_size=4)
        model = model._replace(state_bytes=state_bytes, is_state_assumed=is_assumed)
    return memory_of(config, model, plan, schedule, peer)


def warn_about_memory(config: Config, peer: int, schedule: Schedule, device: torch.device, replica: Replica) -> None:
    """Log a warning if the peers of this host can't fit. The peers of `up` share a terminal, so only the first one does."""
    if peer and not config.addresses:
        return
    plan = plan_of(config, Workload(fits_device=has_streams(device)))
    need, peers = task_memory(config, peer, replica, schedule, plan, device), local_peers(config, peer)
    on_device = sum(device_on_host(config, j) == device for j in peers)
    for message in need.shortages(total_bytes(device), host_bytes(), on_device, len(peers)):
        log.warning("%s", message, extra=event("memory-short"))
