"""Connects the training loops of this host to a run of a gossip algorithm. Each one is the trainer of a peer.

A peer needs the size of its model, so it starts at the first step of its loop. Each later phase, with other parameters, has a new peer.
"""

import asyncio
import gc
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from torch import Tensor

from grapevine.assembly.parts import BAD_INPUT, make_schedule
from grapevine.assembly.planning import memory_of, plan_of
from grapevine.channel.shared_memory import take_vector
from grapevine.checkpoints.checkpoints import adopt_checkpoints
from grapevine.checkpoints.folder import seed_for
from grapevine.checkpoints.phases import folder_of, last_phase, next_run, phase_of
from grapevine.checkpoints.resumed import newest_settings, resumed_graph
from grapevine.daemon.joining import NewerState, Restart
from grapevine.launch.addresses import page_port
from grapevine.launch.slots.process import open_peer
from grapevine.launch.slots.start import Slot
from grapevine.options.config import Config, validated
from grapevine.options.memory import MemoryNeed
from grapevine.options.plan import Origins, TrainingPlan
from grapevine.options.problem import Problem, difference
from grapevine.options.request import ClusterRequest
from grapevine.options.scripts import SHARED_BY_SITES
from grapevine.security.keyring import Keyring
from grapevine.sites.channel.gossip import PhaseModel
from grapevine.sites.channel.messages import Joined, LeftCluster, StartAgain
from grapevine.sites.daemon.earlier_phases import ModelFile, fetch_phase, skip_phase
from grapevine.sites.daemon.early_ends import Absences, Needed, report
from grapevine.sites.daemon.gossip_peer import GossipPeer, PhaseSession
from grapevine.sites.daemon.listener import ScriptListener
from grapevine.sites.daemon.script_connection import ScriptConnection
from grapevine.sites.daemon.script_requests import REQUESTS, Absent, SendPhase, as_reply
from grapevine.sites.daemon.session import Session
from grapevine.sites.daemon.stop_requests import Saver
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.host_memory import host_bytes
from grapevine.system.own_process import print_notice, print_warning
from grapevine.wire.gossip_pb2 import Eviction

#: A loop waits at most this many seconds for the earlier loops of this host. So each gets the same slot and checkpoints in each run.
ORDER_SECONDS: Final = 30.0
#: If the training has not begun after this many seconds, Grapevine prints the reason.
PATIENT_SECONDS: Final = 5.0


@dataclass(slots=True)
class _Loop:
    """The state of one training loop that persists across phases.

    Attributes:
        slot: Its slot in this phase, if it trained in the previous one.
        expected: The number of peers expected in this phase, if it trained in the previous one.
        steps: The cluster's step count for the last completed phase.
        restart: Set while it leaves its run for the newer state of another site.
    """

    number: int
    script: ScriptConnection
    phase: int = 1
    slot: Slot | None = None
    expected: int = 0
    steps: int = 0
    loaded_in: float = 0.0
    evictions: tuple[Eviction, ...] = ()
    restart: Restart | None = None


class GossipSession(Session):
    """Calls `on_model` on a thread when a loop begins a phase."""

    def __init__(
        self,
        request: ClusterRequest,
        stopped: asyncio.Event | None = None,
        on_model: Callable[[PhaseModel], object] = id,
        keyring: Keyring | None = None,
    ) -> None:
        if request.checkpoint is not None:  # a run keeps its name when it continues
            request = request._replace(run_seed=seed_for(Path(request.checkpoint)))
        super().__init__(request, stopped, keyring)
        self._former: Collection[int] = ()
        self._on_model = on_model
        self._has_slot = [asyncio.Event() for _ in range(request.num_loops)]
        self._shown: set[TrainingPlan | MemoryNeed] = set()
        self._absences, self._have_stepped = Absences(request), set[int]()
        self._finals: dict[SendPhase, ModelFile] = {}

    def forget(self, number: int) -> None:
        self._stops.forget(number)
        self._has_slot[number].set()
        self._first_listens.set()

    async def report_absence(self, number: int, code: int) -> None:
        is_open = self._request.seed is None
        if number in self._have_stepped:
            return
        name = f"process {number}" + f" on {socket.gethostname()}" * is_open
        absent = Absent(name, may_return=is_open and code != 0)
        self._absences.add(absent, is_needed=not number)  # only the first loop writes results
        if is_open:
            with suppress(Fatal, ConfigError):
                await report(absent, self.search)

    async def connect(self, number: int, listener: ScriptListener) -> None:
        listener.on_stop_request = self._stops.add
        script = ScriptConnection(await listener.loop(number))
        try:
            options = self._options(number)
            make_schedule(config := validated(options))
            await asyncio.to_thread(self._keep_graph, config)
            await self._follow(_Loop(number, script), options)
        except Exception as error:
            script.send(self._failure(ConfigError(str(error)) if isinstance(error, BAD_INPUT) else error))
        finally:
            self.forget(number)
            self._arrived[number].set()
            await script.finish()

    def _keep_graph(self, config: Config) -> None:
        """Give a run that this host begins the graph of its checkpoints. The other hosts get it with their invitation."""
        if config.checkpoint is not None and config.has_default_graph:
            saved = newest_settings(folder_of(config.checkpoint, last_phase(config.checkpoint)), config, None)
            if graph := resumed_graph(config, saved):
                self.search.new_run = {**(self.search.new_run or {}), "topology": graph}

    def _is_stopped(self) -> bool:
        """Return whether the user has stopped the scripts. Until their checkpoint, they train as usual."""
        return self._stopped.is_set() and not self._stops.is_saving

    def _options(self, number: int) -> Mapping[str, object]:
        own = {"metrics_port": page_port(self._request.metrics_port, number)}
        return {"log_level": "error", "partition": "iid", "seed": 0, **self._request.options, **own}

    async def _wait_for_turn(self, number: int) -> None:
        if number:  # the first loop of this host may have to start the run
            await self._first_listens.wait()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._has_slot[number - 1].wait(), ORDER_SECONDS)

    async def _follow(self, loop: _Loop, options: Mapping[str, object]) -> None:
        """Serve all phases of a loop. Raises Fatal."""
        began = time.monotonic()
        while isinstance(model := await self._next_model(loop), PhaseModel):
            loop.loaded_in = loop.loaded_in or time.monotonic() - began
            file = ModelFile(model.path)
            vector = take_vector(Path(model.path), model.num_elements)
            self._have_stepped.add(loop.number)
            await asyncio.to_thread(self._on_model, model)
            await self._wait_for_turn(loop.number)
            serve = partial(self._serve_phase, loop, model, vector)
            left = await (self._with_slot(options, serve) if loop.slot is None else serve(loop.slot))
            if isinstance(left, NewerState):
                loop.script.send(StartAgain(left.message))
                continue
            if isinstance(left, Fatal):
                raise left
            if not left.goes_on:
                return
            if self._request.seed is None:  # other hosts can join
                file.append_steps(loop.steps)
                self._finals.setdefault(SendPhase(loop.phase, model.fingerprint), file)
            loop.phase += 1
            loop.script.send(left)

    async def _next_model(self, loop: _Loop) -> object:
        """Return the loop's next request. Before a restart, drop those for the former peer."""
        while True:
            request = await loop.script.request()
            if loop.restart is None or isinstance(request, PhaseModel | None):
                return request

    async def _with_slot(
        self, options: Mapping[str, object], serve: Callable[[Slot], Awaitable[LeftCluster | Fatal]]
    ) -> LeftCluster | Fatal:
        return await self.search.run(options, serve)

    async def _serve_phase(self, loop: _Loop, model: PhaseModel, vector: Tensor, slot: Slot) -> LeftCluster | Fatal:
        """Train or fast-forward through one phase, and return its outcome. Errors that the slot search should retry are raised."""
        self._has_slot[loop.number].set()
        if phase_of(slot.config.run) == loop.phase:
            return await self._train(loop, model, vector, slot)
        if phase_of(slot.config.run) < loop.phase:
            return Fatal(ExitCode.LOST, f"the run ended before this script reached phase {loop.phase}")
        self._first_listens.set()
        self.search.release(slot)
        loop.steps = await fetch_phase(slot, SendPhase(loop.phase, model.fingerprint), vector)
        loop.script.send(Joined(0, slot.number, len(slot.addresses) - 1, "", ""))
        if not (left := await skip_phase(loop.script, loop.steps)).goes_on:
            loop.script.send(left)
        return left

    def _show(self, plan: TrainingPlan) -> None:
        """Print each plan once on this host. A later phase has another one only if its optimizers differ."""
        if plan not in self._shown:
            self._shown.add(plan)
            print_notice(plan.describe())
            for message in plan.warnings:
                print_warning(message)

    def _show_memory(self, config: Config, peer: int, model: PhaseModel) -> None:
        """Print the estimate before the daemon allocates its vectors, and warn if the peers of this host can't fit."""
        plan = plan_of(config, model.workload, model.decided)
        frozen = sum(each.num_bytes for each in model.frozen)
        footprint = model.footprint._replace(trained=model.num_elements, frozen_bytes=frozen)
        need = memory_of(config, footprint, plan, make_schedule(config), peer)
        if need not in self._shown:
            self._shown.add(need)
            print_notice(need.describe())
            for message in need.shortages(footprint.device_bytes, host_bytes(), on_host=self._request.num_loops):
                print_warning(message)

    async def _train(self, loop: _Loop, model: PhaseModel, vector: Tensor, slot: Slot) -> LeftCluster | Fatal:
        """Run the peer of a phase, and return how the phase ended."""
        number, script = loop.number, loop.script
        config = slot.config.with_origins(Origins(self._request.option_sources, self._request.selection))
        until = time.monotonic() + config.start_timeout
        if model.site.ranks:
            config = config.model_copy(update={"resume_changed": self._request.resume_changed})
            _warn_about_difference(model.problem, slot)
        if config.checkpoint is not None:
            config = config.model_copy(update={"checkpoint": (folder := folder_of(config.checkpoint, loop.phase))})
            # If one peer can train alone, the only checkpoints in a shared folder may be those of a running host.
            if self._request.seed is None and self._request.num_loops == 1 and (slot.begins or config.min_peers != 1):
                await asyncio.to_thread(adopt_checkpoints, folder, slot.number)
        if not number:
            self._show_memory(config, slot.number, model)
        session = PhaseSession(
            partial(self._on_caller, slot), self._answer, partial(self._wait_for_other_loops, number), loop.expected
        )
        if loop.phase == 1:
            session = session._replace(is_patient=self._is_patient, check=self._absences.check)
        shared = {name: value for name in SHARED_BY_SITES if (value := getattr(self._request, name)) is not None}
        session = session._replace(former=self._former, restart=loop.restart, shared=shared)
        make = partial(
            GossipPeer, script=script, model=model, vector=vector, is_stopped=self._is_stopped, session=session
        )
        async with open_peer(slot._replace(config=config, begins=True), make, loaded_in=loop.loaded_in) as peer:
            if (
                loop.phase > 1 or loop.restart
            ):  # until now, the connection has referred to the last peer and its vectors
                gc.collect()

            def explain() -> None:
                if peer.state in ("starting", "ready") and not (
                    number or config.is_open or peer.control.coordination.has_begun
                ):
                    wanted = peer.joining.expected or config.min_peers or config.peers
                    print_notice(f"waiting until {wanted} processes have reached their first step")

            def joined() -> None:
                self._show(peer.parts.algorithm.state.plan)
                self._stops.savers[number] = Saver(peer.save_soon, peer.checkpoint_seconds)
                buffers = {each.member.loop.private for each in peer.control.coordination.members.held.values()}
                script.send(self._join(number, slot, peer)._replace(has_other_buffers=len(buffers) > 1))

            peer.on_start += [*(partial(peer.control.evictions.accept, each) for each in loop.evictions), joined]
            explaining = asyncio.get_running_loop().call_later(PATIENT_SECONDS, explain)
            try:
                await self._run(number, slot, peer)
            except Fatal as fatal:
                is_final = number in self.joined or script.is_closed or isinstance(fatal, Needed)
                if not is_final and time.monotonic() < until:
                    raise
                return fatal
            finally:
                explaining.cancel()
                self._stops.savers.pop(number, None)
                self._is_complete |= peer.has_finished_run and not (number or peer.left.goes_on)
        loop.steps, loop.evictions = peer.final_steps, (*peer.control.evictions.orders.values(),)
        if (newer := peer.newer_state) is not None:
            loop.slot, loop.restart = _next_slot(slot, peer, slot.config.run), newer.restart
            return newer
        loop.slot, loop.expected = _next_slot(slot, peer, next_run(slot.config.run)), peer.phase_end.num_next
        return peer.left if peer.is_complete else Fatal(ExitCode.LOST, peer.stop_reason)

    async def _answer(self, peer: GossipPeer, question: bytes) -> Tensor | None:
        try:
            request = REQUESTS.decode(question)
        except ValueError:
            return None
        if isinstance(request, Absent):
            self._absences.add(request)
            return as_reply(b".")
        if isinstance(request, SendPhase):
            return self._finals[request].as_bytes() if request in self._finals else None
        return await peer.frozen.answer(request)


def _warn_about_difference(own: Problem, slot: Slot) -> None:
    """Name what the inviting site trains differently. In an open run, the handshake also refuses other settings."""
    with suppress(ValueError, LookupError, TypeError):
        other = Problem.from_json(slot.problem)
        if found := difference(own, other._replace(settings=()) if slot.config.is_open else other):
            print_warning(f"the run {found.what}; if that changes the loss or the update, this site harms the model")


def _next_slot(slot: Slot, peer: GossipPeer, run: str) -> Slot:
    """Return the slot for the successor of this peer, with the same ports."""
    listen = f"{slot.config.listen.rpartition(':')[0]}:{peer.bound.address.rpartition(':')[2]}"
    own = {"run": run, "listen": listen}
    addresses = {**peer.control.neighbors.addresses}
    config, port = slot.config.model_copy(update=own), max(peer.bound.metrics_port, 0)
    return slot._replace(config=config, addresses=addresses, begins=False, page_port=port, problem="")
