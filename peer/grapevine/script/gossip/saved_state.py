"""The state of a script's optimizers, on its way into a snapshot and back."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import ReduceLROnPlateau

from grapevine.script.optimizer_state import StateError, schedulers_of
from grapevine.script.split.gradients import Gradients
from grapevine.sharing import channel
from grapevine.state.snapshot import BadSnapshot, pack_tree, unpack_tree
from grapevine.system.own_process import print_warning


def packed(read: Callable[[], Any]) -> Tensor | None:
    """None: the other machine or a later process begins with new optimizers."""
    with suppress(StateError, BadSnapshot):
        return pack_tree(read())
    return None


def packed_apart(gradients: Gradients, model: Tensor, key: channel.SumKey, *, has_own: bool = True) -> Tensor:
    """Return the state of a script that exchanges gradients. Its moments are common, so they may leave a site. The rest may not."""

    def own() -> Any:
        state = gradients.state()
        for each in state["optimizers"]:
            each["states"] = []
        return state

    return pack_tree(
        {"model": model, "key": [*key], "own": packed(own) if has_own else None, "moments": packed(gradients.moments)}
    )


class Received:
    """A state that the script loads after so many `steps`."""

    def __init__(self, reply: channel.Mixed) -> None:
        self.steps, self._own, self._moments = reply.state_steps, _take(reply.state), _take(reply.moments)

    def restore(self, gradients: Gradients, *, is_in_step: bool) -> None:
        """is_in_step: whether the script has a gradient already. Its schedules are right anyway, unless they follow the loss."""
        try:
            if self._moments:
                gradients.restore_moments(unpack_tree(self._moments))
            if self._own:
                state, schedulers = unpack_tree(self._own), schedulers_of(gradients.optimizers)
                if is_in_step:
                    state["scalers"] = []  # the present gradient has the old scale
                if is_in_step and not any(isinstance(each, ReduceLROnPlateau) for each in schedulers):
                    state["schedulers"] = []
                    for each in state["optimizers"]:
                        each["settings"] = []
                gradients.restore(state, skips=not is_in_step)
        except (StateError, BadSnapshot, LookupError, TypeError) as error:
            print_warning(f"the optimizers begin without a part of their saved state: {error}")


def _take(path: str) -> bytes:
    if not path:
        return b""
    data = Path(path).read_bytes()
    channel.remove(Path(path))
    return data
