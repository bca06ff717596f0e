"""Chooses whether a task's peer keeps its own model and its optimizer on its accelerator, or on the host."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import torch

from grapevine.assembly.planning import plan_of
from grapevine.daemon.trainer_choice import local_peers
from grapevine.options.config import Config
from grapevine.options.memory import size_text
from grapevine.options.plan import Workload
from grapevine.system.logs import event
from grapevine.training.devices import CPU, device_of_peer, free_bytes, has_streams, is_out_of_memory
from grapevine.training.flat import FlatModel
from grapevine.training.replica import Replica
from grapevine.training.task import overrides

log = logging.getLogger("grapevine.peer")

#: A peer with this many vectors of free memory does not try whether its model fits.
AMPLE_VECTORS: Final = 16
#: With Adam, a peer needs this many vectors. It leaves them to each other peer on its device.
PEER_VECTORS: Final = 5


def place_of_model(config: Config, peer: int, replica: Replica, try_pass: Callable[[], None]) -> torch.device:
    """Return the device of the peer's model. Unlike the optimizer's state, the model can't move to the host later.

    Args:
        try_pass: Runs the smallest forward and backward pass, and undoes it.
    """
    model = replica.model
    device, size = model.device, 4 * model.layout.dim
    if not (has_streams(device) and plan_of(config, Workload(fits_device=True)).mix_on_device):
        return CPU
    num_sharing = sum(device_of_peer(config.device, j) == device for j in local_peers(config, peer))
    free = free_bytes(device)
    needs_copy = model.is_held and overrides(replica.task, "before_optimizer_step")  # the hook sees it in the module
    if needs_copy or free >= AMPLE_VECTORS * num_sharing * size:
        return device
    if free >= (num_sharing - 1) * PEER_VECTORS * size and _fits(model, try_pass):
        return device
    log.warning(
        "peer %d: %s has no room for a second copy of the model, so the optimizer runs on the host. Each step copies %s between "
        "them, and takes some seconds per billion parameters; to avoid this, use activation checkpointing, or a device with more memory",
        *(peer, device, size_text(2 * size)),
        extra=event("optimizer-on-host", bytes=2 * size),
    )
    return CPU


def lacks_second_gradient(params: torch.Tensor) -> bool:
    """Return whether a second gradient would take the room of Adam's moments, beside a peer's model [d] and before its first pass."""
    return not params.is_cpu and 0 < free_bytes(params.device) < 4 * params.nbytes


def _fits(model: FlatModel, try_pass: Callable[[], None]) -> bool:
    """Return whether a pass has room beside the peer's model."""
    try:
        reserved = torch.empty(model.layout.dim, dtype=torch.float32, device=model.device)
        try_pass()
        del reserved
    except Exception as error:  # the training reports the other errors of a task
        return not is_out_of_memory(error)
    return True
