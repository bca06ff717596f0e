"""Transfers the training state between a loop and its daemon, for peers that join late, checkpoints and exports."""

import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from grapevine.allreduce.contribution import SKIPPED, AllReduceResult, Contribution
from grapevine.balancing.pace import SpeedupMeter
from grapevine.channel.shared_memory import remove_file
from grapevine.checkpoints.snapshot import BadSnapshot, digest_tree, pack_tree, unpack_tree
from grapevine.scripts.channel.shared_batches import Restore, StillSkipping, StopSkipping
from grapevine.scripts.loader.hooks.catch_up import CatchUp
from grapevine.scripts.loader.hooks.checkpoints import CheckpointSender
from grapevine.scripts.loader.hooks.loop_status import LoopStatus
from grapevine.scripts.loader.hooks.shard_control import ShardControl
from grapevine.scripts.runtime.engine_connection import EngineConnection
from grapevine.scripts.runtime.loader.batches import Batches, TrainingComplete
from grapevine.scripts.runtime.state.weights import exported
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.optimizers import StateError, parameters_of
from grapevine.system.own_process import print_notice

#: A loop that skips steps reports to its daemon at this interval, in seconds.
REPORT_SECONDS: Final = 0.25


class StateSender:
    """Sends the training state when the daemon requests it.

    Attributes:
        must_save: Whether another peer is waiting for the state.
        needs_checkpoint: Whether a checkpoint is due.
        checkpoints: Sends the checkpoints. None if this process saves none.
    """

    def __init__(
        self, daemon: EngineConnection, status: LoopStatus, gradients: Gradients, catch_up: CatchUp, pace: SpeedupMeter
    ) -> None:
        self._daemon = daemon
        self._status = status
        self._gradients = gradients
        self._catch_up = catch_up
        self._pace = pace
        self.must_save = False
        self.needs_checkpoint = False
        self.checkpoints: CheckpointSender | None = None

    @property
    def num_run_steps(self) -> int:
        """How many steps the weights contain."""
        return self._status.num_all_reduces + self._catch_up.num_uncounted

    def after_step(self) -> None:
        """Send the state, the checkpoint or the export that the daemon requested. Call this after all optimizers have stepped."""
        if self.must_save:
            self.send(ends_step=True)
        if self.needs_checkpoint and self.checkpoints is not None:
            self.needs_checkpoint = False
            self.checkpoints.send(self._checkpoint_state, self._status.num_all_reduces)
            self._status.computes_since = time.monotonic()
        if self._daemon.must_export:
            trained = [each for one in self._gradients.optimizers for each in parameters_of(one)]
            self._daemon.export(exported(trained, self.num_run_steps))

    def digest(self) -> int | None:
        """Return a hash of the training state, or None if the state can't be serialized."""
        with suppress(StateError, BadSnapshot):
            others = self._catch_up.inventory.weights(self._gradients.trained)
            return int.from_bytes(digest_tree([self._gradients.state(), others, self._status.num_all_reduces])[:6])
        return None

    def send(self, *, ends_step: bool = False, is_final: bool = False) -> None:
        """Write the state of the loop to a file, because another peer needs it."""
        self.must_save = False
        try:
            packed = pack_tree(self._state(ends_step=ends_step, is_final=is_final))
        except (StateError, BadSnapshot) as error:
            message = str(error) if isinstance(error, StateError) else f"the training state {error}"
            print_notice(f"another peer can't join: {message}")
            packed = pack_tree({"refusal": message})
        self._daemon.send_state(packed)

    def send_final(self) -> None:
        print_notice("the training is complete; sending the final model to another peer")
        self.send(is_final=True)

    def _state(self, *, ends_step: bool, is_final: bool = False) -> dict[str, Any]:
        """Return what another peer needs to continue the training. Raises StateError."""
        return self._catch_up.state(self._status.num_all_reduces, ends_step=ends_step, is_final=is_final) | {
            "counts": [self.num_run_steps, self._pace.num_missing]
        }

    def _checkpoint_state(self) -> dict[str, Any]:
        if not self._catch_up.is_aligned:
            raise StateError("this script's step count differs from the run's")
        return self._state(ends_step=True)


class StateReceiver:
    """Receives the state of another peer or of a checkpoint, and skips all-reduces until the script reaches its step.

    Attributes:
        is_stale: Whether the gradients of this step were computed before the state was loaded, and so must not count.
    """

    def __init__(
        self,
        daemon: EngineConnection,
        status: LoopStatus,
        batches: Batches,
        gradients: Gradients,
        catch_up: CatchUp,
        pace: SpeedupMeter,
        shards: ShardControl,
    ) -> None:
        self._daemon = daemon
        self._status = status
        self._batches = batches
        self._gradients = gradients
        self._catch_up = catch_up
        self._pace = pace
        self._shards = shards
        self.is_stale = False
        self._report_at = 0.0  # when the next `StillSkipping` is due

    def receive(self, message: Restore) -> None:
        """Begin to skip to the state of another peer or of a checkpoint."""
        state = unpack_tree(Path(message.path).read_bytes())
        remove_file(Path(message.path))
        if "refusal" in state:
            raise ClusterError(state["refusal"])
        self._shards.assign(message.share._replace(delay=0))
        self._catch_up.begin(
            state, self._status.num_all_reduces, is_checkpoint=message.is_checkpoint, is_final=message.is_final
        )
        num_steps, num_missing = state["counts"]
        if not message.is_checkpoint:
            # The final state replaces the steps that this loop has made after the end.
            self._pace.num_missing = num_missing if message.is_final else max(self._pace.num_missing, num_missing)
            self._pace.has_copied |= num_steps > self._status.num_all_reduces

    def load_if_due(self) -> None:
        """Load the received state if the script has reached its step."""
        self.is_stale |= self._catch_up.load_before_sum(self._status.num_all_reduces)

    def skip(self, contribution: Contribution) -> AllReduceResult:
        """Skip an all-reduce whose step the received state already includes."""
        self._catch_up.skip_sum(self._status.num_all_reduces, is_last=not contribution.last_kind)
        self.is_stale = True
        self._status.computes_since = time.monotonic()
        return SKIPPED

    def report_skipping(self) -> None:
        """Stop skipping if the others have completed the training, because they offer the final model only for a short time."""
        if not self._catch_up.is_skipping or time.monotonic() < self._report_at:
            return
        self._report_at = time.monotonic() + REPORT_SECONDS
        if isinstance(self._daemon.receive(waits=False), StopSkipping):
            self._catch_up.cancel()
        else:
            self._daemon.send(StillSkipping())

    def end_training(self, has_model: bool) -> None:
        """Make the remaining epochs empty, because the other peers finished. Without their final model, raise TrainingComplete."""
        self._status.has_ended = True
        if not has_model:
            self._gradients.whole_loss = ()
            raise TrainingComplete
        print_notice(
            "the other peers finished; this peer has their final model, and its remaining epochs are empty. "
            "Take logs, the best model and the files of each epoch from a peer that ran all steps"
        )
        self._batches.end()
