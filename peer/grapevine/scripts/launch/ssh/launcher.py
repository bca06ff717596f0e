"""Runs a script on several hosts until one of them has delivered its results."""

import asyncio
import shutil
import signal
import time
from contextlib import closing, suppress
from typing import Final

from grapevine.channel.events import ENDED_WITHOUT
from grapevine.scripts.launch.ssh.attempt import Attempt
from grapevine.scripts.launch.ssh.connection import Lost, Unusable
from grapevine.scripts.launch.ssh.job import Job
from grapevine.scripts.launch.ssh.messages import DropCheckpoints, Keep, Stop
from grapevine.scripts.launch.ssh.results import Results
from grapevine.scripts.launch.ssh.supervisor import Supervisor
from grapevine.scripts.launch.ssh.terminal import Terminal
from grapevine.sites.channel.messages import FOR_SCRIPT
from grapevine.system.event_loop import Interrupted, first_of, handling, handling_stops, unless_stopped
from grapevine.system.exit_codes import ConfigError, ExitCode

#: The interval between fetches of new files: FETCH_SECONDS, or FETCH_FACTOR times the duration of the last fetch if that is longer.
FETCH_SECONDS, FETCH_FACTOR = 5.0, 4
#: How long the scripts have to end after a signal, or after the first one has ended.
END_SECONDS: Final = 30.0
#: Extra time for a script that may still write results: it uses a shared folder, or ran all steps and may be in a long evaluation.
LEVEL_SECONDS: Final = 3600.0


async def launch_on_hosts(job: Job) -> int:
    """Run a job on its hosts, and return the exit code. Raise ConfigError."""
    if shutil.which("ssh") is None:
        raise ConfigError("--hosts: ssh was not found; install the OpenSSH client")
    with closing(Terminal([host.name for host in job.hosts], job.log_dir)) as terminal:
        launcher, at_once = Launcher(job, terminal), asyncio.Event()
        with handling_stops(launcher.stop, at_once.set), handling(FOR_SCRIPT, launcher.pass_on), suppress(Interrupted):
            await unless_stopped(at_once, first_of(launcher.hosts.run(), launcher.run()))
            return launcher.code
        return ExitCode.INTERRUPTED


class Launcher:
    """Runs a job on the hosts, and fetches its results.

    Attributes:
        code: The exit code, after `run`.
    """

    def __init__(self, job: Job, terminal: Terminal) -> None:
        self.hosts, self.code = Supervisor(job, terminal), 0
        self._job, self._terminal = job, terminal
        self._results = Results([*job.folders, *job.named], job.checkpoints, terminal.notify)
        self._signal: signal.Signals | None = None

    def stop(self, name: str) -> None:
        """End the run with a signal to all scripts."""
        self._signal, self.hosts.is_ending = signal.Signals[name], True
        self.pass_on(self._signal)
        self.hosts.changed.set()

    def pass_on(self, sign: signal.Signals) -> None:
        for attempt in self.hosts.running:
            attempt.connection.post(Stop(sign.name))

    async def run(self) -> None:
        hosts, fetch_at = self.hosts, time.monotonic() + FETCH_SECONDS
        while not hosts.is_ending:
            best = next(iter(hosts.ranked), None)
            if self._has_results:
                await self._wait_for_scripts()
                if not self._has_results:
                    continue
                for attempt in hosts.running:
                    attempt.is_dropped = True
                if await self._bring_all():
                    self.code = self.code or self._check_sites()
                    break
            elif hosts.is_hopeless:
                hosts.is_ending = True
            elif best is not None and best.is_running and time.monotonic() > fetch_at:
                began = time.monotonic()
                with suppress(Lost, Unusable, OSError):  # the last fetch reports errors
                    await self._bring(best, is_final=False)
                fetch_at = time.monotonic() + max(FETCH_SECONDS, FETCH_FACTOR * (time.monotonic() - began))
            else:
                await self._wait_for_change()
        else:
            for attempt in () if self._signal else hosts.running:
                attempt.connection.post(Stop("SIGTERM"))
            await self._wait_for_scripts()
            if not await self._bring_all() and self._signal is None:
                self._terminal.notify("no host can run the script")
            self.code = hosts.code if self._signal is None else 128 + self._signal
        hosts.is_ending = True
        await self._bring_checkpoints()

    @property
    def _has_results(self) -> bool:
        return any(each.is_complete or not self.hosts.running for each in self.hosts.finished)

    def _check_sites(self) -> ExitCode:
        """Return the exit code of a run that delivered results. With private data, a missing or failed host makes it INCOMPLETE."""
        given = self._job.options.given
        if given.get("partition") != "own":
            is_split = any(each.lacks_site for each in self.hosts.finished)
            return ExitCode.INCOMPLETE if is_split else ExitCode.OK
        if self.hosts.left_out and "min_peers" not in given:
            self._terminal.notify(f"{ENDED_WITHOUT} the data of {', '.join(self.hosts.left_out)}")
            return ExitCode.INCOMPLETE
        return ExitCode.INCOMPLETE if any(self.hosts.last_codes.values()) else ExitCode.OK

    async def _wait_for_change(self) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self.hosts.changed.wait(), 1.0)
        self.hosts.changed.clear()

    async def _wait_for_scripts(self) -> None:
        """Give the scripts time to end. One in a shared folder may be the one that writes the results."""
        until, has_told = time.monotonic() + END_SECONDS, False
        while (running := self.hosts.running) and (self.hosts.is_ending or self._has_results):
            if time.monotonic() > until:
                steps = max((each.steps for each in self.hosts.finished), default=0)
                level = [each for each in running if each.steps >= steps and not each.differs]
                writing = [each.name for each in running if each.peer and (each.ready.is_shared or each in level)]
                if self.hosts.is_ending or not writing or time.monotonic() > until + LEVEL_SECONDS:
                    return
                if not has_told:
                    has_told = True
                    self._terminal.notify(
                        f"waiting for the script on {', '.join(writing)}, which may still write results"
                    )
            await self._wait_for_change()

    async def _bring(self, attempt: Attempt, *, is_final: bool = True, lacking: set[str] | None = None) -> None:
        if not attempt.ready.is_shared:
            self._results.known = self._job.copy.stamps | self._results.known
            await self._results.bring(
                attempt.connection, attempt.seen, is_final=is_final, lacking=lacking, unsaved=attempt.unsaved
            )

    async def _bring_all(self) -> bool:
        """Fetch the files from the host with the most complete results. Return False if no host delivered them."""
        ranked = [each for each in self.hosts.ranked if each.has_succeeded or self.hosts.is_ending]
        for best in [each for each in ranked if self.hosts.is_ending or not each.is_early]:
            if best.has_succeeded:
                self._terminal.follow(best)
            try:
                await self._bring(best)
            except Lost, Unusable:
                continue
            except OSError as error:
                self.code, where = ExitCode.CONFIG, ""
                with suppress(Lost, Unusable):
                    where = f"; the results stay in {best.name}:{(await best.connection.ask(Keep(), Keep)).folder}"
                self._terminal.notify(f"can't write {error.filename}: {error.strerror}{where}")
                return True
            for other in ranked if best.lacks_files else ():
                if other is not best and not other.differs:
                    with suppress(Lost, Unusable, OSError):
                        await self._bring(other, lacking=best.unsaved)
                        self._terminal.notify(
                            f"files that {best.name} did not write were copied from {other.name}, where available"
                        )
            return True
        return False

    async def _bring_checkpoints(self) -> None:
        """Fetch the most advanced host's checkpoints. The hosts delete their copies only if that succeeds."""
        if self._job.checkpoints is None:
            return
        if self._job.options.is_gossip:  # each peer continues only from its own checkpoints
            if own := [each.name for each in self.hosts.attempts if not each.ready.shares_checkpoints]:
                self._terminal.notify(
                    f"the checkpoints of {', '.join(own)} stay there, in ~/.cache/grapevine-checkpoints-*"
                )
            return
        attempts = [each for each in self.hosts.ranked if not each.differs]
        if not any(each in self.hosts.finished for each in attempts):  # the first host may have been absent for long
            newest = {each: await self._results.newest_checkpoint(each.connection) for each in attempts}
            attempts.sort(key=lambda each: (each.ready.shares_checkpoints, newest[each]), reverse=True)
        for attempt in attempts:
            try:
                if attempt.ready.shares_checkpoints or await self._results.bring_checkpoints(attempt.connection):
                    break
            except Lost, Unusable:
                continue
            except OSError as error:
                self._terminal.notify(
                    f"can't write {error.filename}: {error.strerror}; the hosts keep their checkpoints"
                )
                return
        else:
            return
        for attempt in self.hosts.attempts:
            attempt.connection.post(DropCheckpoints())
