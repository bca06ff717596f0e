"""Simulates a whole cluster in virtual time.

`Simulation` creates all peers of a run and connects them. It also carries out the events of the scenario, in which peers crash and
connections break, and it evaluates the mean model. `simulate` (simulate.py) makes the report of the run.
"""

from __future__ import annotations

import gc
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial
from typing import Final

import torch
from torch import Tensor

from grapevine.assembly import (
    make_accumulator,
    make_algorithm,
    make_model,
    make_optimizer,
    make_policy,
    make_round_settings,
    make_scenario,
    make_schedule,
    make_shares,
    make_stragglers,
    make_stream,
    make_wire,
    max_rounds,
    nominal_chunk_seconds,
    parameter_server_of,
    steps_locally,
)
from grapevine.config import TIMING, Config
from grapevine.exit_codes import ExitCode, Fatal
from grapevine.gossip.algorithm import Algorithm, Optimizer, RoundBroken
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.gossip_round import payload_bytes
from grapevine.gossip.round import RoundReport
from grapevine.scenario import Network
from grapevine.sim.device import Device, GradientSource, NoGradients, TaskGradients
from grapevine.sim.driver import SimPeer
from grapevine.sim.event_queue import EventQueue
from grapevine.sim.network import NetworkModel
from grapevine.sim.prefetching import Prefetcher, start_prefetcher
from grapevine.sim.sharing import PartDevice, PendingSum, SharedSteps
from grapevine.statistics.figures import Measured, PeerSummary
from grapevine.statistics.observation import Observation, consensus_distance, model_of, time_at_loss
from grapevine.training.accumulator import NONFINITE_LIMIT
from grapevine.training.chunk import LocalGradientWorker
from grapevine.training.evaluate import Evaluator
from grapevine.training.task import load_task

CHUNK_SECONDS: Final = 0.01
"""How long a chunk (a part of a batch) takes on a device of normal speed, if neither the options nor the scenario say it."""


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Switch off the part of Python's memory management that searches for unused cycles of objects. A simulation has millions of objects
    and creates hardly any cycles, so the search would only take time."""
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()


class _NoOptimizer:
    """An optimizer that does nothing. For simulations without a model."""

    def step(self, gradient: Tensor, samples_clock: int, scale: float = 1.0) -> None:
        return None

    def learning_rate(self, samples_clock: int) -> float:
        return 1.0


class Simulation:
    """One simulated training run.

    exact: compute the gradients in the same parts as a real peer, so that the result has the same bits as in a real run. Otherwise, all
    samples of a round are computed in one pass if the model has no buffers. This is faster.
    num_parameters: the assumed size of the model with `--task timing`, which has no model. The size of messages depends on it.
    progress: called after each evaluation.

    curve: the results of all evaluations.
    failure: the error that ended the run, or None.
    rounds: how many rounds the fastest peer has finished.
    crashed: the numbers of the crashed peers.

    Raises the errors in `grapevine.assembly.BAD_INPUT`.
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
        self.network = NetworkModel(
            self.scenario.network or Network(), config.peers, self.scenario.partition, config.seed
        )
        self.curve: list[Observation] = []
        self.stop_reason = ""
        self.seconds_to_target: float | None = None
        self.failure: Fatal | None = None
        self.evaluator: Evaluator | None = None
        self.rounds = 0
        self._progress = progress
        self._max_rounds = [max_rounds(config, peer) for peer in range(config.peers)]
        self._redraws_graph = config.method.redraws_graph
        self._linked: list[set[int]] = [set() for _ in range(config.peers)]
        self._num_running = config.peers
        self._params = torch.zeros(config.peers, 0)
        self._num_parameters = num_parameters
        self._full_bytes = _payload_bytes(config, num_parameters)
        num_shards = ALGORITHMS[config.algorithm].num_shards
        self._num_shards = cache(partial(num_shards, num_elements=num_parameters, wire=make_wire(config)))
        self._sized = False
        self._prefetcher: Prefetcher | None = None
        self.crashed: set[int] = set()
        # For each pair of peers: how many interruptions of the network separate them now. Several can overlap.
        self._num_cuts: Counter[tuple[int, int]] = Counter()
        self.peers: list[SimPeer] = []  # each peer keeps this list, so it exists before them
        settings = make_round_settings(config)
        self.peers += [
            SimPeer(i, self, algorithm, device, make_policy(config, i), settings)
            for i, (algorithm, device) in enumerate(self._make_parts(exact))
        ]

        if config.method.shares_batches:
            self._share_batches()

    # building

    def _share_batches(self) -> None:
        """Let the peers make their steps together."""
        made: list[SharedSteps] = []
        sums: dict[tuple[int, int, int], PendingSum] = {}
        made += [SharedSteps(peer, self, made, sums, self.config.chunk_samples) for peer in self.peers]
        for peer, steps in zip(self.peers, made, strict=True):
            peer.sharing = steps

    def _make_parts(self, exact: bool) -> list[tuple[Algorithm, Device]]:
        config = self.config
        stragglers = make_stragglers(config, self.scenario)
        chunk_seconds = nominal_chunk_seconds(config, self.scenario) or CHUNK_SECONDS
        kind = PartDevice if config.method.shares_batches else Device
        made = []
        for i, (params, optimizer, gradients) in enumerate(
            self._without_model() if config.task == TIMING else self._with_model(exact)
        ):
            accumulator = make_accumulator(config, params, optimizer)
            device = kind(gradients, accumulator, stragglers[i], chunk_seconds)
            stands_for = None if params.numel() else self._num_parameters
            made.append((make_algorithm(config, i, params, optimizer(params), stands_for), device))
        return made

    def _without_model(self) -> Iterator[tuple[Tensor, Callable[[Tensor], Optimizer], GradientSource]]:
        for _ in range(self.config.peers):
            yield torch.zeros(0), lambda params: _NoOptimizer(), NoGradients(self.config.chunk_samples)

    def _with_model(self, exact: bool) -> Iterator[tuple[Tensor, Callable[[Tensor], Optimizer], GradientSource]]:
        """Create the model and the data. Yield for each peer: its vector of the model [d], a function that creates an optimizer for such a
        vector, and the source of its gradients."""
        config = self.config
        task = load_task(config.task)
        model = make_model(config, task)
        data = task.train_data()
        gradient_worker = LocalGradientWorker(task, make_model(config, task), data)
        shares = make_shares(config, task, data)
        fuse = not exact and model.layout.num_buffers == 0
        if fuse and not (steps_locally(config) or config.method.shares_batches):
            self._prefetcher = start_prefetcher(task, make_model(config, task).module, data)
        self._params = model.vector.repeat(config.peers, 1)
        self._sized = True
        self.evaluator = Evaluator(task, config.seed, config.eval_samples)
        for i in range(config.peers):
            stream = make_stream(config, shares, i)
            yield (
                self._params[i],
                partial(make_optimizer, config, task, model),
                TaskGradients(gradient_worker, stream, fuse=fuse, prefetcher=self._prefetcher),
            )

    # for the peers

    def linked_peers(self, peer: int) -> set[int]:
        """Return the peers that are connected with this peer. The set is updated when connections break or return."""
        return self._linked[peer]

    def vector_bytes(self, vector: Tensor, num_members: int = 0) -> int:
        """Return how many bytes a vector takes in a message. With the task `timing`, all vectors are empty, so the size is computed from
        num_parameters. num_members: how many peers form the ring of the sender, if not all."""
        if self._sized:
            return vector.numel() * vector.element_size()
        return self._full_bytes // self._num_shards(num_members or len(self.peers))

    def model_bytes(self) -> int:
        """Return how many bytes a copy of the model takes in a message."""
        return self._params[0].nbytes if self._sized else 4 * self._num_parameters

    def round_ended(self, peer: SimPeer, report: RoundReport) -> bool:
        """Handle the report of a round that this peer has finished. Return whether the peer must begin another round."""
        if peer.round > self.rounds:
            self.rounds = peer.round
        most, samples = self._max_rounds[peer.peer], peer.algorithm.state.samples_clock
        is_last_sample = samples >= (self.config.max_samples or math.inf)
        if is_last_sample or (most is not None and peer.round >= most):
            self._set_stop_reason(
                f"{samples:,} samples are done" if is_last_sample else f"{peer.round} rounds are done"
            )
            if peer.sharing is not None:
                self.training_ended(peer)
            else:
                peer.leave()
                self._count_stopped_peer()
            return False
        if self._redraws_graph:
            self._link_up(peer.peer, peer.round)
        return True

    def training_ended(self, peer: SimPeer) -> None:
        """End the rounds of this peer, because the peers that share their batches have completed the training."""
        if not peer.has_finished:
            assert peer.sharing is not None
            peer.has_finished, peer.ended_at = True, self.event_queue.now
            peer.sharing.end()
            self._count_stopped_peer()

    def broken(self, peer: SimPeer, error: RoundBroken | Fatal) -> None:
        """End the run, because a peer can't finish a round. If it needs another peer that has left in order, the run has only ended.
        Otherwise the run counts as failed. Real runs have the same rule."""
        if isinstance(error, RoundBroken) and peer.coordination.members.has_left(error.peer):
            self._set_stop_reason(f"peer {error.peer} left, and {self.config.algorithm} needs {error.needs}")
        else:
            self.failure = (
                error if isinstance(error, Fatal) else Fatal(ExitCode.LOST, error.sentence(self.config.algorithm))
            )
            self._set_stop_reason(self.failure.sentence)
        self.event_queue.stopped = True

    def diverged(self, peer: SimPeer) -> bool:
        """End the run if this peer has computed too many NaN or infinite gradients in a row. Return whether it ends."""
        in_a_row = peer.device.nonfinite_in_a_row
        if in_a_row < NONFINITE_LIMIT:
            return False
        reason = f"peer {peer.peer}: {in_a_row} chunks in a row had NaN or infinite gradients; lower --lr or look at the data"
        self.failure = Fatal(ExitCode.NONFINITE, reason)
        self._set_stop_reason(reason)
        self.event_queue.stopped = True
        return True

    # the run

    @_without_garbage_collection()
    def run(self) -> None:
        """Run the simulation until the target loss is reached, until a limit of the options is reached, or until all peers have stopped.

        Raises TraceEnded if the speed of a device comes from a file, and the file has too few lines."""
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
            event_queue.call_at(config.max_seconds, self._time_is_up)
        try:
            event_queue.run()
        finally:
            if self._prefetcher is not None:
                self._prefetcher.close()
        for peer in self.peers:
            if not peer.has_stopped:
                peer.stop()
            # Some gradients were returned for a round that did not end, so no update of the model contains their samples.
            peer.device.revoke(peer.device.samples.applied - peer.totals.samples)
        if len(self.crashed) == config.peers:
            self.failure = Fatal(ExitCode.LOST, "all peers have crashed")
            self._set_stop_reason(self.failure.sentence)
        elif self.evaluator is not None and (not self.curve or self.curve[-1].seconds < event_queue.now):
            self._evaluate()

    def _observe(self) -> None:
        """Evaluate the mean of all models. End the run if the target loss is reached, otherwise schedule the next evaluation. The observer
        of a real run does the same."""
        before = self.curve[-1] if self.curve else None
        if before is None or self._mean_round() > before.rounds:
            observation = self._evaluate()
        else:  # no model has changed
            observation = replace(before, seconds=self.event_queue.now)
        if self.config.target_loss is not None and observation.loss <= self.config.target_loss:
            self.seconds_to_target = time_at_loss(before, observation, self.config.target_loss)
            self._set_stop_reason(f"target loss {self.config.target_loss:g} reached")
            self.event_queue.stopped = True
            return
        if self._num_running:
            self.event_queue.call_at(self.event_queue.now + self.config.eval_every, self._observe)

    def _evaluate(self) -> Observation:
        assert self.evaluator is not None
        models = self.models()
        mean = model_of(models, self.alive(), parameter_server_of(self.config))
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
        """Return the mean of the peers' round numbers. If one peer has the model of the run, return its round number."""
        if self.config.method.shares_batches:
            return max(peer.round for peer in self.peers)
        server = parameter_server_of(self.config)
        return sum(peer.round for peer in self.peers) / len(self.peers) if server is None else self.peers[server].round

    def alive(self) -> list[int]:
        """Return the peers to which the rows of `models` belong."""
        return [peer.peer for peer in self.peers if peer.peer not in self.crashed]

    def models(self) -> Tensor:
        """Return the models [n, d] of all peers that have not crashed. If the peers share their batches, all have the model of the peer
        with the most steps, because others may only be late."""
        alive = self.alive()
        if alive and self.config.method.shares_batches:
            return self._params[max(alive, key=lambda i: self.peers[i].round)].expand(len(alive), -1)
        return self._params[alive] if len(alive) < len(self.peers) else self._params

    def samples(self) -> int:
        """Return how many samples the updates of the model contain so far, summed over all peers."""
        return sum(peer.totals.samples for peer in self.peers)

    def _time_is_up(self) -> None:
        self._set_stop_reason(f"{self.config.max_seconds:g} s are over")
        self.event_queue.stopped = True

    def _set_stop_reason(self, reason: str) -> None:
        self.stop_reason = self.stop_reason or reason

    def _count_stopped_peer(self) -> None:
        self._num_running -= 1
        self.event_queue.stopped = self._num_running == 0

    # links, crashes, cuts

    def _link_up(self, i: int, round: int) -> None:
        for j in self.schedule.links(round, i):
            self._link(i, j)

    def _link(self, i: int, j: int) -> None:
        if j in self._linked[i] or {i, j} & self.crashed or self._num_cuts[min(i, j), max(i, j)]:
            return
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
        samples, computing = peer.device.samples, peer.device.seconds_computing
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
        )


def _payload_bytes(config: Config, num_parameters: int) -> int:
    return ALGORITHMS[config.algorithm].vectors_in_payload * payload_bytes(make_wire(config), num_parameters)
