"""Derives a script's `ScriptStatus` from its progress reports and the state of its engine."""

from __future__ import annotations

import math
import socket
import time
from collections import deque
from typing import Final

from grapevine.channel.messages import ProgressReport
from grapevine.daemon.control_links import ControlLinks
from grapevine.members.script_status import MAX_TEXT, TIME_PARTS, ScriptStatus
from grapevine.protocols.gossip.coordination import Status
from grapevine.protocols.shared_calls.messages import START

#: The remaining time is estimated from this many recent progress updates. A script sends at most one per second.
NUM_CHANGES: Final = 120


class TimeLeft:
    """Estimates the end of a training from its recent progress. All methods get the time as an argument."""

    def __init__(self) -> None:
        self._changes: deque[tuple[float, float]] = deque(maxlen=NUM_CHANGES)  # (time, fraction)

    def add(self, fraction: float, now: float) -> None:
        if self._changes and fraction < self._changes[-1][1]:  # the next training, or the bar of the next epoch
            self.forget()
        if not self._changes or fraction > self._changes[-1][1]:
            self._changes.append((now, fraction))

    def forget(self) -> None:
        self._changes.clear()

    def seconds(self, now: float) -> float:
        """Return the estimated seconds left, or NaN. If training stalls, the countdown stops after one average update interval."""
        if len(self._changes) < 2:
            return math.nan
        (began, first), (changed, last) = self._changes[0], self._changes[-1]
        since = min(now - changed, (changed - began) / (len(self._changes) - 1))
        return max((1 - last) * (changed - began) / (last - first) - since, 0.0)


def is_cut_off(control: ControlLinks) -> bool:
    """Return whether this peer has lost other peers, and reaches none outside its own process."""
    coordination = control.coordination
    local = {control.peer} if control.calling is None else control.calling.member.peers.local
    statuses = {coordination.status(slot) for slot in coordination.members.held.keys() - local}
    return Status.SUSPECT in statuses and Status.ALIVE not in statuses


class ScriptWatch:
    """The status of the script of one peer. All methods run on the event loop."""

    def __init__(self, control: ControlLinks) -> None:
        self._control = control
        self._host = socket.gethostname().partition(".")[0]
        self._advanced = ProgressReport()
        self._time_left = TimeLeft()

    def advance(self, advanced: ProgressReport) -> None:
        """Record a progress report. A fast-forward resets the time estimate, because its speed is not representative."""
        self._advanced = advanced
        if not advanced.counter or self._state() == "fast_forwarding":
            self._time_left.forget()
        else:
            self._time_left.add(advanced.fraction, time.monotonic())

    def status(self) -> ScriptStatus:
        control, advanced, state = self._control, self._advanced, self._state()
        assert control.calling is not None
        progress, totals = control.progress(), control.calling.totals
        limit, reason = progress.limit()
        is_complete = control.calling.member.status.has_ended and bool(advanced.counter)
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
        control, calling = self._control, self._control.calling
        assert calling is not None
        member, progress = calling.member, control.progress()
        status = member.status
        if calling.totals.problem:
            return "differs" if calling.totals.differs else "left_out"
        if status.has_ended or control.coordination.members.own.has_left:
            return "ended"
        if status.position <= START and not progress.steps:
            return "starting"
        if is_cut_off(control):
            return "cut_off"
        if member.is_idle:
            return "resting"
        if not (status.is_up_to_date and status.is_near):
            return "fast_forwarding"
        return "resting" if progress.parts and control.peer not in progress.parts else "training"
