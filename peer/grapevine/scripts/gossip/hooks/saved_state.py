"""Saves a script's optimizer state to a snapshot, and restores it."""

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from grapevine.checkpoints.snapshot import BadSnapshot, Tree, unpack_tree
from grapevine.checkpoints.state_files import StateWriter, take_state
from grapevine.scripts.gossip.hooks.model_vector import ScriptVector
from grapevine.scripts.gossip.hooks.provenance import Provenance
from grapevine.scripts.gossip.hooks.skipped_reads import SkippedReads
from grapevine.scripts.gossip.hooks.skipped_state import SkippedState
from grapevine.scripts.runtime.state.optimizer_state import restore_optimizer, schedulers_of
from grapevine.scripts.runtime.state.training_state import TrainingState
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.sites.channel.gossip import MixedModel
from grapevine.sites.core.optimizers import StateError, parameters_of
from grapevine.sites.core.saved_state import (
    IN_VECTOR_ORDER,
    NOT_RESTORED,
    ParameterState,
    or_none,
    states_by_parameter,
    without_nan,
)
from grapevine.system.own_process import print_warning
from grapevine.training.torch_internals import tree_map_only


def own_state(gradients: Gradients, model: ScriptVector, *, is_right_after_step: bool) -> TrainingState:
    """Return the state of a script that takes local steps. The receiver loads it right after a step, before its scheduler's step."""
    state = _without_weights(gradients, model)
    return state if is_right_after_step else _without_schedules(state, gradients)


def _without_weights(gradients: Gradients, model: ScriptVector) -> TrainingState:
    """Return the script's state without the parameters of the model vector, which a snapshot already has."""
    state = gradients.state()
    for optimizer, saved in zip(gradients.optimizers, state["optimizers"], strict=True):
        for number, parameter in enumerate(parameters_of(optimizer)):
            if model.holds(parameter):
                saved["tensors"][number] = None
    return state


def _without_schedules(state: TrainingState, gradients: Gradients) -> TrainingState:
    """Return a state without its learning-rate schedules.

    In the middle of a step and after the loop, they are ahead of the last optimizer step. Skipped steps advance them correctly anyway,
    unless they depend on the loss.
    """
    if any(isinstance(each, ReduceLROnPlateau) for each in schedulers_of(gradients.optimizers)):
        return state
    return state | {"schedulers": [], "optimizers": [each | {"settings": []} for each in state["optimizers"]]}


def state_apart(
    writer: StateWriter, gradients: Gradients, model: ScriptVector, replayed: Callable[[], Tree], *, has_own: bool
) -> dict[str, Tensor | None]:
    """Return the state of a script that exchanges gradients, with the optimizer moments separate from the site's private state.

    The moments are equal at all sites, so they may be sent to other sites. The private state may not.
    """

    def own() -> Any:
        state = _without_weights(gradients, model)
        for each in state["optimizers"]:
            each["states"] = []
        return state

    return {
        "own": or_none(lambda: writer.packed(replayed() | (own() if has_own else {}))),
        "moments": or_none(lambda: writer.packed(gradients.moments())),
    }


class Received:
    """A state that the script loads when it reaches `steps`."""

    def __init__(self, reply: MixedModel) -> None:
        self.steps, self._own, self._moments = reply.state_steps, take_state(reply.state), take_state(reply.moments)

    def replay(self, reads: SkippedReads, skipped: SkippedState, provenance: Provenance) -> None:
        """Pass on the tensor reads, the known means and the inventory. Checkpoints up to version 0.3 have none. Raises ClusterError."""
        with suppress(BadSnapshot, LookupError, TypeError, AttributeError, ValueError):
            if self._own:
                copied = partial(tree_map_only, Tensor, Tensor.clone)  # so that the script does not keep the whole file
                reads.replay(copied((state := unpack_tree(self._own, copy=False))["reads"]))
                provenance.means.extend(map(int, json.loads(state.get("means", "[]"))))
                skipped.expect(copied(state["inventory"]))

    def restore(self, gradients: Gradients, parameters: Sequence[Tensor], *, is_in_step: bool) -> None:
        """Load the state of the `parameters` in the model vector. `is_in_step` is whether the script has already computed a gradient."""
        try:
            if self._moments:
                gradients.restore_moments(without_nan(unpack_tree(self._moments, copy=False)))
            state = unpack_tree(self._own, copy=False) if self._own else {}
            if IN_VECTOR_ORDER in state:  # from `grapevine.Gossip`
                _restore_states(gradients.optimizers, states_by_parameter(state, parameters))
            elif "optimizers" in state:  # the end of a phase has none
                without_nan([(each["states"], each["settings"]) for each in state["optimizers"]])
                if is_in_step:  # the current gradient has the old scale
                    state = _without_schedules(state, gradients) | {"scalers": []}
                gradients.restore(state, skips=not is_in_step)
        except (StateError, BadSnapshot, LookupError, TypeError, AttributeError, ValueError) as error:
            print_warning(NOT_RESTORED.format(error))


@torch.no_grad()
def _restore_states(optimizers: Sequence[Optimizer], states: Mapping[int, ParameterState]) -> None:
    for optimizer in optimizers:
        own = [states.get(id(each), {}) for each in parameters_of(optimizer)]
        restore_optimizer(optimizer, {"settings": [], "states": own})
