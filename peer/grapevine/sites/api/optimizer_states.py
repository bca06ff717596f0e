"""Saves the optimizer state of a site without its shards, and loads it into any layout."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from grapevine.checkpoints.snapshot import BadSnapshot, Tree, unpack_tree
from grapevine.checkpoints.state_files import StateWriter, take_state
from grapevine.checkpoints.tensor_values import is_plain
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import Replica
from grapevine.sites.api.shards import is_sharded, local_of
from grapevine.sites.core.device_copies import Pair
from grapevine.sites.core.optimizers import StateError, parameters_of, restore_numbers
from grapevine.sites.core.saved_state import (
    IN_VECTOR_ORDER,
    NOT_RESTORED,
    ParameterState,
    states_by_parameter,
    without_nan,
)
from grapevine.sites.core.step_settings import numbers
from grapevine.sites.core.transfers import Transfers, as_real
from grapevine.system.own_process import print_warning
from grapevine.training.step.copy_search import Copy

#: The entries of torch's optimizers that are single numbers for a parameter of any shape. They may be on the host.
COUNTERS: Final = ("step", "mu_product", "eta", "mu")
#: The key of the copies of the weights that optimizers keep outside their `state`, by role. Most states lack it.
COPIES: Final = "copies"
#: The key of `FrozenWeights.checksums`, for narrow_checkpoint.py. A state without frozen weights lacks it.
FROZEN_CHECKSUMS: Final = "frozen checksums"


class _Shaped(NamedTuple):
    """Stands for a value that has the shape and the layout of its parameter."""

    dtype: torch.dtype


class OptimizerStates:
    """All ranks create this object, and rank 0 uses it inside `Ranks.lead`."""

    def __init__(self, replica: Replica, ranks: Ranks, transfers: Transfers) -> None:
        self._parameters, self._optimizers = replica.parameters, replica.optimizers
        self._ranks, self._transfers, self._copies = ranks, transfers, replica.copies
        self._unowned: dict[Tensor, ParameterState] = {}  # of the parameters that no optimizer has yet
        self.frozen_checksums: dict[str, int] = {}
        self._classes = [type(each).__name__ for each in replica.optimizers]
        ranks.serve(self._allocate_states, self._set_aside)

    @property
    def _owners(self) -> list[Optimizer]:
        """The optimizer of each parameter. The first one stands in for a parameter that has none yet."""
        owners = {id(each): optimizer for optimizer in self._optimizers for each in parameters_of(optimizer)}
        return [owners.get(id(each), self._optimizers[0]) for each in self._parameters]

    def _set_aside(self) -> None:
        state, owned = self._optimizers[0].state, {id(p) for each in self._optimizers for p in parameters_of(each)}
        self._unowned = {each: state.pop(each) for each in self._parameters if id(each) not in owned and each in state}

    def complete(self, optimizer: Optimizer) -> None:
        """Give an optimizer the loaded states of the parameters that it has got since. All ranks call this."""
        for parameter in parameters_of(optimizer) if self._unowned else ():
            if parameter in self._unowned:
                optimizer.state[parameter] = self._unowned.pop(parameter)

    def read(self, writer: StateWriter) -> Tree:
        """Return the state. Its shards are gathered one tensor at a time, while it is written. Raises StateError."""
        states = [
            {key: self._saved(value, parameter, writer) for key, value in optimizer.state.get(parameter, {}).items()}
            for parameter, optimizer in zip(self._parameters, self._owners, strict=True)
        ]
        found = {IN_VECTOR_ORDER: states, "classes": self._classes, "groups": [*map(_counters, self._optimizers)]}
        outside = self._outside_states().items()
        copies = {
            role: [self._saved(tensor, parameter, writer) for parameter, tensor in each] for role, each in outside
        }
        optional = {COPIES: copies, FROZEN_CHECKSUMS: self.frozen_checksums}
        return found | {key: each for key, each in optional.items() if each}

    def _outside_states(self) -> dict[str, list[Copy]]:
        return {role: each for role, each in self._copies.by_role().items() if not role.startswith("state.")}

    def _saved_copies(self, saved: Mapping[str, Sequence[Tensor]]) -> list[Pair]:
        """Pair the saved copies with this site's, if it has the same ones."""
        return [
            Pair(as_real(values), copy.tensor)
            for role, copies in self._outside_states().items()
            if [each.shape for each in saved.get(role, ())] == [each.tensor.shape for each in copies]
            for values, copy in zip(without_nan(saved[role]), copies, strict=True)
        ]

    def _saved(self, value: Any, parameter: Tensor, writer: StateWriter) -> Tree:
        if is_sharded(value) and is_plain(local_of(value)) and value.shape == parameter.shape:
            return writer.deferred(value, partial(self._transfers.whole, value))
        if isinstance(value, Tensor) and is_plain(value) and not (is_sharded(parameter) and value.dim()):
            return value.detach()
        if value is None or isinstance(value, bool | int | float | str):
            return value
        what = f"a tensor with the shape {[*value.shape]}" if isinstance(value, Tensor) else f"a {type(value).__name__}"
        raise StateError(f"the optimizer's state contains {what}, which other sites can't copy")

    def load(self, path: str) -> None:
        """Load the state in a file of the daemon. After a warning, the optimizers keep their own."""
        try:
            state = unpack_tree(take_state(path) or b"", copy=False)
        except BadSnapshot as error:
            print_warning(NOT_RESTORED.format(error))
        else:
            self.restore(state)

    def restore(self, state: Tree) -> None:
        try:
            if IN_VECTOR_ORDER not in state and "optimizers" not in state:  # the daemon has dropped an outdated one
                return
            if (classes := state.get("classes", self._classes)) != self._classes:
                raise StateError(f"it belongs to {' and '.join(classes)}")
            states = [*states_by_parameter(state, self._parameters).values()]
            outlines = [*map(_outline, states, self._parameters, strict=False)]
            groups = without_nan([[dict(group) for group in each] for each in state.get("groups", [])])
            copies = self._saved_copies(state.get(COPIES, {}))
        except (StateError, LookupError, TypeError, AttributeError, ValueError) as error:
            print_warning(NOT_RESTORED.format(error))
            return
        self._ranks.everywhere(self._allocate_states, outlines, groups)
        pairs = [
            Pair(as_real(saved[key]), optimizer.state[parameter][key])
            for saved, outline, parameter, optimizer in zip(
                states, outlines, self._parameters, self._owners, strict=True
            )
            for key, value in outline.items()
            if isinstance(value, _Shaped)
        ]
        self._transfers.from_host(pairs + copies)
        self._ranks.everywhere(self._set_aside)

    @torch.no_grad()
    def _allocate_states(self, outlines: Sequence[ParameterState], groups: Sequence[Sequence[dict[str, Any]]]) -> None:
        for optimizer, saved in zip(self._optimizers, groups, strict=False):
            if len(saved) == len(optimizer.param_groups):
                for group, values in zip(optimizer.param_groups, saved, strict=True):
                    restore_numbers(group, values)
        for outline, parameter, optimizer in zip(outlines, self._parameters, self._owners, strict=True):
            if outline:
                optimizer.state[parameter] = {}  # frees the former state first
                optimizer.state[parameter] = {key: _new(each, parameter, optimizer) for key, each in outline.items()}


def _is_of_torch(optimizer: Optimizer) -> bool:
    return type(optimizer).__module__.startswith("torch.optim")


def _counters(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the numbers in the parameter groups, except for the learning rates. Optimizers outside of torch keep a state there."""
    groups = () if _is_of_torch(optimizer) else optimizer.param_groups
    return [{name: value for name, value in numbers(group).items() if not name.endswith("lr")} for group in groups]


def _outline(state: Mapping[str, Any], parameter: Tensor) -> ParameterState:
    """Return the state of a parameter without its large tensors. Raises StateError."""
    outline = dict(state)
    for key, value in state.items():
        if isinstance(value, dict | list):
            raise StateError(f"its entry {key} is nested")
        if not isinstance(value, Tensor):
            continue
        if value.shape == parameter.shape and (value.dim() or key not in COUNTERS):
            outline[key] = _Shaped(value.dtype)
        elif value.dim() and is_sharded(parameter):
            raise StateError(f"its entry {key} can't be sharded like the parameter")
        else:
            outline[key] = value.clone()
    return outline


def _new(value: Any, parameter: Tensor, optimizer: Optimizer) -> Any:
    if isinstance(value, _Shaped):  # torch's optimizers need the dtype of this site's parameter
        return torch.empty_like(parameter, dtype=parameter.dtype if _is_of_torch(optimizer) else value.dtype)
    on_device = any(group.get("capturable") or group.get("fused") for group in optimizer.param_groups)
    return value.to(parameter.device) if isinstance(value, Tensor) and (value.dim() or on_device) else value
