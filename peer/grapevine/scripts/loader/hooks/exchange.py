"""Passes the gradient of each step to the daemon, which all-reduces it with the other peers."""

import time
from collections.abc import Callable
from functools import cached_property

from torch import Tensor

from grapevine.allreduce.contribution import SKIPPED, AllReduceResult, Contribution
from grapevine.scripts.channel.shared_batches import (
    GradientReduced,
    ProjectGradient,
    Restore,
    StepGradient,
    StepsAlone,
    TrainingEnded,
)
from grapevine.scripts.loader.hooks.catch_up import CatchUp
from grapevine.scripts.loader.hooks.loop_status import LoopStatus
from grapevine.scripts.loader.hooks.pace_report import PaceReporter
from grapevine.scripts.loader.hooks.shard_control import ShardControl
from grapevine.scripts.loader.hooks.state_transfer import StateReceiver, StateSender
from grapevine.scripts.runtime.engine_connection import EngineConnection
from grapevine.scripts.runtime.loader.batches import Batches
from grapevine.scripts.runtime.step_gradients.hooks import Gradients


class GradientExchange:
    """Requests all-reduces and handles the daemon's replies. While no other peer participates, most steps bypass the daemon.

    Attributes:
        reported_loss: The loss to display, if the script reports it with `Cluster.step`.
    """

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
        reporter: PaceReporter,
    ) -> None:
        self._daemon = daemon
        self._status = status
        self._batches = batches
        self._gradients = gradients
        self._catch_up = catch_up
        self._shards = shards
        self._sender = sender
        self._receiver = receiver
        self._reporter = reporter
        self.reported_loss: float | None = None
        self._alone_until = 0.0  # the loop takes steps without the daemon until this time
        self._alone = StepsAlone()  # the steps that the daemon does not know of yet

    def all_reduce(self, vector: Tensor, contribution: Contribution, computed: float) -> AllReduceResult | None:
        """Replace the vector by its weighted mean over all peers. Return None if the connection to the daemon is lost.

        Args:
            computed: How many seconds this peer has computed since the last exchange.
        """
        if not self._daemon.is_open:
            return None
        contribution = contribution._replace(
            has_own_batch=self._batches.problem is not None,
            num_made=self._status.num_all_reduces,
            batch_size=self._batches.batch_size,
        )
        memory, samples = self._daemon.number_of(vector), contribution.weight
        alone, self._alone = self._alone, StepsAlone()
        self._alone_until = 0.0
        loss = self._gradients.loss if self.reported_loss is None else self.reported_loss
        factors = self._gradients.factors
        scratch = None if factors is None else self._daemon.number_of(factors.scratch)
        self._daemon.send(
            StepGradient(memory, contribution, computed, samples, self._batches.num_ahead, alone, loss, scratch)
        )
        total = self._wait_for_result()
        self._status.computes_since = time.monotonic()
        self._gradients.losses.is_idle = self._alone_until > 0
        return total

    def _wait_for_result(self) -> AllReduceResult | None:
        """Return the result of a step's all-reduce, or None if the connection is lost."""
        while (message := self._daemon.receive()) is not None:
            match message:
                case ProjectGradient() if self._gradients.factors is not None:
                    self._gradients.factors.project()
                    self._daemon.send(message)
                case GradientReduced():
                    return self._take_result(message)
                case Restore():
                    self._receiver.receive(message)
                    return SKIPPED
                case TrainingEnded(has_model):
                    self._receiver.end_training(has_model)
                    return SKIPPED
        return None

    def _take_result(self, result: GradientReduced) -> AllReduceResult:
        self._status.num_steps += 1
        self._shards.follow(result)
        self._reporter.record_round_trip(result.round_trip)
        self._sender.must_save = result.saves
        self._sender.needs_checkpoint |= result.needs_checkpoint
        self._alone_until = time.monotonic() + result.alone_seconds if result.alone_seconds else 0.0
        total = result.sum
        return total if total.weight else total._replace(present=0)

    def keeps_local(self, weight: float, kind: Callable[[], str], is_last: bool) -> bool:
        """Return whether the gradient of this step stays on this peer. If so, count this step."""
        is_alone = self._alone_until > 0 and self._step_alone(weight, kind if is_last else None)
        if is_alone:
            self._status.num_all_reduces += 1
            self._catch_up.count(self._status.num_all_reduces)
        if is_alone and not self._gradients.is_in_step:
            self._reporter.record_local_step(weight)
        return is_alone

    def _step_alone(self, weight: float, kind: Callable[[], str] | None) -> bool:
        """Count a step while no other peer participates. Return False if the loop must skip it.

        The loop occasionally reports a step to the daemon, so that peers can join after it. This needs no gradient: after a step without
        the daemon, no other peer has the same model, so none can contribute.

        Args:
            kind: Identifies the gradient. None if more all-reduces follow before the step.
        """
        now = time.monotonic()
        if now < self._alone_until or not self._alone.num_steps or kind is None:
            self._count_alone(weight, now)
            return True
        self._gradients.loss = sum(map(float, self._gradients.whole_loss)) or None
        own = Contribution(kind(), weight, 1, True, "")
        total = self.all_reduce(self._empty_vector, own, now - self._status.computes_since)
        self._reporter.print_news()
        return total is not SKIPPED

    @cached_property
    def _empty_vector(self) -> Tensor:
        """The vector of a step without a gradient."""
        return self._daemon.allocate(1)

    def _count_alone(self, samples: float, now: float) -> None:
        num_steps, before, seconds = self._alone
        self._alone = StepsAlone(num_steps + 1, before + samples, seconds + now - self._status.computes_since)
        self._status.num_steps += 1
        self._status.computes_since = now
