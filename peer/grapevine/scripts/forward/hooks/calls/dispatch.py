"""Decides how each forward pass or `Trainer` step runs: sharded across peers, replicated on every peer, or read from the log.

The replicated log holds the outputs of earlier passes, so a peer that is behind can catch up without computing them (a fast-forward).
"""

import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.calls.logged import log
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.positions import OUTPUTS_INDEX
from grapevine.scripts.forward.hooks.profile.advice import replicated_account
from grapevine.scripts.forward.hooks.profile.sharding_spec import NotShardable
from grapevine.scripts.forward.hooks.profile.signatures import CallSignature
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.messages import LogEntry, Position, Replicate, ShardReport, ShardSizes, join
from grapevine.scripts.forward.protocol.planning import shard_sizes_for
from grapevine.scripts.runtime import local_time
from grapevine.scripts.runtime.devices.timing import Stopwatch
from grapevine.system.own_process import print_notice

#: `ShardableCall.take` returns this if a log entry is unusable.
MISSING: Final = object()
#: A replicated forward pass is logged with its fingerprint if it is among the first FINGERPRINT_FIRST, once every FINGERPRINT_EVERY
#: passes, and if it takes longer than FINGERPRINT_SECONDS. A peer can start to fast-forward only at such a pass.
FINGERPRINT_FIRST: Final = 4
FINGERPRINT_EVERY: Final = 16
FINGERPRINT_SECONDS: Final = 0.02
#: The suffix of a log entry's name if the forward pass bypassed the engine (profile/bypass.py).
BYPASSED: Final = " bypassed"
NO_MEMORY: Final = (
    "warning: the device ran out of memory for {} samples of {}; this peer's shards have at most {} samples from now on"
)


class ShardableCall(ABC):
    """A forward pass or a `Trainer` step that the engine may shard.

    Attributes:
        communicator: The interface to the other peers.
        signature: The call signature, which holds the outcome of the shardability check and the timings.
        name: Identifies the signature and the input shapes in the log.
        rows: The number of samples or micro-batches that can be distributed.
        work: The number of input elements, as a measure of cost.
        is_training: Whether it records an autograd graph.
        position: Its position in the log.
        num_computing: The number of samples that this peer last started to compute, for handling out-of-memory errors.
        unhooked: A context in which calls of submodules skip the engine's hook.
    """

    unhooked: AbstractContextManager[None] = nullcontext()

    def __init__(
        self,
        communicator: Communicator,
        signature: CallSignature,
        name: str,
        rows: int,
        work: int,
        *,
        is_training: bool,
    ) -> None:
        self.communicator = communicator
        self.signature = signature
        self.name = name
        self.rows = rows
        self.work = work
        self.is_training = is_training
        self.position: Position = ()
        self.num_computing = 0
        self._fingerprint: Callable[[], Fingerprint] | None = None

    @property
    def num_samples(self) -> int:
        """The batch size, even if the forward pass can't be sharded."""
        return self.rows

    def start_fingerprint(self) -> Callable[[], Fingerprint]:
        """Read the weights and inputs for `fingerprint` now, without waiting for the device."""
        self._fingerprint = self._fingerprint or self._start_fingerprint()
        return self._fingerprint

    @property
    def fingerprint(self) -> Fingerprint:
        """The fingerprint of the weights, inputs, labels and optimizer settings, which peers compare to detect divergence."""
        labels = self.communicator.labels.trained
        return self.communicator.drift.widen(self.start_fingerprint()())._replace(labels=labels)

    @abstractmethod
    def _start_fingerprint(self) -> Callable[[], Fingerprint]: ...

    def ran_unchanged(self, entry: LogEntry) -> bool:
        """Return whether the log shows that this pass ran as one with side effects. This peer must then draw the same random numbers."""
        return False

    def stopwatch(self) -> Stopwatch:
        """Start to time the device that runs this pass."""
        return Stopwatch(torch.device("cpu"))

    def wait_for_device(self) -> None:  # noqa: B027
        """Synchronize the device, so that timings include its queued kernels."""

    @property
    @abstractmethod
    def is_pure(self) -> bool:
        """Whether the forward pass has no side effects, so that a peer may skip it."""

    @property
    @abstractmethod
    def can_shard_submodules(self) -> bool:
        """Whether the forward passes of its submodules may be sharded instead."""

    @abstractmethod
    def prepare(self) -> bool:
        """Prepare to compute shards, and return whether this particular batch can be sharded."""

    @abstractmethod
    def shard(self, rows: range) -> tuple[bytes, bool]:
        """Compute the shard with this sample range.

        Returns:
            The serialized outputs, and whether they are free of NaN.

        Raises:
            NotShardable: If the shard shows that the forward pass is not shardable after all.
        """

    @abstractmethod
    def take(self, entry: LogEntry) -> Any:
        """Build the result from a log entry. Return `MISSING` if the entry is unusable."""

    @abstractmethod
    def run_replicated(self) -> tuple[Any, bytes]:
        """Compute the full batch of a pass without side effects. Return the result, and its serialized form for the log."""

    @abstractmethod
    def run_unchanged(self) -> Any:
        """Run the forward pass as the script would without Grapevine."""


def rows_of(shard_sizes: ShardSizes) -> dict[int, range]:
    """Convert shard sizes to consecutive sample ranges."""
    found = {}
    start = 0
    for shard, count in shard_sizes.items():
        found[shard] = range(start, start + count)
        start += count
    return found


def run_forward(call: ShardableCall, position: Position) -> Any:
    """Run a forward pass and return its result. If the device runs out of memory, use another peer's outputs and request smaller shards."""
    communicator = call.communicator
    call.position = position
    call.signature.add_call(call.rows, call.work, communicator.profiler.steps, is_training=call.is_training)
    try:
        with communicator.profiler.calling(call.signature, call.work):
            return _dispatch(call, position)
    except torch.OutOfMemoryError as error:
        if not (call.is_pure and call.num_computing and communicator.is_up_to_date and communicator.link.view.can_copy):
            raise
        traceback.clear_frames(error.__traceback__)  # they hold the activations
        with communicator.inside():
            if (entry := communicator.wait_for(position)) is None:
                raise
            costs = call.signature.costs
            half = max(call.num_computing // 2, 1)
            if not 0 < costs.max_rows <= half:
                costs.max_rows = half
                communicator.profiler.report_at_once()
                print_notice(NO_MEMORY.format(call.num_computing, call.signature.label, half))
            if not entry.shard_sizes:
                communicator.start_fast_forward()
            if (result := _result_from_entry(call, entry)) is MISSING:
                raise
            return result


def _dispatch(call: ShardableCall, position: Position) -> Any:
    """Shard a forward pass or read it from the log if possible. Otherwise replicate it, time it and log its outputs."""
    communicator = call.communicator
    signature = call.signature
    breakdown = communicator.profiler.breakdown
    bypasses = communicator.profiler.bypass.is_active and communicator.is_up_to_date
    reports_rarely = bypasses or signature.number in communicator.link.view.plan.throughputs
    entry = communicator.lookup(position, will_exchange=reports_rarely, signature_id=signature.number)
    is_bypassed = bypasses if entry is None else entry.name == call.name + BYPASSED
    if is_bypassed:
        return _bypass(call, position)
    team = communicator.link.view.plan.throughputs.get(signature.number)
    if team and communicator.is_up_to_date:
        call.start_fingerprint()
    if entry is not None or team:
        with communicator.inside():
            if team and communicator.is_open(position):
                entry = _shard_or_veto(call, team)
            if entry is not None and entry.position == position:
                result = _result_from_entry(call, entry)
                if result is not MISSING:
                    return result
    signature.costs.call_timer.add("whole", call.work)
    if call.is_training:
        communicator.profiler.replicated_forward_seconds.setdefault(signature, 0.0)
    account = replicated_account(signature)
    has_inner_entry = entry is not None and entry.position != position  # the log has entries for its submodules
    has_own_entry = entry is not None and not has_inner_entry
    may_shard_submodules = call.can_shard_submodules and not (call.is_pure and has_own_entry)
    ran_unchanged = entry is not None and call.ran_unchanged(entry)
    if may_shard_submodules or (has_inner_entry and (ran_unchanged or not communicator.is_up_to_date)):
        with communicator.positions.scope(position), breakdown.on(account):
            result = call.run_unchanged()
        return _log(call, (*position, OUTPUTS_INDEX), result)
    with breakdown.on(breakdown.phase):
        call.wait_for_device()
    began = local_time.monotonic()
    call.num_computing = call.rows
    with communicator.inside(account), call.unhooked:
        result, data = call.run_replicated() if call.is_pure and not ran_unchanged else (call.run_unchanged(), None)
        call.wait_for_device()
    seconds = local_time.monotonic() - began
    signature.replicated_seconds += seconds
    if call.is_training:
        communicator.profiler.replicated_forward_seconds[signature] += seconds
    communicator.profiler.add_rows(call.num_samples, call.num_samples, is_training=call.is_training)
    if data is None:
        communicator.drift.record_replicated_call()
        return _log(call, position, result)
    was_measured = signature.costs.replicated_rate
    signature.costs.add_replicated(call.work, seconds)
    needs_fingerprint = (
        position[0] <= FINGERPRINT_FIRST or not position[0] % FINGERPRINT_EVERY or seconds > FINGERPRINT_SECONDS
    )
    fingerprint = call.fingerprint if needs_fingerprint and call.is_training and communicator.is_up_to_date else None
    communicator.record(LogEntry(position, call.name, fingerprint, seconds=seconds, data=join([data])))
    communicator.drift.record_replicated_call()
    # Report the first measurement immediately, so that the plan arrives before the next forward pass.
    if signature.costs.replicated_rate and not was_measured and communicator.is_up_to_date:
        communicator.profiler.report_at_once()
        with communicator.inside():
            communicator.ask("", (*position, 0))
    return result


def _bypass(call: ShardableCall, position: Position) -> Any:
    """Run a forward pass as without Grapevine. A peer that follows the log must do the same, to draw the same random numbers."""
    communicator = call.communicator
    if call.is_training:
        communicator.profiler.replicated_forward_seconds.setdefault(call.signature, 0.0)
    with communicator.inside(replicated_account(call.signature)), call.unhooked:
        result = call.run_unchanged()
    communicator.profiler.add_rows(call.num_samples, call.num_samples, is_training=call.is_training)
    communicator.drift.record_replicated_call()
    return log(communicator, position, call.name + BYPASSED, result, is_training=call.is_training)


def _shard_or_veto(call: ShardableCall, team: dict[int, float]) -> LogEntry | None:
    """Shard a forward pass as the leader planned, and return its log entry if there is one.

    A peer that can't shard it sends a veto. Then all peers replicate it, and adopt that peer's reason.
    """
    communicator = call.communicator
    signature = call.signature
    answer = _run_sharded(call, team)
    if answer is None and communicator.is_open(call.position):
        answer = communicator.veto(
            call.position, signature.number, signature.sharding_spec.obstacle if signature.sharding_spec else ""
        )
    if not isinstance(answer, Replicate):
        return answer
    if answer.obstacle and signature.sharding_spec is not None and not signature.sharding_spec.obstacle:
        signature.refuse(answer.obstacle)
    return communicator.lookup(call.position)  # a peer that is ahead can have an entry from a previous leader


def _run_sharded(call: ShardableCall, team: dict[int, float]) -> LogEntry | Replicate | None:
    """Compute this peer's shard and all-gather the outputs.

    Args:
        call: The forward pass.
        team: Each peer's share of the batch.

    Returns:
        The log entry with all outputs, the leader's decision to replicate, or None if this peer can't shard the pass.
    """
    communicator = call.communicator
    signature = call.signature
    if (
        signature.sharding_spec is None
        or signature.sharding_spec.obstacle
        or signature.must_replicate
        or not call.is_pure
    ):
        return None
    shard_sizes = shard_sizes_for(team, call.rows, communicator.profiler.min_rows(signature))
    if len(shard_sizes) < 2 or not call.prepare():
        return None
    done: dict[range, tuple[bytes, bool]] = {}

    def compute(shard: int, shard_sizes: ShardSizes) -> tuple[bytes, bool]:
        if (rows := rows_of(shard_sizes)[shard]) not in done:
            call.num_computing = len(rows)
            breakdown = communicator.profiler.breakdown
            with breakdown.on("shards again" if done else "shards"), call.unhooked:
                stopwatch = call.stopwatch()
                done[rows] = call.shard(rows)
                stopwatch.stop()
                seconds = stopwatch.seconds()
                breakdown.divert(breakdown.phase, stopwatch.delay())  # the script's earlier kernels
            fraction = len(rows) / call.rows
            if len(done) == 1:
                signature.costs.add_shard(call.work * fraction, seconds)
                communicator.profiler.add_shard(signature, fraction, seconds)
            communicator.profiler.add_rows(len(rows), 0, is_training=call.is_training)
        return done[rows]

    try:
        return communicator.gather(
            ShardReport(call.position, call.name, Fingerprint(), signature.number, shard_sizes),
            compute,
            lambda: call.fingerprint,
        )
    except NotShardable as error:
        signature.refuse(error.args[0])
        return None


def _result_from_entry(call: ShardableCall, entry: LogEntry) -> Any:
    """Return the result from a log entry and update the statistics. Return `MISSING` if this peer must compute the pass itself."""
    communicator = call.communicator
    costs = call.signature.costs
    may_skip = communicator.link.view.may_skip and entry.fingerprint is not None
    if not call.is_pure or (communicator.is_up_to_date and not entry.shard_sizes and not may_skip):
        return MISSING
    if not communicator.accepts(entry, call.name, lambda: call.fingerprint, is_training=call.is_training):
        return MISSING
    if not entry.shard_sizes:
        communicator.start_fast_forward()
    elif sum(entry.shard_sizes.values()) != call.rows:
        return MISSING
    result = call.take(entry)
    if result is not MISSING:
        communicator.profiler.add_rows(0, call.rows, is_training=call.is_training)
        has_own_shard = communicator.slot in entry.sources.values()
        if has_own_shard and communicator.is_up_to_date:
            costs.call_timer.add("shared", call.work)
        else:
            costs.call_timer.add("logged" if entry.shard_sizes else "skipped", call.work)
        if not has_own_shard:
            communicator.profiler.add_remote_pass(call.signature, call.work)
        if entry.shard_sizes and communicator.is_up_to_date:
            communicator.profiler.add_sharded(call.signature)
            costs.result_bytes = len(entry.data) + (costs.result_bytes if costs.num_sharded else 0.0)
            costs.num_sharded += 1
            costs.num_exchanges += 1
    return result


def _log(call: ShardableCall, position: Position, result: Any) -> Any:
    """Log the result of a pass that every peer must run. A fast-forwarding peer instead overwrites it with the logged values."""
    return log(call.communicator, position, call.name, result, is_training=call.is_training)


def size_of(tensors: list[Tensor]) -> int:
    return sum(each.numel() for each in tensors)
