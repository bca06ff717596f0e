"""Simulates loader sharding: all peers take the same steps, each on a shard of every batch. They use the protocol of real peers
(shared_batch).

This module only executes the protocol's actions, in virtual time.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import Any, Final, NamedTuple, cast

import torch
from torch import Tensor

from grapevine.allreduce.decision import AllReducePlan, weighted_mean
from grapevine.allreduce.rounding import Int8Codec, num_bytes_of
from grapevine.gossip.algorithms.shared_batch import SharedBatch
from grapevine.gossip.core.effects import Accumulated, AllReduceGradient, BatchGradient, ComputeShard, ExtraSamples
from grapevine.gossip.round_closing.policies import CloseReason
from grapevine.options.config import Config
from grapevine.shared_batch.events import Begin, Copy, Donate, Ended, Load, More, Result, Transfer
from grapevine.shared_batch.leader import SMALL_BYTES
from grapevine.shared_batch.messages import Done, Message, Origin
from grapevine.shared_batch.rules import Rules
from grapevine.shared_batch.steps import Steps
from grapevine.sim.device import Device
from grapevine.sim.driver import Environment, SimPeer

#: The number of recent all-reduce results of large vectors that are kept for late peers.
KEPT_SUMS: Final = 16


class PartDevice(Device):
    """A device that computes shards of batches. A sample takes as long in a shard as in a micro-batch."""

    __slots__ = ("_chunk_samples",)

    def time_of(self, now: float, round: int, num_samples: int, chunk_samples: int) -> float:
        """Return the time at which a shard of this many samples finishes if it starts now."""
        size = num_samples / chunk_samples
        seconds = self._slowness.chunk_seconds(size * self._chunk_seconds, round, self._num_started, size)
        return self._slowness.finish(now, seconds)

    def compute_part(
        self, round: int, effect: ComputeShard, part: slice, params: Tensor, began: float, now: float
    ) -> Accumulated:
        """Compute the gradient at `params` [d] of a shard that started at the time `began` and finishes now."""
        self._num_started += 1
        self.seconds_computing += now - began
        self.accumulator.open(round, params)
        num_samples = part.stop - part.start
        self._gradients.take_part(effect.position + part.start, num_samples)
        self.accumulator.start_chunk(num_samples)
        self.accumulator.finish(self._gradients.next_pass(params))
        return self.accumulator.close(round, str(CloseReason.QUOTA))


class CopiedState(NamedTuple):
    """The training state that one peer copies from another. The fields are those of `grapevine.checkpoints.snapshot.Snapshot`."""

    round: int
    samples_clock: int
    position: int
    model: Tensor
    optimizer: dict[str, Any]
    load_local_state: Callable[[], None]


class PendingAllReduce:
    """A simulated all-reduce of large gradients. It completes when all members have entered it and exchanged their vectors.

    Attributes:
        vectors: The gradients [d] contributed so far, by peer id.
        mean: The result, or None until it is known.
        ends_at: When all members have the result.
    """

    def __init__(self) -> None:
        self.vectors: dict[int, Tensor] = {}
        self.waiting: list[SharedSteps] = []
        self.mean: Tensor | None = None
        self.ends_at = 0.0


class SharedSteps:
    """Drives the loader-sharding protocol for one simulated peer.

    Args:
        all_steps: The `SharedSteps` of all peers, by peer id.
        sums: The all-reduces of large vectors, shared by all peers.
    """

    def __init__(
        self,
        sim_peer: SimPeer,
        environment: Environment,
        all_steps: Sequence[SharedSteps],
        sums: dict[tuple[int, int, int], PendingAllReduce],
        config: Config,
        min_samples: int,
    ) -> None:
        is_common = not sim_peer.algorithm.state.different_data
        rules = Rules(
            stragglers="redo" if is_common else "sites",
            can_rest=is_common,
            has_slow_links=False if sim_peer.algorithm.state.may_quantize else None,
            min_samples=min_samples,
            batch_size=config.step_samples if min_samples > 2 else 0,
            has_equal_shards=config.partition == "own",
        )
        self.steps = Steps(sim_peer.peer, len(environment.peers), rules=rules)
        self._sim_peer = sim_peer
        self._environment = environment
        self._events = environment.event_queue
        self._all = all_steps
        self._sums = sums
        self._chunk_samples = config.chunk_samples
        self._has_begun = False
        self._arrived: dict[
            int, float
        ] = {}  # when the last message to each peer arrives, because they keep their order
        self._tick_at: float | None = None
        self._computed = 0  # samples of the current shard
        self._seconds = 0.0  # how long it took
        self._effect: AllReduceGradient | None = None
        self._closes: deque[AllReducePlan] = deque(maxlen=KEPT_SUMS)  # `Steps` knows which of them have ended
        self._rounded: dict[bool, Int8Codec] = {}  # for the own gradient, and for the mean
        self._donates_to: tuple[int, ...] = ()
        self._copies_from: tuple[int, int | None] | None = None  # the peer, and the step of its state
        self._states: dict[int, tuple[int, CopiedState]] = {}  # received states with their steps, by sender
        self._copied: CopiedState | None = None

    @property
    def _algorithm(self) -> SharedBatch:
        return cast(SharedBatch, self._sim_peer.algorithm)

    # the rounds of the `RoundInterpreter`

    def has_begun(self) -> bool:
        """Return whether the `RoundInterpreter` may begin its rounds. The first call begins to look for the other peers."""
        if self._has_begun:
            return True
        self._has_begun = True
        self.steps.begin(self._events.now, origin=Origin())
        self._handle()
        return False

    def compute(self, effect: ComputeShard) -> None:
        """Compute this peer's shard, and then continue the algorithm."""
        now, sim_peer = self._events.now, self._sim_peer
        part = self.steps.part(effect.num_samples)
        self._computed, self._seconds = part.stop - part.start, 0.0
        if not self._computed:
            sim_peer.resume_round(Accumulated(torch.zeros(0, device="cpu"), 0, 0, 0.0, (), str(CloseReason.QUOTA)))
            return
        device = cast(PartDevice, sim_peer.device)
        ends_at = device.time_of(now, sim_peer.round, self._computed, self._chunk_samples)
        self._events.call_at(ends_at, self._finish_part, sim_peer.round, effect, part, now)

    def _finish_part(self, round: int, effect: ComputeShard, part: slice, began: float) -> None:
        sim_peer = self._sim_peer
        if sim_peer.has_stopped or sim_peer.round != round:
            return
        now = self._events.now
        self._seconds = now - began
        params = sim_peer.algorithm.state.params
        done = cast(PartDevice, sim_peer.device).compute_part(round, effect, part, params, began, now)
        if not (sim_peer.device.nonfinite_in_a_row and self._environment.diverged(sim_peer)):
            sim_peer.resume_round(done)

    def all_reduce(self, effect: AllReduceGradient) -> None:
        """All-reduce the gradients of all peers, and then continue the algorithm."""
        self._effect, vector = effect, effect.gradient
        num_bytes = self._environment.vector_bytes(vector)
        gradient = self.steps.task_gradient(
            effect.weight,
            self._computed,
            self._seconds,
            num_bytes // 4,
            ticks=effect.ticks,
            loss_count=effect.loss_count,
        )
        self.steps.add(gradient._replace(vector=vector if num_bytes <= SMALL_BYTES else None), self._events.now)
        self._handle()

    def round_ended(self) -> None:
        """Send the current state to the peers that join after this step."""
        peers, self._donates_to = self._donates_to, ()
        for peer in peers:
            self._donate(peer)

    def end(self) -> None:
        """End the training on this peer, which also ends it on the others."""
        self.steps.end(self._events.now)
        self._handle()

    # messages and links

    def link_up(self, peer: int) -> None:
        self.steps.link_up(peer, self._events.now)
        self._handle()

    def link_down(self, peer: int) -> None:
        self.steps.link_down(peer, self._events.now)
        for close in self._closes:
            if peer in close.owners:
                self.steps.transferred(close, None, peer, self._events.now)
        self._handle()

    def _receive(self, sender: int, message: Message, num_bytes: int) -> None:
        if self._is_reachable(sender):
            self._sim_peer.bytes_received += num_bytes
            self.steps.receive(sender, message, self._events.now)
            self._handle()

    def _is_reachable(self, peer: int) -> bool:
        return not self._sim_peer.has_stopped and peer in self._environment.linked_peers(self._sim_peer.peer)

    def _handle(self) -> None:
        """Send the protocol's pending messages, and execute its events."""
        if self._sim_peer.has_stopped:
            return
        self.steps.drain(self._send, self._execute)
        when = self.steps.next_at()
        if when is not None and (self._tick_at is None or when < self._tick_at):
            self._tick_at = max(when, self._events.now)
            self._events.call_at(self._tick_at, self._tick, self._tick_at)

    def _tick(self, when: float) -> None:
        if when == self._tick_at and not self._sim_peer.has_stopped:
            self._tick_at = None
            self.steps.tick(when)
            self._handle()

    def _send(self, peer: int, message: Message) -> None:
        vector = getattr(message, "vector", None)
        num_bytes = 0 if vector is None else self._environment.vector_bytes(vector)
        arrives_at = max(self._arrival(peer, num_bytes), self._arrived.get(peer, 0.0))
        if arrives_at == math.inf:
            return  # the network is interrupted
        self._arrived[peer] = arrives_at
        self._events.call_at(arrives_at, self._all[peer]._receive, self._sim_peer.peer, message, num_bytes)

    def _arrival(self, peer: int, num_bytes: int) -> float:
        network, now, own = self._environment.network, self._events.now, self._sim_peer.peer
        if not num_bytes:
            return network.control_arrival(own, peer, now)
        self._sim_peer.bytes_sent += num_bytes
        return network.vector_arrival(own, peer, num_bytes, now)

    def _execute(self, event: object) -> None:
        if self._sim_peer.has_stopped:
            return
        match event:
            case Begin(donates_to):
                self._donates_to = donates_to
                self.round_ended()
                self._sim_peer.begin()
            case Result(done):
                self._finish_step(done)
            case More(keeps):
                self._effect = None
                self._sim_peer.resume_round(ExtraSamples(keeps))
            case Transfer(close):
                self._exchange(close)
            case Copy(donor, origin):
                self._copies_from = donor, None if origin is None else origin.step
                self._take_state()
            case Load():
                self._load()
            case Donate(to):
                self._donate(to)
            case Ended():
                self._environment.training_ended(self._sim_peer)

    def _finish_step(self, done: Done) -> None:
        effect, self._effect, self._donates_to = self._effect, None, done.donates_to
        assert effect is not None
        if done.vector is not None:
            effect.gradient.copy_(done.vector)
        self._sim_peer.resume_round(
            BatchGradient(effect.gradient, done.sum.weight, self.steps.has_used(done), Steps.ticks_of(done))
        )

    # large vectors

    def _exchange(self, close: AllReducePlan) -> None:
        """All-reduce the gradients of a large model. Each peer reduces one slice, and sends it to all others."""
        self._closes.append(close)
        for owner in close.owners:
            if owner != self._sim_peer.peer and not self._is_reachable(owner):
                self.steps.transferred(close, None, owner, self._events.now)
                return
        key = self.steps.term, close.step, close.attempt
        total = self._sums.setdefault(key, PendingAllReduce())
        if len(self._sums) > KEPT_SUMS:
            del self._sums[next(iter(self._sums))]
        if self._effect is not None and self._sim_peer.peer in close.owners:
            total.vectors[self._sim_peer.peer] = self._as_sent(self._effect.gradient, close, is_mean=False)
        total.waiting.append(self)
        if total.mean is None and total.vectors.keys() >= set(close.owners):
            mean = weighted_mean(total.vectors, {owner: close.weights[owner] for owner in close.owners})
            total.mean = self._all[close.owners[0]]._as_sent(mean, close, is_mean=True)
            total.ends_at = self._time_of_exchanges(close)
        if total.mean is not None:
            for steps in total.waiting:
                self._events.call_at(max(total.ends_at, self._events.now), steps._transferred, close, total.mean)
            total.waiting.clear()

    def _as_sent(self, vector: Tensor, close: AllReducePlan, *, is_mean: bool) -> Tensor:
        """Return the values that the receivers of a vector get."""
        if close.wire == "fp32":
            return vector
        if is_mean not in self._rounded:
            self._rounded[is_mean] = Int8Codec(vector.numel(), 0)
        self._rounded[is_mean].encode(sent := vector.clone(), decodes_in_place=True)
        return sent

    def _time_of_exchanges(self, close: AllReducePlan) -> float:
        """Return when all peers have the result of an all-reduce, modelled as a reduce-scatter followed by an all-gather."""
        owners, num_bytes, network = close.owners, num_bytes_of(close.wire, close.size[0]), self._environment.network
        num_receivers = len(close.weights) + len(close.receivers)
        ends_at = self._events.now
        for num_parts in (len(owners) - 1, num_receivers - 1):
            sent = num_bytes * num_parts // len(owners)
            pairs = zip(owners, [*owners[1:], owners[0]], strict=True)
            if sent and ends_at < math.inf:  # otherwise a link breaks, and the other ones must stay usable
                ends_at = max(network.vector_arrival(i, j, sent, ends_at) for i, j in pairs)
            for owner in owners:
                self._environment.peers[owner].bytes_sent += sent
        return ends_at

    def _transferred(self, close: AllReducePlan, mean: Tensor) -> None:
        if not self._sim_peer.has_stopped:
            self.steps.transferred(close, mean, None, self._events.now)
            self._handle()

    # states

    def _donate(self, peer: int) -> None:
        state, algorithm = self._algorithm.state, self._algorithm
        optimizer: dict[str, Any] = getattr(state.optimizer, "state_dict", dict)()
        copy = CopiedState(
            self._sim_peer.round,
            state.samples_clock,
            algorithm.position,
            state.params.clone(),
            deepcopy(optimizer),
            self._environment.copy_local_state(self._sim_peer.peer, peer),
        )
        arrives_at = self._arrival(peer, max(self._environment.vector_bytes(state.params), 1))
        self._events.call_at(
            arrives_at, self._all[peer]._receive_state, self._sim_peer.peer, self.steps.next_step, copy
        )

    def _receive_state(self, sender: int, step: int, state: CopiedState) -> None:
        if self._is_reachable(sender):
            self._states[sender] = step, state
            self._take_state()

    def _take_state(self) -> None:
        """Continue the protocol if the state for which this peer waits has arrived."""
        if self._copies_from is None:
            return
        donor, step = self._copies_from
        if donor in self._states and step in (None, self._states[donor][0]):
            self._copies_from = None
            self._copied = self._states.pop(donor)[1]
            self.steps.copied(True, self._events.now)
            self._handle()

    def _load(self) -> None:
        """Continue with the state that has arrived, in the next round."""
        assert self._copied is not None
        copied, self._copied = self._copied, None
        algorithm, state = self._algorithm, self._algorithm.state
        self._effect = None
        state.samples_clock, algorithm.position = copied.samples_clock, copied.position
        state.params.copy_(copied.model)
        copied.load_local_state()
        if copied.optimizer:
            cast(Any, state.optimizer).load_state_dict(deepcopy(copied.optimizer))
        self._sim_peer.coordination.round = copied.round
        if self.steps.has_ended:
            self._environment.training_ended(self._sim_peer)
        else:
            self._sim_peer.begin()
