"""Start, watch and stop the processes of a cluster on this host, one for each peer.

Each peer listens on a free port and reports it to the launcher, which then sends all addresses to all peers.
"""

import asyncio
import itertools
import logging
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.process import BaseProcess
from typing import Any, NoReturn

from grapevine.assembly.parts import make_schedule, parameter_server_of
from grapevine.daemon.peer import GOODBYE_SECONDS, TRAINER_SECONDS
from grapevine.gossip.core.algorithm import remedy
from grapevine.gossip.partitions import Split
from grapevine.launch.forking.forkserver import context
from grapevine.launch.slots.start import local_slot
from grapevine.members.validation import Validation
from grapevine.options.config import Config
from grapevine.security.keyring import Keyring, new_keyring
from grapevine.system.event_loop import cancel_and_wait
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.tasks.launch.channel import Channel
from grapevine.tasks.launch.child import Rank, child_main
from grapevine.transport.base import READ_SECONDS
from grapevine_topology import solutions

log = logging.getLogger("grapevine.cluster")

#: How many seconds a silent or hung peer has to stop, before the launcher kills it. A stopping peer may wait until its trainer has finished
#: a chunk, until its neighbours have announced their exit, and until a neighbour has read its data. Closing the connections and ending the
#: process takes about 3 s more. The limit is twice the sum, because all peers share the cores of this host.
STOP_SECONDS = 2 * (TRAINER_SECONDS + GOODBYE_SECONDS + READ_SECONDS + 3.0)
#: How many seconds a peer has to stop if it does not train yet. The limit is low, because a peer that loads its data does not react to
#: messages, and has no results that could be lost.
STOP_SECONDS_BEFORE_TRAINING = 1.0
#: How many seconds the launcher waits until the system has ended the processes that it killed.
KILL_SECONDS = 5.0
#: How many seconds the launcher waits before it checks again whether a process has ended that has closed its connection.
EXIT_SECONDS = 0.01
#: After this many seconds without a heartbeat, the launcher observes the run without a peer, until that sends a message again.
SILENT_SECONDS = 10.0
#: Silence is counted in steps of this many seconds. So the time in which the launcher itself does not run does not count.
TICK_SECONDS = 0.25


@dataclass(slots=True)
class Child:
    """The process of one peer, and what it has reported to the launcher. Each message of the peer has the name of a field.

    Attributes:
        ready_at: The (monotonic) time at which the peer began to train.
        resumed: A text about the earlier run that the peer continues.
        fingerprint: That of its model, once it has loaded the task.
        model: The sizes, the learning rate, the `Workload` and the time for a stop, once it has checked the task.
        first_samples: The samples of the run before this start.
        replies: Its answers to the open requests, by their numbers.
        is_hung: Its heartbeat: whether a pass or an optimizer step has made no progress for `--round-timeout`.
        silence: The seconds since its last message.
        split: The fields of its `Split`, if it has no common model with the other peers.
        rank: None until its training is over.
        missing_sites: The error message if the run lacks the private data of a site.
        ended: The peer has ended, and all its messages were read. Its process may still answer requests.
        is_released: The process has ended, or was told to.
        overdue: The launcher killed the process, because it did not stop in time.
    """

    peer: int
    process: BaseProcess
    end: socket.socket
    channel: Channel | None = None
    watching: asyncio.Task[None] | None = None
    address: str = ""
    metrics_port: int = -1
    ready_at: float | None = None
    resumed: str = ""
    summary: Mapping[str, Any] | None = None
    fingerprint: str = ""
    model: Mapping[str, Any] = field(default_factory=dict)
    first_samples: int = 0
    replies: dict[int, Any] = field(default_factory=dict)
    is_hung: bool = False
    silence: float = 0.0
    split: tuple[Sequence[int], str, bool, bool] | None = None
    rank: Rank | None = None
    missing_sites: str = ""
    fatal: Fatal | None = None
    ended: bool = False
    is_released: bool = False
    overdue: bool = False

    @property
    def can_answer(self) -> bool:
        return bool(self.model) and not self.is_released

    @property
    def is_silent(self) -> bool:
        return self.silence > SILENT_SECONDS

    def send(self, kind: str, content: object = None) -> None:
        if self.channel is not None:
            self.channel.send(kind, content)

    def release(self) -> None:
        """Let the process of a peer that has ended exit."""
        self.is_released = True
        self.send("exit")

    @property
    def died(self) -> bool:
        """Whether the process has ended without a summary of its training, because it was killed or failed."""
        return self.ended and self.summary is None

    @property
    def cause_of_death(self) -> str:
        if self.fatal is not None:
            return self.fatal.message
        if self.overdue:
            return "did not stop in time, and was killed"
        code = self.process.exitcode
        return f"killed by signal {-code}" if code is not None and code < 0 else f"exit code {code}"


@dataclass(slots=True)
class Launcher:
    """The processes of all peers.

    Attributes:
        changed: Set whenever one sends a message or ends.
        points: The seconds, rounds, loss and samples of the evaluations that the owner has not removed yet.
    """

    config: Config
    keyring: Keyring = field(default_factory=new_keyring)
    children: list[Child] = field(default_factory=list)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    on_validation: Callable[[Validation], object] = lambda seen: None
    points: list[tuple[float, int, float, int]] = field(default_factory=list)
    _stopping: bool = False
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    @property
    def patience(self) -> float:
        """The seconds of silence after which the launcher gives up a peer that it can't do without."""
        return max(self.config.round_timeout, STOP_SECONDS)

    def spawn(self, cancelled: Callable[[], bool] = lambda: False, *, only_first: bool = False) -> list[Child]:
        """Start the processes of the missing peers and return them. This blocks until the fork server has imported torch.

        Args:
            cancelled: Called after each start; if it returns True, kill the started processes and return.
            only_first: Whether to start only peer 0. It may download files for the others.
        """
        processes = context(self.config)
        solved = solutions(make_schedule(self.config))  # computed once here, and not by each peer
        children: list[Child] = []
        for peer in range(len(self.children), 1 if only_first else self.config.peers):
            ours, theirs = socket.socketpair()
            slot = local_slot(self.config, peer, self.keyring)
            process = processes.Process(target=child_main, args=(slot, theirs, solved), name=f"grapevine-peer-{peer}")
            process.start()
            theirs.close()
            children.append(Child(peer, process, ours))
            if cancelled():
                for child in children:
                    child.process.kill()
                break
        return children

    def add(self, child: Child) -> None:
        """Add a started process to the cluster, and handle its messages."""
        self.children.append(child)
        child.watching = asyncio.create_task(self._watch(child), name=f"process of peer {child.peer}")

    async def of_first(self, field: str) -> Any:
        """Return a field of peer 0 when it has reported it. Raise Fatal if a peer fails; a mistake in the task is that of peer 0."""
        first = self.children[0]
        await self.until(lambda: bool(getattr(first, field) or first.fatal or first.ended))
        self.check()
        return getattr(first, field)

    async def send_addresses(self) -> None:
        """Wait until every peer accepts connections, then send all addresses to each peer. Raise Fatal if a peer fails. There is no time
        limit, because a peer first loads its data."""
        await self.until(lambda: self._have("address"))
        self._send("addresses", [child.address for child in self.children])

    async def wait_until_ready(self) -> float:
        """Wait until every peer trains. Return the (monotonic) time at which the last peer began. Raise Fatal if a peer fails or is silent.

        The peers apply --start-timeout themselves. It does not cover the time in which they load their checkpoints."""
        seconds = max(self.config.start_timeout, self.patience)
        await self.until(lambda: self._have("ready_at") or any(child.silence > seconds for child in self.children))
        if not self._have("ready_at"):
            raise Fatal(ExitCode.ABSENT, f"not every peer is ready after {seconds:g} s; raise --start-timeout")
        return max(child.ready_at or 0.0 for child in self.children)

    @property
    def summaries(self) -> list[Mapping[str, Any]]:
        """The summaries of all peers that exited cleanly."""
        return [child.summary for child in self.children if child.summary is not None]

    @property
    def splits(self) -> list[Split]:
        """The reports of the peers that ended without a common model."""
        return [Split((*child.split[0],), *child.split[1:]) for child in self.children if child.split]

    def ranked(self) -> list[Child]:
        """Return the peers that can conclude the run, the best one first."""
        able = (each for each in self.children if each.rank is not None and each.can_answer)
        return sorted(able, key=lambda each: each.rank or (), reverse=True)

    def lost(self) -> dict[int, str]:
        """Return the cause of death of each peer that died, by its id."""
        return {child.peer: child.cause_of_death for child in self.children if child.died}

    def check(self) -> None:
        """Raise Fatal if a peer failed, or if the algorithm can't continue without a peer that died."""
        remaining = [each for each in self.children if each.fatal is None or each.fatal.code is not ExitCode.EVICTED]
        fatal = [f for child in remaining if (f := child.fatal) is not None and f.code is not ExitCode.LOST]
        if fatal:
            raise min(fatal, key=lambda f: f.code is ExitCode.ABSENT)
        server = parameter_server_of(self.config)
        for child in remaining:
            training = child.ready_at is not None  # then the others begin too, even if they have not reported it yet
            if child.died and (
                child.peer == server or not training or sum(not other.died for other in self.children) < 2
            ):
                message = f"peer {child.peer} died ({child.cause_of_death})"
                if child.peer == server and training:
                    message += f"; {remedy(self.config.algorithm, 'its parameter server')}"
                raise Fatal(ExitCode.LOST, message)

    async def end_training(self, reason: str, seconds: float = STOP_SECONDS) -> None:
        """Stop the training of all peers, and kill those that do not stop in time. The others keep their links. Idempotent.

        Args:
            seconds: The time for a silent or hung peer. A healthy one also gets the time to finish its step and write its checkpoint.
        """
        self._stopping = True
        self._send("stop", reason)
        await self._wait_or_kill(lambda child: child.rank is not None, seconds)

    async def leave(self, seconds: float = STOP_SECONDS) -> None:
        """Let all peers leave the run and send their summaries, after `end_training`. They still answer requests. Idempotent."""
        self._send("leave", None)
        await self._wait_or_kill(lambda child: False, seconds)

    async def _wait_or_kill(self, is_done: Callable[[Child], bool], seconds: float) -> None:
        is_starting = any(child.ready_at is None and not child.ended for child in self.children)
        seconds, waited = min(seconds, STOP_SECONDS_BEFORE_TRAINING) if is_starting else seconds, 0.0

        def left() -> list[Child]:
            return [child for child in self.children if not (child.ended or is_done(child))]

        def is_overdue(child: Child) -> bool:
            most = seconds + self.config.round_timeout + child.model.get("stop_seconds", 0.0)
            return waited >= seconds and (is_starting or child.is_hung or child.silence >= seconds or waited >= most)

        while not await self.until(lambda: not left(), TICK_SECONDS):
            waited += TICK_SECONDS
            if all(map(is_overdue, left())):
                self.kill(left())
                await self.until(lambda: not left(), KILL_SECONDS)
                return

    async def stop(self, reason: str, seconds: float = STOP_SECONDS) -> None:
        """Stop all peers, and end their processes. Idempotent."""
        await self.end_training(reason, seconds)
        await self.leave(seconds)
        for child in self.children:
            child.release()
        watching = [child.watching for child in self.children if child.watching is not None]
        if watching and (await asyncio.wait(watching, timeout=seconds))[1]:
            self.kill()
        await cancel_and_wait(watching)

    def release(self, stopped: Sequence[Child]) -> None:
        """Let these peers exit, because the run continues without them. A parameter server stays, because it has the run's model."""
        for child in stopped:
            child.send("leave")
            if child.ended and child.can_answer and child.peer != parameter_server_of(self.config):
                child.release()

    def check_answering(self) -> None:
        """Raise Fatal if all running peers have been silent for long."""
        running = [child for child in self.children if not child.ended]
        if running and all(child.silence > self.patience for child in running):
            raise Fatal(ExitCode.LOST, f"no peer has answered for {self.patience:g} s")

    async def ask(self, child: Child, method: str, seconds: float | None = None, **arguments: object) -> Any:
        """Return the result of a method of `LocalPeer`. Return None after `seconds`, or if the process ends or is silent for long."""
        number = next(self._numbers)
        child.replies[number] = waiting = object()
        child.send("request", (number, method, arguments))

        def is_over() -> bool:
            return child.replies[number] is not waiting or not child.can_answer or child.silence > self.patience

        try:
            await self.until(is_over, seconds)
            return None if child.replies[number] is waiting else child.replies[number]
        finally:
            del child.replies[number]

    def kill(self, children: Sequence[Child] | None = None) -> None:
        for child in self.children if children is None else children:
            if child.process.pid is not None and child.process.is_alive():
                child.overdue = True
                child.process.kill()

    async def until(self, condition: Callable[[], bool], seconds: float | None = None) -> bool:
        """Return whether the condition becomes true in time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not condition():
                    self.changed.clear()
                    await self.changed.wait()
        return condition()

    def _have(self, field: str) -> bool:
        """Return whether all peers have reported this. Raise Fatal if a peer has failed."""
        self.check()
        return all(getattr(child, field) for child in self.children)

    def _send(self, kind: str, content: object) -> None:
        for child in self.children:
            child.send(kind, content)

    async def _watch(self, child: Child) -> None:
        """Handle the messages of a process until it has ended."""
        child.channel = await Channel.open(child.end)
        counting = asyncio.create_task(self._count_silence(child))
        try:
            async for kind, content in child.channel.messages():
                child.silence = 0.0
                self._handle(child, kind, content)
                self.changed.set()
            child.is_released = True
            self.changed.set()
            while child.process.is_alive():  # noqa: ASYNC110  # not every event loop can wait for a process
                await asyncio.sleep(EXIT_SECONDS)
        finally:
            counting.cancel()
            await child.channel.close(flushes=False)
        if not child.ended:
            self._note_end(child)

    def _handle(self, child: Child, kind: str, content: Any) -> None:
        if kind == "fatal":
            child.fatal = child.fatal or Fatal(ExitCode(content[0]), content[1])
        elif kind == "rank":
            child.rank = Rank(*content)
        elif kind == "validation":
            self.on_validation(Validation.from_dict(content))
        elif kind == "point":
            self.points.append(content)
        elif kind == "reply":
            if content[0] in child.replies:
                child.replies[content[0]] = content[1]
        elif kind == "ended":
            self._note_end(child)
        else:
            setattr(child, kind, content)

    async def _count_silence(self, child: Child) -> NoReturn:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            child.silence += TICK_SECONDS
            self.changed.set()

    def _note_end(self, child: Child) -> None:
        child.ended = True
        was_cancelled = self._stopping and child.ready_at is None
        if child.died and not was_cancelled and (child.fatal is None or child.fatal.code is ExitCode.LOST):
            died = event("peer-died", about=child.peer, reason=child.cause_of_death)
            log.warning("peer %d died (%s)", child.peer, child.cause_of_death, extra=died)
        self.changed.set()
