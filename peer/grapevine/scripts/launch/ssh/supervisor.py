"""Keeps the script running on each host: it checks the host, starts the script, and starts it again after a failure."""

import asyncio
import re
import secrets
import time
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from grapevine.channel.events import decode_events
from grapevine.channel.variables import CLUSTER, FIRST
from grapevine.scripts.checkpoints.site_seed import NONCE
from grapevine.scripts.launch.ssh.attempt import Attempt
from grapevine.scripts.launch.ssh.connection import Connection, Lost, Unusable, connect
from grapevine.scripts.launch.ssh.hosts import Host
from grapevine.scripts.launch.ssh.install.client import Installations
from grapevine.scripts.launch.ssh.job import Job
from grapevine.scripts.launch.ssh.messages import Ended, Events, Message, Output, Ping, Ready, Release, Start
from grapevine.scripts.launch.ssh.network.survey import Network
from grapevine.scripts.launch.ssh.pythons import agent_search
from grapevine.scripts.launch.ssh.terminal import Terminal
from grapevine.sites.channel.messages import FOR_SCRIPT
from grapevine.system.event_loop import cancel_and_wait
from grapevine.system.exit_codes import ConfigError, ExitCode

#: Exponential backoff between connection attempts: the initial and the maximum delay, in seconds.
FIRST_PAUSE, LAST_PAUSE = 1.0, 30.0
#: If the other hosts fail within this many seconds too, the cause is the script.
SAME_ERROR_SECONDS: Final = 3.0
#: After an error before the first step, the other hosts have this many seconds to run a step, or to fail too.
FIRST_STEP_SECONDS: Final = 30.0
#: The terminal switches to another host after this many seconds of silence. ssh times out much later.
QUIET_SECONDS: Final = 5.0
#: The maximum number of restarts of a host after errors of its script. A kill counts only if no other host survives it.
MAX_RESTARTS: Final = 3
#: A script that has run for this many seconds has overcome its last failure.
STABLE_SECONDS: Final = 60.0
#: How long the launcher tries to connect if all hosts are lost.
LOST_SECONDS: Final = 600.0
#: Exit codes that prevent a restart, because it would fail again or override the user's signal.
FINAL_CODES: Final = (
    ExitCode.CONFIG,
    ExitCode.REFUSED,
    ExitCode.INCOMPLETE,
    ExitCode.EVICTED,
    *(128 + sign for sign in FOR_SCRIPT),
)
MISSING: Final = re.compile(r"(?:ModuleNotFound|Import)Error: No module named '?([\w.]+)")


class Supervisor:
    """Starts, monitors and restarts the script on all hosts.

    Attributes:
        attempts: Each host's current attempt, oldest first.
        changed: Set after each event.
        is_ending: Whether the run is shutting down, so that no script is started any more.
        code: The exit code of the last failure.
        last_codes: The exit code of the last script on each host.
    """

    def __init__(self, job: Job, terminal: Terminal) -> None:
        self.attempts: list[Attempt] = []
        self.changed, self.is_ending, self.code = asyncio.Event(), False, int(ExitCode.ABSENT)
        self.last_codes: dict[str, int] = {}
        self._job, self._terminal = job, terminal
        self._installations = Installations(job.install, job.pythons, terminal) if job.install else None
        self._network = Network(job, terminal.notify)
        self._nonces: dict[str, str] = {}
        self._sizes: dict[Host, int] = {}
        self._numbers: dict[Host, range] = {}  # for `{peer}`
        self._joined: set[str] = set()
        self._peers: int | None = None  # the size of a gossip run
        self._errors: dict[str, list[str]] = {host.name: [] for host in job.hosts}  # each error's last line
        self._states = dict.fromkeys(job.hosts, "starting")  # or "lost", or "done"
        self._cluster = ""  # the address of the host that has started first
        self._ran_at: float | None = None
        self._first_has_begun = asyncio.Event()  # also set if the first host failed
        self._held: Attempt | None = None  # it has begun the run, and others have yet to join

    @property
    def running(self) -> list[Attempt]:
        return [each for each in self.attempts if each.is_running]

    @property
    def finished(self) -> list[Attempt]:
        """The attempts whose scripts have reached the end of the training."""
        return [each for each in self.attempts if each.has_succeeded and not each.is_early]

    @property
    def ranked(self) -> list[Attempt]:
        """The attempts whose output and files count, the best first."""
        return sorted(
            (each for each in self.attempts if each.is_open and not each.is_dropped), key=lambda each: each.rank
        )

    @property
    def left_out(self) -> list[str]:
        """The names of the hosts that have never joined the run."""
        return [host.name for host in self._job.hosts if host.name not in self._joined]

    @property
    def is_hopeless(self) -> bool:
        """Whether no host runs the script, and none is likely to."""
        states = set(self._states.values())
        may_return = "lost" in states and self._ran_at is not None and time.monotonic() < self._ran_at + LOST_SECONDS
        return "starting" not in states and not may_return

    async def run(self) -> None:
        """Keep the hosts running until this is cancelled. Raise ConfigError."""
        events = asyncio.get_running_loop()
        firsts: dict[Host, asyncio.Future[tuple[Connection, Ready] | None]] = {
            host: events.create_future() for host in self._job.hosts
        }
        verdicts: asyncio.Future[Mapping[Host, str]] = events.create_future()
        tasks = [asyncio.create_task(self._keep(host, first, verdicts)) for host, first in firsts.items()]

        async def survey() -> None:
            found = {host: each for host, first in firsts.items() if (each := await asyncio.shield(first))}
            verdicts.set_result(await self._survey(found))

        tasks.append(asyncio.create_task(survey()))
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
            for task in done:
                task.result()
            await asyncio.Event().wait()
        finally:
            await cancel_and_wait(tasks)
            await self._network.close()

    # the first start

    async def _survey(self, found: Mapping[Host, tuple[Connection, Ready]]) -> dict[Host, str]:
        """Set up connectivity between the hosts, and return the reason for each excluded host. Raise ConfigError."""
        absent = sum(host.slots or 1 for host, state in self._states.items() if state == "lost" and host not in found)
        named = await self._network.survey({host.name: each for host, each in found.items()}, expects_more=absent > 0)
        # A host that was lost during the survey connects again.
        problems = {host: named[host.name] for host in found if host.name in named and not found[host][0].closed.done()}
        if problems and (self._needs_all or len(found) - len(problems) < 2):
            host, problem = next(iter(problems.items()))
            raise ConfigError(f"--hosts: {host.name} can't join the run: {problem}")
        for host in sorted(found, key=lambda host: host.name != self._network.hub):
            if host not in problems:
                self._sizes[host] = host.slots or found[host][1].num_gpus or 1
        if self._sizes or absent:
            self._peers = self._job.count_peers(sum(self._sizes.values()), absent)
        if not all(found[host][1].is_shared for host in self._sizes):
            await asyncio.to_thread(getattr, self._job, "copy")
        if self._sizes:
            described = (
                f"{host.name} ({size} process{'es' * (size > 1)}, {'shared folder' if found[host][1].is_shared else 'copy'})"
                for host, size in self._sizes.items()
            )
            self._terminal.notify(f"starting on {', '.join(described)}")
        return problems

    # one host

    async def _keep(
        self,
        host: Host,
        first: asyncio.Future[tuple[Connection, Ready] | None],
        verdicts: asyncio.Future[Mapping[Host, str]],
    ) -> None:
        pause = FIRST_PAUSE
        while not self.is_ending:
            began = time.monotonic()
            try:
                pythons = [await self._installations.prepare(host.name)] if self._installations else self._job.pythons
                async with connect(host.name, agent_search(pythons)) as connection:
                    ready, is_late = await self._job.set_up(host, connection), first.done()
                    if ready.problem:  # after a lost connection, the earlier agent may have the port for a while
                        problem = (
                            f"it can't listen on port {self._job.port}: {ready.problem}; choose another with --port"
                        )
                        raise Lost(problem) if host in self._sizes else Unusable(problem)
                    if not is_late:
                        first.set_result((connection, ready))
                    if (problem := (await asyncio.shield(verdicts)).get(host, "")) and not is_late:
                        raise Unusable(problem)
                    if is_late:
                        await self._network.add_late(host.name, connection, ready)
                    if self._states[host] == "lost":
                        self._terminal.notify(f"{host.name} is back")
                    self._states[host] = "starting"
                    await self._job.upload(connection, ready)
                    await self._run_once(host, connection, ready, is_late=is_late)
            except Lost as lost:
                if self._states[host] != "lost" and not self.is_ending:
                    self._terminal.notify(f"can't reach {host.name}: {lost}; trying again as long as the run lasts")
                self._states[host] = "lost"
            except Unusable as unusable:
                self._terminal.notify(f"{host.name} is excluded from the run: {unusable}")
                self.code = ExitCode.CONFIG
                if host in self._sizes:
                    self._end_without(host, self.code)
                break
            finally:
                if not first.done():
                    first.set_result(None)
                if self._is_first(host):
                    self._first_has_begun.set()
                self.changed.set()
            pause = FIRST_PAUSE if time.monotonic() > began + STABLE_SECONDS else pause
            await asyncio.sleep(pause)
            pause = min(2 * pause, LAST_PAUSE)
        self._states[host] = "done"

    async def _run_once(self, host: Host, connection: Connection, ready: Ready, *, is_late: bool) -> None:
        """Run the script once. Return only if it should restart; otherwise stay connected for the results. Raise Lost or Unusable."""
        if not is_late and not self._is_first(host):
            await self._first_has_begun.wait()
        while not self._may_start(host):
            await self._wait(connection, timeout=FIRST_PAUSE)
        attempt = self._start(host, connection, ready, is_late=is_late)
        self._first_has_begun.set()
        try:
            while not attempt.ended.done():
                await self._wait(connection, attempt.ended, timeout=0.5)
                self._check_silence(attempt)
                self._release()
            if attempt.is_idle:
                self._end_without(host, ExitCode.ABSENT)
            self._check_founder()
            if not attempt.is_dropped and not await self._starts_again(attempt):
                if code := attempt.ended.result():
                    self._end_without(host, code)
                self._states[host] = "done"
                self.changed.set()
                await self._wait(connection)
        finally:
            self._ran_at = time.monotonic()
            self.attempts.remove(attempt)
            self._check_founder()
            self._follow()

    def _check_silence(self, attempt: Attempt) -> None:
        is_silent = time.monotonic() > attempt.connection.heard_at + QUIET_SECONDS
        if is_silent != attempt.is_silent:
            attempt.is_silent = is_silent
            state = f"has not answered for {QUIET_SECONDS:g} s" if is_silent else "answers again"
            self._terminal.notify(f"{attempt.name} {state}")
            self._follow()

    def _release(self) -> None:
        if (held := self._held) and not self._coming and all(each.peer or each is held for each in self.running):
            held.connection.post(Release())
            self._held = None

    @property
    def _coming(self) -> list[str]:
        """The hosts that are about to start the script."""
        begun = {each.name for each in self.attempts if not each.is_dropped}
        return [host.name for host, state in self._states.items() if state == "starting" and host.name not in begun]

    @property
    def _needs_all(self) -> bool:
        given = self._job.options.given
        return given.get("partition") == "own" and "min_peers" not in given

    def _end_without(self, host: Host, code: int) -> None:
        """Abort a run that has not started if it requires this host's private data."""
        if self._needs_all and not (self.is_ending or any(each.peer for each in self.attempts)):
            self.is_ending, self.code = True, code
            self._terminal.notify(
                f"the script on {host.name} ran no training step, and the run can't begin without its data"
            )

    def _may_start(self, host: Host) -> bool:
        """Return whether a host may start now. One that failed before lets a healthy host start the run, to avoid ending it again."""
        if self.is_ending or self.finished:
            return False
        has_better = any(state == "starting" and not self._errors[each.name] for each, state in self._states.items())
        return bool(self.running) or not (self._errors[host.name] and has_better)

    def _is_first(self, host: Host) -> bool:
        return host == next(iter(self._sizes), None)

    async def _wait(self, connection: Connection, *events: asyncio.Future[int], timeout: float | None = None) -> None:
        awaited: list[asyncio.Future[Any]] = [connection.closed, *events]
        await asyncio.wait(awaited, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        if connection.closed.done():
            raise connection.closed.result()

    def _start(self, host: Host, connection: Connection, ready: Ready, *, is_late: bool) -> Attempt:
        network, running = self._network, [each.name for each in self.running]
        address = network.routes.endpoint(host.name, ready).public
        joining = network.routes.joining(host.name, running, [each.name for each in self._sizes], network.hub)
        attempt = Attempt(host.name, connection, ready, begins=not running, is_late=is_late and bool(running))
        words = network.words(host.name, ready, joining.addresses)
        # A gossip run has kept one slot for a host that was absent at its start.
        size = host.slots or (self._sizes.get(host, 1) if self._peers else ready.num_gpus or 1)
        self._sizes[host] = size
        words += [f"--local={size}"] * (size > 1)
        words += self._job.size_words(self._peers, sum(self._sizes.values()), is_late=is_late)
        connection.on_event = partial(self._see, attempt)
        self._cluster = self._cluster or address
        variables = {**self._job.variables, CLUSTER: self._cluster, FIRST: str(self._first_number(host))}
        variables[NONCE] = self._nonces.setdefault(host.name, secrets.token_hex())
        connection.post(
            Start([*words, *self._job.words], variables, self._job.secret, attempt.begins, address, joining.awaited)
        )
        self._held = attempt if attempt.begins else self._held
        self.attempts.append(attempt)
        self._follow()
        return attempt

    def _first_number(self, host: Host) -> int:
        """Return the number of the first process of a host. An absent host keeps its numbers, and gets new ones if it needs more."""
        for each in self._job.hosts:
            if len(self._numbers.get(each, ())) < (size := self._sizes.get(each, each.slots or 1)):
                start = max((numbers.stop for numbers in self._numbers.values()), default=0)
                self._numbers[each] = range(start, start + size)
        return self._numbers[host].start

    def _see(self, attempt: Attempt, message: Message, data: bytes) -> None:
        if isinstance(message, Output):
            self._terminal.add(attempt, message.stream, data)
        elif isinstance(message, Events):
            for event in decode_events(data):
                attempt.see_event(event)
                self._terminal.see_event(attempt, event)
            if attempt.peer:
                self._joined.add(attempt.name)
            self._follow()
        elif isinstance(message, Ping | Ended) and not attempt.ended.done():
            attempt.steps = message.steps
            if isinstance(message, Ended):
                # Such a host has the results. `last_codes` passes its exit code on.
                has_results = attempt.lacks_site and message.code == ExitCode.INCOMPLETE
                attempt.ended.set_result(ExitCode.OK if has_results else message.code)
                is_excused = attempt.is_too_late or message.code == ExitCode.EVICTED
                self.last_codes[attempt.name] = ExitCode.OK if is_excused else message.code
            self._find_early_ends()
            self.changed.set()

    def _find_early_ends(self) -> None:
        """Mark scripts that exited with fewer steps than others. With gossip, only those without the averaged model count as early."""
        most = max((each.steps for each in self.attempts if not (each.differs or each.is_dropped)), default=0)
        for each in () if self.is_ending else self.finished:
            if each.steps < most and (each.lacks_mean or not self._job.options.is_gossip):
                each.is_early = True
                self._terminal.notify(f"the script on {each.name} ended with fewer steps than on other hosts")
                self._follow()

    def _follow(self) -> None:
        if (ranked := self.ranked) and not self.is_ending:
            self._terminal.follow(min(ranked, key=lambda each: each.is_silent))

    def _check_founder(self) -> None:
        """Restart the hosts that are waiting for a cluster that no longer exists."""
        running = self.running
        if not self.is_ending and not any(each.begins or each.peer for each in running):
            for each in running:
                each.is_dropped = True
                each.ended.set_result(ExitCode.ABSENT)

    async def _starts_again(self, attempt: Attempt) -> bool:
        """Report a failure, and return whether another start may fix it. Raise Unusable."""
        if not (code := attempt.ended.result()) or self.is_ending:
            return False
        if attempt.is_too_late:
            attempt.is_dropped = True
            self._terminal.notify(f"the training ended before {attempt.name} could join")
            self._follow()
            return False
        lines, earlier = attempt.last_lines, self.running
        if missing := MISSING.match("".join(lines[-1:])):
            raise Unusable(f"its {attempt.ready.python} lacks the module {missing[1]}; {self._job.cure_for_module}")
        if attempt.refuses_checkpoint:  # a host without checkpoints would begin again, and replace them
            self.is_ending, self.code = True, code
            self._terminal.notify("\n".join([f"{attempt.name} can't continue the training:", *lines]))
            return False
        is_error, last = code < 128 and code not in (ExitCode.LOST, ExitCode.ABSENT), "".join(lines[-1:])
        await self._wait_for_same_error(is_early=is_error and not attempt.steps)
        if self.is_ending:
            return False
        hopeful = [each for each in self.running if not self._will_fail(each, last)]
        has_survivor = bool(self.finished) or any(each in earlier for each in hopeful)
        if code == ExitCode.INCOMPLETE and self.finished and self._job.options.given.get("partition") != "own":
            attempt.is_dropped = True
            self._terminal.notify(f"{attempt.name} was behind at the end; the results come from another host")
            self._follow()
            return False
        errors, shown, self.code = self._errors[attempt.name], self._terminal.shown, code
        is_known = not is_error or last in errors or (shown is not None and shown.last_lines[-1:] == lines[-1:])
        if is_error or not has_survivor:
            errors.append(last)
        self.is_ending = is_error and not (
            has_survivor or hopeful or any(last not in self._errors[name] for name in self._coming)
        )
        is_final = attempt.is_stopped or code in FINAL_CODES
        again = not (self.is_ending or self.finished or is_final) and len(errors) <= MAX_RESTARTS
        attempt.is_dropped = has_survivor
        message = f"the script on {attempt.name} ended with exit code {code}{'; restarting it' * again}"
        if is_error and last.startswith("FileNotFoundError") and not attempt.ready.is_shared:
            message += "; a host gets files that git ignores only with --copy PATH"
        self._terminal.notify("\n".join([message, *([] if is_known else lines)]))
        self._follow()
        return again

    async def _wait_for_same_error(self, *, is_early: bool) -> None:
        began = time.monotonic()
        while (running := self.running) and not self.is_ending:
            is_open = is_early and not any(each.steps for each in running)
            if time.monotonic() > began + (FIRST_STEP_SECONDS if is_open else SAME_ERROR_SECONDS):
                return
            await asyncio.sleep(0.1)

    def _will_fail(self, attempt: Attempt, error: str) -> bool:
        """Return whether an attempt is likely to fail: it started recently, and its host had the same error before."""
        return error in self._errors[attempt.name] and time.monotonic() < attempt.began_at + STABLE_SECONDS
