"""Estimates the memory of a task's peer, and warns if it can't fit. This happens before the peer allocates its vectors."""

from __future__ import annotations

import logging
from collections import Counter

import torch

from grapevine.assembly.planning import memory_of, plan_of
from grapevine.daemon.trainer_choice import local_peers
from grapevine.options.config import Config
from grapevine.options.memory import OPTIMIZER_STATES, MemoryNeed
from grapevine.options.plan import TrainingPlan, Workload
from grapevine.system.host_memory import host_bytes
from grapevine.system.logs import event
from grapevine.training.devices import device_of_peer, has_streams
from grapevine.training.footprint import footprint_of, total_bytes
from grapevine.training.replica import Replica
from grapevine.training.task import overrides
from grapevine_topology import Schedule

log = logging.getLogger("grapevine.peer")


def task_memory(
    config: Config, peer: int, replica: Replica, schedule: Schedule, plan: TrainingPlan, device: torch.device
) -> MemoryNeed:
    """Return the estimate for a peer whose passes run on `device`."""
    module = replica.module
    trained = [each for each in module.parameters() if each.requires_grad]
    frozen = [*(each for each in module.parameters() if not each.requires_grad), *module.buffers()]
    model, is_own = footprint_of(trained, frozen, device), overrides(replica.task, "optimizer")
    uses = Counter(id(each) for _, each in module.named_parameters(remove_duplicate=False))
    tied = [3 * each.nbytes for each in trained if uses[id(each)] > 1]  # autograd holds two gradients and their sum
    model = model._replace(largest_bytes=max([model.largest_bytes, *tied]))
    count = OPTIMIZER_STATES["adam"] if is_own else OPTIMIZER_STATES.get(config.optimizer, 0)
    model = model._replace(state_bytes=4 * count * model.trained, is_state_assumed=is_own)
    return memory_of(config, model, plan, schedule, peer)


def warn_about_memory(config: Config, peer: int, schedule: Schedule, device: torch.device, replica: Replica) -> None:
    """Log a warning if the peers of this host can't fit. The peers of `up` share a terminal, so only the first one does."""
    if peer and not config.addresses:
        return
    plan = plan_of(config, Workload(fits_device=has_streams(device)))
    need, peers = task_memory(config, peer, replica, schedule, plan, device), local_peers(config, peer)
    on_device = sum(device_of_peer(config.device, j) == device for j in peers)
    for message in need.shortages(total_bytes(device), host_bytes(), on_device, len(peers)):
        log.warning("%s", message, extra=event("memory-short"))
