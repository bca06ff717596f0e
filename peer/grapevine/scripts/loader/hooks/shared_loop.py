"""A training loop as a rank of synchronous data parallelism.

All peers run the same loop. Each one computes a shard of every batch (scripts/runtime/loader/batches.py). The gradients are all-reduced
before their first use (scripts/runtime/step_gradients/hooks.py), so all peers take the same optimizer steps. A peer that joins late copies
the model and the optimizer, and skips the steps that it has missed (catch_up.py).

The daemon is another process (scripts/launch/sessions/loop_daemon.py), so the process of the loop imports no network library.
`SplitLoop` connects the components that talk to it: joining.py, exchange.py, shard_control.py and state_transfer.py.
"""

import math
import os
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from grapevine.allreduce.contribution import SKIPPED, AllReduceResult, Contribution
from grapevine.allreduce.low_rank import compressed_bytes
from grapevine.balancing.pace import SpeedupMeter, slow_link_fix
from grapevine.balancing.shards import ShardAssignment
from grapevine.scripts.channel.reloading import ALL_LOADERS, Reload
from grapevine.scripts.checkpoints.script_checkpoints import files_in
from grapevine.scripts.loader.hooks.catch_up import CatchUp
from grapevine.scripts.loader.hooks.checkpoints import CheckpointSender
from grapevine.scripts.loader.hooks.exchange import GradientExchange
from grapevine.scripts.loader.hooks.joining import Joiner
from grapevine.scripts.loader.hooks.loop_status import LoopStatus
from grapevine.scripts.loader.hooks.pace_report import PaceReporter
from grapevine.scripts.loader.hooks.shard_control import ShardControl
from grapevine.scripts.loader.hooks.state_transfer import StateReceiver, StateSender
from grapevine.scripts.runtime import stop_signals
from grapevine.scripts.runtime.engine import Engine, ScriptContext
from grapevine.scripts.runtime.file_access.stage import ScriptPosition
from grapevine.scripts.runtime.loader.batches import Batches, TrainingComplete
from grapevine.scripts.runtime.recovery.step_reads import StepReads
from grapevine.scripts.runtime.state.read_hooks import seen_reads
from grapevine.scripts.runtime.state.scope import join_scope
from grapevine.scripts.runtime.step_gradients.agreement import Agreement
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.system.own_process import print_notice, print_warning

#: After the end of the training, frameworks still use the batches that they have received in advance. A loop that takes more steps than
#: this does not end with its data.
MAX_LATE: Final = 5


class SplitLoop(Engine):
    """Runs a training loop with loader sharding.

    Attributes:
        pace: The measured throughput.
        batches: Shards the batches of the script's loaders.
        shards: Applies the leader's shard assignments.
        gradients: Hooks into the optimizers, and calls `all_reduce`.
        catch_up: Fast-forwards the script to a received state.
    """

    def __init__(self, context: ScriptContext) -> None:
        """Set up batch sharding and the gradient hooks. Raises ClusterError."""
        super().__init__(context)
        daemon, request = context.daemon, context.request
        whole_batches, min_peers = request.whole_batches, request.min_peers
        self._ratio = ratio = request.compress_ratio
        daemon.fix = slow_link_fix(ratio)
        self.pace = pace = SpeedupMeter(is_whole=whole_batches, fix=daemon.fix)
        self._pid = os.getpid()
        self._patches = ExitStack()
        self._num_late = 0  # the steps after the end of the training
        self._thread: int | None = None  # the one that trains
        self._status = status = LoopStatus(computes_since=time.monotonic())
        daemon.on_lost = self._continue_alone
        self.batches = batches = Batches(context.seed, self._join, are_whole=whole_batches)
        self.shards = shards = ShardControl(daemon, batches, pace)
        self.gradients = gradients = Gradients(
            self,
            shards.step_weight,
            print_warning,
            keeps_own=lambda *arguments: self._exchange.keeps_local(*arguments),
            on_step=self._on_step,
            on_refusal=self._refuse,
            num_whole=lambda: batches.num_whole,
            num_copies=lambda: batches.num_copies,
        )
        batches.random.accelerators = gradients.accelerators
        gradients.ratio = ratio
        gradients.agreement = Agreement(self._batch_mark, print_warning)
        self.catch_up = catch_up = CatchUp(gradients, batches, context.inventory, context.files)
        self._reporter = reporter = PaceReporter(daemon, batches, gradients, pace)
        self._sender = sender = StateSender(daemon, status, gradients, catch_up, pace)
        self._receiver = receiver = StateReceiver(daemon, status, batches, gradients, catch_up, pace, shards)
        self._joiner = Joiner(daemon, status, batches, gradients, catch_up, shards, sender, receiver, min_peers)
        self._exchange = GradientExchange(
            daemon, status, batches, gradients, catch_up, shards, sender, receiver, reporter
        )
        shards.num_cores = context.num_cores
        gradients.losses.declared_reduction = request.loss_reduction
        gradients.losses.num_batches = lambda: batches.num_in_step
        gradients.is_whole_process = context.is_whole_process
        for optimizer in context.optimizers or ():
            gradients.register(optimizer)
        catch_up.has_common_start = context.builds_same_models
        if request.reloads:
            catch_up.forbid_skipping()
        if request.checkpoint is not None:
            catch_up.accepts_changes = request.resume_changed
            catch_up.expects_checkpoint = bool(files_in(Path(request.checkpoint)))
            if context.sources is not None:
                sender.checkpoints = CheckpointSender(daemon, gradients, context.sources.current)

    def activate(self) -> None:
        self.batches.norm_layers.add_existing()
        if (scope := join_scope()) is not None:  # so that older tensors stay out of the state
            self._patches.enter_context(scope.tracking_followers())
            self._patches.enter_context(scope.keeping_results_private())
        has_seed = torch.initial_seed() < 2**32  # torch's own first seed has 64 random bits
        self._patches.enter_context(self.batches.active(has_seed=has_seed))
        self._patches.enter_context(self.gradients.active())
        self._patches.enter_context(self._context.pausing_time_limits(lambda: self.catch_up.is_skipping))
        self._patches.enter_context(seen_reads(self._metrics))

    def _metrics(self) -> StepReads | None:
        return self.catch_up.metrics if threading.get_ident() == self._thread and os.getpid() == self._pid else None

    # for the user

    def step(self, samples: int = 1, loss: float | None = None) -> None:
        """Report the last optimizer step.

        Args:
            samples: Its number of samples, if the loop uses no DataLoader.
            loss: Their mean loss, which is only displayed.
        """
        self.shards.reported_samples = float(samples)
        self._exchange.reported_loss = None if loss is None else float(loss)

    @property
    def steps(self) -> int:
        """How many steps the loop has made with the cluster."""
        return self._status.num_steps

    @property
    def position(self) -> ScriptPosition:
        catch_up, steps = self.catch_up, self._status.num_all_reduces
        is_replaying = catch_up.is_skipping or (catch_up.expects_checkpoint and steps > 0)
        return ScriptPosition(steps, steps, is_replaying, self._status.has_begun or not self.is_connected)

    @property
    def saved_seconds(self) -> float | None:
        saved = self.pace.saved_seconds
        return None if saved is None else saved - self._reporter.contention

    @property
    def is_first_part(self) -> bool:
        return self.batches.is_first_part

    @property
    def has_trained(self) -> bool:
        """Whether the loop has taken a step."""
        return self._status.num_all_reduces > 0

    @property
    def gain(self) -> float:
        """The cluster's speedup over its fastest peer alone."""
        return self.pace.gain

    @property
    def failure(self) -> ClusterError | None:
        """Why a loop that ends now lacks the result of the training."""
        return None if self._context.local_rank else self.catch_up.failure(self._status.num_all_reduces)

    def summary(self) -> list[str]:
        """Return the summary messages about steps, speedup and loss. There are none if the loop ran no step."""
        return self._reporter.summary()

    def close(self, *, is_complete: bool = True) -> None:
        """Leave the cluster. Repeated calls have no effect.

        Peers that are still training continue. If there are none, the idle peers receive the final model.

        Args:
            is_complete: Whether the loop ended normally.
        """
        if os.getpid() != self._pid:
            return
        self._patches.close()
        # Idle peers must not mistake the model of a stopped script for the final one.
        is_stopped, context = bool(stop_signals.received), self._context
        if self.is_connected:
            self._leave(is_complete=is_complete and not is_stopped)
        if self.catch_up.follows_peer and not (context.local_rank or is_stopped) and context.folder is not None:
            Reload(ALL_LOADERS, "the script ended while it was skipping steps").save(context.folder)

    def _leave(self, *, is_complete: bool) -> None:
        if is_complete and self.catch_up.failure(self._status.num_all_reduces) is None:
            if self._sender.checkpoints is not None and self.has_trained:
                self._sender.checkpoints.send_final(self._sender.num_run_steps)
            if not self._status.has_ended or self._sender.checkpoints is not None:
                self._daemon.finish(self._sender.send_final)
        self._daemon.close()

    def has_run_out(self, error: BaseException | None) -> bool:
        """Return whether the loop has failed only because the training is complete. If so, inform the user."""
        if has_run_out := self.batches.explains(error):
            print_notice(f"the training is complete; the loop ended in an epoch that had no data left ({error!r})")
        return has_run_out

    # `Reducer`, for the gradients

    def allocate(self, num_elements: int) -> Tensor:
        with self._starting():  # the first call waits for the daemon
            return self._daemon.allocate(num_elements)

    @contextmanager
    def _starting(self) -> Iterator[None]:
        """Count a `with` block as Grapevine's startup."""
        with self._context.start_cost.counted(), self._reporter.communicating():
            yield

    def all_reduce(self, vector: Tensor, contribution: Contribution) -> AllReduceResult:
        now, copying = time.monotonic(), self.gradients.copy_time.take()
        self._joiner.exclude_time(copying)
        with self._reporter.communicating():
            total = self._reduce_or_skip(vector, contribution, max(now - copying - self._status.computes_since, 0.0))
        if total is not SKIPPED:
            num_bytes = self._compressed_bytes(contribution) or vector.nbytes
            self._reporter.record_step(time.monotonic() - now + copying, contribution.weight, total.weight, num_bytes)
        return total

    def _compressed_bytes(self, about: Contribution) -> int:
        return compressed_bytes(about.shapes, about.num_exact, self._ratio) if about.shapes else 0

    def _reduce_or_skip(self, vector: Tensor, contribution: Contribution, computed: float) -> AllReduceResult:
        """All-reduce a gradient. Keep it local if the loop is not connected to the others, and skip it if the loop is behind them."""
        own = AllReduceResult(contribution.weight, contribution.present, contribution.is_finite, contribution.settings)
        if not self._status.num_all_reduces:
            with self._context.start_cost.counted():
                self._before_first_all_reduce()
        if self._sender.must_save:
            self._sender.send()
        if self._status.has_begun:
            self._receiver.is_stale &= self.gradients.is_in_step
        else:
            self._joiner.join_if_due(contribution, self._compressed_bytes(contribution) or vector.numel())
        self._receiver.report_skipping()
        if not self.gradients.is_in_step:
            self._receiver.load_if_due()
        self._status.num_all_reduces += 1
        self.catch_up.count(self._status.num_all_reduces)
        if self._receiver.is_stale:
            contribution = contribution._replace(weight=0.0, present=0)
        if self.catch_up.is_skipping:
            return self._receiver.skip(contribution)
        if self._status.has_ended:
            self._num_late += 1
            if self._num_late > MAX_LATE:
                print_notice("another peer completed the training, so this loop ends here, with the final model")
                raise TrainingComplete
            return SKIPPED
        if not self._status.has_begun or not self.is_connected:
            return own
        total = self._exchange.all_reduce(vector, contribution, computed) or own
        is_behind: bool = self.catch_up.is_skipping  # the reply may have been a later state
        return self._receiver.skip(contribution) if is_behind else total

    def _before_first_all_reduce(self) -> None:
        self._thread = threading.get_ident()
        self._context.begin_training()
        if (scope := join_scope()) is not None:
            scope.record_tensors()
        if self.gradients.summing is not None:
            self.catch_up.record_start(self.gradients.summing)
        if self._sender.checkpoints is not None:
            self._sender.checkpoints.describe()

    # callbacks

    def _join(self) -> None:
        if not self._status.has_begun:
            with self._starting():
                self._joiner.join()

    def _on_step(self, optimizer: Optimizer) -> None:
        if self.catch_up.is_skipping or not self.gradients.is_between_steps:
            return
        self.catch_up.end_step()
        self._sender.after_step()

    def _batch_mark(self) -> float:
        """Return the batch fingerprint for `Agreement`. NaN disables the check, because a loop at another step reads other batches."""
        if not self.catch_up.is_aligned:
            return math.nan
        return 0.0 if self.pace.is_whole else self.batches.digest / 2**32

    def _refuse(self, message: str) -> None:
        """Continue without the cluster, because the gradients of this script can't be all-reduced."""
        self._status.has_begun = True
        self.catch_up.expects_checkpoint = False
        self._daemon.lose(message)

    def _continue_alone(self, reason: str) -> None:
        if self._status.has_begun:
            self.shards.assign(ShardAssignment())
            print_notice(f"{reason}; the loop continues without the cluster")
