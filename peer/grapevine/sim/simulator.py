"""Simulates a whole cluster in virtual time: creates and connects its peers, executes the crashes and interruptions of the scenario, and
evaluates the mean model."""

import gc
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import replace
from functools import cache, partial
from typing import Final

import torch
from torch import Tensor

from grapevine.assembly.algorithm_class import algorithm_class
from grapevine.assembly.elasticity import can_heal
from grapevine.assembly.events import check_events, make_events, needs_epochs, own_rule
from grapevine.assembly.non_iid import NonIidWatch, warn_about_batch_norm
from grapevine.assembly.parts import (
    counts_rounds,
    has_replicas,
    has_sites,
    make_policy,
    make_round_settings,
    make_scenario,
    make_schedule,
    make_shares,
    make_stragglers,
    make_stream,
    make_wire,
    nominal_chunk_seconds,
    num_train_samples,
    parameter_server_of,
)
from grapevine.assembly.splitting import (
    check_split,
    make_planner,
    min_shard,
    refuse_split,
    warn_about_split,
    with_chunks,
)
from grapevine.assembly.training import MakeOptimizer, initialize, load_replica, make_training, optimizer_of
from grapevine.channel.gradient_worker import SplitChecked
from grapevine.gossip.allreduce.ring import RingAlgorithm
from grapevine.gossip.core.algorithm import RoundBroken
from grapevine.gossip.core.round import RoundReport
from grapevine.gossip.core.run_length import RunLength
from grapevine.gossip.exchange.exchanges import PLACEHOLDERS
from grapevine.gossip.mixing.gossip_round import payload_bytes
from grapevine.members.findings import finding_of
from grapevine.monitoring.report.figures import Measured, PeerSummary
from grapevine.monitoring.report.observation import Observation, consensus_distance, model_of, time_at_loss
from grapevine.options.config import TIMING, Config
from grapevine.options.scenario import Network
from grapevine.sim.device import Device, NoGradients, TaskGradients
from grapevine.sim.driver import SimPeer
from grapevine.sim.event_queue import EventQueue
from grapevine.sim.faults import FaultyGradientWorker
from grapevine.sim.network import NetworkModel
from grapevine.sim.shared_steps import PartDevice, PendingAllReduce, SharedSteps
from grapevine.sim.splits import find_split
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.training.chunks.accumulator import NONFINITE_LIMIT
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.data.map_epochs import MapEpochs
from grapevine.training.data.sampling import with_shards
from grapevine.training.evaluate import Evaluator
from grapevine.training.events.delivery import Events
from grapevine.training.model.replica import Replica
from grapevine.training.rehearsal import rehearse_batches
from grapevine.training.task import BUILT_IN, has_step_code
from grapevine_topology import Schedule
from grapevine_topology.healing import HealingSchedule

CHUNK_SECONDS: Final = 0.01
"""How long a chunk takes on a device of normal speed, if neither the options nor the scenario say it."""

#: For one peer: its model [d], a function that creates an optimizer for such a vector, and the source of its gradients.
_Training = tuple[Tensor, MakeOptimizer, TaskGradients | NoGradients]


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Disable the cyclic garbage collector, which would scan a simulation's millions of objects and find hardly any cycles."""
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()


class _NoOptimizer:
    """An optimizer that does nothing. For simulations without a model."""

    def step(self, gradient: Tensor, samples_clock: int, scale: float = 1.0, weight: float = 1.0) -> None:
        return None

    def learning_rate(self, samples_clock: int) -> float:
        return 1.0


class Simulation:
    """One simulated training run. Invalid input raises one of the errors in `grapevine.assembly.parts.BAD_INPUT`.

    Args:
        config: The options of the run.
        exact: Whether to use the same passes as a real peer, for bitwise identical gradients. Otherwise the chunks of a round are computed
            in one pass if that gives the same gradient, which is faster.
        num_parameters: The model size to assume for `--task timing`, which has no model. It determines the message sizes.
        progress: Called after each evaluation.

    Attributes:
        rounds: The number of rounds that the fastest peer has finished.
        replicas: The task object and the module of each peer. Peers share one if the task declares that it has no state.
    """

    @_without_garbage_collection()
    def __init__(
        self,
        config: Config,
        *,
        exact: bool = False,
        num_parameters: int = 50_826,
        progress: Callable[[Simulation], None] = lambda simulation: None,
    ) -> None:
        self.config = config
        self.event_queue = EventQueue()
        self.scenario = make_scenario(config)
        self.schedule = make_schedule(config)
        self._heals = can_heal(config, self.schedule)
        self.network = NetworkModel(
            self.scenario.network or Network(), config.peers, self.scenario.partition, config.seed
        )
        self.curve: list[Observation] = []
        self.stop_reason = ""
        self.seconds_to_target: float | None = None
        self.failure: Fatal | None = None
        self.replicas: list[Replica] = []
        self._task_events: dict[int, Events] = {}
        self._evaluators = cache(partial(Evaluator, max_samples=config.eval_samples, batch_size=config.batch_size))
        self.rounds = 0
        self._progress = progress
        self._checks_split = has_replicas(config)
        self._max_rounds = [config.max_rounds if counts_rounds(config, peer) else None for peer in range(config.peers)]
        self._redraws_graph = config.method.redraws_graph
        self._linked: list[set[int]] = [set() for _ in range(config.peers)]
        self._num_running = config.peers
        self._params = torch.zeros(config.peers, 0, device="cpu")
        self._num_parameters = num_parameters
        kind, wire = algorithm_class(config.algorithm), make_wire(config)
        self._full_bytes = kind.vectors_in_payload * payload_bytes(wire, num_parameters)
        self._num_shards = cache(partial(kind.num_shards, num_elements=num_parameters, wire=wire))
        self._sized = config.task != TIMING
        self._planner = make_planner(config, is_emulated=True)
        self._checked: SplitChecked | None = None
        self.crashed: set[int] = set()
        # For each pair of peers: how many interruptions of the network separate them now. Several can overlap.
        self._num_cuts: Counter[tuple[int, int]] = Counter()
        self._shard_samples = 1
        self.peers: list[SimPeer] = []  # each peer keeps this list, so it exists before them
        self._add_peers(self._with_model(exact) if self._sized else self._without_model())
        self._non_iid = NonIidWatch(config, self.peers[0].algorithm.state.plan)
        if config.method.shares_batches:
            self._share_batches()

    # building

    def _share_batches(self) -> None:
        made: list[SharedSteps] = []
        sums: dict[tuple[int, int, int], PendingAllReduce] = {}
        made += [SharedSteps(peer, self, made, sums, self.config, self._shard_samples) for peer in self.peers]
        for peer, steps in zip(self.peers, made, strict=True):
            peer.sharing = steps

    def _add_peers(self, trainings: Iterable[_Training]) -> None:
        config, settings = self.config, make_round_settings(self.config)
        stragglers = make_stragglers(config, self.scenario)
        chunk_seconds = nominal_chunk_seconds(config, self.scenario) or CHUNK_SECONDS
        kind = PartDevice if config.method.shares_batches else Device
        stands_for, costs = None if self._sized else self._num_parameters, self.scenario.mixing
        for i, (params, optimizer, gradients) in enumerate(trainings):
            num_params = self.replicas[i].model.layout.num_params if self._sized else 0
            epoch = 0
            if self._sized and (config.max_epochs or not has_sites(config)):
                num_sites = config.num_computing if has_sites(config) else 1
                epoch = num_sites * num_train_samples(config, self.replicas[0].epoch_data)
            elapsed = partial(self._elapsed, i)
            algorithm, accumulator = make_training(
                config,
                i,
                params,
                optimizer,
                num_params=num_params,
                num_elements=stands_for,
                epoch=epoch,
                elapsed=elapsed,
            )
            if self._sized:
                self._add_events(i, accumulator.local_optimizer or algorithm.state.optimizer, algorithm.state.length)
            device = kind(gradients, accumulator, stragglers[i], chunk_seconds, self._planner.chunks)
            algorithm.state.plan = with_chunks(algorithm.state.plan, config, self._checked)
            algorithm.state.has_free_core = costs is not None and costs.on_accelerator
            self.peers.append(SimPeer(i, self, algorithm, device, make_policy(config, i), settings, costs))

    def _add_events(self, peer: int, optimizer: object, length: RunLength) -> None:
        config, replica, rule = self.config, self.replicas[peer], own_rule(optimizer)
        events = make_events(config, replica, rule, length)
        if not peer:
            check_events(config, replica, rule, events, length.epoch_samples)
            rehearse_batches(replica, self._params[0], config.batch_size)
        if needs_epochs(config, rule, events) and has_sites(config):
            length.epoch_samples = config.num_computing * num_train_samples(config, replica.epoch_data)
        if events is not None:
            events.log = self._task_events.get(0, events).log
            self._task_events[peer] = events

    def _elapsed(self, peer: int) -> float | None:
        now, limit = self.event_queue.now, self.config.max_seconds
        if not limit or peer >= len(self.peers):  # a plug-in may read the time in its constructor
            return None
        return self.peers[peer].device.step_time(now, self.config.local_steps) / limit

    def _without_model(self) -> Iterator[_Training]:
        self._planner.is_equal = True
        for _ in range(self.config.peers):
            yield (
                torch.zeros(0, device="cpu"),
                lambda params, clock: _NoOptimizer(),
                NoGradients(self.config.chunk_samples, self._planner),
            )

    def _with_model(self, exact: bool) -> Iterator[_Training]:
        config = self.config
        first = load_replica(config)
        task, shares = first.task, make_shares(config, first.task, first.train_data, sampler=first.sampler)
        data = with_shards(task, first.train_data, shares[0])
        initialize(config, first, shares)
        epochs = MapEpochs.of(data, make_stream(config, shares, 0))
        gradient_worker = LocalGradientWorker(task, first.model, data, epochs=epochs)
        warn_about_batch_norm(config, 0, first.module)
        self._checked = check_split(config, gradient_worker, seconds=0)  # a time limit would make it nondeterministic
        refuse_split(config, self._checked)
        if config.is_iid:
            self._shard_samples = min_shard(config, first.module)
        warn_about_split(config, self._checked, self._shard_samples)
        self._planner.is_equal = self._checked is not None and self._checked.is_equal
        fuse = self._planner.is_equal and not exact
        self._params = first.model.vector.repeat(config.peers, 1)
        is_stateless = (task.repeatable or config.task in BUILT_IN) and not (
            has_step_code(task) or first.findings.mutable or first.hooks
        )
        for i in range(config.peers):
            replica, worker = first, gradient_worker
            if i and not is_stateless:
                replica = load_replica(config)
                replica.share_data(first)
                initialize(config, replica, shares)
                worker = LocalGradientWorker(replica.task, replica.model, data, epochs=epochs)
            if faults := [fault for fault in self.scenario.fault if fault.peer == i]:
                worker = FaultyGradientWorker(replica.task, replica.model, data, faults, lambda: self.event_queue.now)
            worker.counter = gradient_worker.counter
            self.replicas.append(replica)
            gradients = TaskGradients(worker, make_stream(config, shares, i), self._planner, fuse=fuse)
            yield self._params[i], partial(optimizer_of, config, replica), gradients

    @property
    def replica(self) -> Replica:
        """The replica whose local state belongs to the final model: that of the most trained healthy peer."""
        return max((self.replicas[i] for i in self.scored() or [0]), key=lambda each: each.model.progress)

    @property
    def evaluator(self) -> Evaluator | None:
        return self._evaluators(self.replica) if self._sized else None

    def copy_local_state(self, source: int, target: int) -> Callable[[], None]:
        """Copy the state of a peer that is not in its vector. Return a function that gives it to the peer that takes its model."""
        if not self._sized or (donor := self.replicas[source]) is self.replicas[target]:
            return lambda: None
        state = donor.state_dict(only_module=self.config.partition == "own")
        integers, saved = (
            deepcopy(donor.model.integers),
            {**self._task_events[source].saved} if self._task_events else {},
        )

        def load() -> None:
            if saved:
                self._task_events[target].restore(saved, saved["clock"], self._params[target])
            self.replicas[target].load_state_dict(state, integers, replaces=self.config.partition != "own")

        return load

    # for the peers

    def schedule_of(self, peer: int) -> Schedule:
        return HealingSchedule(self.schedule, peer) if self._heals else self.schedule

    def connect(self, peer: int) -> None:
        """Open the links that this peer needs now."""
        self._link_up(peer, self.peers[peer].round)

    def linked_peers(self, peer: int) -> set[int]:
        """Return the peers that are connected with this peer. The set is updated when connections break or return."""
        return self._linked[peer]

    def vector_bytes(self, vector: Tensor, num_members: int = 0) -> int:
        """Return the size of a vector on the wire, in bytes.

        The task `timing` has empty vectors, so their size is derived from `num_parameters`.

        Args:
            num_members: The size of the sender's ring, if it does not contain all peers.
        """
        if self._sized or vector is PLACEHOLDERS.get(vector.dtype):
            return vector.numel() * vector.element_size()
        return self._full_bytes // self._num_shards(num_members or len(self.peers))

    def model_bytes(self) -> int:
        return self._params[0].nbytes if self._sized else 4 * self._num_parameters

    def round_begins(self, peer: SimPeer) -> None:
        """Give the task of this peer its events. The first peer that needs a validation makes it, in no time. Raises TaskError."""
        if (events := self._task_events.get(peer.peer)) is None:
            return
        state, server = peer.algorithm.state, parameter_server_of(self.config)

        def model() -> Tensor:
            return (
                state.evaluated(state.params, 0)
                if isinstance(peer.algorithm, RingAlgorithm)
                else model_of(self.models(), self.weights(), server)
            )

        events.validate_if_due(
            peer.round, state.samples_clock, lambda: self._evaluators(self.replicas[peer.peer]).evaluate(model())
        )
        if events.has_due(state.samples_clock):
            events.deliver(state.samples_clock, state.params)

    def round_ended(self, peer: SimPeer, report: RoundReport) -> bool:
        """Handle the report of a round that this peer has finished. Return whether the peer must begin another round."""
        peer.stalled.add(report, self._linked[peer.peer].__contains__)
        if self._non_iid.is_needed:
            self._non_iid.add(peer.peer, peer.totals.slow_edge(peer.peer))
        if peer.round > self.rounds:
            self.rounds = peer.round
        most, samples = self._max_rounds[peer.peer], peer.algorithm.state.samples_clock
        length = peer.algorithm.state.length
        is_last_sample = samples >= length.sample_limit
        if is_last_sample or (most is not None and peer.round >= most):
            reason = length.stop_reason(samples) if is_last_sample else f"{peer.round} rounds are done"
            self.stop_reason = self.stop_reason or reason
            if peer.sharing is not None:
                self.training_ended(peer)
            else:
                self._check_split()
                peer.leave()
                self._count_stopped_peer()
            return False
        if self._redraws_graph:
            self._link_up(peer.peer, peer.round)
        return True

    def training_ended(self, peer: SimPeer) -> None:
        """End this peer's rounds, because the training with loader sharding is complete."""
        if not peer.has_finished:
            assert peer.sharing is not None
            peer.has_finished, peer.ended_at = True, self.event_queue.now
            peer.sharing.end()
            self._count_stopped_peer()

    def broken(self, peer: SimPeer, error: RoundBroken | Fatal) -> None:
        """End the run because a peer can't finish a round. Like a real run, it fails unless a required peer left gracefully."""
        if isinstance(error, Fatal):
            self._fail(error)
        elif error.reason == "left" or peer.coordination.members.has_left(error.peer):  # its record may be in flight
            self._end(f"peer {error.peer} left, and {self.config.algorithm} needs {error.needs}")
        else:
            self._fail(Fatal(ExitCode.LOST, error.error_message(self.config.algorithm)))

    def diverged(self, peer: SimPeer) -> bool:
        """End the run if this peer has computed too many NaN or infinite gradients in a row. Return whether the peer stops.

        A faulty peer of the scenario stops alone, like a standalone peer.
        """
        in_a_row = peer.device.nonfinite_in_a_row
        if in_a_row < NONFINITE_LIMIT:
            return False
        if peer.peer in self.scenario.faulty_peers:
            self.event_queue.call_at(self.event_queue.now, self._crash, peer.peer)
            return True
        reason = f"peer {peer.peer}: {in_a_row} chunks in a row had NaN or infinite gradients; lower --lr or look at the data"
        self._fail(Fatal(ExitCode.NONFINITE, reason))
        return True

    # the run

    @_without_garbage_collection()
    def run(self) -> None:
        """Run until the target loss or a limit is reached, or until all peers have stopped. Raises TraceEnded."""
        config, event_queue = self.config, self.event_queue
        for i in range(config.peers):
            self._link_up(i, 0)
        for crash in self.scenario.crash:
            event_queue.call_at(crash.at, self._crash, crash.peer)
        for down, up, pairs in self.network.cuts():
            event_queue.call_at(down, self._cut, pairs)
            event_queue.call_at(up, self._heal, pairs)
        for peer in self.peers:
            event_queue.call_at(0.0, peer.begin)
        if self.evaluator is not None:
            event_queue.call_at(0.0, self._observe)
        if config.max_seconds is not None:
            event_queue.call_at(config.max_seconds, self._end, f"{config.max_seconds:g} s are over")
        event_queue.run()
        self._check_split()
        for peer in self.peers:
            if not peer.has_stopped:
                peer.stop()
            # Some gradients were returned for a round that did not end, so no update of the model contains their samples.
            peer.device.accumulator.revoke(peer.device.accumulator.samples.applied - peer.totals.samples)
        for i, events in self._task_events.items():
            state = self.peers[i].algorithm.state
            if i not in self.crashed and self.failure is None:
                evaluate = partial(self._evaluators(self.replicas[i]).evaluate, state.evaluated(state.params, 0))
                events.finish(self.peers[i].round, state.samples_clock, state.params, evaluate)
        if len(self.crashed) == config.peers:
            self._fail(Fatal(ExitCode.LOST, "all peers have crashed"))
        elif self.evaluator is not None and (not self.curve or self.curve[-1].seconds < event_queue.now):
            self._evaluate()

    def _check_split(self) -> None:
        """Note a failure if the peers have no common model. Only the first call counts, because finished peers leave the graph."""

        def usable(i: int) -> Iterable[int]:
            if not (self._heals or self._redraws_graph):
                return self._linked[i]
            return (j for j in peers if not self._num_cuts[min(i, j), max(i, j)])

        if self._checks_split and self.failure is None and (peers := {i: self.peers[i] for i in self.alive()}):
            self._checks_split = False
            if split := find_split(peers, usable, self.event_queue.now):
                self.failure = Fatal(ExitCode.INCOMPLETE, split.message)

    def _observe(self) -> None:
        """Evaluate the mean of all models. End the run if the target loss is reached, otherwise schedule the next evaluation. The observer
        of a real run does the same."""
        before = self.curve[-1] if self.curve else None
        if before is None or self._mean_round() != before.rounds:
            observation = self._evaluate()
        else:  # no model has changed
            observation = replace(before, seconds=self.event_queue.now)
        if self.config.target_loss is not None and observation.loss <= self.config.target_loss:
            self.seconds_to_target = time_at_loss(before, observation, self.config.target_loss)
            self._end(f"target loss {self.config.target_loss:g} reached")
        elif self._num_running:
            self.event_queue.call_at(self.event_queue.now + self.config.eval_every, self._observe)

    def _evaluate(self) -> Observation:
        assert self.evaluator is not None
        models = self.models()
        mean = model_of(models, self.weights(), parameter_server_of(self.config))
        observation = Observation(
            self.event_queue.now,
            self._mean_round(),
            self.evaluator.loss(mean),
            consensus_distance(models, mean),
            self.samples(),
        )
        self.curve.append(observation)
        self._progress(self)
        return observation

    def _mean_round(self) -> float:
        """Return the mean round of the surviving peers. With a parameter server, return its round; with loader sharding, the highest."""
        rounds = {i: self.peers[i].round for i in self.scored()}
        if self.config.method.shares_batches:
            return max(rounds.values())
        server = parameter_server_of(self.config)
        return rounds[server] if server in rounds else sum(rounds.values()) / len(rounds)

    def alive(self) -> list[int]:
        return [peer.peer for peer in self.peers if peer.peer not in self.crashed]

    def scored(self) -> list[int]:
        """Return the peers to which the rows of `models` belong: the survivors, if possible without those that are faulty or behind."""
        alive, faulty = self.alive(), self.scenario.faulty_peers
        healthy = [i for i in alive if i not in faulty] or alive
        return [i for i in healthy if not self.peers[i].interpreter.catching_up.is_behind] or healthy

    def weights(self) -> dict[int, float]:
        """Return the weight of each `scored` peer in the mean model."""
        return {i: self.peers[i].algorithm.state.weight_in_mean for i in self.scored()}

    def models(self) -> Tensor:
        """Return the models [n, d] of the `scored` peers.

        With loader sharding, each row is the model of the peer with the most steps, because the others only lag behind it.
        """
        alive = self.scored()
        if alive and self.config.method.shares_batches:
            return self._evaluated(max(alive, key=lambda i: self.peers[i].round)).expand(len(alive), -1)
        rows = [*map(self._evaluated, alive)]
        if any(row.data_ptr() != self._params[i].data_ptr() for i, row in zip(alive, rows, strict=True)):
            return torch.stack(rows)
        return self._params[alive] if len(alive) < len(self.peers) else self._params

    def _evaluated(self, peer: int) -> Tensor:
        return self.peers[peer].algorithm.state.evaluated(self._params[peer], 0)

    def samples(self) -> int:
        """Return how many samples the updates of the model contain so far, summed over all peers."""
        return sum(peer.totals.samples for peer in self.peers)

    def _end(self, reason: str) -> None:
        self.stop_reason = self.stop_reason or reason
        self.event_queue.stopped = True

    def _fail(self, failure: Fatal) -> None:
        self.failure = failure
        self._end(failure.message)

    def _count_stopped_peer(self) -> None:
        self._num_running -= 1
        self.event_queue.stopped |= self._num_running == 0

    # links, crashes, cuts

    def _link_up(self, i: int, round: int) -> None:
        for j in self.peers[i].schedule.links(round, i):
            if j in self._linked[i] or {i, j} & self.crashed or self._num_cuts[min(i, j), max(i, j)]:
                continue
            self._linked[i].add(j)
            self._linked[j].add(i)
            self.peers[i].link_up(j)
            self.peers[j].link_up(i)

    def _unlink(self, i: int, j: int) -> None:
        if j not in self._linked[i]:
            return
        self._linked[i].discard(j)
        self._linked[j].discard(i)
        self.peers[i].link_down(j)
        self.peers[j].link_down(i)

    def _crash(self, peer: int) -> None:
        """Stop a peer as if its process was killed. It sends no message, and the other peers lose their connections to it at once."""
        if self.peers[peer].has_stopped or self.peers[peer].has_finished:
            return
        self.peers[peer].stop()
        self.crashed.add(peer)
        self._count_stopped_peer()
        for j in sorted(self._linked[peer]):
            self._unlink(j, peer)

    def _cut(self, pairs: Sequence[tuple[int, int]]) -> None:
        self._num_cuts.update(pairs)
        for i, j in pairs:
            self._unlink(i, j)

    def _heal(self, pairs: Sequence[tuple[int, int]]) -> None:
        self._num_cuts.subtract(pairs)
        for i in range(self.config.peers):
            self._link_up(i, self.peers[i].round)

    # results

    def summaries(self) -> list[dict[str, object]]:
        """Return a summary of each peer, with the same fields as that of a real peer."""
        made = [PeerSummary.of(self._measured(peer)) for peer in self.peers]
        return [{**summary.as_dict(), "pid": None, "cpu_seconds": None} for summary in made]

    def _measured(self, peer: SimPeer) -> Measured:
        samples, computing = peer.device.accumulator.samples, peer.device.seconds_computing
        return Measured(
            peer.peer,
            "crashed" if peer.peer in self.crashed else self.stop_reason,
            peer.ended_at,
            peer.totals,
            samples,
            computing if samples.started else 0.0,  # a real trainer without an open round reports zeros too
            max(peer.ended_at - computing, 0.0) if samples.started else 0.0,
            peer.bytes_sent,
            peer.bytes_received,
            peer.algorithm.samples_of_workers,
            finding=finding_of(peer.coordination.members.own),
            screened=peer.coordination.members.own.screened,
            epochs=peer.algorithm.state.length.epochs(peer.algorithm.state.samples_clock),
        )
