"""Derives a script's `ScriptStatus` from its progress reports and the state of its engine."""

import socket
import time
from collections.abc import Callable

from grapevine.daemon.control_links import ControlLinks, Progress
from grapevine.members.script_status import MAX_TEXT, TIME_PARTS, ScriptStatus
from grapevine.scripts.forward.daemon.driver import CallDriver
from grapevine.scripts.forward.protocol.messages import START
from grapevine.sites.channel.messages import ProgressReport
from grapevine.sites.daemon.time_left import TimeLeft


class ScriptWatch:
    """The status of the script of one peer. All methods run on the event loop."""

    def __init__(self, control: ControlLinks, driver: CallDriver, progress: Callable[[], Progress]) -> None:
        self._driver, self._control, self._progress = driver, control, progress
        self._host = socket.gethostname().partition(".")[0]
        self._advanced = ProgressReport()
        self._time_left = TimeLeft()

    def advance(self, advanced: ProgressReport) -> None:
        """Record a progress report. A fast-forward resets the time estimate, because its speed is not representative."""
        self._advanced = advanced
        self._time_left.set_num_peers(len(self._control.coordination.ready()))
        if not advanced.counter or self._state() == "fast_forwarding":
            self._time_left.forget()
        else:
            self._time_left.add(advanced.fraction, time.monotonic())

    def status(self) -> ScriptStatus:
        control, advanced, state = self._control, self._advanced, self._state()
        progress, totals = self._progress(), self._driver.totals
        limit, reason = progress.limit()
        is_complete = self._driver.member.status.has_ended and bool(advanced.counter)
        return ScriptStatus(
            self._host,
            advanced.device[:MAX_TEXT],
            state,
            totals.problem[:MAX_TEXT],
            progress.parts.get(control.peer, 1.0) if state in ("training", "cut_off") else 0.0,
            progress.gain,
            limit,
            reason[:MAX_TEXT],
            totals.recomputed,
            advanced.counter,
            1.0 if is_complete else advanced.fraction,
            0.0 if is_complete else self._time_left.seconds(time.monotonic()),
            {part: each / 1000 for part, each in zip(TIME_PARTS, totals.milliseconds, strict=False)},
        )

    def _state(self) -> str:
        control, driver = self._control, self._driver
        member, progress = driver.member, self._progress()
        status = member.status
        if driver.totals.problem:
            return "differs" if driver.totals.differs else "left_out"
        if status.has_ended or control.coordination.members.own.has_left:
            return "ended"
        if status.position <= START and not progress.steps:
            return "starting"
        if control.is_cut_off(member.peers.local):
            return "cut_off"
        if member.is_idle:
            return "resting"
        if not (status.is_up_to_date and status.is_near):
            return "fast_forwarding"
        return "resting" if progress.parts and control.peer not in progress.parts else "training"
