"""The collective operations of the default engine, as the script's process uses them.

Every forward pass and optimizer step has a position, which is equal on all peers (positions.py). The leader stores the outcome at each
position in a replicated log, from which a lagging peer can read it.

- `lookup` reads an entry of the log.
- `gather` all-gathers the outputs of a sharded forward pass.
- `all_reduce` all-reduces a vector.
- `open_stream` starts an all-reduce before the vector is complete, to overlap it with the backward pass.

If the cluster can't deliver a result, the peer computes it locally. Log entries carry a fingerprint of the weights, inputs and optimizer
options, with which `accepts` detects that this peer no longer matches the others (mismatch.py).
"""

import math
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from multiprocessing.connection import Connection
from typing import Final, Literal

import torch
from torch import Tensor

from grapevine.channel.events import ClusterLeft, WeightsLost, emit
from grapevine.scripts.forward.hooks.all_reduce_request import RATIO_SEPARATOR, AllReduceRequest, StreamedAllReduce
from grapevine.scripts.forward.hooks.drift import DriftDetector
from grapevine.scripts.forward.hooks.labels import LabelChecksum
from grapevine.scripts.forward.hooks.link import REPORT_SECONDS, DaemonLink
from grapevine.scripts.forward.hooks.mismatch import MismatchPolicy, verify_checkpoint
from grapevine.scripts.forward.hooks.positions import OUTPUTS_INDEX, PositionCounter
from grapevine.scripts.forward.hooks.profile.budget import TimeBudget
from grapevine.scripts.forward.hooks.profile.profiler import Profiler
from grapevine.scripts.forward.hooks.tensors.digests import number_of
from grapevine.scripts.forward.protocol.encoding import Message, encode
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.local_messages import Role, ScriptRequest
from grapevine.scripts.forward.protocol.messages import (
    SMALL_BYTES,
    START,
    BroadcastWeights,
    ComputeShards,
    FingerprintReport,
    GroupOffer,
    GroupPlan,
    LogEntry,
    Notice,
    Position,
    Replicate,
    ShardReport,
    ShardSizes,
    SharedValue,
    join,
)
from grapevine.scripts.runtime import local_time
from grapevine.scripts.runtime.engine_connection import PeerNotNeeded
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice
from grapevine.training.torch_internals import backward_pass_id

#: A peer that runs out of memory in a forward pass waits this long for another peer's outputs.
OUT_OF_MEMORY_WAIT_SECONDS: Final = 30.0
#: The interval at which the fingerprints of replicated forward passes are compared between peers.
COMPARISON_SECONDS: Final = 1.0


class _InsideBlock:
    """The context manager of `Communicator.inside`."""

    def __init__(self, communicator: Communicator, timed: AbstractContextManager[None]) -> None:
        self._communicator = communicator
        self._timed = timed

    def __enter__(self) -> None:
        self._timed.__enter__()
        self._communicator.depth += 1

    def __exit__(self, *_: object) -> None:
        self._communicator.depth -= 1
        self._timed.__exit__(None, None, None)


class Communicator:
    """Runs collective operations through the daemon, and tracks the script's position in the replicated log.

    Args:
        connection: The connection to the daemon.
        slot: The number of this peer, like a rank in DDP.
        adopts: Whether this peer takes the other peers' weights if its initial weights differ.

    Attributes:
        positions: Numbers the events (forward passes and optimizer steps) and all-reduces.
        is_up_to_date: Whether the weights are correct for this position. False during a fast-forward.
        settings: The optimizer options, such as the learning rate, for fingerprints.
        status: The template for the next request. Other classes set some of its fields.
        on_reply: Called after each reply of the daemon.
        on_lost: Called when the connection to the daemon is lost. It raises ClusterError if the script must stop.
        on_fast_forward: Called when a fast-forward starts.
        before_event: Callbacks that run before each event that is not nested in a forward pass.
        has_zeros: Whether the current fast-forward has given the script zeros in place of real values.
        ratio: The compression ratio, or 0 without `--compress`.
        failure: An error that is raised at every later event, so that it ends the script even if the script catches it.
    """

    def __init__(self, connection: Connection, slot: int, *, adopts: bool = False) -> None:
        self.slot = slot
        self.link = DaemonLink(connection, self._on_daemon_lost)
        self.profiler = Profiler(slot)
        self.drift = DriftDetector()
        self.positions = PositionCounter()
        self.labels = LabelChecksum()
        self.is_up_to_date = True
        self.settings: tuple[float, ...] = ()
        self.status = ScriptRequest(())
        self.on_reply: Callable[[], object] = lambda: None
        self.on_lost: Callable[[], object] = lambda: None
        self.on_fast_forward: Callable[[], object] = lambda: None
        self.before_event: list[Callable[[], object]] = []
        self.has_zeros = False
        self.ratio = 0.0
        self.failure: ClusterError | None = None
        self.thread = threading.get_ident()
        self.depth = 0  # the number of open `inside` blocks
        self._mismatches = MismatchPolicy(slot, self.drift, adopts=adopts)
        self._fingerprint_sent_at = -math.inf
        self.last_exchange_at = local_time.monotonic()  # when the last exchange ended

    @property
    def budget(self) -> TimeBudget:
        return self.profiler.timer.budget

    @property
    def position(self) -> Position:
        """The position of the last event."""
        return self.positions.current

    def next_position(self, *, is_training: bool = False) -> Position:
        """Advance to the next forward pass or optimizer step, and return its position."""
        if not self.positions.is_nested:
            for flush in self.before_event:
                flush()
            if is_training:
                self.labels.commit()
        if self.failure is not None:
            raise self.failure
        return self.positions.advance(is_training=is_training)

    def is_in_script_code(self) -> bool:
        """Return whether the script's own code is running: in the training thread, outside Grapevine and outside a backward pass."""
        return not self.depth and threading.get_ident() == self.thread and backward_pass_id() < 0

    def inside(self, account: str = "sharing") -> AbstractContextManager[None]:
        """Mark a `with` block as Grapevine's own code, in which the torch hooks are inactive. Its time is charged to `account`."""
        return _InsideBlock(self, self.profiler.breakdown.on(account))

    # requests

    def ask(
        self,
        until: Literal["", "entry", "step", "end"],
        position: Position,
        *messages: Message,
        saved: str = "",
        signature_id: int | None = None,
    ) -> list[Message]:
        """Send a request to the daemon, and return the answers to its messages.

        Args:
            until: What the reply waits for: nothing (""), the log entry at `position` if any peer has it ("entry"), a later optimizer
                step of another peer ("step"), or that no peer needs this script any more ("end").
            position: The script's position.
            messages: Protocol messages to send with the request.
            saved: The path of a saved state that one of the messages offers.
            signature_id: The call signature at `position`, if the script is about to compute that forward pass.

        Raises:
            ClusterError: If this peer can't continue with correct weights.
            PeerNotNeeded: If this peer is no longer needed.
        """
        self.link.send(self._request(position)._replace(until=until, saved=saved, signature_id=signature_id), *messages)
        return self._answers()

    def agree(self, question: str, *, proposal: bool) -> bool:
        """Agree on a yes-or-no decision at the current position. The first peer's proposal wins, so this waits only for the leader."""
        key = number_of(question, self.positions.last_in_scope)
        with self.inside():
            return any(self.propose(key, bytes([proposal]))) if self.link.is_open else proposal

    def propose(self, key: int, value: bytes, *, has_position: bool = True) -> bytes:
        """Return the first value that any peer proposed for this key. Pass `has_position=False` before the script is being logged."""
        # The reported position must not move back behind that of an all-reduce.
        position = max(self.position, self.link.position) if has_position else ()
        answers = self.ask("", position, SharedValue(key, False, value))
        return next((each.data for each in answers if isinstance(each, SharedValue)), value)

    def _request(self, position: Position) -> ScriptRequest:
        """Return a request for this position, with new measurements if they are due."""
        costs, totals = self.profiler.report()
        request = self.status._replace(position=position, is_up_to_date=self.is_up_to_date)
        return (
            request if costs is None else request._replace(costs=costs, step=self.profiler.step_cost(), totals=totals)
        )

    def _answers(self) -> list[Message]:
        """Wait for the daemon's reply, act on its instructions, and return its answers."""
        answers = self.link.answers()
        if not self.link.has_update:
            return answers
        view = self.link.view
        if view.was_idle:
            self.profiler.breakdown.divert("waiting", math.inf)
        if view.stop == "needless":
            raise PeerNotNeeded(0)
        if view.stop == "forgotten":
            self.leave("joined too late: the log of the other peers no longer contains the steps that it must replay")
        if self.drift.source is None and any(isinstance(each, BroadcastWeights) for each in answers):
            self.drift.source = self.slot
        self.profiler.handle_reply(view)
        self.on_reply()
        return answers

    def _send(self, shards: ShardReport) -> None:
        """Send a report to the daemon, with this peer's status if that is due."""
        link = self.link
        shards = shards._replace(busy=max(local_time.monotonic() - self.last_exchange_at, 0.0))
        if self.is_up_to_date and link.has_lease and not link.is_renewal_due(self.profiler.reported_at):
            link.send_in_lease(shards)
        else:
            link.send(self._request(shards.position), shards)

    def _await_exchange(self, what: Literal["results", "gradients"]) -> list[Message]:
        """Wait for the answers to this peer's contribution, and split the wait into straggler time and communication time.

        All peers left the previous exchange together. The straggler time is therefore the longest compute time since then, minus this
        peer's. That needs no synchronized clocks.
        """
        breakdown = self.profiler.breakdown
        busy = max(local_time.monotonic() - self.last_exchange_at, 0.0)
        with breakdown.on(f"link {what}"):
            answers = self._answers()
            longest = self.link.view.busy
            is_late = longest is None or any(isinstance(each, ComputeShards | Replicate) for each in answers)
            breakdown.divert("waiting", math.inf if is_late else (longest or 0.0) - busy)
        self.last_exchange_at = local_time.monotonic()
        return answers

    def lookup(
        self, position: Position, *, will_exchange: bool = False, signature_id: int | None = None
    ) -> LogEntry | None:
        """Return the log entry at this position or the first one nested in it, or None if there is none so far.

        Args:
            position: The position to look up.
            will_exchange: Whether an exchange follows, which makes a separate status report to the daemon less urgent.
            signature_id: The call signature at `position`, if the script is about to compute that forward pass.

        Raises:
            ClusterError: If this peer is fast-forwarding, and no remaining peer has the entry.
        """
        link = self.link
        is_report_due = link.is_due(will_exchange=will_exchange and self.is_up_to_date)
        is_behind = not self.is_up_to_date or link.view.head >= position
        if link.is_open and (is_report_due or (not self._has_received(position) and is_behind)):
            with self.inside():
                self.ask("entry", position, signature_id=signature_id)
                while link.view.state and not self._has_received(position):
                    self.ask("entry", position)
            if not self.is_up_to_date and not self._has_received(position):
                raise WeightsLost().as_error(ClusterError, ExitCode.LOST)
        return link.entry(position)

    def lookup_reads(self) -> LogEntry | None:
        """Return the log entry with the tensor reads since the last event. The all-reduce entries before it remain available."""
        position = self.positions.reads
        number = OUTPUTS_INDEX + self.positions.num_all_reduces
        if self.is_up_to_date and not self._has_received(position):
            # This peer loaded the final state of a peer that may have left.
            with self.inside():
                self.ask("entry", position)
        while not (self.is_up_to_date or self._has_received(position)) and self.link.is_open:
            number = max((*position[:2], number), self.link.view.frontier)[2] + 1
            self.lookup((*position[:2], number))
        return self.link.entry(position)

    def wait_for(self, position: Position) -> LogEntry | None:
        """Wait for another peer to compute a forward pass for which this peer lacks memory. Return its entry, or None if none does."""
        deadline = local_time.monotonic() + OUT_OF_MEMORY_WAIT_SECONDS
        self.status = self.status._replace(lacks_memory=True)
        try:
            while not self._has_received(position) and self.link.view.can_compute and local_time.monotonic() < deadline:
                with self.profiler.breakdown.on("waiting"):
                    time.sleep(REPORT_SECONDS)
                self.ask("entry", position)
        finally:
            self.status = self.status._replace(lacks_memory=False)
        entry = self.link.entry(position)
        return entry if entry is not None and entry.position == position else None

    def _has_received(self, position: Position) -> bool:
        """Return whether this peer has received the entry at this position, or knows that there is none."""
        return position <= self.link.view.frontier or self.link.entry(position) is not None

    def is_open(self, position: Position) -> bool:
        """Return whether the entry at this position is still undecided, and this peer can contribute to it."""
        return self.link.is_open and self.is_up_to_date and not self._has_received(position)

    def record(self, entry: LogEntry, data: Callable[[], bytes] | None = None) -> None:
        """Queue a locally computed entry for the log. Its fingerprint is periodically sent to all peers for comparison.

        `data` replaces the entry's data. It is called only when the entry is sent, because it may wait for the device.
        """
        if self.is_up_to_date and self.link.is_open:
            gap = self.profiler.gap()
            self.link.outbox.append(lambda: encode(entry._replace(gap=gap, data=data() if data else entry.data)))
            is_comparison_due = local_time.monotonic() > self._fingerprint_sent_at + COMPARISON_SECONDS
            if entry.fingerprint and not self.drift.has_replicated_call and is_comparison_due:
                self._fingerprint_sent_at = local_time.monotonic()
                self.link.outbox.append(encode(FingerprintReport(entry.position, entry.fingerprint)))

    def begin(self, fingerprint: Fingerprint, name: str) -> None:
        """Wait for the other peers before the first training forward pass, and compare fingerprints with them."""
        entry = self.lookup(START)
        if self.is_open(START):
            self.ask("", START, ShardReport(START, name, fingerprint))
            self.last_exchange_at = local_time.monotonic()
            entry = self.link.entry(START)
        if entry is not None and entry.position == START:
            if self.link.view.can_resume:
                verify_checkpoint(entry, fingerprint, name)
                self.start_fast_forward()
                self.ask("", START)
            else:
                self.accepts(entry, name, lambda: fingerprint, is_training=True)

    def gather(
        self,
        shards: ShardReport,
        compute: Callable[[int, ShardSizes], tuple[bytes, bool]],
        fingerprint: Callable[[], Fingerprint],
    ) -> LogEntry | Replicate | None:
        """Compute this peer's shard of a forward pass, and all-gather the outputs.

        Args:
            shards: Describes the forward pass and its shard sizes.
            compute: Returns the serialized outputs of the given peer's shard, and whether they are free of NaN.
            fingerprint: Returns the fingerprint for the report. It is called after `compute`, which has waited for the device.

        Returns:
            The log entry with all outputs, `Replicate` if the peers must replicate the pass, or None if the cluster delivered nothing.
        """

        def contribute(own: ShardReport) -> ShardReport:
            results = [compute(shard, own.shard_sizes) for shard in own.shards]
            return own._replace(
                fingerprint=fingerprint(),
                data=join(data for data, _ in results),
                is_finite=all(is_finite for _, is_finite in results),
            )

        return self._exchange(shards, contribute, "results")

    def veto(self, position: Position, signature_id: int, obstacle: str) -> LogEntry | Replicate | None:
        """Ask all peers to replicate a forward pass that the plan would shard. Return its entry if they already sharded it.

        A non-empty `obstacle` is the reason to stop sharding the call signature `signature_id` altogether.
        """
        return self._exchange(
            ShardReport(position, "", Fingerprint(), signature_id, obstacle=obstacle), lambda own: own, "results"
        )

    def all_reduce(self, reduction: AllReduceRequest) -> Tensor | None:
        """All-reduce a vector. If the cluster does not deliver the result, compute the contributions of all peers locally.

        Returns:
            The sum, which is valid until the next all-reduce. None if it is unavailable during a fast-forward.
        """
        return self.all_reduce_at(self.positions.next_all_reduce(), reduction)

    def try_all_reduce(self, reduction: AllReduceRequest) -> tuple[Tensor | None, bool]:
        """All-reduce a vector without the local fallback.

        Returns:
            The sum, or None if the cluster did not deliver it, and whether the sum includes this peer's latest contribution.
        """
        position = self.positions.next_all_reduce()
        vector = self.all_reduce_at(position, reduction, computes=False)
        entry = self.link.entry(position)
        return vector, entry is not None and self.slot in entry.sources.values()

    def all_reduce_at(self, position: Position, reduction: AllReduceRequest, *, computes: bool = True) -> Tensor | None:
        """All-reduce a vector at an explicit position, and return the sum or None. `computes` enables the local fallback.

        A small vector is sent inside the messages. A large one is passed to the daemon in shared memory.
        """
        is_small = 4 * reduction.size <= SMALL_BYTES
        entry = self.lookup(position, will_exchange=True)
        vector = None if is_small else self._shared_vector(reduction)
        if vector is None:
            vector = torch.empty(reduction.size, dtype=reduction.dtype, device="cpu")
            if not is_small:
                entry = None

        def contribute(own: ShardReport) -> ShardReport:
            if not own.shards:
                return own
            reduction.fill(own.shards, vector)
            filled.update(own.shards)
            check = float(vector.sum())
            is_finite = math.isfinite(check) if reduction.are_gradients else not math.isnan(check)
            return own._replace(is_finite=is_finite, data=vector.numpy().tobytes() if is_small else b"")

        has_vector = False
        filled = set[int]()
        if self.is_open(position) or (entry is not None and self.is_up_to_date and not is_small):
            shards = (
                reduction.shards(position) if entry is None else reduction.shards(position)._replace(shard_sizes={})
            )
            answer = self._exchange(shards, contribute, "gradients" if reduction.are_gradients else "results")
            entry = answer if isinstance(answer, LogEntry) else None
            has_vector = self.link.view.has_vector
        if entry is not None and self._accepts_all_reduce(entry, reduction, has_sum=has_vector or bool(entry.data)):
            if has_vector:
                return vector
            if len(entry.data) == 4 * reduction.size:
                return torch.frombuffer(bytearray(entry.data), dtype=torch.float32)
        if not (self.is_up_to_date and computes):
            return None
        self.profiler.add_recomputed({owner: rows for owner, rows in reduction.rows.items() if owner not in filled})
        reduction.fill(tuple(reduction.rows), vector)
        return vector

    def open_stream(
        self,
        reduction: AllReduceRequest,
        group_size: int,
        *,
        takes_part: bool = True,
        offer: GroupOffer | None = None,
        on_group: Callable[[GroupPlan], object] = lambda _: None,
        is_on_device: bool = False,
    ) -> StreamedAllReduce | None:
        """Announce an all-reduce before its vector is complete. Return None if the peers must fall back to `all_reduce`.

        Args:
            reduction: Describes the vector.
            group_size: The number of peers on this host that the script can reach with torch.distributed.
            takes_part: False to decline the streamed all-reduce.
            offer: This peer's offer to join a process group across hosts.
            on_group: Called with the leader's answer to the offer, if there is one.
            is_on_device: Whether the fingerprint waits for a device. The caller then sends the announcement with `announce`.
        """
        position = self.positions.next_all_reduce()
        entry = self.lookup(position, will_exchange=True)
        is_decided = entry is not None and entry.name == reduction.name and self.is_up_to_date
        if not (is_decided or self.is_open(position)):
            return None
        vector = self._shared_vector(reduction)
        if vector is None:
            return None
        own = (self.slot,) if self.slot in reduction.rows and takes_part and not is_decided else ()
        is_due = True
        roles: list[Role | None] = []

        def announce() -> None:
            nonlocal is_due
            if is_due:
                report = reduction.shards(position)
                self._send(report._replace(shards=own, is_streamed=True, group_size=group_size, offer=offer))
                is_due = False

        def role() -> Role | None:
            if not roles:
                announce()
                self._await_exchange("gradients")
                roles.append(read_role())
            return roles[0]

        def read_role() -> Role | None:
            self.profiler.gap()
            view = self.link.view
            entry = self.link.entry(position)
            if view.group is not None:
                on_group(view.group)
            has_sum = view.role or (
                entry is not None and self._accepts_all_reduce(entry, reduction, has_sum=view.has_vector)
            )
            return view.role if has_sum else None

        if not is_on_device:
            announce()
        return StreamedAllReduce(vector, role, announce)

    def _shared_vector(self, reduction: AllReduceRequest) -> Tensor | None:
        """Return a buffer that is shared with the daemon, or None. This peer leaves the cluster if the allocation fails."""
        try:
            return self.link.vector(reduction.size, reduction.dtype) if self.link.is_open else None
        except OSError as error:
            self.leave(f"can't share memory with its daemon: {error.strerror}")
            return None

    def _accepts_all_reduce(self, entry: LogEntry, reduction: AllReduceRequest, *, has_sum: bool) -> bool:
        """Return whether this peer can use a logged all-reduce. If the gradients are gone and the others are far ahead, fast-forward."""
        if entry.name != reduction.name:
            own, other = (name.partition(RATIO_SEPARATOR)[2] for name in (reduction.name, entry.name))
            if own != other and self.is_up_to_date and entry.name.split()[:2] == reduction.name.split()[:2]:
                self.leave(
                    "has a different value of --compress or --compress-ratio; use the same options on all peers",
                    differs=True,
                )
            return False
        if not self.accepts(entry, reduction.name, reduction.fingerprint, is_training=reduction.are_gradients):
            return False
        view = self.link.view
        if not has_sum and reduction.are_gradients and view.can_follow and view.head[:1] > (entry.position[0] + 1,):
            self.start_fast_forward()
        return has_sum

    def _exchange(
        self,
        shards: ShardReport,
        contribute: Callable[[ShardReport], ShardReport],
        waits_for: Literal["results", "gradients"],
    ) -> LogEntry | Replicate | None:
        """Contribute this peer's shard, and any shards that the leader reassigns to it, until the leader decides the outcome."""
        own_shards = (self.slot,) if self.slot in shards.shard_sizes else ()
        request: ComputeShards | None = ComputeShards(shards.position, shards.shard_sizes, own_shards)
        seconds = shards.seconds
        computed = set[int]()
        while request is not None:
            self.profiler.add_recomputed(
                {owner: request.shard_sizes[owner] for owner in set(request.shards) - computed}
            )
            computed.update(request.shards)
            began = local_time.monotonic()
            own = contribute(shards._replace(shard_sizes=request.shard_sizes, shards=request.shards))
            self._send(own._replace(seconds=seconds + local_time.monotonic() - began))
            answers = self._await_exchange(waits_for)
            if not answers:
                break
            replicate = next((each for each in answers if isinstance(each, Replicate)), None)
            if replicate is not None:
                return replicate
            request = next((each for each in answers if isinstance(each, ComputeShards)), None)
            seconds = 0.0
        self.profiler.gap()
        entry = self.link.entry(shards.position)
        return entry if entry is not None and entry.position == shards.position else None

    # mismatches between peers

    def accepts(self, entry: LogEntry, name: str, fingerprint: Callable[[], Fingerprint], *, is_training: bool) -> bool:
        """Return whether this peer can use a log entry for its current operation, and handle a mismatch.

        Args:
            entry: The log entry.
            name: The name that this peer expects the entry to have.
            fingerprint: Returns this peer's fingerprint.
            is_training: Whether the operation belongs to training rather than evaluation.
        """
        if not self.is_up_to_date or entry.fingerprint is None:
            return entry.name == name
        decision = self._mismatches.decide(
            entry,
            name,
            fingerprint(),
            self.status,
            self.position,
            is_training=is_training,
            can_copy=self.link.view.can_copy,
        )
        if decision.action == "leave":
            self.leave(decision.problem, has_own_state=decision.has_own_state, differs=True)
        elif decision.action == "copy":
            if decision.problem:
                self.profiler.set_problem(decision.problem, differs=True)
                self.announce(
                    f"peer {self.slot} {decision.problem}. It is excluded until it has copied the state of another peer"
                )
            self.start_fast_forward()
        return decision.is_usable

    def start_fast_forward(self) -> None:
        """Start a fast-forward, which lasts until a training state is loaded."""
        if self.is_up_to_date:
            self.is_up_to_date = False
            self.profiler.interrupt()
            self.on_fast_forward()

    def leave(self, why: str, *, has_own_state: bool = True, differs: bool = False) -> None:
        """Leave the cluster, and print the reason on all peers. The script continues alone if its state is correct.

        Args:
            why: The reason, worded to follow "peer N".
            has_own_state: Whether this peer's state is still what its script would have computed alone.
            differs: Whether the reason is a mismatch with the other peers.

        Raises:
            ClusterError: If the script can't continue alone with a correct result.
        """
        continues_alone = has_own_state and self.is_up_to_date
        left = ClusterLeft(self.slot, why, continues_alone)
        self.profiler.set_problem(f"{why}. It has left the cluster", differs=differs)
        last = self.status._replace(position=self.position, is_up_to_date=False, totals=self.profiler.report()[1])
        self.link.ask(last, Notice(str(left)))
        self.link.close()
        self.profiler.handle_reply(self.link.view)
        self.on_reply()
        if not continues_alone:
            raise left.as_error(ClusterError, ExitCode.REFUSED)
        emit(left)

    def announce(self, message: str) -> None:
        """Print a message on all peers."""
        self.link.show(message)
        self.link.outbox.append(encode(Notice(message)))

    def _on_daemon_lost(self) -> None:
        """Continue alone after the connection to the daemon is lost. Raises ClusterError during a fast-forward."""
        self.on_lost()
        if not self.is_up_to_date:
            raise WeightsLost().as_error(ClusterError, ExitCode.LOST)
        print_notice("the connection to the Grapevine daemon was lost; the script continues without the cluster")
