"""Saves the state of a training loop, and brings a loop to the step of a saved state.

A loop that is behind skips steps, as with gossip: the script runs on placeholder batches, and its optimizers change nothing. So its
counters, schedulers and samplers advance as in the real steps. It loads a state at the point of the script at which it was saved."""

import json
import math
import time
from contextlib import suppress
from typing import Any, Final

import torch
from torch.optim import Optimizer

from grapevine.channel.events import DifferentRun
from grapevine.scripts.runtime.file_access.layer import FileLayer
from grapevine.scripts.runtime.loader.batches import Batches
from grapevine.scripts.runtime.recovery.counters import SavedCounters
from grapevine.scripts.runtime.recovery.inventory import Inventory
from grapevine.scripts.runtime.recovery.step_reads import OTHER_RESULTS, StepReads
from grapevine.scripts.runtime.state.generators import random_state, restore_random
from grapevine.scripts.runtime.state.heap import one_scan
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.optimizers import StateError, parameters_of
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice, print_warning

#: This many values of this many parameters identify the weights with which a script starts.
NUM_VALUES: Final = 64
NUM_PARAMETERS: Final = 8
SKIPPING: Final = "the run is at step {}; the script skips the steps before it"
OWN_COUNT: Final = "This peer copies the run's model, but keeps its own epoch count and its own position in the data"
OTHER_START: Final = (
    f"this script's initial weights differ from the run's, perhaps because it loaded its own checkpoint. {OWN_COUNT}"
)
ENDED_EARLY: Final = "training did not resume: the script ended after {} steps, while fast-forwarding to step {}. {}"
CHECK_EPOCHS: Final = "Check that it has the same number of epochs as the run"
STOPPED_EARLY: Final = "If early stopping ended it, raise the patience and add --resume-changed"
RESTARTED: Final = f"the script ended while fast-forwarding, and was restarted. {OWN_COUNT}"


class CatchUp:
    """Captures a loop's training state, and fast-forwards the loop to a received one.

    "The run" is the training that produced the received state. Positions count all-reduces, so a step of a GAN counts twice.

    Attributes:
        metrics: Gives the script the values that the run read in the skipped steps.
        num_uncounted: The steps in a copied state that the script has neither made nor skipped.
        has_common_start: Whether all peers build the same initial weights.
        expects_checkpoint: Whether the loop is still in its first steps, after which it gets a checkpoint.
        accepts_changes: Whether a checkpoint may be resumed with a different data order (`--resume-changed`).
        is_aligned: Whether the loop's step count matches that of the last received state.
    """

    def __init__(self, gradients: Gradients, batches: Batches, inventory: Inventory, files: FileLayer) -> None:
        self.inventory, inventory.shard = inventory, batches.shard
        self._files = files
        self.has_common_start = self.expects_checkpoint = self.accepts_changes = False
        self.is_aligned = True
        self.metrics = StepReads(lambda: batches.phase, self._on_mismatch)
        self.num_uncounted = self._num_sums = 0
        self._no_skip_notice = ""  # set if the loop must not skip steps
        self._counters: SavedCounters | None = None  # of a loaded state, until the script reaches their statement
        self._variables: dict[str, Any] | None = None  # of a loaded state, until the optimizers have stepped
        self._gradients, self._batches = gradients, batches
        batches.on_training_break = self.metrics.sync_counters
        batches.on_request = self.metrics.counters.correct_sums
        self._state: dict[str, Any] = {}  # received, but not loaded until the script reaches its step
        self._target = 0
        self._is_checkpoint = self._has_printed = False
        self._skipped = range(0)
        self._start: list[float] = []
        self._began_at = time.time()  # of the run, also across restarts

    def record_start(self, optimizer: Optimizer) -> None:
        """Record the initial weights. Call this before the first step."""
        trained = [each for each in parameters_of(optimizer) if each.grad is not None][-NUM_PARAMETERS:]
        self._start = [float(each.detach().flatten()[:NUM_VALUES].abs().sum(dtype=torch.float32)) for each in trained]
        self.metrics.counters.observe()

    def forbid_skipping(self) -> None:
        """Make a late peer copy the model without fast-forwarding, because an earlier attempt ended the script."""
        self._no_skip_notice = RESTARTED

    def end_step(self) -> None:
        """Restore the variables of a state that was loaded in this step again, now that the script is where they were saved.

        A state is loaded at an all-reduce. If clipping has caused that, the script has since computed with a placeholder's gradient.
        """
        if self._variables is not None:
            self.inventory.restore_variables(self._variables, self._gradients.trained)
            self._end_restore()
        self._restore_counters()

    def _end_restore(self) -> None:
        self._variables = None
        self.inventory.end_replay()
        self.metrics.end_replay()

    def _restore_counters(self) -> None:
        """Restore the script's counters from the state loaded in this step, if it is at the statement where they were saved."""
        if self._counters is not None and self.metrics.counters.restore(self._counters):
            self._counters = None

    def count(self, num_sums: int) -> None:
        """Record that all-reduce number `num_sums` begins."""
        if self._variables is not None:  # the script has left out the optimizer step
            self._end_restore()
        self.metrics.move_to(num_sums)
        self._counters = None
        self._num_sums = num_sums

    def _on_mismatch(self, reason: str) -> None:
        """Warn once that skipped evaluations differ from the run's. Restoring the counters later corrects best scores and patience."""
        has_right_weights = self._num_sums >= self._target
        if not (has_right_weights or self.inventory.has_diverged):
            self.inventory.has_diverged = self.metrics.counters.has_diverged = True
            print_warning(OTHER_RESULTS.format(reason))

    @one_scan()
    def state(self, num_sums: int, *, ends_step: bool, is_final: bool = False) -> dict[str, Any]:
        """Return the state after `num_sums` all-reduces. Raises StateError.

        Args:
            ends_step: Whether the script is still inside `optimizer.step()`. Otherwise its schedulers have stepped too.
            is_final: Whether the script has ended.
        """
        return {
            "groups": self._gradients.state()
            | {"inventory": self.inventory.read(self._gradients.trained, is_final=is_final)},
            "steps": num_sums,
            "ends_step": ends_step,
            "data": self._batches.position(),
            "random": [self._batches.own_seed, random_state(self._gradients.accelerators())],
            "files": self._files.describe()["files"],
            "metrics": self.metrics.state(),
            "counters": json.dumps(self.metrics.counters.save()),
            "start": self._start,
            "began_at": self._began_at,
        }

    @property
    def is_skipping(self) -> bool:
        return bool(self._state)

    @property
    def follows_peer(self) -> bool:
        """Whether the loop is fast-forwarding to a running peer's state, which it could also copy directly."""
        return self.is_skipping and not self._is_checkpoint and self._num_sums < self._target

    def failure(self, num_sums: int) -> ClusterError | None:
        """Return the error for a script that ends now, if it has not reached the step of its state."""
        if self.is_skipping and num_sums < self._target:
            fix = STOPPED_EARLY if self.inventory.has_diverged else CHECK_EPOCHS
            return ClusterError(ENDED_EARLY.format(num_sums, self._target, fix), ExitCode.CONFIG)
        return None

    def begin(self, state: dict[str, Any], num_sums: int, *, is_checkpoint: bool, is_final: bool) -> None:
        """Skip from all-reduce number `num_sums` to a state. The final state of a run needs no skipping. Raises ClusterError."""
        has_same_start = not self.has_common_start or all(
            math.isclose(own, other, rel_tol=1e-5) for own, other in zip(self._start, state["start"], strict=False)
        )
        if is_checkpoint and not has_same_start:
            reason = "starts from different weights, perhaps from its own checkpoint"
            raise DifferentRun(reason).as_error(ClusterError, ExitCode.CONFIG)
        can_skip = has_same_start and (is_checkpoint or not self._no_skip_notice)
        self.is_aligned = not is_final and (can_skip or state["steps"] == num_sums)
        self._state, self._target, self._is_checkpoint = state, state["steps"] if self.is_aligned else 0, is_checkpoint
        self.num_uncounted = state["counts"][0] - (self._target if self.is_aligned else num_sums)
        self._skipped = range(num_sums, self._target)
        self._began_at = min(self._began_at, state["began_at"])
        self._files.expect({"began at": self._began_at, "files": state["files"]})
        if state["steps"] > num_sums and not (is_final or self._has_printed):
            self._has_printed = True
            print_notice(SKIPPING.format(self._target) if self.is_aligned else self._no_skip_notice or OTHER_START)
        if self._target > num_sums:
            self.inventory.begin_replay()
            # Many scripts fail on one sample, because of `squeeze()`. A peer that joins late gets such a shard anyway.
            self._batches.skip_to(state["data"], num_samples=2 if is_checkpoint else 1)
            with suppress(StateError):  # the script may create additional optimizers before that step
                self._gradients.restore_weights(state["groups"])
            self.metrics.replay(state["metrics"])

    def cancel(self) -> None:
        """Stop skipping, because the training is complete."""
        self._state = {}
        self.metrics.end_replay()
        self._batches.end_skip(has_arrived=False)

    def load_before_sum(self, num_sums: int) -> bool:
        """Load the state if the script has completed its step, after `num_sums` all-reduces. Return whether it was loaded."""
        if is_due := self.is_skipping and num_sums >= self._target:
            self._load(has_arrived=False)
        return is_due

    def skip_sum(self, number: int, *, is_last: bool) -> None:
        """Load the state if it ends with this all-reduce. `is_last` is whether this is the last one before the optimizers step."""
        self.inventory.see_step(self._target - number + (not self._state["ends_step"]))
        if number == self._target and self._state["ends_step"]:
            self._load(has_arrived=True)
        elif number > self._target and is_last:
            self._load(has_arrived=False)

    def _load(self, *, has_arrived: bool) -> None:
        """Load the pending state. `has_arrived` is whether the script is exactly where it was saved. Raises ClusterError."""
        state, batches = self._state, self._batches
        self._state = {}
        saved, trained = state["groups"].get("inventory"), self._gradients.trained
        if self._skipped and self.is_aligned:
            if saved is None:
                self.inventory.restore_older(state["variables"])
            else:
                self.inventory.restore_variables(saved, trained, is_exact=has_arrived or not state["ends_step"])
                self._variables = saved if has_arrived else None
            self._counters = json.loads(state.get("counters", "null"))
            self._restore_counters()
        elif saved is not None and saved["is_final"]:
            self.inventory.restore_variables(saved, trained)
        try:
            self._gradients.restore(state["groups"])
            if saved is not None:
                self.inventory.restore_models(saved, trained)
        except StateError as error:
            if self._is_checkpoint:
                raise DifferentRun("has a different model or optimizer").as_error(
                    ClusterError, ExitCode.CONFIG
                ) from None
            raise ClusterError(str(error)) from None
        if self._variables is None:
            self._end_restore()
        batches.end_skip(has_arrived=has_arrived)
        if not self._is_checkpoint:
            return
        if batches.position()["digest"] != state["data"]["digest"] and not self.accepts_changes:
            advice = "To continue with this order, add --resume-changed"
            raise DifferentRun(f"reads different samples in step {self._target}", advice).as_error(
                ClusterError, ExitCode.CONFIG
            )
        own_seed, generators = state["random"]
        if own_seed == batches.own_seed:  # the other peers need different noise
            restore_random(generators, self._gradients.accelerators())
