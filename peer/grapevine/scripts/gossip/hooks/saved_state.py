"""Saves a script's optimizer state to a snapshot, and restores it."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

from torch import Tensor
from torch.optim.lr_scheduler import ReduceLROnPlateau

from grapevine.channel.shared_memory import remove_file
from grapevine.checkpoints.snapshot import BadSnapshot, pack_tree, unpack_tree
from grapevine.scripts.channel.gossip import MixedModel, SumKey
from grapevine.scripts.gossip.hooks.provenance import Provenance
from grapevine.scripts.gossip.hooks.skipped_reads import SkippedReads
from grapevine.scripts.gossip.hooks.skipped_state import SkippedState
from grapevine.scripts.runtime.state.optimizer_state import StateError, schedulers_of
from grapevine.scripts.runtime.state.training_state import TrainingState
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.system.own_process import print_warning

_warn_once: Final = cache(print_warning)


def packed(read: Callable[[], Any]) -> Tensor | None:
    """Serialize a state. If this returns None, the receiving peer or resumed process starts with fresh optimizers."""
    try:
        return pack_tree(read())
    except (StateError, BadSnapshot) as error:
        _warn_once(f"a resumed run or a late peer gets only the model, without optimizers and variables: {error}")
        return None


def own_state(gradients: Gradients, *, is_right_after_step: bool) -> TrainingState:
    """Return the state of a script that takes local steps. The receiver loads it right after a step, before its scheduler's step."""
    return gradients.state() if is_right_after_step else _without_schedules(gradients.state(), gradients)


def _without_schedules(state: TrainingState, gradients: Gradients) -> TrainingState:
    """Return a state without its learning-rate schedules.

    In the middle of a step and after the loop, they are ahead of the last optimizer step. Skipped steps advance them correctly anyway,
    unless they depend on the loss.
    """
    if any(isinstance(each, ReduceLROnPlateau) for each in schedulers_of(gradients.optimizers)):
        return state
    return state | {"schedulers": [], "optimizers": [each | {"settings": []} for each in state["optimizers"]]}


def packed_apart(
    gradients: Gradients, model: Tensor, key: SumKey, replayed: Callable[[], TrainingState], *, has_own: bool = True
) -> Tensor:
    """Serialize the state of a script that exchanges gradients, with the optimizer moments separate from the site's private state.

    The moments are equal at all sites, so they may be sent to other sites. The private state may not.
    """

    def own() -> Any:
        state = gradients.state()
        for each in state["optimizers"]:
            each["states"] = []
        return state

    private = packed(lambda: replayed() | (own() if has_own else {}))
    return pack_tree(
        {
            "model": model,
            "key": [*key],
            "own": private,
            "moments": packed(gradients.moments),
        }
    )


class Received:
    """A state that the script loads when it reaches `steps`."""

    def __init__(self, reply: MixedModel) -> None:
        self.steps, self._own, self._moments = reply.state_steps, _take(reply.state), _take(reply.moments)

    def replay(self, reads: SkippedReads, skipped: SkippedState, provenance: Provenance) -> None:
        """Pass on the tensor reads, the known means and the inventory. Checkpoints up to version 0.3 have none. Raises ClusterError."""
        with suppress(BadSnapshot, LookupError, TypeError, AttributeError, ValueError):
            if self._own:
                reads.replay((state := unpack_tree(self._own))["reads"])
                provenance.means.extend(map(int, json.loads(state.get("means", "[]"))))
                skipped.expect(state["inventory"])

    def restore(self, gradients: Gradients, *, is_in_step: bool) -> None:
        """Load the state. `is_in_step` is whether the script has already computed a gradient."""
        try:
            if self._moments:
                gradients.restore_moments(_without_nan(unpack_tree(self._moments)))
            if self._own and "optimizers" in (state := unpack_tree(self._own)):  # the end of a phase has none
                _without_nan([(each["states"], each["settings"]) for each in state["optimizers"]])
                if is_in_step:  # the current gradient has the old scale
                    state = _without_schedules(state, gradients) | {"scalers": []}
                gradients.restore(state, skips=not is_in_step)
        except (StateError, BadSnapshot, LookupError, TypeError, AttributeError, ValueError) as error:
            print_warning(f"some of the saved optimizer state could not be restored: {error}")


def _without_nan(tree: Any) -> Any:
    """Return a nested container unchanged, or raise StateError if it contains NaN."""
    if isinstance(tree, dict | list | tuple):
        for each in tree.values() if isinstance(tree, dict) else tree:
            _without_nan(each)
    elif tree.isnan().any() if isinstance(tree, Tensor) else isinstance(tree, float) and math.isnan(tree):
        raise StateError("it contains NaN")
    return tree


def _take(path: str) -> bytes:
    if not path:
        return b""
    data = Path(path).read_bytes()
    remove_file(Path(path))
    return data
