"""Saves the inventory (scripts/runtime/recovery/inventory.py) of a gossip script, and restores it in a script that skips steps.

The daemon can request a state before an optimizer step, after it, or after the loop. The inventory is restored at the same point."""

import json
import math
import zlib
from collections import Counter, deque
from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final

from torch import Tensor

from grapevine.channel.events import DifferentRun
from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.options.request import ClusterRequest
from grapevine.scripts.gossip.hooks.skipped_reads import SkippedReads
from grapevine.scripts.gossip.hooks.step_count import StepCount
from grapevine.scripts.runtime.recovery.inventory import Inventory
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.optimizers import StateError
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice

#: A replay that has got no state ends after this many real steps. In a ring, the state can arrive in the first of them.
PATIENT_STEPS: Final = 3
#: A state from the end of a loop has this many of the lines that led there.
NUM_LINES: Final = 16
REPEATED: Final = (
    "can't find the line at which the earlier run left its training loop; a tensor or an array that the script updates after "
    "optimizer.step() may get the update of step {} twice"
)


class Moment(IntEnum):
    BEFORE_STEP = 0
    AFTER_STEP = 1
    AFTER_LOOP = 2


class SkippedState:
    """Follows a script through one phase. A point consists of a step, the index of a gradient in that step, and a `Moment`."""

    def __init__(
        self, inventory: Inventory, gradients: Gradients, count: StepCount, request: ClusterRequest, reads: SkippedReads
    ) -> None:
        self._reads = reads
        self._inventory, self._gradients, self._count, self._request = inventory, gradients, count, request
        self._point: tuple[float, ...] = (0, 0, Moment.BEFORE_STEP)
        self._saved: dict[str, Any] | None = None  # received, but not loaded yet
        self._at_loop_end: Tensor | None = None
        self._position = 0  # the step to which the script skips
        # The lines of the loop since the last step, each with the number of its visit.
        self._lines, self._visits = deque[list[int]](maxlen=NUM_LINES), Counter[int]()
        self._exit_lines: list[list[int]] = []  # those of the run, if its loop ended after this step
        self._check_repeats: Callable[[], None] | None = None  # set while the script may repeat the run's last updates
        self._rates: list[float | None] = []  # at this point, before any factor of the step

    def state(self, *, has_left_loop: bool) -> dict[str, Any]:
        """Return the inventory and its point. Raises StateError."""
        if self._saved is not None:
            return self._saved
        if self._at_loop_end is not None:
            return dict(unpack_tree(self._at_loop_end.numpy().data, copy=False))
        return self._inventory.read(self._gradients.trained, is_final=has_left_loop) | {
            "point": [*map(float, self._point)],
            "lines": [*self._lines],
            "first_epoch": self._reads.first_epoch or 0,
            "command": self._command(),
            "rates": json.dumps(self._rates),
        }

    @property
    def is_pending(self) -> bool:
        """Whether the script's variables are stale until a later point of its loop."""
        return self._saved is not None and self._saved["point"][2] != Moment.AFTER_LOOP

    def skip_to(self, position: int) -> None:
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
        self._at_loop_end, self._exit_lines = None, []
        self._rates = [rate if type(rate := each.get("lr")) is float else None for each in self._groups()]
        if moment is not Moment.AFTER_LOOP:
            self._lines.clear()
            self._visits.clear()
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
            self._exit_lines = saved.get("lines", [])
            self._check_repeats = inventory.guard_updates(self._gradients.trained)
        if moment is Moment.AFTER_LOOP and self._request.checkpoint is not None:
            # The last checkpoint is written after the script has ended, when its variables are gone.
            self._at_loop_end = pack_tree(self.state(has_left_loop=False))

    def see_line(self, line: int) -> None:
        """Restore the variables where this loop continues but the run's has ended. They include the updates up to there."""
        self._visits[line] += 1
        visit, exits = [line, self._visits[line]], self._exit_lines
        if exits and (visit == exits[-1] or (visit not in exits and self._lines and self._lines[-1] in exits[:-1])):
            self._inventory.restore_variables(self._saved, self._gradients.trained, is_exact=False)
            self._check_repeats = None
        self._lines.append(visit)

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._gradients.optimizers for group in optimizer.param_groups]

    def _command(self) -> int:
        """Return a checksum of the arguments and the batch size. Other hosts get it, and the arguments may contain a token."""
        return zlib.crc32(f"{[*self._request.words]} {self._reads.first_batch_size}".encode())

    def _check_data(self, saved: dict[str, Any]) -> None:
        """Raise ClusterError if the steps of a checkpoint mean another position in these data. A site's own data may grow."""
        request, own, of_run = self._request, self._reads.first_epoch, saved.get("first_epoch")
        is_checked = request.checkpoint is not None and not (request.has_own_data or request.resume_changed)
        if is_checked and own and of_run and own != of_run and saved.get("command") == self._command():
            reason, advice = (
                f"has {own} batches per epoch instead of {of_run}",
                "To continue with these data, add --resume-changed",
            )
            raise DifferentRun(reason, advice).as_error(ClusterError, ExitCode.CONFIG)

    def _load(self, saved: dict[str, Any]) -> None:
        inventory, trained, is_exact = self._inventory, self._gradients.trained, self._point == saved["point"]
        self._check_data(saved)
        if self._check_repeats is not None and not is_exact:
            self._check_repeats()
            print_notice(REPEATED.format(int(saved["point"][0])))
        self._saved, self._exit_lines, self._check_repeats = None, [], None
        inventory.has_diverged = self._reads.has_diverged
        try:
            if is_exact and inventory.has_diverged:  # a state from inside a step has no other copy of the rates
                for group, rate in zip(self._groups(), json.loads(saved.get("rates", "[]")), strict=False):
                    if rate is not None:
                        group["lr"] = float(rate)
            if inventory.is_replaying and (is_exact or saved["point"][2] != Moment.AFTER_LOOP):
                inventory.restore_variables(saved, trained, is_exact=is_exact)
            inventory.restore_models(saved, trained)
        except (StateError, LookupError, TypeError, AttributeError, ValueError, RuntimeError) as error:
            raise ClusterError(f"the saved state does not match this script: {error}", ExitCode.REFUSED) from None
        inventory.end_replay()
        # A restarted site has only its own checkpoint, which can be much older than the run.
        if self._request.has_own_data and self._position > self._count.steps + PATIENT_STEPS:
            inventory.begin_replay()
