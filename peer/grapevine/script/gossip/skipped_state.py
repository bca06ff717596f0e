"""Saves the inventory (script/recovery/inventory.py) of a gossip script, and restores it in a script that skips steps.

The daemon can request a state before an optimizer step, after it, or after the loop. The inventory is restored at the same point."""

from __future__ import annotations

import math
from enum import IntEnum
from typing import Any, Final

from torch import Tensor

from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.options.request import ClusterRequest
from grapevine.script.daemon_connection import ClusterError
from grapevine.script.gossip.step_count import StepCount
from grapevine.script.recovery.inventory import Inventory
from grapevine.script.state.optimizer_state import StateError
from grapevine.script.step_gradients.hooks import Gradients
from grapevine.system.exit_codes import ExitCode

#: A replay that has got no state ends after this many real steps. In a ring, the state can arrive in the first of them.
PATIENT_STEPS: Final = 3


class Moment(IntEnum):
    BEFORE_STEP = 0
    AFTER_STEP = 1
    AFTER_LOOP = 2


class SkippedState:
    """Follows a script through one phase. A point consists of a step, the index of a gradient in that step, and a `Moment`."""

    def __init__(self, inventory: Inventory, gradients: Gradients, count: StepCount, request: ClusterRequest) -> None:
        self._inventory, self._gradients, self._count, self._request = inventory, gradients, count, request
        self._point: tuple[float, ...] = (0, 0, Moment.BEFORE_STEP)
        self._saved: dict[str, Any] | None = None  # received, but not loaded yet
        self._at_loop_end: Tensor | None = None
        self._position = 0  # the step to which the script skips

    def state(self, *, has_left_loop: bool) -> dict[str, Any]:
        """Return the inventory and its point. Raises StateError."""
        if self._saved is not None:
            return self._saved
        if self._at_loop_end is not None:
            return dict(unpack_tree(self._at_loop_end.numpy().tobytes()))
        return self._inventory.read(self._gradients.trained, is_final=has_left_loop) | {
            "point": [*map(float, self._point)]
        }

    @property
    def is_pending(self) -> bool:
        """Whether the script's variables are stale until a later point of its loop."""
        return self._saved is not None and self._saved["point"][2] != Moment.AFTER_LOOP

    def skip_to(self, position: int) -> None:
        if position > self._count.steps:
            self._position = position
            self._inventory.begin_replay()

    def expect(self, saved: dict[str, Any]) -> None:
        """Take a state, and load it if the script has passed its point. Raises ClusterError."""
        self._saved = saved | {"point": tuple(map(float, saved["point"]))}
        if self._point >= self._saved["point"]:
            self._load(self._saved)

    def reach(self, moment: Moment) -> None:
        """Move to the next point, and load a state that is due. Raises ClusterError."""
        if moment is Moment.AFTER_LOOP and self._point[2] == moment:
            return
        count, inventory, saved = self._count, self._inventory, self._saved
        self._point = (count.steps, math.inf, moment) if moment is Moment.AFTER_LOOP else (*count.key, moment)
        self._at_loop_end = None
        if saved is not None and self._point >= saved["point"]:
            self._load(saved)
        elif inventory.is_replaying and moment is Moment.BEFORE_STEP:
            num_left = (self._position if saved is None else saved["point"][0]) - self._point[0]
            inventory.see_step(num_left / count.plan.stride)
            if num_left < -PATIENT_STEPS:
                inventory.restore_variables(None, self._gradients.trained)
                inventory.end_replay()
        elif inventory.is_replaying and saved is not None and saved["point"][:2] == (count.steps, math.inf):
            # The run's loop ended after this step, but this one may have more epochs.
            inventory.restore_variables(saved, self._gradients.trained, is_exact=False)
        if moment is Moment.AFTER_LOOP and self._request.checkpoint is not None:
            # The last checkpoint is written after the script has ended, when its variables are gone.
            self._at_loop_end = pack_tree(self.state(has_left_loop=False))

    def _load(self, saved: dict[str, Any]) -> None:
        inventory, trained, is_exact = self._inventory, self._gradients.trained, self._point == saved["point"]
        self._saved = None
        try:
            if inventory.is_replaying and (is_exact or saved["point"][2] != Moment.AFTER_LOOP):
                inventory.restore_variables(saved, trained, is_exact=is_exact)
            inventory.restore_models(saved, trained)
        except (StateError, LookupError, TypeError, AttributeError, ValueError, RuntimeError) as error:
            raise ClusterError(f"the saved state does not match this script: {error}", ExitCode.REFUSED) from None
        inventory.end_replay()
        # A restarted site has only its own checkpoint, which can be much older than the run.
        if self._request.has_own_data and self._position > self._count.steps + PATIENT_STEPS:
            inventory.begin_replay()
