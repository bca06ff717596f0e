"""A training loop as a rank of synchronous data parallelism.

All peers run the same loop. Each one computes a shard of every batch (script/loader/batches.py). The gradients are all-reduced before
their first use (script/step_gradients/hooks.py), so all peers take the same optimizer steps. A peer that joins late copies the model
and the optimizer, and skips the steps that it has missed (catch_up.py).

The daemon is another process (launch/sessions/loop_daemon.py), so the process of the loop imports no network library.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor

from grapevine.allreduce.contribution import SKIPPED, AllReduceResult, Contribution, optimizer_of
from grapevine.allreduce.low_rank import compressed_bytes
from grapevine.balancing.pace import SpeedupMeter, slow_link_fix
from grapevine.balancing.shards import ShardAssignment
from grapevine.channel.shared_batches import (
    GradientReduced,
    ProjectGradient,
    Ready,
    Restore,
    Start,
    StepGradient,
    StepsAlone,
    StillSkipping,
    StopSkipping,
    TrainingEnded,
)
from grapevine.channel.shared_memory import remove_file
from grapevine.checkpoints.script_checkpoints import files_in
from grapevine.checkpoints.snapshot import BadSnapshot, digest_tree, pack_tree, unpack_tree
from grapevine.options.request import ClusterRequest
from grapevine.script.daemon_connection import ClusterError, DaemonConnection
from grapevine.script.loader.batches import Batches, TrainingComplete
from grapevine.script.shared_batches.catch_up import CatchUp
from grapevine.script.shared_batches.checkpoints import CheckpointSender
from grapevine.script.shared_batches.metrics import Metrics
from grapevine.script.state.heap import instances_of
from grapevine.script.state.optimizer_state import StateError, parameters_of
from grapevine.script.state.read_hooks import seen_reads
from grapevine.script.state.scope import join_scope
from grapevine.script.step_gradients.agreement import Agreement
from grapevine.script.step_gradients.hooks import Gradients
from grapevine.system.own_process import print_notice, print_warning
from grapevine.system.torch_internals import BatchNorm

Optimizer: TypeAlias = torch.optim.Optimizer

#: Grapevine prints a message if fewer than `min_peers` peers are connected after this many seconds.
PATIENT_SECONDS: Final = 1.0
#: After the end of the training, frameworks still use the batches that they have received in advance. A loop that takes more steps than
#: this does not end with its data.
MAX_LATE: Final = 5
#: A loop that does not use a DataLoader joins at this step of an optimizer, or after this many steps of different ones. One with
#: a DataLoader does so a step later, if the loader has not joined before.
JOINS_AT_STEP: Final = 3
MAX_FIRST_SUMS: Final = 100
#: A loop that skips steps reports to its daemon at this interval, in seconds.
REPORT_SECONDS: Final = 0.25


class SplitLoop:
    """Runs a training loop with loader sharding. If the connection is lost, the loop continues alone.

    Attributes:
        pace: The measured throughput.
        num_cores: The number of threads that this process may use while the other peers on this host are idle. 0 leaves it unchanged.
    """

    def __init__(
        self,
        daemon: DaemonConnection,
        min_peers: int = 1,
        *,
        whole_batches: bool = False,
        seed: int | None = None,
        ratio: float = 0.0,
    ) -> None:
        """Set up batch sharding and the gradient hooks. Raises ClusterError.

        Args:
            whole_batches: Whether this peer computes full batches.
            seed: The cluster's seed. If it is unknown, this waits until the daemon has joined the cluster; otherwise the first step waits.
            ratio: The compression ratio of `--compress`, or 0.
        """
        self._num_steps = 0
        self._ratio, daemon.cure = ratio, slow_link_fix(ratio)
        self.pace = SpeedupMeter(is_whole=whole_batches, cure=daemon.cure)
        self.num_cores = 0
        self._min_peers = min_peers
        self._pid = os.getpid()
        self._patches = ExitStack()
        self.on_first_step: Callable[[], object] = lambda: None
        self._has_begun = self._has_ended = self._must_save = self._needs_checkpoint = False
        self._checkpoints: CheckpointSender | None = None
        self._num_sums = self._num_small = 0
        # Before the loop joins: the kind of the last gradient, the size of the largest one, and the steps of each optimizer.
        self._kind, self._num_elements, self._first_steps = "", 0, Counter[str]()
        self._is_stale = False  # whether the gradients of this step belong to the model before a copy
        self._num_threads = torch.get_num_threads()
        self._whole_seconds = 0.0  # the duration of the last step that this peer has made before it joined
        self._last_sum_at = 0.0
        self._alone_until = 0.0  # the loop takes steps without the daemon until this time
        self._alone = StepsAlone()
        self._report_at = 0.0  # while it skips steps
        self._num_late = 0
        self._thread: int | None = None  # the one that trains
        self._is_silent = whole_batches  # also set after the warning that batches can't be sharded
        self._samples: float | None = None  # of a step, if the loop reports them
        self._loss: float | None = None
        self._computes_since = time.monotonic()
        self._daemon, daemon.on_lost = daemon, self._continue_alone
        self.batches = Batches(self._daemon.join().seed if seed is None else seed, self._begin, are_whole=whole_batches)
        self.gradients = Gradients(
            self,
            self._weight,
            print_warning,
            keeps_own=self._add_alone,
            on_step=self._after_step,
            on_refusal=self._refuse,
            num_whole=lambda: self.batches.num_whole,
            num_copies=lambda: self.batches.num_copies,
        )
        self.batches.random.accelerators = self.gradients.accelerators
        self.gradients.ratio = ratio
        self.gradients.agreement = Agreement(self._batch_mark, print_warning)
        self.catch_up = CatchUp(self.gradients, self.batches)

    def use_checkpoints(self, request: ClusterRequest, sources: Callable[[], Mapping[str, str]] | None) -> None:
        """Prepare for `--checkpoint`.

        Args:
            sources: Returns the digests of the script's files. None if another local process saves the checkpoints.
        """
        assert request.checkpoint is not None
        self.catch_up.accepts_changes = request.resumes_changed
        self.catch_up.expects_checkpoint = bool(files_in(Path(request.checkpoint)))
        if sources is not None:
            self._checkpoints = CheckpointSender(self._daemon, self.gradients, sources)

    def activate(self) -> None:
        """Start sharding batches and all-reducing gradients. Models, optimizers and loaders may already exist."""
        if instances_of(BatchNorm):
            self.batches.min_samples = 2
        if (scope := join_scope()) is not None:  # so that older tensors stay out of the state
            self._patches.enter_context(scope.tracking_followers())
        has_seed = torch.initial_seed() < 2**32  # torch's own first seed has 64 random bits
        self._patches.enter_context(self.batches.active(has_seed=has_seed))
        self._patches.enter_context(self.gradients.active())
        self._patches.enter_context(self.catch_up.files.active())
        self._patches.enter_context(seen_reads(self._metrics))

    def _metrics(self) -> Metrics | None:
        return self.catch_up.metrics if threading.get_ident() == self._thread and os.getpid() == self._pid else None

    # for the user

    def step(self, samples: int = 1, loss: float | None = None) -> None:
        """Report the last optimizer step.

        Args:
            samples: Its number of samples, if the loop uses no DataLoader.
            loss: Their mean loss, which is only displayed.
        """
        self._samples, self._loss = float(samples), None if loss is None else float(loss)

    @property
    def steps(self) -> int:
        """How many steps the loop has made with the cluster."""
        return self._num_steps

    @property
    def peer(self) -> int:
        """This peer's id."""
        return self._daemon.join().peer

    @property
    def is_connected(self) -> bool:
        return self._daemon.is_open

    @property
    def num_others(self) -> int:
        """How many other peers take part now."""
        return self._daemon.num_others

    @property
    def has_trained(self) -> bool:
        """Whether the loop has taken a step."""
        return self._num_sums > 0

    @property
    def gain(self) -> float:
        """The cluster's speedup over its fastest peer alone."""
        return self.pace.gain

    @property
    def failure(self) -> ClusterError | None:
        """Why a loop that ends now lacks the result of the training."""
        return self.catch_up.failure(self._num_sums)

    def summary(self) -> list[str]:
        """Return the summary messages about steps, speedup and loss. There are none if the loop ran no step."""
        if not self.pace.num_steps:
            return []
        sentences = list(self.pace.summary())
        if losses := self.gradients.whole_loss:
            sentences.append(f"the loss of the last step is {sum(map(float, losses)):.4g}")
        if self.pace.has_shared and self.batches.num_whole:
            sentences.append("training metrics that the script summed over batches cover only this peer's samples")
        return sentences

    def close(self, *, is_complete: bool = True) -> None:
        """Leave the cluster. Repeated calls have no effect.

        Peers that are still training continue. If there are none, the idle peers receive the final model.

        Args:
            is_complete: Whether the loop ended normally.
        """
        if os.getpid() != self._pid:
            return
        self._patches.close()
        if not self.is_connected:
            return
        if is_complete and self.failure is None:
            if self._checkpoints is not None and self.has_trained:
                self._checkpoints.send_final(self._num_run_steps)
            if not self._has_ended or self._checkpoints is not None:
                self._daemon.finish(self._save_final)
        self._daemon.close()

    def _save_final(self) -> None:
        print_notice("the training is complete; sending the final model to another peer")
        self._save()

    def has_run_out(self, error: BaseException | None) -> bool:
        """Return whether the loop has failed only because the training is complete. If so, inform the user."""
        if has_run_out := self.batches.explains(error):
            print_notice(f"the training is complete; the loop ended in an epoch that had no data left ({error!r})")
        return has_run_out

    # `Reducer`, for the gradients

    def allocate(self, num_elements: int) -> Tensor:
        return self._daemon.allocate(num_elements)

    def all_reduce(self, vector: Tensor, contribution: Contribution) -> AllReduceResult:
        now, copying = time.monotonic(), self.gradients.copy_time.take()
        self._last_sum_at += copying
        total = self._add_up(vector, contribution, max(now - copying - self._computes_since, 0.0))
        if total is not SKIPPED:
            num_bytes = self._compressed_bytes(contribution) or vector.nbytes
            self._report_step(time.monotonic() - now + copying, contribution.weight, total.weight, num_bytes)
        return total

    def _compressed_bytes(self, about: Contribution) -> int:
        return compressed_bytes(about.shapes, about.num_exact, self._ratio) if about.shapes else 0

    def _report_step(self, waiting: float, own: float, total: float, num_bytes: int) -> None:
        if self.gradients.is_in_step:
            self.pace.add_wait(waiting, 1, num_bytes)
            return
        is_replicated = self.batches.batch_size > 0 and total > max(own, self.batches.num_whole)
        self.pace.add(waiting, own, total, num_bytes, is_replicated=is_replicated, size=self.batches.num_whole)
        self.pace.num_missing += max(self.batches.num_whole - total, 0.0)
        self._report_pace()

    def _report_pace(self) -> None:
        self.pace.num_gone = max(self.pace.num_machines - 1 - self.num_others, 0)
        for sentence in self.pace.news():
            print_notice(sentence)

    def _add_up(self, vector: Tensor, contribution: Contribution, computed: float) -> AllReduceResult:
        own = AllReduceResult(contribution.weight, contribution.present, contribution.is_finite, contribution.settings)
        if not self._num_sums:
            self._before_first_sum()
        if self._must_save:
            self._save()
        if self._has_begun:
            self._is_stale &= self.gradients.is_in_step
        else:
            self._begin_if_due(contribution, self._compressed_bytes(contribution) or vector.numel())
        self._report_skipping()
        if not self.gradients.is_in_step:
            self._load_if_due()
        self._num_sums += 1
        self.catch_up.count(self._num_sums)
        if self._is_stale:
            contribution = contribution._replace(weight=0.0, present=0)
        if self.catch_up.is_skipping:
            return self._skip(contribution)
        if self._has_ended:
            self._num_late += 1
            if self._num_late > MAX_LATE:
                print_notice("another peer completed the training, so this loop ends here, with the final model")
                raise TrainingComplete
            return SKIPPED
        if not self._has_begun or not self.is_connected:
            return own
        total = self._exchange(vector, contribution, computed) or own
        is_behind: bool = self.catch_up.is_skipping  # the reply may have been a later state
        return self._skip(contribution) if is_behind else total

    def _before_first_sum(self) -> None:
        self._thread = threading.get_ident()
        self.on_first_step()
        if (scope := join_scope()) is not None:
            scope.record_tensors()
        if self.gradients.summing is not None:
            self.catch_up.record_start(self.gradients.summing)
        if self._checkpoints is not None:
            self._checkpoints.describe()

    def _begin_if_due(self, contribution: Contribution, num_elements: int) -> None:
        """Measure one of the first steps, and join before a step if no loader has done so."""
        if not self.gradients.is_in_step:
            now = time.monotonic()
            self._whole_seconds, self._last_sum_at = now - self._last_sum_at, now
            self._first_steps[optimizer := optimizer_of(contribution.kind)] += 1
            # With two steps in an epoch, `Batches` knows the batches of a step only after the third one. It must join first, between steps.
            if (
                self._first_steps[optimizer] >= JOINS_AT_STEP + self.batches.has_loader
                or self._num_sums >= MAX_FIRST_SUMS
            ):
                self._begin()
        self._kind, self._num_elements = contribution.kind, max(self._num_elements, num_elements)

    def _exchange(self, vector: Tensor, contribution: Contribution, computed: float) -> AllReduceResult | None:
        """Replace the vector by the weighted mean of those of all peers. Return None if this peer is alone.

        Args:
            computed: How many seconds this peer has computed since the last exchange.
        """
        if not self.is_connected:
            return None
        contribution = contribution._replace(
            has_own_batch=self.batches.problem is not None,
            num_made=self._num_sums,
            batch_size=self.batches.batch_size,
        )
        memory, samples = self._daemon.number_of(vector), contribution.weight
        alone, self._alone, self._alone_until = self._alone, StepsAlone(), 0.0
        loss = self.gradients.loss if self._loss is None else self._loss
        factors = self.gradients.factors
        scratch = None if factors is None else self._daemon.number_of(factors.scratch)
        self._daemon.send(
            StepGradient(memory, contribution, computed, samples, self.batches.num_ahead, alone, loss, scratch)
        )
        total = self._wait_for_sum()
        self._computes_since = time.monotonic()
        self.gradients.losses.is_idle = self._alone_until > 0
        return total

    def _add_alone(self, weight: float, kind: Callable[[], str], is_last: bool) -> bool:
        """Return whether the gradient of this step stays on this peer. If so, count this step."""
        is_alone = self._alone_until > 0 and self._step_alone(weight, kind if is_last else None)
        if is_alone:
            self._num_sums += 1
            self.catch_up.count(self._num_sums)
        if is_alone and not self.gradients.is_in_step:
            # A peer that left may still have been assigned shards of prefetched batches.
            self.pace.num_missing += max(self.batches.num_whole - weight, 0.0)
            self.pace.add(0.0, weight, weight, size=self.batches.num_whole)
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
        self.gradients.loss = sum(map(float, self.gradients.whole_loss)) or None
        own = Contribution(kind(), weight, 1, True, "")
        total = self._exchange(self._nothing, own, now - self._computes_since)
        self._report_pace()
        return total is not SKIPPED

    @cached_property
    def _nothing(self) -> Tensor:
        """The vector of a step without a gradient."""
        return self.allocate(1)

    def _count_alone(self, samples: float, now: float) -> None:
        num_steps, before, seconds = self._alone
        self._alone = StepsAlone(num_steps + 1, before + samples, seconds + now - self._computes_since)
        self._num_steps += 1
        self._computes_since = now

    def _batch_mark(self) -> float:
        """Return the number for `Agreement`. A loop that counts other steps reads other batches, and has printed that already."""
        if not self.catch_up.is_aligned:
            return math.nan
        return 0.0 if self.pace.is_whole else self.batches.digest / 2**32

    def _weight(self) -> float:
        samples = self.batches.samples_of_step()
        self._num_small -= not samples
        return samples if self._samples is None or self.batches.problem is None else self._samples

    def _wait_for_sum(self) -> AllReduceResult | None:
        """Return the result of a step's all-reduce, or None if the connection is lost."""
        while (message := self._daemon.receive()) is not None:
            match message:
                case ProjectGradient() if self.gradients.factors is not None:
                    self.gradients.factors.project()
                    self._daemon.send(message)
                case GradientReduced():
                    return self._take_result(message)
                case Restore():
                    self._receive_state(message)
                    return SKIPPED
                case TrainingEnded(has_model):
                    self._end(has_model)
                    return SKIPPED
        return None

    def _end(self, has_model: bool) -> None:
        """Handle that the training is complete for all peers."""
        self._has_ended = True
        if not has_model:
            self.gradients.whole_loss = ()
            raise TrainingComplete
        print_notice("the other peers finished; this peer has their final model, and its remaining epochs are empty")
        self.batches.end()

    def _take_result(self, result: GradientReduced) -> AllReduceResult:
        self._num_steps += 1
        self._use(result.share)
        self._report_problem()
        if result.num_behind > max(self._num_small, 0):
            self.batches.catch_up(result.num_behind - max(self._num_small, 0))
            self._num_small = result.num_behind
        self.pace.round_trip = result.round_trip
        self._must_save = result.saves
        self._needs_checkpoint |= result.needs_checkpoint
        self._alone_until = time.monotonic() + result.alone_seconds if result.alone_seconds else 0.0
        total = result.sum
        return total if total.weight else total._replace(present=0)

    def _use(self, share: ShardAssignment | None) -> None:
        if share is not None:
            self.pace.use(share)
            self.batches.use_part(share.part, share.delay, self.peer if share.part.start else 0)
            if self.num_cores:
                before, after = self._num_threads, self.num_cores
                if share.num_machines > 1:
                    before, after = after, before
                if torch.get_num_threads() == before:  # otherwise the script has set it
                    torch.set_num_threads(after)

    def _report_problem(self) -> None:
        """Print once why the batches can't be sharded, if there are other peers."""
        if self._is_silent or not self.num_others or (problem := self.batches.problem) is None:
            return
        self._is_silent = True
        print_notice(f"{problem}. Until then, each peer computes full batches, so the steps are no faster")

    def _refuse(self, sentence: str) -> None:
        """Continue without the cluster, because the gradients of this script can't be all-reduced."""
        self._has_begun, self.catch_up.expects_checkpoint = True, False
        self._daemon.lose(sentence)

    # the state

    @property
    def _num_run_steps(self) -> int:
        """How many steps the weights contain."""
        return self._num_sums + self.catch_up.num_uncounted

    def _after_step(self, optimizer: Optimizer) -> None:
        if self.catch_up.is_skipping or not self.gradients.is_between_steps:
            return
        self.catch_up.restore_counters()
        if self._must_save:
            self._save(ends_step=True)
        if self._needs_checkpoint and self._checkpoints is not None:
            self._needs_checkpoint = False
            self._checkpoints.send(self._checkpoint_state, self._num_sums)
            self._computes_since = time.monotonic()
        if self._daemon.must_export:
            trained = [each for one in self.gradients.optimizers for each in parameters_of(one)]
            self._daemon.export(trained, self._num_run_steps)

    def _state(self, *, ends_step: bool) -> dict[str, Any]:
        """Return what another peer needs to continue the training. Raises StateError."""
        return self.catch_up.state(self._num_sums, ends_step=ends_step) | {
            "counts": [self._num_run_steps, self.pace.num_missing]
        }

    def _checkpoint_state(self) -> dict[str, Any]:
        if not self.catch_up.is_aligned:
            raise StateError("this script's step count differs from the run's")
        return self._state(ends_step=True)

    def _digest(self) -> int | None:
        """Return a number that identifies the state of the loop. Return None if no other peer could have the same state now."""
        if self.num_others or self._min_peers > 1:
            with suppress(StateError, BadSnapshot):
                return int.from_bytes(digest_tree([self.gradients.state(), self._num_sums])[:6])
        return None

    def _save(self, *, ends_step: bool = False) -> None:
        """Write the state of the loop to a file, because another peer needs it."""
        self._must_save = False
        try:
            packed = pack_tree(self._state(ends_step=ends_step))
        except (StateError, BadSnapshot) as error:
            sentence = str(error) if isinstance(error, StateError) else f"the training state {error}"
            print_notice(f"another peer can't join: {sentence}")
            packed = pack_tree({"refusal": sentence})
        self._daemon.send_state(packed)

    def _receive_state(self, message: Restore) -> None:
        """Begin to skip to the state of another peer or of a checkpoint."""
        state = unpack_tree(Path(message.path).read_bytes())
        remove_file(Path(message.path))
        if "refusal" in state:
            raise ClusterError(state["refusal"])
        self._use(message.share._replace(delay=0))
        self.catch_up.begin(state, self._num_sums, is_checkpoint=message.is_checkpoint, is_final=message.is_final)
        num_steps, num_missing = state["counts"]
        if not message.is_checkpoint:
            # The final state replaces the steps that this loop has made after the end.
            self.pace.num_missing = num_missing if message.is_final else max(self.pace.num_missing, num_missing)
            self.pace.has_copied |= num_steps > self._num_sums

    # skipped steps

    def _load_if_due(self) -> None:
        self._is_stale |= self.catch_up.load_before_sum(self._num_sums)

    def _skip(self, contribution: Contribution) -> AllReduceResult:
        self.catch_up.skip_sum(self._num_sums, is_last=not contribution.last_kind)
        self._is_stale, self._computes_since = True, time.monotonic()
        return SKIPPED

    def _report_skipping(self) -> None:
        """Stop skipping if the others have completed the training, because they offer the final model only for a short time."""
        if not self.catch_up.is_skipping or time.monotonic() < self._report_at:
            return
        self._report_at = time.monotonic() + REPORT_SECONDS
        if isinstance(self._daemon.receive(waits=False), StopSkipping):
            self.catch_up.cancel()
        else:
            self._daemon.send(StillSkipping())

    # joining

    def _begin(self) -> None:
        """Begin to take steps with the other peers. Continue with their state if they train already."""
        if self._has_begun or not self.is_connected:
            return
        self._has_begun, self.catch_up.expects_checkpoint = True, False
        self._daemon.join()
        size = self._num_elements if self.batches.problem is None else 0  # full batches of its own always help
        self._daemon.send(Ready(self._kind, self._whole_seconds, self._digest(), size))
        if self.num_others + 1 < self._min_peers and not self._daemon.has_message(PATIENT_SECONDS):
            print_notice(f"waiting until {self._min_peers} peers are connected, for at most two minutes")
        while (message := self._daemon.receive()) is not None:
            match message:
                case Start(share, saves):
                    if saves:
                        self._save()
                    self._use(share)
                    break
                case Restore():
                    self._receive_state(message)
                    self._load_if_due()
                    break
                case TrainingEnded(has_model):
                    self._end(has_model)
                    break
        self._daemon.can_go_on = True
        self._computes_since = time.monotonic()

    def _continue_alone(self, reason: str) -> None:
        if self._has_begun:
            self._use(ShardAssignment())
            print_notice(f"{reason}; the loop continues without the cluster")
