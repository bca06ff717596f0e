"""Checks whether a custom optimizer changes the weights only through known update rules (update_rules.py).

Its first step runs locally, before anything is sent. If the weights change anywhere else, the optimizer may add its noise there."""

import copy
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from grapevine.sites.core.optimizers import parameters_of
from grapevine.sites.core.step_settings import StepSettings


class _Update(NamedTuple):
    """The inputs of one call of an update rule, by parameter."""

    optimizer: Optimizer
    weights: dict[Tensor, Tensor]
    gradients: dict[Tensor, Tensor]
    state: dict[Tensor, Any]
    settings: str


class StepProbe:
    """Detects weight changes outside the update rules during one step, and records the updates so that they can be redone.

    Attributes:
        has_moved: Whether an update rule changed the weights.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self.has_moved = False
        self._parameters = {each: None for one in optimizers for each in parameters_of(one) if each.requires_grad}
        self._expected = self._checksum()
        self._has_changed = False
        self._updates: list[_Update] = []

    @property
    def optimizers(self) -> list[Optimizer]:
        """The optimizers whose update rules ran."""
        return [update.optimizer for update in self._updates]

    def has_other_changes(self) -> bool:
        """Return whether anything but an update rule has changed the weights so far."""
        return self._has_changed or self._checksum() != self._expected

    def run_update(self, optimizer: Optimizer, update: Callable[[], object]) -> None:
        """Run an update rule with the local gradients, and record its inputs."""
        self._has_changed = self.has_other_changes()
        gradients = {each: each.grad.clone() for each in parameters_of(optimizer) if each.grad is not None}
        weights = {each: each.detach().to("cpu", copy=True) for each in gradients}
        state = {each: copy.deepcopy(optimizer.state.get(each, {})) for each in gradients}
        self._updates.append(_Update(optimizer, weights, gradients, state, StepSettings().read(optimizer.param_groups)))
        update()
        before, self._expected = self._expected, self._checksum()
        self.has_moved |= before != self._expected

    def redo(self, step: Callable[[Optimizer, dict[Tensor, Tensor]], object]) -> None:
        """Undo the recorded updates, and call `step` with the optimizer and the gradients of each."""
        final_states = [dict(update.optimizer.state) for update in self._updates]
        for update in reversed(self._updates):
            update.optimizer.state.update(update.state)
            for parameter, weight in update.weights.items():
                parameter.detach().copy_(weight)
        for update, final in zip(self._updates, final_states, strict=True):
            settings = StepSettings()
            settings.apply(update.optimizer.param_groups, update.settings)
            step(update.optimizer, update.gradients)
            settings.restore()
            state = update.optimizer.state
            for parameter in update.state:  # keep the entries that a subclass has added after the update
                if state[parameter]:
                    state[parameter] = final.get(parameter, {}) | state[parameter]

    def _checksum(self) -> int:
        checksum = 0
        for parameter in self._parameters:
            values = parameter.detach().cpu().contiguous().view(-1)
            checksum = zlib.crc32(values.view(torch.uint8).numpy().data, checksum)
        return checksum
