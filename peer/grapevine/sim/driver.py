"""A simulated peer, which executes the actions of its `RoundInterpreter` in virtual time and delivers its messages."""

import math
from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import Any, Protocol, cast

from grapevine.gossip.actions import (
    Action,
    Advance,
    CatchUp,
    CloseBatch,
    Compute,
    FinishChunk,
    OpenBatch,
    Superseded,
    WaitForChange,
    WaitForExchanges,
)
from grapevine.gossip.allreduce.ring import RingAlgorithm
from grapevine.gossip.core.algorithm import Algorithm, RoundBroken
from grapevine.gossip.core.broadcast import BroadcastFrame, BroadcastLinks, encode
from grapevine.gossip.core.coordination import MAY_END_ROUND, Coordination
from grapevine.gossip.core.effects import AllReduceGradient, ComputeShard, Inbox, Publish
from grapevine.gossip.core.healer import BATCH_SECONDS
from grapevine.gossip.core.round import RoundReport, advance
from grapevine.gossip.exchange.exchanges import PeerExchange
from grapevine.gossip.interpreter import RoundInterpreter, RoundSettings
from grapevine.gossip.partitions import StalledEdges
from grapevine.gossip.round_closing.policies import ClosingPolicy
from grapevine.members.records import Closed, Member, State, Tally
from grapevine.monitoring.report.totals import Totals
from grapevine.options.scenario import MixingCosts
from grapevine.sim.carrier import Fabric, SimCarrier
from grapevine.sim.device import Device
from grapevine.sim.mixing_time import MixingTime
from grapevine.sim.witnesses import SimWitnesses
from grapevine.system.exit_codes import Fatal
from grapevine.training.step.optimizer import MasterOptimizer
from grapevine_topology import Schedule


class Environment(Fabric, Protocol):
    """The part of a `Simulation` that its peers use."""

    def schedule_of(self, peer: int) -> Schedule: ...

    def connect(self, peer: int) -> None: ...

    @property
    def peers(self) -> Sequence[SimPeer]: ...

    def model_bytes(self) -> int: ...

    def copy_local_state(self, source: int, target: int) -> Callable[[], None]: ...

    def round_begins(self, peer: SimPeer) -> None: ...

    def round_ended(self, peer: SimPeer, report: RoundReport) -> bool: ...

    def training_ended(self, peer: SimPeer) -> None: ...

    def broken(self, peer: SimPeer, error: RoundBroken | Fatal) -> None: ...

    def diverged(self, peer: SimPeer) -> bool: ...


class Sharing(Protocol):
    """The interface through which a simulated peer runs loader sharding. `SharedSteps` implements it."""

    def has_begun(self) -> bool: ...

    def compute(self, effect: ComputeShard) -> None: ...

    def all_reduce(self, effect: AllReduceGradient) -> None: ...

    def round_ended(self) -> None: ...

    def end(self) -> None: ...

    def link_up(self, peer: int) -> None: ...

    def link_down(self, peer: int) -> None: ...


class SimPeer:
    """A simulated peer. Implements `Driver` for its `RoundInterpreter`, and `Sender` for its control messages.

    Attributes:
        has_stopped: Whether the peer finished, left or crashed. It then ignores all events.
        sharing: Runs the steps under loader sharding. None for other algorithms.
        has_finished: Whether the peer completed its training under loader sharding. It still sends its model to peers that need it.
    """

    def __init__(
        self,
        peer: int,
        simulation: Environment,
        algorithm: Algorithm,
        device: Device,
        closing: ClosingPolicy,
        settings: RoundSettings,
        mixing_costs: MixingCosts | None = None,
    ) -> None:
        self._mixing_time = MixingTime(algorithm, mixing_costs)
        self.peer = peer
        self.algorithm = algorithm
        self.device = device
        self.has_stopped = self.has_finished = False
        self.ended_at = 0.0
        self.sharing: Sharing | None = None
        self.totals = Totals(device.accumulator.quota_chunks)
        self.bytes_sent = self.bytes_received = 0
        self.schedule = simulation.schedule_of(peer)
        self.coordination = Coordination(
            peer,
            self.schedule,
            closing,
            self,
            payload_means_closed=algorithm.sends_after_close,
            round_timeout=settings.round_timeout,
            idle=algorithm.idle_peers,
            all_train=True,
            on_view_change=self._heal_soon,
        )
        self.carrier = SimCarrier(self, simulation)
        self.interpreter = RoundInterpreter(algorithm, self.schedule, self.coordination, self, self.carrier, settings)
        if self.interpreter.views is not None:
            self.interpreter.views.assume_all()
        self.witnesses: SimWitnesses = SimWitnesses(
            self.coordination, lambda j: simulation.peers[j].witnesses, self._sizes_changed
        )
        self.interpreter.screening.witnesses = self.witnesses
        self.stalled = StalledEdges(self.peer, self.interpreter)
        self._simulation = simulation
        self._events = simulation.event_queue
        self._linked = simulation.linked_peers(peer)
        self._params = algorithm.state.params  # [d], at which the gradients of the round are computed
        self._is_batch_done = False
        self._wait: WaitForChange | WaitForExchanges | None = None  # the action that an event can end
        self._timers: list[float] = []  # the times of the scheduled calls of `_on_timer`, the earliest one last
        self._exchanges_end_at = 0.0  # the latest end of an exchange
        self._next_view_at = self._next_healing_at = math.inf
        self._broadcast: BroadcastLinks | None = None
        if algorithm.broadcast is not None:
            self._broadcast = BroadcastLinks(
                algorithm.broadcast, self._send_frame, lambda: self._events.now, self._schedule_tick
            )

    @property
    def round(self) -> int:
        return self.coordination.round

    # rounds

    def begin(self) -> None:
        if not self.has_stopped and (self.sharing is None or self.sharing.has_begun()):
            self._simulation.round_begins(self)
            self.interpreter.begin()
            self.resume_round(None)

    def resume_round(self, result: object) -> None:
        """Continue the round with the result of the last action. Execute the following actions until one of them takes time."""
        if self.has_stopped:
            return
        self._wait = None
        interpreter, now = self.interpreter, self._events.now
        try:
            while True:
                action = interpreter.resume(now, result)
                if isinstance(action, Advance):
                    result = step = advance(action.generator, action.answer)
                    if seconds := self._mixing_time.seconds(action.answer, step):
                        self._events.call_at(now + seconds, self.resume_round, step)
                        return
                elif isinstance(action, Compute):
                    result = action.work()
                elif isinstance(action, RoundReport):
                    self.totals.add(action)
                    if self.sharing is not None:
                        self.sharing.round_ended()
                    if not self._simulation.round_ended(self, action):
                        return
                    self._simulation.round_begins(self)
                    interpreter.begin()
                    result = None
                elif (result := self._execute(action)) is None:
                    return
        except Superseded as error:
            interpreter.cancel_round(error)
            self.begin()
        except (RoundBroken, Fatal) as error:
            interpreter.cancel_round(error)
            self._simulation.broken(self, error)

    def _execute(self, action: Action) -> object:
        """Execute an action and return its result. Return None if it takes time. Then an event continues the round."""
        now, round, state = self._events.now, self.coordination.round, self.algorithm.state
        if isinstance(action, (WaitForChange, WaitForExchanges)):
            if isinstance(action, WaitForExchanges) and not self.interpreter.exchanger.pending:
                return self._after_exchanges()
            self._wait = action
            self._set_timer(action.until)
        elif isinstance(action, OpenBatch):
            self._is_batch_done = False
            moves = action.overlaps or self.algorithm.moves_while_computing
            self._params = state.params.clone() if moves else state.params
            quota_at = self.device.open(round, now, self._params, state.samples_clock)
            self._events.call_at(max(quota_at, now), self._finish_batch, round)
            return True
        elif isinstance(action, CloseBatch):
            done = self.device.close(round, now, action.reason, self._params)
            return None if self.device.nonfinite_in_a_row and self._simulation.diverged(self) else done
        elif isinstance(action, FinishChunk):
            ends_at = self.device.hold(now, action.until)
            self._events.call_at(ends_at, self.resume_round, ends_at > now)
        elif isinstance(action, Publish):
            assert self._broadcast is not None
            self._broadcast.publish(action.message)
            return Inbox({})
        elif isinstance(action, CatchUp):
            self._catch_up(action)
        elif isinstance(action, ComputeShard) and self.sharing is not None:
            self.sharing.compute(action)
        else:
            assert isinstance(action, AllReduceGradient), "the simulator runs no scripts"
            assert self.sharing is not None
            self.sharing.all_reduce(action)
        return None

    def leave(self) -> None:
        """Announce to the other peers that this peer leaves the run, and stop this peer."""
        self.coordination.announce(State.DRAINING, self._events.now)
        self.stop()
        if not self.algorithm.has_parameter_server:  # whose exit ends the whole run
            self.interpreter.cancel_exchanges()
            self.carrier.refuse_early(math.inf, "left")
            self.carrier.refuse_offers()

    def stop(self) -> None:
        """Stop this peer without a message, as after a crash."""
        self.has_stopped, self._wait = True, None
        self.ended_at = self.ended_at if self.has_finished else self._events.now
        self.device.stop(self._events.now)

    # `Driver`

    def round_begins(self, round: int) -> None:
        if self.algorithm.has_rounds:
            self.carrier.advance(round)

    def is_batch_done(self) -> bool:
        return self._is_batch_done

    def num_started(self) -> int:
        return self.device.num_started(self._events.now)

    def computes_whole_batch(self) -> bool:
        return self.device.computes_whole_batch

    def revoke(self, num_samples: int, fate: str) -> None:
        self.device.accumulator.revoke(num_samples, fate)

    def reset_optimizer(self) -> None:
        if isinstance(optimizer := self.device.accumulator.local_optimizer, MasterOptimizer):
            optimizer.rule.reset()

    def typical_round_seconds(self) -> float:
        return self.totals.typical_round_seconds

    def update_view(self) -> None:
        if (again_at := self.interpreter.update_view(self._events.now)) is not None:
            self._update_view_at(again_at)
        if self.interpreter.views is not None and self.interpreter.views.view is not None:
            self.carrier.num_members = len(self.interpreter.views.view.members)

    # the end of a wait

    def _wake(self) -> None:
        """Continue the round if it waits for any event."""
        if isinstance(self._wait, WaitForChange):
            self.resume_round(None)

    def _sizes_changed(self) -> None:
        if isinstance(self._wait, WaitForChange) and not self.coordination.is_open:
            self._events.call_at(self._events.now, self._wake)

    def _finish_batch(self, round: int) -> None:
        if round == self.round and self.coordination.is_open and self.device.quota_at <= self._events.now:
            self.device.quota_reached()
            self._is_batch_done = True
            self._wake()

    def _set_timer(self, when: float) -> None:
        """Schedule `_on_timer`, unless an earlier call is scheduled. Most waits end early, so this saves most events."""
        if not self._timers or when < self._timers[-1]:
            self._timers.append(when)
            self._events.call_at(when, self._on_timer)

    def _on_timer(self) -> None:
        now = self._timers.pop()
        if self._wait is not None and self._wait.until > now:
            self._set_timer(self._wait.until)
        elif self._wait is not None:
            self.resume_round(False)

    def exchange_changed(self, exchange: PeerExchange) -> None:
        """Handle an exchange whose vector has arrived, or that has ended."""
        exchanger, now = self.interpreter.exchanger, self._events.now
        if self._exchanges_end_at < exchange.ended_at < math.inf:
            self._exchanges_end_at = exchange.ended_at
        if exchanger.update(exchange, now):
            self._events.call_at(now, self._wake)  # after the other requests that arrive at this time
        elif isinstance(self._wait, WaitForExchanges) and not exchanger.pending:
            self._wait = None
            if self._after_exchanges():
                self.resume_round(True)

    def _after_exchanges(self) -> bool | None:
        """Return True if the round can continue in this event, after all its exchanges are decided. Otherwise schedule an event for it.

        The last vote may still be on its way. And if messages take no time, other peers must handle those of this moment first."""
        now = self._events.now
        if self._exchanges_end_at <= now and not self._simulation.network.may_be_instant:
            return True
        self._events.call_at(max(self._exchanges_end_at, now), self.resume_round, True)
        return None

    # the graph

    def _heal_soon(self) -> None:
        if self.coordination.healer is not None and not self.coordination.is_undisturbed:
            self._heal_at(self._events.now + BATCH_SECONDS)

    def _heal_at(self, when: float) -> None:
        if when < self._next_healing_at:
            self._next_healing_at = when
            self._events.call_at(when, self._heal, when)

    def _heal(self, when: float) -> None:
        if when == self._next_healing_at and not self.has_stopped and self.coordination.healer is not None:
            has_changed = self.coordination.heal(when)
            self._next_healing_at = math.inf
            self._heal_at(self.coordination.healer.due_at)
            self._simulation.connect(self.peer)
            if has_changed:
                self._members_changed()

    # the members of a ring

    def _members_changed(self) -> None:
        """Handle a changed link or record. The round may end, and a ring may need other members."""
        if self.interpreter.views is not None and not self.interpreter.views.is_assumed:
            self._update_view_at(self._events.now)  # once for all changes at this time
        if self.coordination.is_open:
            self._wake()
        elif self.interpreter.exchanger.expected:
            self._events.call_at(self._events.now, self._wake)

    def _update_view_at(self, when: float) -> None:
        if when < self._next_view_at:
            self._next_view_at = when
            self._events.call_at(when, self._on_view_timer, when)

    def _on_view_timer(self, when: float) -> None:
        if when == self._next_view_at and not self.has_stopped:
            self._next_view_at = math.inf
            self.update_view()
            if self.interpreter.waits.is_sum_broken and isinstance(self._wait, WaitForExchanges):
                self.resume_round(False)
            else:
                self._wake()

    def _catch_up(self, action: CatchUp) -> None:
        """Request the state from the first source that is connected, and continue the round when the state has arrived."""
        simulation, now = self._simulation, self._events.now
        source = next((j for j in action.sources if j in self._linked), None)
        if source is not None:
            num_bytes = simulation.model_bytes()
            arrives_at = simulation.network.vector_arrival(source, self.peer, num_bytes, now)
            if arrives_at < math.inf:
                simulation.peers[source].bytes_sent += num_bytes
                arrives_at += simulation.network.latency(self.peer, source)
                self._events.call_at(arrives_at, self._receive_state, source, action, num_bytes)
                return
        if not action.sources:
            self.coordination.round = action.round
        self._events.call_at(now, self.resume_round, not action.sources)

    def _receive_state(self, source: int, action: CatchUp, num_bytes: int) -> None:
        donor = cast(RingAlgorithm, self._simulation.peers[source].algorithm)
        is_copied = not self.has_stopped and source in self._linked and donor.state_id() == action.target
        if is_copied:
            self.bytes_received += num_bytes
            for name in donor.saved_attributes:
                setattr(self.algorithm, name, deepcopy(getattr(donor, name)))
            self._simulation.copy_local_state(source, self.peer)()
            if isinstance(optimizer := self.algorithm.state.optimizer, MasterOptimizer):
                optimizer.load_state_dict(deepcopy(cast(MasterOptimizer, donor.state.optimizer).state_dict()))
            self.algorithm.state.continue_from(action.round, donor.state.samples_clock)
            self.algorithm.continue_with(donor.model_to_share())
            self.coordination.round = action.round
        self.resume_round(is_copied)

    # the broadcast of the algorithm

    def _send_frame(self, peer: int, frame: BroadcastFrame) -> None:
        if not self.has_stopped:
            num_bytes = len(encode(frame))
            self.bytes_sent += num_bytes
            arrives_at = self._simulation.network.vector_arrival(self.peer, peer, num_bytes, self._events.now)
            self._events.call_at(arrives_at, self._simulation.peers[peer].receive_frame, self.peer, frame, num_bytes)

    def _schedule_tick(self, when: float, tick: Callable[[], None]) -> None:
        if not self.has_stopped:
            self._events.call_at(when, tick)

    def receive_frame(self, sender: int, frame: BroadcastFrame, num_bytes: int) -> None:
        if self._broadcast is not None and not self.has_stopped and sender in self._linked:
            self.bytes_received += num_bytes
            fault = self._broadcast.receive(sender, frame)
            assert not fault, fault

    # control messages and links

    def send_closed(self, peer: int, *closed: Closed) -> bool:
        return all(self._deliver(peer, self._simulation.peers[peer].receive_closed, each) for each in closed)

    def send_tally(self, peer: int, tally: Tally) -> bool:
        return self._deliver(peer, self._simulation.peers[peer].receive_tally, tally)

    def receive_tally(self, sender: int, tally: Tally) -> None:
        if not self.has_stopped and sender in self._linked:
            self.coordination.on_tally(sender, tally)

    def send_members(self, peer: int, members: Sequence[Member], *, at_once: bool) -> bool:
        return self._deliver(peer, self._simulation.peers[peer].receive_members, members)

    def _deliver(self, peer: int, arrived: Callable[[int, Any], None], message: object) -> bool:
        if self.has_stopped or peer not in self._linked:
            return False
        arrives_at = self._simulation.network.control_arrival(self.peer, peer, self._events.now)
        self._events.call_at(arrives_at, arrived, self.peer, message)
        return True

    def receive_closed(self, sender: int, closed: Closed) -> None:
        """Handle a CLOSED message that the neighbour `sender` forwarded."""
        if self.has_stopped or sender not in self._linked:
            return
        why = self.coordination.receive_closed(sender, closed, self._events.now)
        if why in MAY_END_ROUND and self.coordination.is_open:
            self._wake()

    def offer_arrives(self) -> None:
        if self.interpreter.exchanger.is_watching:
            self._wake()

    def vector_arrives(self, sender: int, round: int, num_bytes: int) -> None:
        """Handle the arrival of a vector, before its exchange gets it. It can close the round of this peer, or be a new request."""
        self.bytes_received += num_bytes
        coordination, now = self.coordination, self._events.now
        if coordination.receive_payload(sender, round, now) is not None and coordination.is_open:
            self._wake()
        elif not self.algorithm.has_rounds and coordination.is_open:
            self._events.call_at(now, self._wake)

    def receive_members(self, sender: int, members: Sequence[Member]) -> None:
        if self.has_stopped or sender not in self._linked:
            return
        if self.coordination.receive_members(sender, members, self._events.now):
            if self.interpreter.views is not None and any(member.proposal.epoch for member in members):
                self.interpreter.views.is_assumed = False
            self._members_changed()

    def link_up(self, other: int) -> None:
        if self.has_stopped:
            return
        self.coordination.link_up(other, 0, self._events.now)
        if (protocol := self.sharing or self._broadcast) is not None:
            protocol.link_up(other)
        if self.interpreter.views is not None:
            self._members_changed()

    def link_down(self, other: int) -> None:
        if self.has_stopped:
            return
        self.coordination.link_down(other, self._events.now)
        if (protocol := self.sharing or self._broadcast) is not None:
            protocol.link_down(other)
        if self.interpreter.views is not None:
            self.interpreter.views.is_assumed = False
        self.carrier.link_down(other)
        self._members_changed()
