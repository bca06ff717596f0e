"""Deterministic simulation of shared calls: real `Member`s and real clients, with a simulated daemon, network and clock.

Each script is a greenlet, which runs until it sleeps or waits for its daemon. All else is a queue of events."""

import heapq
import io
import itertools
import math
import random
import tempfile
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import torch
from greenlet import greenlet  # type: ignore[import-untyped]
from torch import Tensor

from grapevine.channel.shared_memory import make_file, map_vector
from grapevine.scripts.forward.daemon.log_store import LogStore
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.recovery import fast_forward
from grapevine.scripts.forward.protocol.actions import DownloadState, ReplyToScript, StartAllReduce, StateSaved
from grapevine.scripts.forward.protocol.encoding import Message, decode, encode
from grapevine.scripts.forward.protocol.leader import LeaderOptions
from grapevine.scripts.forward.protocol.local_messages import FAILED, ScriptRequest, StreamProgress
from grapevine.scripts.forward.protocol.log import MAX_BYTES, ReplicatedLog
from grapevine.scripts.forward.protocol.member import Member
from grapevine.scripts.forward.protocol.messages import NewEntry, PeerStatus, Position, Probe, ShardReport
from grapevine.scripts.forward.protocol.records import GRADIENT_SUMS, LogRecord, key_of
from grapevine.scripts.forward.protocol.replica import LogReplica
from grapevine.scripts.forward.protocol.routes import role_of
from grapevine.scripts.runtime.engine_connection import PeerNotNeeded
from grapevine.scripts.runtime.recovery.inventory import Inventory
from grapevine.sites.core.daemon_connection import ClusterError
from tests.scripts.forward_protocol.script import ROWS, Job, Script, read_state, restore_state

#: An all-reduce fails after so many seconds.
REDUCE_SECONDS: Final = 1.0
#: A link needs so many seconds for each byte.
BYTE_SECONDS: Final = 1e-9


class Simulation(io.TextIOBase):
    """processes: all that were started. running: the live ones by their slots. notices: the lines of all terminals.
    stalled: pairs of machines, and until when their messages wait. cut: pairs of machines without a link, and until when.
    posted: the vector of each owner for each all-reduce; None if it has refused.
    checkpoints: the last one of each slot, with its state. checkpoint_seconds: the time between two; 0: there are none."""

    def __init__(self, job: Job, seed: int = 0, *, delay: float = 0.001, log_bytes: int = MAX_BYTES) -> None:
        self.job, self.delay, self.log_bytes = job, delay, log_bytes
        self.now = 0.0
        self.random = random.Random(seed)
        self.processes: list[Process] = []
        self.running: dict[int, Process] = {}
        self.notices: list[str] = []
        self.trace: Callable[[str], object] | None = None
        self.stalled: dict[frozenset[int], float] = {}
        self.cut: dict[frozenset[int], float] = {}
        self.posted: dict[tuple[int, int], Tensor | None] = {}
        self.checkpoints: dict[int, tuple[StateSaved, list[LogRecord], bytes]] = {}
        self.checkpoint_seconds = 0.0
        self.is_restarting = True  # no process runs, but one will start
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()

    def at(self, when: float, event: Callable[[], object]) -> None:
        heapq.heappush(self._events, (max(when, self.now), next(self._numbers), event))

    def write(self, text: str) -> int:
        """Receive what the scripts print to standard error."""
        if text.strip():
            self.notices.append(text)
            self.note(text)
        return len(text)

    def note(self, text: str) -> None:
        if self.trace is not None:
            self.trace(f"{self.now:8.3f} {text}")

    def start(self, slot: int, *, machine: int | None = None, min_peers: int = 1, slowness: float = 1.0) -> None:
        """Start a process, unless its slot is taken. machine: the slot of its first process, if it is a further one."""
        if slot not in self.running and (machine is None or machine in self.running):
            process = Process(self, slot, slot if machine is None else machine, min_peers)
            process.script.slowness = slowness
            self.running[slot], self.is_restarting = process, False
            self.processes.append(process)
            if machine is not None:
                process.communicator.profiler.num_local = self.running[machine].communicator.profiler.num_local = 2
            if self.checkpoint_seconds and machine is None:
                process.use_checkpoints()
            self.connect()
            self.at(self.now + self.random.uniform(0.05, 0.1), process.resume)

    def connect(self) -> None:
        """Open and close the links as the cuts demand."""
        for one, other in itertools.combinations(self.running.values(), 2):
            is_cut = self.now < self.cut.get(frozenset((one.machine, other.machine)), 0.0)
            is_free = one.slot not in other.links and other.slot not in one.links
            for end, peer in ((one, other), (other, one)):
                if is_cut:
                    end.unlink(peer.slot)
                elif is_free:
                    end.link(peer)

    def run(self, seconds: float) -> None:
        """Run until all processes have ended. Raises AssertionError if that takes longer."""
        with self._patched():
            try:
                while self._events and (self.running or self.is_restarting):
                    self.now, _, event = heapq.heappop(self._events)
                    assert self.now < seconds, f"no end: {[each.describe() for each in self.running.values()]}"
                    event()
            finally:
                for process in self.processes:
                    process.thread.throw()

    @contextmanager
    def _patched(self) -> Iterator[None]:
        with ExitStack() as stack:
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            stack.enter_context(patch("tempfile.tempdir", folder))
            stack.enter_context(patch("time.monotonic", lambda: self.now))
            stack.enter_context(patch.multiple(fast_forward, read_state=read_state, restore_state=restore_state))
            # It would find the tensors of all machines.
            stack.enter_context(patch.object(Inventory, "begin_replay", lambda _: None))
            stack.enter_context(redirect_stderr(self))
            stack.enter_context(torch.enable_grad())  # greenlets share this mode, and leave `no_grad` in any order
            yield


class Process:
    """A script, its connection, and its part of a daemon.

    outcome: empty while it runs. links: the queue of messages to each other process. paused_until: of the script and of the daemon.
    had_donor: whether a machine with the right weights was reachable when it ended, or has left it without the weights."""

    def __init__(self, simulation: Simulation, slot: int, machine: int, min_peers: int) -> None:
        self.slot, self.machine, self.outcome = slot, machine, ""
        self.began_at = self.trained_at = simulation.now
        self.member = Member(
            slot,
            LeaderOptions(min_peers),
            host=machine,
            is_secondary=slot != machine,
            replica=LogReplica(
                ReplicatedLog(LogStore(), tail_bytes=20_000)
                if simulation.log_bytes == MAX_BYTES
                else ReplicatedLog(max_bytes=simulation.log_bytes)  # as with a full disk
            ),
        )
        self.links: dict[int, _Link] = {}
        self.paused_until = {"script": 0.0, "daemon": 0.0}
        self.had_donor = False
        self.num_messages = Counter[int]()  # that it has sent or received in each step
        self.state = b""
        self.thread = greenlet(self._run)
        self.communicator = Communicator(self, slot)  # type: ignore[arg-type]
        self.script = Script(simulation.job, self.communicator, self._sleep)
        self.communicator.on_reply, self.communicator.on_fast_forward = self._see_reply, self.script.forward.begin
        self._simulation = simulation
        self._replies: deque[bytes] = deque()
        self._is_waiting = False
        self._events: deque[Callable[[], object]] = deque()  # of a paused daemon
        self._tick_at = -1.0
        self._vector = torch.zeros(0)
        self._sums: dict[Position, Tensor] = {}
        self._serial = 0
        self._stream: int | None = None  # the number of the sum that the script streams

    def use_checkpoints(self) -> None:
        simulation = self._simulation
        if self.slot in simulation.checkpoints:
            saved, records, state = simulation.checkpoints[self.slot]
            (file := make_file()).write_bytes(state)
            for record in records:
                self.member.log.put(record)
            self.member.resume(saved.facts, saved.frontier, saved.offer.position, str(file))
        simulation.at(simulation.now + simulation.checkpoint_seconds, self.member.request_state)

    def _save(self, saved: StateSaved) -> None:
        simulation = self._simulation
        if not (saved.offer.is_final or self.member.log.forgotten):
            records = [each for each in self.member.log.after(()) if each.key <= key_of(saved.frontier)]
            records = [each._replace(full=b"") if each.tier == GRADIENT_SUMS else each for each in records]
            simulation.checkpoints[self.slot] = saved, records, self.state
        simulation.at(simulation.now + simulation.checkpoint_seconds, self.member.request_state)

    def describe(self) -> str:
        status = self.member.status
        return f"{self.slot} at {self.communicator.position}: {self.outcome or status._replace(costs={})}"

    # the script

    def _run(self) -> None:
        try:
            self.script.train(self._simulation.job.steps)
            self.trained_at = self._simulation.now
            with suppress(PeerNotNeeded):
                self.script.forward.finish()
            self.end("right" if self.communicator.is_up_to_date else "without weights")
        except PeerNotNeeded:
            self.end("needless")
        except ClusterError as error:
            self.end(str(error))

    def _see_reply(self) -> None:
        if self.slot != self.machine and not self.communicator.link.is_open:
            raise PeerNotNeeded(0)
        self.script.forward.handle_reply()

    def resume(self) -> None:
        if self._simulation.now < (until := max(self.paused_until.values())):
            self._simulation.at(until, self.resume)
        elif not self.outcome:
            self.thread.switch()

    def _sleep(self, seconds: float) -> None:
        simulation = self._simulation
        if seconds:
            simulation.at(simulation.now + seconds * simulation.random.uniform(0.95, 1.05), self.resume)
            self.thread.parent.switch()

    def send_bytes(self, data: bytes) -> None:
        self._simulation.at(self._simulation.now + 1e-4, partial(self.handle, partial(self._ask, data)))

    def poll(self, timeout: float | None) -> bool:
        while not self._replies and timeout is None:
            self._is_waiting = True
            self.thread.parent.switch()
        return bool(self._replies)

    def recv_bytes(self) -> bytes:
        return self._replies.popleft()

    def close(self) -> None:
        """The script has left the cluster."""
        self._leave()

    def end(self, outcome: str) -> None:
        """End the process. A further process ends with a first one that has failed."""
        if self.outcome:
            return
        simulation, self.outcome = self._simulation, outcome
        simulation.note(f"{self.slot} ends: {outcome}")
        others = [each for each in simulation.running.values() if self.reaches(each) and each is not self]
        # The others may rely on a machine that still trains, although that one can be lost too.
        is_last = not any(each.communicator.is_up_to_date and not each.member.status.has_ended for each in others)
        for other in others:
            if min(each.member.status.position for each in (self, other)) and self._is_steady(other):
                self.had_donor |= (
                    other.communicator.is_up_to_date and other.communicator.position >= self.communicator.position
                )
                other.had_donor |= outcome == "right" and is_last
        self._leave(is_silent=outcome == "killed")
        del simulation.running[self.slot]
        for other in [each for each in simulation.running.values() if each.machine == self.slot]:
            if outcome != "right":
                other.end("killed")

    def _is_steady(self, other: Process) -> bool:
        """Return whether both daemons have had the time to hear each other."""
        simulation, pair = self._simulation, frozenset((self.machine, other.machine))
        since = [simulation.stalled.get(pair, 0.0), simulation.cut.get(pair, 0.0)]
        since += [time for each in (self, other) for time in (each.paused_until["daemon"], each.began_at)]
        return simulation.now > max(since) + 0.5

    def _leave(self, *, is_silent: bool = False) -> None:
        if not is_silent and self.links:
            self.member.leave(self._simulation.now)
            self._execute()
        for link in self.links.values():
            link.send(partial(link.peer.unlink, self.slot, self))

    # the daemon

    @property
    def _is_open(self) -> bool:
        return not self.outcome and self.communicator.link.is_open

    def reaches(self, other: Process) -> bool:
        is_linked = other.slot in self.links and self.links[other.slot].peer is other
        return other is self or (is_linked and other.communicator.link.is_open and self.communicator.link.is_open)

    def link(self, peer: Process) -> None:
        if self._is_open and peer._is_open:
            self.links[peer.slot] = _Link(self._simulation, self, peer)
            self.handle(lambda: self.member.link_up(peer.slot, self._simulation.now))

    def unlink(self, slot: int, only: Process | None = None) -> None:
        if slot in self.links and only in (None, self.links[slot].peer):
            self.links.pop(slot).is_cut = True
            self.handle(lambda: self.member.link_down(slot, self._simulation.now))
            if only is not None:  # its successor may wait
                self._simulation.connect()

    def handle(self, event: Callable[[], object] | None = None) -> None:
        """Handle an event now, or after the pause of the daemon."""
        self._events += [event] if event else []
        if self._simulation.now < self.paused_until["daemon"]:
            self._simulation.at(self.paused_until["daemon"], self.handle)
            return
        while self._events and self._is_open:
            self._events.popleft()()
            self._execute()

    def receive(self, sender: Process, message: Message) -> None:
        if sender.slot in self.links and self.links[sender.slot].peer is sender:
            self.handle(partial(self._receive, sender, message))

    def _receive(self, sender: Process, message: Message) -> None:
        self.member.receive(sender.slot, message, self._simulation.now)

    def _ask(self, data: bytes) -> None:
        ask = decode(data)
        if isinstance(ask, StreamProgress):
            if self._stream is not None:
                self._simulation.posted.setdefault((self._stream, self.slot), self._vector.clone())
            return
        if isinstance(ask, ShardReport):
            self._simulation.note(f"{self.slot} reports {ask.position}")
            self.member.report(ask, self._simulation.now)
            return
        assert isinstance(ask, ScriptRequest)
        if ask.vector:
            self._vector = map_vector(Path(ask.vector), Path(ask.vector).stat().st_size // 4)
        if ask.saved:
            self.state = Path(ask.saved).read_bytes()
        self._sums = {position: each for position, each in self._sums.items() if position >= ask.position}
        self._simulation.note(f"{self.slot} asks {ask.position} {ask.until!r} exact={ask.is_up_to_date}")
        self.member.ask(ask, self._simulation.now)

    def _tick(self, due: float) -> None:
        if due == self._tick_at:
            self._tick_at = -1.0
            self.member.peers.delay = 2 * self._simulation.delay
            self.member.tick(self._simulation.now)

    def _execute(self) -> None:
        member, simulation = self.member, self._simulation
        self.member.trim()
        messages, member.outbox, actions, member.actions = member.outbox, [], member.actions, []
        for slot, message in messages:
            if (link := self.links.get(slot)) is not None:
                link.send_message(message)
        for action in actions:
            match action:
                case StartAllReduce():
                    self._reduce(action)
                case DownloadState(donor):
                    seconds = simulation.random.choice((0.01, 0.1, 1.0))
                    simulation.at(simulation.now + seconds, partial(self.handle, partial(self._download, donor)))
                case ReplyToScript():
                    self._reply(action)
                case NewEntry():
                    self._write(action)
                case StateSaved():
                    self._save(action)
        if self._tick_at < 0 or member.next_at < self._tick_at:
            self._tick_at = max(member.next_at, simulation.now + 0.001)
            simulation.at(self._tick_at, partial(self.handle, partial(self._tick, self._tick_at)))

    def _reply(self, reply: ReplyToScript) -> None:
        total = None if reply.sum_at is None else self._sums.get(reply.sum_at)
        has_vector = total is not None and total.numel() <= self._vector.numel()
        if total is not None and has_vector:
            self._vector[: len(total)] = total
        self._write(reply.view._replace(has_vector=has_vector))

    def _write(self, message: Message) -> None:
        self._replies.append(encode(message))
        if self._is_waiting:
            self._is_waiting = False
            self._simulation.at(self._simulation.now + 1e-4, self.resume)

    def _reduce(self, reduce: StartAllReduce) -> None:
        """As in the transport, only the serial number identifies an all-reduce, and it must grow."""
        simulation, reduce_plan = self._simulation, reduce.reduce_plan
        is_able = reduce.can_take_part and reduce_plan.step > self._serial
        self._serial = max(self._serial, reduce_plan.step)
        streams = reduce.can_take_part and bool(role_of(self.slot, reduce.route, reduce_plan))
        self._stream = reduce_plan.step if streams else self._stream
        if self.slot in reduce_plan.owners and not (streams and is_able):
            simulation.posted.setdefault((reduce_plan.step, self.slot), self._vector.clone() if is_able else None)
        deadline = simulation.now + (REDUCE_SECONDS if is_able else 0.0)

        def look() -> None:
            vectors = [simulation.posted.get((reduce_plan.step, owner), ...) for owner in reduce_plan.owners]
            has_failed = simulation.now >= deadline or any(each is None for each in vectors)
            has_failed |= any(owner not in (self.slot, *self.links) for owner in reduce_plan.owners)
            if not has_failed and any(each is ... for each in vectors):
                simulation.at(simulation.now + 0.005, partial(self.handle, look))
                return
            if not has_failed:
                self._sums[reduce.position] = torch.stack([each[: reduce_plan.size[0]] for each in vectors]).sum(0)  # type: ignore[index]
            if streams:
                self._stream = None
                simulation.posted.setdefault((reduce_plan.step, self.slot), None)
                if not has_failed:
                    self._vector[: reduce_plan.size[0]] = self._sums.pop(reduce.position)
                self._write(StreamProgress(FAILED if has_failed else reduce_plan.size[0]))
            self.member.peers.num_transfers -= 1
            self.member.reduced(reduce.position, simulation.now)

        if reduce.can_take_part:
            self.member.peers.num_transfers += 1
            simulation.at(simulation.now + 2 * simulation.delay, partial(self.handle, look))

    def _download(self, donor: int) -> None:
        file, link = "", self.links.get(donor)
        if link is not None and link.peer.state and not link.peer.outcome:
            file = str(make_file())
            Path(file).write_bytes(link.peer.state)
        self._simulation.note(f"{self.slot} has downloaded from {donor}: {bool(file)}")
        self.member.downloaded(file, self._simulation.now)


class _Link:
    """One direction of a connection. It delivers in order, or not at all."""

    def __init__(self, simulation: Simulation, sender: Process, peer: Process) -> None:
        self.peer, self.is_cut = peer, False
        self._simulation, self._sender = simulation, sender
        self._free_at = 0.0

    def send_message(self, message: Message) -> None:
        for end in (self._sender, self.peer):
            end.num_messages[end.communicator.profiler.steps] += 1
        seconds = BYTE_SECONDS * len(getattr(message, "data", b""))
        if not isinstance(message, PeerStatus | Probe):  # these are most of the messages and of the bytes
            if self._simulation.trace is not None:
                self._simulation.note(f"{self._sender.slot} > {self.peer.slot} {_short(message)}")
            message = decode(encode(message))
        self.send(partial(self.peer.receive, self._sender, message), seconds)

    def send(self, event: Callable[[], object], seconds: float = 0.0) -> None:
        simulation, pair = self._simulation, frozenset((self._sender.machine, self.peer.machine))
        delay = simulation.delay * simulation.random.uniform(0.5, 1.5) if len(pair) > 1 else 0.0
        self._free_at = max(self._free_at, max(simulation.now, simulation.stalled.get(pair, 0.0)) + delay) + seconds
        simulation.at(self._free_at, lambda: self.is_cut or event())


def control_messages(machines: int) -> float:
    """Return how many messages a follower sends and receives in a steady step. The steps take about 0.2 s with any number of machines."""
    simulation = Simulation(Job(steps=24, forward=0.06 * ROWS / math.ceil(ROWS / machines), validate_every=99))
    for slot in range(machines):
        simulation.at(0.0, partial(simulation.start, slot, min_peers=machines))
    simulation.run(100)
    follower, steps = simulation.processes[1], range(10, 20)
    assert set(steps) <= set(follower.script.shared_at + simulation.processes[0].script.shared_at)
    return sum(follower.num_messages[step] for step in steps) / len(steps)


def _short(message: Any) -> str:
    if type(message).__name__ == "NewEntry":
        message = decode(message.data)
    names = (
        "position",
        "start",
        "after",
        "frontier",
        "shard_sizes",
        "shards",
        "sources",
        "throughputs",
        "num_bytes",
        "is_final",
    )
    return " ".join(
        [type(message).__name__, *(str(getattr(message, each)) for each in names if hasattr(message, each))]
    )
