"""Finds the model of an unchanged script from its optimizers, and notices what the script does with its weights."""

import math
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine.scripts.runtime.patching import unpatched
from grapevine.scripts.runtime.state.model_buffers import ModelBuffers, models_of
from grapevine.scripts.runtime.state.scope import select
from grapevine.scripts.runtime.state.weights import named_weights
from grapevine.sites.core.device_copies import Pair, copy_to_host, overwrite, pairs_of
from grapevine.sites.core.model_vector import ModelVector, mixed_buffers, mixed_parameters
from grapevine.sites.core.optimizers import parameters_of
from grapevine.sites.core.transfers import Transfers, as_real
from grapevine.training.step.copy_search import stand_ins
from grapevine.training.step.weight_copies import WeightCopies

#: A sample of the model has about this many elements from each of this many parameters.
NUM_SAMPLED: Final = 8


def are_equal(one: Tensor, other: Tensor) -> bool:
    """Compare two tensors in the precision of the vector. The result is not recorded as a read of the script."""
    return bool(unpatched(torch, "equal")(one.detach().cpu().float(), other.detach().cpu().float()))


class ScriptVector(ModelVector):
    """The vector with the parameters of these optimizers, and with the buffers of their modules.

    Args:
        earlier: The parameters of the previous phase. Those in the same models stay in the vector, so that a checkpoint has all trained
            parameters.
    """

    def __init__(self, optimizers: Sequence[Optimizer], earlier: Sequence[Tensor] = (), *, has_own_data: bool) -> None:
        found = {id(each): each for optimizer in optimizers for each in mixed_parameters(optimizer)}
        if earlier:
            kept = {id(each) for model in models_of(found.values()) for each in model.parameters()}
            found |= {id(each): each for each in earlier if id(each) in kept}
        parameters = [*found.values()]
        pairs = stand_ins(optimizers, (p for each in select(parameters).models for p in each.parameters()), are_equal)
        copies = WeightCopies(optimizers, [each for each in pairs if each.parameter.itemsize < each.tensor.itemsize])
        shown = [*parameters, *(each.parameter for each in copies.stand_ins)]
        buffers = mixed_buffers(ModelBuffers().of(shown, shown), parameters, has_own_data=has_own_data)
        super().__init__(parameters, buffers, named_weights(shown), Transfers(), copies)

    def lacks(self, optimizers: Sequence[Optimizer]) -> bool:
        """Return whether these optimizers are about to train parameters outside the vector.

        Plain tensors are ignored, because they can be samples.
        """
        outside = (each for optimizer in optimizers for each in parameters_of(optimizer) if id(each) not in self._ids)
        return any(each.grad is not None and each.requires_grad and isinstance(each, nn.Parameter) for each in outside)

    @property
    def has_changed(self) -> bool:
        """Whether the parameters differ from the vector."""
        pairs = zip(self._real_pairs(), map(as_real, self.parameters), strict=False)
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
            for number, (on_host, tensor) in enumerate(self._real_pairs())
        ]
        self.repair_variances(other[self.message.num_params :])
        self.borrow(other)
        torch.clear_autocast_cache()
        return own

    def swap_out(self, other: Tensor, own: Sequence[Tensor]) -> None:
        """Undo `swap_in`, except for the elements that the script has changed since."""
        if self.fits:
            with self.copies.returning():
                for (shown, tensor), before in zip(pairs_of(other, [*map(as_real, self.tensors())]), own, strict=True):
                    now = tensor.detach().cpu()
                    overwrite(tensor, before.to(now.dtype).where(now == shown.view(now.shape).to(now.dtype), now))
            torch.clear_autocast_cache()

    def parts(self) -> list[Tensor]:
        """Return the parameters of the model, followed by the buffers of this vector."""
        return [*map(as_real, self.parameters), self.vector[self.message.num_params :]]

    def read_parameters(self) -> None:
        copy_to_host(self._real_pairs()[: len(self.parameters)])

    def _real_pairs(self) -> list[Pair]:
        return pairs_of(self.vector, [*map(as_real, self.tensors())])
