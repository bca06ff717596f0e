"""Starts a `GossipPeer` and a model of its script for each peer, and injects faults when a script reaches a step."""

import asyncio
import math
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import permutations
from typing import Any, Final, Literal, NamedTuple, cast
from unittest import mock

from grapevine.channel import shared_memory
from grapevine.daemon.base_peer import BoundPorts
from grapevine.daemon.peer import Peer
from grapevine.options.config import Config, validated
from grapevine.options.request import ClusterRequest
from grapevine.options.scripts import read_options
from grapevine.sites.channel.messages import Interrupt
from grapevine.sites.daemon import script_connection
from grapevine.sites.daemon.gossip_peer import GossipPeer, PhaseSession
from grapevine.system.exit_codes import Fatal
from tests.transport.memory import MemoryNetwork
from tests.virtual.cluster import KEEPALIVE_SECONDS, Transport, Wiring
from tests.virtual.gossip.script import LocalScript, Problem, RingScript, Script
from tests.virtual.loop import Process, VirtualLoop
from tests.virtual.trainer import run_peers

#: A run that has not ended after this many virtual seconds hangs.
LIMIT_SECONDS: Final = 400.0

Kind = Literal["kill", "crash", "stop", "pause", "stall", "cut", "join", "break"]


class Fault(NamedTuple):
    """Happens once, when the script of `peer` has made `step` steps, and lasts for `seconds`.

    kill    the script and its daemon end at once, and start again afterwards
    crash   the same, but the daemon survives the script, and leaves the cluster
    stop    the same after a ctrl-C, which first saves a checkpoint if the run has a folder for it
    pause   both are suspended
    stall   only the script is busy, as in a validation
    cut     the peer loses all its connections
    join    the peer starts only when another one reaches the step
    break   the script leaves its loop

    `delay` postpones the fault while the script continues. After the last step, this reaches each moment of the final mean.
    """

    kind: Kind
    peer: int
    step: int
    seconds: float = math.inf
    delay: float = 0.0


@dataclass(frozen=True)
class Plan:
    """One run. `options` are those of `grapevine.join`, and `slowness` multiplies the step time of some peers.

    `bandwidth` is that of each link, in bytes per second. `off_loop` is passed to `run_peers`.
    """

    problem: Problem = field(repr=False)
    options: Mapping[str, Any]
    faults: Sequence[Fault] = ()
    peers: int = 3
    steps: int = 24
    slowness: Mapping[int, float] = field(default_factory=dict)
    seed: int = 0
    bandwidth: float = math.inf
    off_loop: bool = False

    @property
    def request(self) -> ClusterRequest:
        return read_options({"peers": self.peers, "start_timeout": 30, **self.options}).request(["127.0.0.1:1"])

    @property
    def config(self) -> Config:
        return validated({"partition": "iid", "seed": 0, "metrics_port": -1, **self.request.options})


class Result(NamedTuple):
    """The scripts of a run.

    Attributes:
        scripts: All that were started.
        finished: Those that have reached their end, by their peer.
        reached: For each fault that has ended, the steps of each peer at that moment.
        digest: A checksum of the times of all callbacks.
    """

    scripts: list[Script]
    finished: dict[int, Script]
    reached: dict[Fault, dict[int, int]]
    digest: int


class _Machine:
    """A script and its daemon. Create it inside its process."""

    def __init__(self, cluster: _Cluster, number: int, process: Process) -> None:
        plan, request = cluster.plan, cluster.request
        kind = RingScript if request.sums_gradients else LocalScript
        self.script = script = kind(number, request, plan.problem, plan.slowness.get(number, 1.0))
        self.process, self.is_stopped, self._cluster = process, False, cluster
        self.peer = GossipPeer(
            cluster.config,
            number,
            self._make_transport,
            begins=True,
            script=script_connection.ScriptConnection(cast(Any, script.socket)),
            model=script.model,
            vector=script.vector,
            is_stopped=lambda: self.is_stopped,
            session=PhaseSession(),
        )
        self.training = asyncio.create_task(script.run(plan.steps, partial(cluster.before_step, self)))
        self.training.add_done_callback(lambda _: script.socket.hang_up())
        self.serving = asyncio.create_task(self._serve())

    def _make_transport(self, peer: Peer) -> Transport:
        self.transport = Transport(self._cluster.network, peer.parts.identity, service=peer)
        self.transport.process = self.process
        return self.transport

    async def _serve(self) -> None:
        async def addresses(bound: BoundPorts) -> Mapping[int, str]:
            return {i: MemoryNetwork.address(i) for i in (*range(self._cluster.plan.peers), self.script.peer)}

        try:
            await self.peer.run(addresses)
        except Fatal:
            if self.script.steps:  # otherwise it has come after the end of the run
                raise
        finally:
            await self.peer.close()

    def kill(self) -> None:
        self.process.is_dead = True
        self.transport.kill()


class _Cluster:
    def __init__(self, plan: Plan, loop: VirtualLoop) -> None:
        self.plan, self.request, self.config, self._loop = plan, plan.request, plan.config, loop
        self._wiring = Wiring(plan.seed, 0.004)
        for ends in permutations(range(plan.peers), 2):
            self._wiring._network(*ends).bandwidth = plan.bandwidth
        self.network = MemoryNetwork(self._wiring)
        self._machines: list[_Machine] = []
        self._pending, self._operator = [*plan.faults], Process("operator")
        self._injected: list[asyncio.Task[None]] = []
        self._reached: dict[Fault, dict[int, int]] = {}

    def _start(self, number: int) -> None:
        process = Process(f"{number}.{len(self._machines)}")
        self._machines.append(process.run(_Machine, self, number, process))

    async def before_step(self, machine: _Machine) -> bool:
        """Inject the faults that are due, and return whether the script continues its loop."""
        script = machine.script
        for fault in [*self._pending]:
            if (
                fault in self._pending
                and fault.step <= script.steps
                and (fault.peer == script.peer or fault.kind == "join")
            ):
                self._pending.remove(fault)
                if fault.kind == "break":
                    return False
                self._injected.append(self._operator.run(self._loop.create_task, self._inject(fault, machine)))
                await asyncio.sleep(fault.seconds if fault.kind == "stall" else 1e-6)
        return True

    async def _inject(self, fault: Fault, machine: _Machine) -> None:
        await asyncio.sleep(fault.delay)
        match fault.kind:
            case "join":
                self._start(fault.peer)
            case "stall":
                await asyncio.sleep(fault.seconds)
            case "cut":
                await self._cut(fault.peer, fault.seconds)
            case "pause":
                machine.process.is_paused = True
                await asyncio.sleep(min(fault.seconds, KEEPALIVE_SECONDS))
                if fault.seconds > KEEPALIVE_SECONDS:
                    await self._cut(fault.peer, fault.seconds - KEEPALIVE_SECONDS)
                if not machine.process.is_dead:
                    self._loop.resume(machine.process)
            case _:
                await self._end(machine, fault.kind)
                if fault.seconds < math.inf and machine.script.left is None:
                    await asyncio.sleep(fault.seconds)
                    self._start(fault.peer)
        self._reached[fault] = {each.script.peer: each.script.steps for each in self._machines}

    async def _end(self, machine: _Machine, kind: Kind) -> None:
        if kind == "kill":
            machine.kill()
            return
        if kind == "stop":
            if self.config.checkpoint is not None:
                await machine.process.run(self._loop.create_task, machine.peer.save_soon())
            machine.is_stopped = True
            machine.process.run(machine.script.socket.send, Interrupt())
        machine.training.cancel()
        await machine.serving

    async def _cut(self, peer: int, seconds: float) -> None:
        others = [j for j in range(self.plan.peers) if j != peer]
        for j in others:
            self._wiring.cut(peer, j)
        if seconds < math.inf:
            await asyncio.sleep(seconds)
            for j in others:
                self._wiring.heal(peer, j)

    def _is_running(self) -> bool:
        """Return whether a daemon or a fault has yet to end. Raise the errors of all tasks."""
        alive = [each for each in self._machines if not each.process.is_dead]
        awaited = [*self._injected, *(each.serving for each in alive)]
        for task in (*awaited, *(each.training for each in alive)):
            if task.done() and not task.cancelled():
                task.result()
        assert not self._loop.errors, self._loop.errors
        return not all(task.done() for task in awaited)

    async def play(self) -> Result:
        try:
            for number in range(self.plan.peers):
                if not any(each.kind == "join" and each.peer == number for each in self._pending):
                    self._start(number)
            while self._is_running():
                steps = {each.process.name: each.script.steps for each in self._machines if not each.serving.done()}
                assert self._loop.time() < LIMIT_SECONDS, f"the run hangs at the steps {steps}: {self.plan}"
                await asyncio.sleep(0.5)
            scripts: list[Script] = [each.script for each in self._machines]
            finished = {each.peer: each for each in scripts if each.left is not None}
            return Result(scripts, finished, self._reached, self._loop.digest)
        finally:
            await self._clean_up()

    async def _clean_up(self) -> None:
        for machine in self._machines:
            machine.kill()
        for process in (self._operator, *(each.process for each in self._machines)):
            self._loop.resume(process)
            while process.tasks:
                for task in [*process.tasks]:
                    task.cancel()
                await asyncio.sleep(0.5)


def simulate(plan: Plan) -> Result:
    """Run until all daemons have ended."""
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(tempfile, "tempdir", folder),
        mock.patch.object(shared_memory, "MEMORY_FOLDER", folder),
        mock.patch.object(script_connection, "ScriptSocket", lambda socket: socket),
    ):
        return run_peers(lambda loop: _Cluster(plan, loop).play(), plan.seed, off_loop=plan.off_loop)
