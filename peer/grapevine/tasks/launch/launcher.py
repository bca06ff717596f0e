"""Start, watch and stop the processes of a cluster on this host, one for each peer.

Each peer listens on a free port and reports it to the launcher, which then sends all addresses to all peers.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.process import BaseProcess
from typing import Any, NoReturn

from torch import Tensor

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
from grapevine.tasks.launch.child import child_main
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
#: How many seconds the launcher waits for an error message when no peer answers requests any more. A peer that fails first closes its
#: connections, and then sends the error message.
ERROR_SECONDS = 5.0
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
        model: The sizes, the fingerprint, the learning rate, the `Workload` and the time for a stop, once it has loaded the task.
        reply: Its answer to the last request (model_service.py, replica_service.py).
        is_hung: Its heartbeat: whether a pass or an optimizer step has made no progress for `--round-timeout`.
        silence: The seconds since its last message.
        progress: `FlatModel.progress`, its last message about the training.
        split: The fields of its `Split`, if it has no common model with the other peers.
        has_final_model: Whether it has the model on which the peers have agreed. None until its part in the run is over.
        missing_sites: The error message if the run lacks the private data of a site.
        code_warnings: Its messages about peers that had different code, at its end.
        validation: Its latest validation, as in the report.
        lowest: The fields of `Lowest`, at its end.
        best: Describes the best model of which it knows at its end.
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
    model: Mapping[str, Any] = field(default_factory=dict)
    reply: dict[str, Any] = field(default_factory=dict)
    is_hung: bool = False
    silence: float = 0.0
    progress: Sequence[int] = ()
    split: tuple[Sequence[int], str, bool, bool] | None = None
    has_final_model: bool | None = None
    missing_sites: str = ""
    code_warnings: Sequence[str] = ()
    validation: dict[str, Any] | None = None
    lowest: Sequence[Any] | None = None
    best: dict[str, Any] | None = None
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

    def send(self, kind: str, content: object = None, data: Tensor | None = None) -> None:
        if self.channel is not None:
            self.channel.send(kind, content, data)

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
    """The processes of all peers. `changed` is set whenever one sends a message or ends."""

    config: Config
    keyring: Keyring = field(default_factory=new_keyring)
    children: list[Child] = field(default_factory=list)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    on_validation: Callable[[Validation], object] = lambda seen: None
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
            only_first: Whether to start only peer 0. It finds the mistakes in the task, and may download files for the others.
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

    async def load_first(self) -> Mapping[str, Any]:
        """Wait until peer 0 has loaded the task, and return its `model`. Raise Fatal if a peer fails."""

        def is_loaded() -> bool:
            self.check()
            return bool(self.children[0].model)

        await self.until(is_loaded)
        return self.children[0].model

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

    def running(self) -> list[int]:
        """Return the peers that have not ended."""
        return [child.peer for child in self.children if not child.ended]

    def holders(self) -> list[int]:
        """Return the peers that have the final model. A partitioned run has none."""
        return [] if self.splits else [child.peer for child in self.children if child.has_final_model]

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

    async def end_training(self, reason: str, seconds: float = STOP_SECONDS, *, is_complete: bool = False) -> None:
        """Stop all peers, and kill those that do not end in time. The others still answer requests. Idempotent.

        Args:
            seconds: The time for a silent or hung peer. A healthy one also gets the time to finish its step and write its checkpoint.
            is_complete: Whether the training has reached its goal.
        """
        self._stopping = True
        is_starting = any(child.ready_at is None and not child.ended for child in self.children)
        seconds, waited = min(seconds, STOP_SECONDS_BEFORE_TRAINING) if is_starting else seconds, 0.0

        def is_overdue(child: Child) -> bool:
            most = seconds + self.config.round_timeout + child.model.get("stop_seconds", 0.0)
            return waited >= seconds and (is_starting or child.is_hung or child.silence >= seconds or waited >= most)

        self._send("stop", {"reason": reason, "is_complete": is_complete})
        while not await self.until(self._all_ended, TICK_SECONDS):
            waited += TICK_SECONDS
            if all(map(is_overdue, left := [child for child in self.children if not child.ended])):
                self.kill(left)
                await self.until(self._all_ended, KILL_SECONDS)
                return

    async def stop(self, reason: str, seconds: float = STOP_SECONDS) -> None:
        """Stop all peers, and end their processes. Idempotent."""
        await self.end_training(reason, seconds)
        for child in self.children:
            child.release()
        watching = [child.watching for child in self.children if child.watching is not None]
        if watching and (await asyncio.wait(watching, timeout=KILL_SECONDS))[1]:
            self.kill()
        await cancel_and_wait(watching)

    def release_ended(self) -> None:
        """Let the processes of ended peers exit, because the run continues without them."""
        for child in self.children:
            if child.ended and child.can_answer:
                child.release()

    async def check_answering(self) -> None:
        """Call this when no peer has sent its model. Raise Fatal if a peer has failed, or if all have ended or been silent for long."""
        await self.until(lambda: any(child.fatal for child in self.children) or self._all_ended(), ERROR_SECONDS)
        self.check()
        if self._all_ended():
            raise Fatal(ExitCode.LOST, "all peers have ended before the run was complete")
        if all(child.ended or child.silence > self.patience for child in self.children):
            raise Fatal(ExitCode.LOST, f"no peer has answered for {self.patience:g} s")

    async def ask(
        self, child: Child, request: Mapping[str, Any], gives_up: Callable[[], bool], data: Tensor | None = None
    ) -> dict[str, Any] | None:
        """Send a request to a peer, and return its reply. Return None if its process ends first, or `gives_up` returns True."""
        if not child.can_answer or gives_up():
            return None
        number, reply = next(self._numbers), None
        child.send("request", {**request, "number": number}, data)
        try:
            await self.until(lambda: child.reply.get("number") == number or not child.can_answer or gives_up())
            if child.reply.get("number") == number:
                reply, child.reply = child.reply, {}
            return reply
        finally:
            if reply is None:
                child.send("cancel", number)

    def _all_ended(self) -> bool:
        return all(child.ended for child in self.children)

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
                setattr(child, kind, Fatal(ExitCode(content[0]), content[1]) if kind == "fatal" else content)
                if kind == "validation":
                    self.on_validation(Validation.from_dict(content))
                if kind == "progress":
                    self._note_end(child)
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

    async def _count_silence(self, child: Child) -> NoReturn:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            child.silence += TICK_SECONDS
            self.changed.set()

    def _note_end(self, child: Child) -> None:
        child.ended = True
        if not self._stopping:  # only the most trained state may still be needed
            for each in sorted((c for c in self.children if c.ended and c.can_answer), key=lambda c: [*c.progress])[
                :-1
            ]:
                each.release()
        was_cancelled = self._stopping and child.ready_at is None
        if child.died and not was_cancelled and (child.fatal is None or child.fatal.code is ExitCode.LOST):
            died = event("peer-died", about=child.peer, reason=child.cause_of_death)
            log.warning("peer %d died (%s)", child.peer, child.cause_of_death, extra=died)
        self.changed.set()
