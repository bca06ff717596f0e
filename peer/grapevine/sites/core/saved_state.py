"""Writes and checks the optimizer state that a site gives to its daemon, for checkpoints and for joining peers.

The state of a parameter is found by the parameter's position in the model vector, which also decides with what it is mixed. Its name
depends on wrappers such as DDP or a LightningModule.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any, Final

from torch import Tensor

from grapevine.checkpoints.packing import pieces_of
from grapevine.checkpoints.snapshot import BadSnapshot, Tree
from grapevine.checkpoints.state_files import StateWriter
from grapevine.sites.core.optimizers import StateError
from grapevine.system.own_process import print_notice, print_warning

#: The key of a list with the unsharded state of each parameter in the model vector.
IN_VECTOR_ORDER: Final = "parameter states"
NOT_RESTORED: Final = "some of the saved optimizer state could not be restored: {}"

type ParameterState = dict[str, Any]

_warn_once: Final = cache(print_warning)


def write_state(read: Callable[[StateWriter], Tree], on_progress: Callable[[], object]) -> str:
    """Write a state to a file, and return its path. Return "" if `read` returns None, or after a warning if that fails."""
    writer = StateWriter()
    try:
        return or_none(lambda: (tree := read(writer)) and str(writer.write(tree, on_progress))) or ""
    except OSError as error:
        print_notice(f"the optimizers are not saved: can't write the training state: {error.strerror}")
        return ""


def or_none[T](serialize: Callable[[], T]) -> T | None:
    """Serialize a state. If this returns None, the receiving peer or resumed process starts with fresh optimizers."""
    try:
        return serialize()
    except (StateError, BadSnapshot) as error:
        _warn_once(f"a resumed run or a late peer gets only the model, without optimizers and variables: {error}")
        return None


def states_by_parameter(state: Mapping[str, Any], parameters: Sequence[Tensor]) -> dict[int, ParameterState]:
    """Return the saved state of each parameter in the model vector, by its id. Raises StateError.

    An unchanged script saves its optimizers as they are. They list the parameters in the order of the vector, and omit their values.
    """
    if (states := state.get(IN_VECTOR_ORDER)) is None:
        pairs = (zip(each["states"], each["tensors"], strict=False) for each in state["optimizers"])
        states = [saved for each in pairs for saved, value in each if value is None]
    if len(states) != len(parameters) or not all(isinstance(each, dict) for each in states):
        raise StateError(f"it has {len(states)} parameters instead of {len(parameters)}")
    return dict(zip(map(id, parameters), without_nan(states), strict=True))


def without_nan(tree: Any) -> Any:
    """Return a nested container unchanged, or raise StateError if it contains NaN."""
    if isinstance(tree, dict | list | tuple):
        for each in tree.values() if isinstance(tree, dict) else tree:
            without_nan(each)
    elif _has_nan(tree):
        raise StateError("it contains NaN")
    return tree


def _has_nan(value: object) -> bool:
    if isinstance(value, Tensor):
        return any(piece.isnan().any() for piece in pieces_of(value))
    return isinstance(value, float) and math.isnan(value)
