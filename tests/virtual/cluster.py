"""Runs a cluster in virtual time and causes the faults of a schedule. Checks the conditions that tests/virtual/__init__.py lists."""

import asyncio
import itertools
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import networkx
import torch
from torch import Tensor

from grapevine.daemon.base_peer import BoundPorts
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.allreduce.ring import RingAlgorithm
from grapevine.gossip.core.round import RoundReport
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.shared_batch.leading.team import RETRY_COST
from grapevine.tasks.peer import TaskPeer
from grapevine.transport.message_stream import MessageStream, SlowNetwork, SlowStream
from grapevine_topology.healing import HealingSchedule
from tests.transport.faulty import FaultyStream, FaultyWiring
from tests.transport.memory import MemoryNetwork, MemoryStream, MemoryTransport
from tests.virtual.carried import CarriedLog
from tests.virtual.loop import Process, VirtualLoop
from tests.virtual.one_machine import models_alone
from tests.virtual.schedule import FAULT_SECONDS, Fault, Schedule
from tests.virtual.trainer import SwitchableTask, run_peers

#: After the last fault, all running peers must finish PROGRESS_ROUNDS rounds within this number of virtual seconds.
PROGRESS_SECONDS = 150.0
PROGRESS_ROUNDS = 5
#: Without training, the distance between the models must fall to this fraction within this number of virtual seconds.
MIXING_SECONDS = 300.0
DISTANCE_LEFT = 0.05
#: Seconds without an answer after which a connection is closed, as gRPC's keepalive does.
KEEPALIVE_SECONDS = 3.0


class InvariantViolated(AssertionError):
    """A run has violated a condition that every run must fulfil."""


class Wiring(FaultyWiring):
    """Connects peers in memory. The connections have a latency, and a test can break them."""

    def __init__(self, seed: int, latency: float) -> None:
        super().__init__(seed)
        self._latency = latency
        self.networks: dict[tuple[int, int], SlowNetwork] = {}

    def delay(self, i: int, j: int, seconds: float) -> None:
        """Increase the latency between two peers by this number of seconds. 0 restores the normal latency."""
        for ends in ((i, j), (j, i)):
            self._network(*ends).latency = self._latency + seconds

    def _network(self, here: int, there: int) -> SlowNetwork:
        ends = (here, there)
        if ends not in self.networks:
            seed = self.seed * 10_000 + here * 100 + there
            self.networks[ends] = SlowNetwork(self._latency, self._latency / 2, seed=seed)
        return self.networks[ends]

    def wire(
        self, here: int, there: int, control: MemoryStream, frames: MemoryStream
    ) -> tuple[MessageStream, MessageStream]:
        super().wire(here, there, control, frames)
        network = self._network(here, there)
        slow = SlowStream(frames, network, shares_uplink=True)
        return SlowStream(control, network, shares_uplink=False), FaultyStream(slow, self, here, there)


class Transport(MemoryTransport):
    """A transport in memory, for simulated processes. When another peer connects, the new tasks must belong to the process of this peer,
    and not to that of the other one."""

    process: Process

    def _spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        return self.process.run(super()._spawn, work, name)


@dataclass(eq=False, slots=True)
class Daemon:
    """One process of one peer. A restarted peer has several, one after the other.

    models: the model [d] after each round.
    reports: (report, begin, end) of each round.
    sums: for algorithms that sum along a ring: for each round, the id of the set of members (view) that computed the sum."""

    peer: TaskPeer
    transport: Transport
    process: Process
    running: asyncio.Task[PeerSummary] | None = None
    models: dict[int, Tensor] = field(default_factory=dict)
    reports: dict[int, tuple[RoundReport, float, float]] = field(default_factory=dict)
    sums: dict[int, int] = field(default_factory=dict)
    started_at: float = 0.0
    stopped_at: float = math.inf


class VirtualCluster:
    """All simulated processes of one schedule.

    current: the running process of each peer that has one.
    daemons: all processes that were ever started.
    faults: (the two peers, begin, end) for each disturbance of a connection.
    unavailable: the peers that are paused, or that have ended and not started again yet."""

    def __init__(self, schedule: Schedule, loop: VirtualLoop) -> None:
        self.schedule = schedule
        self.loop = loop
        self.num_peers = schedule.config.peers
        self.wiring = Wiring(schedule.seed, schedule.latency)
        self.network = MemoryNetwork(self.wiring)
        self.current: dict[int, Daemon] = {}
        self.daemons: list[Daemon] = []
        self.offsets = defaultdict[int, float](float)
        self.faults: list[tuple[tuple[int, int], float, float]] = []
        self.unavailable: set[int] = set()
        self.carried = CarriedLog()

    # machines

    def start(self, i: int) -> Daemon:
        process = Process(f"{i}.{sum(d.peer.peer == i for d in self.daemons)}", self.offsets[i])
        daemon = process.run(self._make, i, process)
        self.current[i] = daemon
        self.daemons.append(daemon)
        return daemon

    def _make_peer(self, i: int, make_transport: Callable[[TaskPeer], Transport]) -> TaskPeer:
        return TaskPeer(self.schedule.config, i, make_transport)

    def _make(self, i: int, process: Process) -> Daemon:
        peer = self._make_peer(i, lambda peer: Transport(self.network, peer.parts.identity, service=peer))
        transport = peer.transport
        assert isinstance(transport, Transport)
        transport.process = process
        daemon = Daemon(peer, transport, process, started_at=self.loop.time())
        count = peer.monitor.round
        self.carried.watch(peer)

        def round(report: RoundReport) -> None:
            now = self.loop.time()
            daemon.reports[report.round] = report, now - report.timing.total, now
            daemon.models[report.round] = peer.runner.master.params.clone()
            if isinstance(peer.parts.algorithm, RingAlgorithm):
                daemon.sums[report.round] = peer.parts.algorithm.finished_in
            count(report)

        peer.monitor.round = round  # type: ignore[method-assign]
        daemon.running = self.loop.create_task(self._live(daemon), name=f"peer {process.name}")
        return daemon

    async def _live(self, daemon: Daemon) -> PeerSummary:
        try:
            return await daemon.peer.run(self._addresses)
        finally:
            await daemon.peer.close()

    async def _addresses(self, bound: BoundPorts) -> Mapping[int, str]:
        return {i: self.network.address(i) for i in range(self.num_peers)}

    def kill(self, daemon: Daemon) -> None:
        """End a process at once, as SIGKILL does."""
        daemon.process.is_dead = True
        daemon.stopped_at = self.loop.time()
        daemon.transport.kill()

    # faults

    async def inject(self, fault: Fault) -> None:
        """Wait until the fault begins, cause it, and wait until it is over. Ignore it if its peer is already paused or has ended."""
        await asyncio.sleep(fault.at)
        i, j = fault.peer, fault.other
        if fault.kind == "clock":
            self.offsets[i] += fault.seconds
            if i in self.current:
                self.current[i].process.clock_offset = self.offsets[i]
        elif fault.kind == "cut":
            await self._cut(i, [j], fault.seconds)
        elif fault.kind == "delay":
            began = self.loop.time()
            self.wiring.delay(i, j, min(fault.seconds, 2.0))
            await asyncio.sleep(fault.seconds)
            self.wiring.delay(i, j, 0.0)
            self.faults.append(((i, j), began, self.loop.time() + 2.0))
        elif i in self.current and i not in self.unavailable and (fault.seconds < math.inf or self._has_begun()):
            self.unavailable.add(i)
            await (self._pause(i, fault.seconds) if fault.kind == "pause" else self._restart(i, fault))
            self.unavailable.discard(i)

    def _has_begun(self) -> bool:
        """Return whether all peers train. Before that, no peer may end permanently, because the training begins only with all of them."""
        return len(self.current) == self.num_peers and all(d.peer.state == "training" for d in self.current.values())

    async def _pause(self, i: int, seconds: float) -> None:
        process = self.current[i].process
        began = self.loop.time()
        others = [j for j in range(self.num_peers) if j != i]
        process.is_paused = True
        await asyncio.sleep(min(seconds, KEEPALIVE_SECONDS))
        if seconds > KEEPALIVE_SECONDS:
            await self._cut(i, others, seconds - KEEPALIVE_SECONDS)
        self.loop.resume(process)
        self.faults += [((i, j), began, self.loop.time()) for j in others]

    async def _cut(self, i: int, others: Sequence[int], seconds: float) -> None:
        began = self.loop.time()
        for j in others:
            self.wiring.cut(i, j)
        await asyncio.sleep(seconds)
        for j in others:
            self.wiring.heal(i, j)
        self.faults += [((i, j), began, self.loop.time()) for j in others]

    async def _restart(self, i: int, fault: Fault) -> None:
        daemon = self.current[i]
        if fault.kind == "kill":
            self.kill(daemon)
        else:
            await self.end(daemon)
        if fault.seconds == math.inf:
            del self.current[i]
        else:
            await asyncio.sleep(fault.seconds)
            self.start(i)

    # the run

    async def play(self) -> None:
        """Train with faults, and then without faults. After that, let the peers only average their models, if the algorithm does this. Stop
        all peers at the end.

        Raise InvariantViolated if a condition is violated."""
        SwitchableTask.trains = True
        starts = [self.loop.call_later(at, self.start, i) for i, at in enumerate(self.schedule.starts)]
        await asyncio.gather(asyncio.sleep(FAULT_SECONDS), *(self.inject(fault) for fault in self.schedule.faults))
        assert all(start.when() <= self.loop.time() for start in starts)
        await self._until_all_advance(PROGRESS_ROUNDS, PROGRESS_SECONDS)
        algorithm = ALGORITHMS[self.schedule.config.algorithm]
        first_without_training = None
        if algorithm.shares_batches:
            await self._check_steps_are_equal()
            self._check_steps_of_one_machine()
        elif issubclass(algorithm, RingAlgorithm):
            await self._check_models_are_equal()
            self._check_shares()
        else:
            first_without_training = await self._mix()
        self._check_no_timeouts()
        if algorithm.has_rounds:
            if self.schedule.config.algorithm == "matcha":
                await self._until_nothing_is_dropped()
            self._check_statuses()
        for daemon in self.current.values():
            await asyncio.sleep(0.01)
            daemon.peer.request_stop("the run is over")
        for daemon in self.current.values():
            await self.end(daemon)
        if algorithm.has_rounds:
            self._check_exchanges()
            # With an outer momentum, the mean still changes after the training has stopped.
            if (
                first_without_training is not None
                and self._is_connected()
                and algorithm.keeps_mean
                and not algorithm.steps_locally
            ):
                self._check_mean(first_without_training)
        if self.loop.errors:
            raise InvariantViolated(f"asyncio reported: {self.loop.errors[0]}")

    async def _until_all_advance(self, rounds: int, seconds: float) -> None:
        goals = {i: daemon.peer.runner.totals.round + rounds for i, daemon in self.current.items()}
        if ALGORITHMS[self.schedule.config.algorithm].shares_batches:
            seconds += (
                RETRY_COST * FAULT_SECONDS
            )  # a peer rests so many times as long as the slower steps with it have cost
        until = self.loop.time() + seconds
        while behind := [i for i, goal in goals.items() if self.current[i].peer.runner.totals.round < goal]:
            for i, daemon in self.current.items():
                assert daemon.running is not None
                if daemon.running.done():
                    raise InvariantViolated(f"peer {i} ended: {daemon.running.exception() or daemon.peer.stop_reason}")
            if self.loop.time() >= until:
                at = {i: daemon.peer.runner.totals.round for i, daemon in self.current.items()}
                raise InvariantViolated(
                    f"peers {behind} finished fewer than {rounds} rounds in {seconds:g} s; rounds: {at}"
                )
            await asyncio.sleep(0.1)

    async def _until_nothing_is_dropped(self) -> None:
        """Wait until the peers have dropped no exchange in their last rounds, but at most MIXING_SECONDS.

        With MATCHA, a peer without a neighbour in a round continues at once. So the peers can drift apart by seconds, and an exchange can
        miss its deadline without a fault."""
        until = self.loop.time() + MIXING_SECONDS
        while any(self._dropped(daemon) for daemon in self.current.values()) and self.loop.time() < until:
            await self._until_all_advance(1, MIXING_SECONDS)

    def _dropped(self, daemon: Daemon) -> list[dict[int, str]]:
        """Return the exchanges with running peers that a peer has dropped in its last three rounds, with the reasons."""
        last = [report.lost for report, _, _ in list(daemon.reports.values())[-3:]]
        return [dict(lost) for lost in last if lost.keys() & self.current.keys()]

    async def end(self, daemon: Daemon) -> None:
        """Stop a peer in the normal way. Check that it leaves no task and no timer behind, and that its report accounts for all samples."""
        assert daemon.running is not None
        name = daemon.process.name
        daemon.peer.request_stop("a fault")
        daemon.stopped_at = min(daemon.stopped_at, self.loop.time())
        done, _ = await asyncio.wait([daemon.running], timeout=60.0)
        if not done:
            raise InvariantViolated(f"peer {name} did not stop within 60 s")
        summary = daemon.running.result()
        await asyncio.sleep(0.1)
        if left := [task.get_name() for task in daemon.process.tasks] + self.loop.timers_of(daemon.process):
            raise InvariantViolated(f"peer {name} left tasks or timers behind: {left}")
        fates = summary.samples_redone + summary.samples_nonfinite + summary.samples_dropped + summary.samples_abandoned
        if summary.samples_started != summary.samples + fates:
            raise InvariantViolated(
                f"peer {name} started {summary.samples_started} samples, but accounts for {summary.samples} + {fates}"
            )

    async def _mix(self) -> int:
        """Switch the training off, and check that the models converge. Return the first round in which no peer trained."""
        controls = [daemon.peer.control for daemon in self.current.values()]
        async with asyncio.timeout(MIXING_SECONDS):  # a peer that catches up changes the mean
            while any(each.round < each.coordination.members.own.gives_from for each in controls):
                await self._until_all_advance(5, MIXING_SECONDS)
        SwitchableTask.trains = False
        # Rounds that have begun may still apply a gradient.
        first = max(daemon.peer.runner.totals.round for daemon in self.current.values()) + 2
        await self._until_all_advance(2, MIXING_SECONDS)
        before = self._distance()
        until = self.loop.time() + MIXING_SECONDS
        await self._until_all_advance(5, MIXING_SECONDS)
        while self._is_connected() and (after := self._distance()) > DISTANCE_LEFT * before + 1e-5:
            await self._until_all_advance(5, MIXING_SECONDS)
            if self.loop.time() > until:
                raise InvariantViolated(
                    f"the models do not converge: their distance was {before:.2g} and is {after:.2g}"
                )
        return first

    async def _check_models_are_equal(self) -> None:
        """Check that the models of all peers are exactly equal, because all peers use the same sum."""
        first = max(daemon.peer.runner.totals.round for daemon in self.current.values())
        await self._until_all_advance(PROGRESS_ROUNDS, PROGRESS_SECONDS)
        rounds = set.intersection(*(set(daemon.models) for daemon in self.current.values()))
        if not (later := [k for k in rounds if k > first]):
            raise InvariantViolated(f"no round after {first} was finished by all peers")
        for k in later:
            models = {i: daemon.models[k] for i, daemon in self.current.items()}
            if any(not torch.equal(model, next(iter(models.values()))) for model in models.values()):
                raise InvariantViolated(f"the models differ after round {k}: {models}")

    async def _check_steps_are_equal(self) -> None:
        """Check that all peers that have made a step have the same model after it. Some may rest meanwhile."""
        first = max(daemon.peer.runner.totals.round for daemon in self.current.values())
        await self._until_all_advance(PROGRESS_ROUNDS, PROGRESS_SECONDS)
        models: dict[int, tuple[int, Tensor]] = {}
        for i, daemon in self.current.items():
            for k, model in daemon.models.items():
                other, its_model = models.setdefault(k, (i, model))
                if k > first and not torch.equal(model, its_model):
                    raise InvariantViolated(f"peers {other} and {i} have different models after step {k}")

    def _check_steps_of_one_machine(self) -> None:
        """Check that each process had the model of one machine after each of its steps, also during the faults."""
        num_steps = 1 + max(k for daemon in self.daemons for k in daemon.models)
        for k, alone in enumerate(itertools.islice(models_alone(self.schedule.config), num_steps)):
            for daemon in self.daemons:
                if k in daemon.models and not torch.allclose(daemon.models[k], alone, rtol=1e-4, atol=1e-5):
                    raise InvariantViolated(
                        f"after step {k}, peer {daemon.process.name} has another model than one machine"
                    )

    def _check_shares(self) -> None:
        """Check that no contribution counts twice. Each peer reports its share in the sum of a round, and the shares must add up to 1.

        The total may be less if a peer was killed before it finished the round."""
        members: dict[tuple[int, int], list[RoundReport]] = {}
        for daemon in self.daemons:
            for round, id in daemon.sums.items():
                members.setdefault((round, id), []).append(daemon.reports[round][0])
        for (round, _), reports in members.items():
            share, is_whole = sum(report.weight for report in reports), len(reports) > reports[0].num_received
            expected, config = 1.0, self.schedule.config
            if is_whole and config.weighting == "samples" and config.algorithm != "ring-all-reduce":
                # A mean of displacements also divides by the peers that have finished less than a batch.
                expected = sum(report.num_samples for report in reports) / config.batch_size / len(reports)
            if share > max(expected, 1) + 1e-6 or (is_whole and share > 0 and abs(share - expected) > 1e-6):
                raise InvariantViolated(
                    f"the shares of {len(reports)} members in the sum of round {round} add up to {share}"
                )

    def _is_connected(self) -> bool:
        """Return whether the running peers are connected with each other, over the edges of all rounds. A missing peer may have been the
        only connection between two parts, unless the graph heals."""
        schedule = next(iter(self.current.values())).peer.parts.schedule
        if isinstance(schedule, HealingSchedule):
            return True
        graph = networkx.Graph([edge for round in range(100) for edge in schedule.control_graph(round).edges])
        return bool(networkx.is_connected(graph.subgraph(self.current)))

    def _distance(self) -> float:
        models = torch.stack([daemon.peer.runner.master.params for daemon in self.current.values()])
        return float((models - models.mean(0)).norm(dim=1).max())

    def _check_no_timeouts(self) -> None:
        """Check that no round ended by its time-out."""
        for daemon in self.daemons:
            for round, (report, begin, end) in daemon.reports.items():
                if report.close_reason == "timeout":
                    raise InvariantViolated(
                        f"peer {daemon.process.name} closed round {round} by time-out, from {begin:.1f} to {end:.1f}"
                    )

    def _check_statuses(self) -> None:
        """Check that each peer has the right status of all others, long after the last fault.

        A peer can detect that another one is running only if a path of connections leads to it."""
        is_connected = self._is_connected()
        for i, daemon in self.current.items():
            view = daemon.peer.control.coordination
            if is_connected and (away := {j: str(view.status(j)) for j in self.current if not view.is_alive(j)}):
                raise InvariantViolated(f"peer {i} has a wrong status of running peers: {away}")
            if alive := [j for j in range(self.num_peers) if j not in self.current and view.is_alive(j)]:
                raise InvariantViolated(f"peer {i} considers peers alive that have ended: {alive}")
            if dropped := self._dropped(daemon):
                raise InvariantViolated(f"peer {i} dropped exchanges long after the last fault: {dropped}")

    def _check_exchanges(self) -> None:
        """Check that each exchange has counted at both peers or at neither.

        Exchanges during a fault are exceptions, if it affected one of the two peers or their connection. The fault may have lost or delayed
        a confirmation."""
        if self.carried.exchanges:
            self._check_carried_exchanges()
            return
        for one, other in itertools.permutations(self.daemons, 2):
            i, j = one.peer.peer, other.peer.peer
            for round in one.reports.keys() & other.reports.keys():
                report, *times = one.reports[round]
                other_report, *other_times = other.reports[round]
                begin, end = min(times[0], other_times[0]), max(times[1], other_times[1])
                if (
                    i not in other_report.lost
                    or j not in report.mixed
                    or max(one.started_at, other.started_at) > begin
                    or min(one.stopped_at, other.stopped_at) <= end
                ):
                    continue
                if not any(at <= end and until >= begin for pair, at, until in self.faults if set(pair) == {i, j}):
                    raise InvariantViolated(
                        f"in round {round} an exchange counted at peer {i}, but peer {j} dropped it: {other_report.lost[i]}"
                    )

    def _check_carried_exchanges(self) -> None:
        """Check the same for exchanges that may end in different rounds at their two ends, and that both use the same weight."""
        for first, *others in self.carried.exchanges.values():
            for other in others:
                if first.weight == other.weight:
                    continue
                giver, taker = sorted((first, other), key=lambda end: end.weight)
                records = (d.peer.control.coordination.members.own for d in self.daemons if d.peer.peer == taker.peer)
                if (giver.weight, taker.weight) == (0, 1) and any(each.gives_from for each in records):
                    continue  # it was behind
                begin, end = min(first.opened_at, other.opened_at), max(first.ended_at, other.ended_at)
                ends = {first.peer, other.peer}
                faults = [(at, until) for pair, at, until in self.faults if set(pair) == ends]
                faults += [(d.stopped_at, d.stopped_at + 3) for d in self.daemons if d.peer.peer in ends]
                if (first.weight and other.weight) or not any(at <= end and until >= begin for at, until in faults):
                    raise InvariantViolated(f"the two ends of an exchange disagree: {first}, {other}")

    def _check_mean(self, first: int) -> None:
        """Check that averaging does not change the mean of the models. first: the first round without training."""
        rounds = set.intersection(*(set(daemon.models) for daemon in self.current.values()))
        means = {k: torch.stack([d.models[k] for d in self.current.values()]).mean(0) for k in rounds if k >= first}
        means = {k: mean - self.carried.one_sided_change(k, first) / len(self.current) for k, mean in means.items()}
        start = means[min(means)]
        for k, mean in sorted(means.items()):
            if not torch.allclose(mean, start, rtol=1e-4, atol=1e-4):
                raise InvariantViolated(f"averaging changed the mean of the models from {start} to {mean} in round {k}")

    async def clean_up(self) -> None:
        """Kill all simulated processes and end their tasks, so that nothing still runs after this schedule."""
        for daemon in self.daemons:
            self.kill(daemon)
        for daemon in self.daemons:
            self.loop.resume(daemon.process)
            while daemon.process.tasks:
                for task in list(daemon.process.tasks):
                    task.cancel()
                await asyncio.sleep(0.5)


def simulate(schedule: Schedule, *, log: Callable[[str], object] = lambda line: None) -> int:
    """Run a schedule. Return a checksum of all callbacks, which must be the same if the schedule runs again.

    log: called with each line that a peer logs. Raise InvariantViolated if a condition is violated."""

    async def main(loop: VirtualLoop) -> int:
        with logging_to(log, loop):
            cluster = VirtualCluster(schedule, loop)
            try:
                await cluster.play()
            finally:
                await cluster.clean_up()
        return loop.digest

    return run_peers(main, schedule.seed, off_loop=schedule.off_loop)


@contextmanager
def logging_to(write: Callable[[str], object], loop: VirtualLoop) -> Iterator[None]:
    """Pass each line that a peer logs inside a `with` block to `write`, with its virtual time."""
    logger, handler = logging.getLogger("grapevine"), _Log(loop, write)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


class _Log(logging.Handler):
    def __init__(self, loop: VirtualLoop, write: Callable[[str], object]) -> None:
        super().__init__()
        self._loop = loop
        self._write = write

    def emit(self, record: logging.LogRecord) -> None:
        self._write(f"{self._loop.time():8.3f} {record.getMessage()}")
