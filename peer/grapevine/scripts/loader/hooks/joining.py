"""Joins a training loop to the other peers, after it has taken its first steps alone with full batches."""

import time
from collections import Counter
from typing import Final

from grapevine.allreduce.contribution import Contribution, optimizer_of
from grapevine.scripts.channel.shared_batches import Ready, Restore, Start, TrainingEnded
from grapevine.scripts.loader.hooks.catch_up import CatchUp
from grapevine.scripts.loader.hooks.loop_status import LoopStatus
from grapevine.scripts.loader.hooks.shard_control import ShardControl
from grapevine.scripts.loader.hooks.state_transfer import StateReceiver, StateSender
from grapevine.scripts.runtime.engine_connection import EngineConnection
from grapevine.scripts.runtime.loader.batches import Batches
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.system.own_process import print_notice

#: Grapevine prints a message if fewer than `min_peers` peers are connected after this many seconds.
PATIENT_SECONDS: Final = 1.0
#: A loop without a DataLoader joins at this step of an optimizer. A loop with one joins a step later, unless its loader triggers it first.
JOINS_AT_STEP: Final = 3
#: A loop that keeps creating new optimizers joins after this many steps in total.
MAX_FIRST_SUMS: Final = 100


class Joiner:
    """Measures the first steps of a loop, reports them to the daemon, and waits for the first shard assignment."""

    def __init__(
        self,
        daemon: EngineConnection,
        status: LoopStatus,
        batches: Batches,
        gradients: Gradients,
        catch_up: CatchUp,
        shards: ShardControl,
        sender: StateSender,
        receiver: StateReceiver,
        min_peers: int,
    ) -> None:
        self._daemon = daemon
        self._status = status
        self._batches = batches
        self._gradients = gradients
        self._catch_up = catch_up
        self._shards = shards
        self._sender = sender
        self._receiver = receiver
        self._min_peers = min_peers
        self._kind = ""  # identifies the optimizer and the shapes of the last gradient
        self._num_elements = 0  # the size of the largest gradient
        self._first_steps = Counter[str]()  # the number of steps of each optimizer
        self._whole_seconds = 0.0  # the duration of the last step with a full batch
        self._last_step_at = 0.0

    def exclude_time(self, seconds: float) -> None:
        """Leave this overhead out of the measured step time."""
        self._last_step_at += seconds

    def join_if_due(self, contribution: Contribution, num_elements: int) -> None:
        """Measure one of the first steps, and join before a step if no loader has done so."""
        if not self._gradients.is_in_step:
            now = time.monotonic()
            self._whole_seconds, self._last_step_at = now - self._last_step_at, now
            optimizer = optimizer_of(contribution.kind)
            self._first_steps[optimizer] += 1
            # With two steps in an epoch, `Batches` knows the batches of a step only after the third one. It must join first, between steps.
            if (
                self._first_steps[optimizer] >= JOINS_AT_STEP + self._batches.has_loader
                or self._status.num_all_reduces >= MAX_FIRST_SUMS
            ):
                self.join()
        self._kind = contribution.kind
        self._num_elements = max(self._num_elements, num_elements)

    def join(self) -> None:
        """Begin to take steps with the other peers. Continue with their state if they train already."""
        if self._status.has_begun or not self._daemon.is_open:
            return
        self._status.has_begun = True
        self._catch_up.expects_checkpoint = False
        self._daemon.join()
        size = self._num_elements if self._batches.problem is None else 0  # full batches of its own always help
        has_peers = self._daemon.num_others or self._min_peers > 1  # otherwise no peer can have the same state
        digest = self._sender.digest() if has_peers else None
        self._daemon.send(Ready(self._kind, self._whole_seconds, digest, size))
        if self._daemon.num_others + 1 < self._min_peers and not self._daemon.has_message(PATIENT_SECONDS):
            print_notice(f"waiting until {self._min_peers} peers are connected, for at most two minutes")
        while (message := self._daemon.receive()) is not None:
            match message:
                case Start(share, saves):
                    if saves:
                        self._sender.send()
                    self._shards.assign(share)
                    break
                case Restore():
                    self._receiver.receive(message)
                    self._receiver.load_if_due()
                    break
                case TrainingEnded(has_model):
                    self._receiver.end_training(has_model)
                    break
        self._daemon.can_go_on = True
        self._status.computes_since = time.monotonic()
