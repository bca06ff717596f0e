"""Repairs numerical drift (scripts/forward/hooks/drift.py): after a step, one peer broadcasts its weights and its optimizer state.

The broadcast is an all-reduce with a single contributor. Unlike in a fast-forward, the script still gets all real outputs and gradients.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine.scripts.forward.hooks.all_reduce_request import AllReduceRequest
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.positions import OUTPUTS_INDEX
from grapevine.scripts.forward.hooks.recovery.state import TrainingObjects
from grapevine.scripts.forward.hooks.tensors.digests import number_of
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.messages import GRADIENTS
from grapevine.scripts.runtime.state.weights import can_travel
from grapevine.sites.core.device_copies import overwrite
from grapevine.sites.core.optimizers import parameters_of
from grapevine.system.torch_internals import tree_leaves

#: A trained weight has at most this many copies, such as moving averages. More weights of its shape indicate a frozen backbone.
MAX_COPIES: Final = 4


def repair_drift(communicator: Communicator, training: TrainingObjects, stepped: Optimizer) -> None:
    """Send or receive the weights after an optimizer step, if a peer has drifted. If they do not arrive, fast-forward instead."""
    drift = communicator.drift
    source = drift.source
    drift.source = None
    if not (communicator.is_up_to_date and communicator.link.is_open):
        return
    optimizers = [each for each in training.optimizers if each is not None]
    drift.record_step(parameters_of(stepped), len(optimizers))
    if source is None:
        return
    with communicator.inside(), torch.no_grad():
        has_arrived = _broadcast(communicator, source, _tensors_that_can_drift(optimizers, training.modules))
    if source != communicator.slot:
        drift.was_repaired = True
        if not has_arrived and communicator.link.view.can_copy:
            drift.is_copying = True
            communicator.start_fast_forward()


def _tensors_that_can_drift(optimizers: Sequence[Optimizer], modules: Sequence[nn.Module]) -> list[Tensor]:
    """Return the tensors that can drift, without duplicates. This includes frozen copies of trained weights, but no counters."""
    trained = [
        each
        for optimizer in optimizers
        for each in parameters_of(optimizer)
        if each.requires_grad or each in optimizer.state
    ]
    states = [optimizer.state.get(each, {}) for optimizer in optimizers for each in parameters_of(optimizer)]
    shapes = Counter(each.shape for each in trained)
    parameters = {id(each): each for module in modules for each in module.parameters()}.values()
    counts = Counter(each.shape for each in parameters)
    found = [
        *trained,
        *tree_leaves([state[key] for state in states for key in sorted(state, key=str)]),
        *(each for each in parameters if counts[each.shape] <= MAX_COPIES * shapes[each.shape]),
        *(each for module in modules for each in module.buffers() if not each.is_inference()),
    ]
    tensors = {id(each): each for each in found if isinstance(each, Tensor) and each.numel()}
    return [each for each in tensors.values() if each.dtype not in (torch.bool, torch.int32, torch.int64)]


def _broadcast(communicator: Communicator, source: int, tensors: Sequence[Tensor]) -> bool:
    """Overwrite the tensors with their values on the peer `source`. Return whether this peer received them."""
    if (
        communicator.positions.is_nested
        or not tensors
        or not all(can_travel(each) and each.itemsize <= 4 for each in tensors)
    ):
        return False
    sizes = [each.numel() for each in tensors]
    is_filled_locally = False

    def fill(_: Sequence[int], vector: Tensor) -> None:
        nonlocal is_filled_locally
        is_filled_locally = True
        for chunk, each in zip(vector.split_with_sizes(sizes), tensors, strict=True):
            chunk.view(each.shape).copy_(each)

    # This position renumbers no other all-reduce, so uninvolved peers can skip it. The name keeps the vector out of checkpoints.
    position = (*communicator.position[:2], 2 * OUTPUTS_INDEX)
    name = f"{GRADIENTS} healed {number_of(sizes)}"
    vector = communicator.all_reduce_at(position, AllReduceRequest(name, 0, Fingerprint, {source: 1}, sum(sizes), fill))
    entry = communicator.link.entry(position)
    if is_filled_locally or vector is None or entry is None or entry.sources != {source: source}:
        return False
    for chunk, each in zip(vector.split_with_sizes(sizes), tensors, strict=True):
        value = chunk.view(each.shape).to(each)
        if not torch.equal(value, each):  # a constant can be in read-only memory
            overwrite(each, value)
    return True
