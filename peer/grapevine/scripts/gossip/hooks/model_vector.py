"""Flattens a script's trained parameters and their modules' float buffers into one vector [d] that is shared with the daemon."""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine.channel.shared_memory import make_vector_file, map_vector
from grapevine.scripts.channel.gossip import PhaseModel
from grapevine.scripts.runtime.devices.transfers import Pair, copy_from_host, copy_to_host, overwrite, pairs_of
from grapevine.scripts.runtime.patching import unpatched
from grapevine.scripts.runtime.state.model_buffers import Buffer, ModelBuffers, models_of
from grapevine.scripts.runtime.state.optimizer_state import parameters_of
from grapevine.scripts.runtime.state.weights import named_weights
from grapevine.system.torch_internals import BatchNorm, NormBase

#: A buffer with a value of this magnitude is not averaged.
LARGEST: Final = 1e30
#: A sample of the model has about this many elements from each of this many parameters.
NUM_SAMPLED: Final = 8


def are_equal(one: Tensor, other: Tensor) -> bool:
    """Compare two tensors in the precision of the vector. The result is not recorded as a read of the script."""
    return bool(unpatched(torch, "equal")(one.detach().cpu().float(), other.detach().cpu().float()))


def mixed_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters to average.

    Frozen ones are included, because the script may train them later, unless they make up most of the model. A GAN freezes all parameters
    of one optimizer during the other's step.
    """
    everything = [each for each in parameters_of(optimizer) if each.is_floating_point() or each.is_complex()]
    trained = [each for each in everything if each.requires_grad]
    return trained if 0 < 2 * sum(map(Tensor.numel, trained)) < sum(map(Tensor.numel, everything)) else everything


def mixed_buffers(parameters: Sequence[Tensor], *, has_own_data: bool) -> list[Buffer]:
    """Return the buffers to average. BatchNorm statistics are always included.

    Other buffers may be constants, such as masks and scales, so they are excluded if they are larger than the parameters. They are also
    excluded with private data, because they can hold samples, outputs or class counts.
    """
    found = [(each, each.tensor) for each in ModelBuffers().of(parameters, parameters)]
    sizes = {each: tensor.numel() for each, tensor in found if tensor is not None and _can_be_mixed(tensor)}
    statistics = [each for each in sizes if isinstance(each.module(), NormBase)]
    others = sum(sizes.values()) - sum(sizes[each] for each in statistics)
    return statistics if has_own_data or others > sum(map(Tensor.numel, parameters)) else [*sizes]


class ModelVector:
    """A flat copy of the model in shared memory.

    Args:
        earlier: The parameters of the previous phase. Those in the same models stay in the vector, so that a checkpoint has all trained
            parameters.

    Attributes:
        message: Describes the vector to the daemon.
        starts: The offset of each parameter in the vector, by its id.
        holds_change: Whether the vector holds the result of `read_change`, or anything else that is not the script's starting point.

    Raises:
        OSError: There is no room for the vector's file.
    """

    def __init__(self, optimizers: Sequence[Optimizer], earlier: Sequence[Tensor] = (), *, has_own_data: bool) -> None:
        found = {id(each): each for optimizer in optimizers for each in mixed_parameters(optimizer)}
        if earlier:
            kept = {id(each) for model in models_of(found.values()) for each in model.parameters()}
            found |= {id(each): each for each in earlier if id(each) in kept}
        self._ids, self.parameters = found.keys(), [*found.values()]
        self._buffers = mixed_buffers(self.parameters, has_own_data=has_own_data)
        self._modules = [each.module() for each in self._buffers]  # so that they exist as long as the parameters
        tensors = self.tensors()
        self._shapes = [each.shape for each in tensors]
        sizes = tuple(as_real(each).numel() for each in tensors)
        starts = [*accumulate(sizes, initial=0)]
        self.starts = dict(zip(found, starts, strict=False))
        places = {
            id(each): [start, [*each.shape], str(each.dtype)] for each, start in zip(tensors, starts, strict=False)
        }
        names = {name: places.get(id(each)) for name, each in named_weights(self.parameters).items()}
        fingerprint = hashlib.sha256(repr([self._shapes, len(found)]).encode()).hexdigest()
        path = make_vector_file(starts[-1])
        self.vector = map_vector(path, starts[-1])
        self.message = PhaseModel(
            str(path), starts[-1], starts[len(found)], fingerprint, json.dumps(names), sizes=sizes
        )
        self.read()

    @property
    def batch_norms(self) -> list[nn.Module]:
        """The BatchNorm layers whose running statistics are in the vector."""
        return [*dict.fromkeys(each for each in self._modules if isinstance(each, BatchNorm))]

    def has(self, optimizer: Optimizer) -> bool:
        """Return whether the vector has all parameters that this optimizer changes."""
        return all(
            id(each) in self._ids for each in parameters_of(optimizer) if each.grad is not None and each.requires_grad
        )

    def lacks(self, optimizers: Sequence[Optimizer]) -> bool:
        """Return whether these optimizers are about to train parameters outside the vector.

        Plain tensors are ignored, because they can be samples.
        """
        outside = (each for optimizer in optimizers for each in parameters_of(optimizer) if id(each) not in self._ids)
        return any(each.grad is not None and each.requires_grad and isinstance(each, nn.Parameter) for each in outside)

    @property
    def fits(self) -> bool:
        """Whether all tensors still have their shapes."""
        return [each.shape for each in self.tensors()] == self._shapes

    @property
    def has_changed(self) -> bool:
        """Whether the parameters differ from the vector."""
        pairs = zip(self._pairs(), map(as_real, self.parameters), strict=False)
        return not all(are_equal(pair.on_host.to(each.dtype).view(each.shape), each) for pair, each in pairs)

    def holds(self, parameter: Tensor) -> bool:
        return id(parameter) in self._ids

    def shares_memory(self, tensors: Sequence[Tensor]) -> bool:
        """Return whether any of these tensors is a parameter, or its alias from a `state_dict`."""
        return not {each.data_ptr() for each in self.parameters}.isdisjoint(each.data_ptr() for each in tensors)

    def sample(self) -> list[Tensor]:
        """Return copies of a few weights, with which a later change can be noticed without reading the whole model."""
        chosen = self.parameters[:: -math.ceil(len(self.parameters) / NUM_SAMPLED)]
        return [as_real(each).detach().flatten()[:: each.numel() // NUM_SAMPLED + 1].clone() for each in chosen]

    def swap_in(self, other: Tensor) -> list[Tensor]:
        """Load another vector [d] into the model, and return the model's values for `swap_out`.

        The vector must hold the current parameters until then, because most of the returned tensors are views of it.
        """
        own = [
            on_host.view(tensor.shape)
            if number < len(self.parameters) and tensor.itemsize <= on_host.itemsize
            else tensor.detach().to("cpu", copy=True)
            for number, (on_host, tensor) in enumerate(self._pairs())
        ]
        pairs = pairs_of(other, [*map(as_real, self.tensors())])
        self.repair_variances(other[self.message.num_params :])
        copy_from_host(pairs)
        torch.clear_autocast_cache()
        return own

    def swap_out(self, other: Tensor, own: Sequence[Tensor]) -> None:
        """Undo `swap_in`, except for the elements that the script has changed since."""
        if self.fits:
            for (shown, tensor), before in zip(pairs_of(other, [*map(as_real, self.tensors())]), own, strict=True):
                now = tensor.detach().cpu()
                overwrite(tensor, before.to(now.dtype).where(now == shown.view(now.shape).to(now.dtype), now))
            torch.clear_autocast_cache()

    def read(self) -> None:
        """Copy the model into the vector."""
        copy_to_host(self._pairs())
        self.holds_change = False

    def read_change(self) -> None:
        """Replace the vector by the change of the model since the last `read` or `write`. The rounding of `write` is no change."""
        if self.holds_change:  # a ctrl-C has interrupted the last report, and its starting point is lost
            self.read()
        self.holds_change = True
        copy_to_host(self._pairs(), _subtract_from)

    def write(self) -> None:
        """Copy the vector into the model."""
        copy_from_host(self._pairs()[: len(self.parameters)])
        self.write_buffers()
        self.holds_change = False

    def parts(self) -> list[Tensor]:
        """Return the parameters of the model, followed by the buffers of this vector."""
        return [*map(as_real, self.parameters), self.vector[self.message.num_params :]]

    def read_parameters(self) -> None:
        copy_to_host(self._pairs()[: len(self.parameters)])

    def read_buffers(self, target: Tensor) -> Tensor:
        copy_to_host(pairs_of(target, self.tensors()[len(self.parameters) :]))
        return target

    def write_buffers(self) -> None:
        """Copy only the buffers into the model. The vector keeps invalid variances, so that their repair is a part of the next change."""
        buffers = self.vector[self.message.num_params :].clone()
        self.repair_variances(buffers)
        copy_from_host(pairs_of(buffers, self.tensors()[len(self.parameters) :]))

    def repair_variances(self, buffers: Tensor) -> None:
        """Give the running variances in a vector of the buffers their absolute value, because an update can make them negative."""
        for buffer, pair in zip(self._buffers, pairs_of(buffers, self.tensors()[len(self.parameters) :]), strict=True):
            if buffer.name == "running_var":
                pair.on_host.abs_()

    def tensors(self) -> list[Tensor]:
        return [*self.parameters, *(each.tensor for each in self._buffers if each.tensor is not None)]

    def _pairs(self) -> list[Pair]:
        return pairs_of(self.vector, [*map(as_real, self.tensors())])


def _subtract_from(start: Tensor, values: Tensor) -> None:
    """Replace `start` by its distance to `values`, after rounding it to their dtype."""
    if values.itemsize < start.itemsize:
        start.copy_(start.to(values.dtype))
    torch.sub(values.to(start.dtype), start, out=start)


def _can_be_mixed(buffer: Tensor) -> bool:
    """Return whether a buffer can be averaged. A mask may contain infinite values, or the minimum of its dtype."""
    return buffer.is_floating_point() and bool((buffer.float().abs() < LARGEST).all())


def as_real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor
