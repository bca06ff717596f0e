"""Keeps one peer's length of the run at the limits of the majority (members/limits.py).

Peers that were lost or have left keep their votes, so an accident does not change the length. A new process replaces the vote of its slot.
So the operator can raise a limit by restarting one host after the other.
"""

from __future__ import annotations

import logging
import math

from grapevine.assembly.parts import parameter_server_of
from grapevine.gossip.core.run_length import RunLength
from grapevine.members.limits import LENGTHS, Limits, majority
from grapevine.members.records import Members
from grapevine.options.config import Config, flag
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event

log = logging.getLogger("grapevine.peer")


class RunLimits:
    """Counts the votes of all peers, and writes the result to the `RunLength` that the schedules read.

    Attributes:
        own: The limits in this peer's options.
        applied: Those at which this peer ends its training: the lower ones of `own` and `agreed`.
        agreed: Those of the majority. A parameter server can lower them, because the run can't continue without it.
    """

    def __init__(self, config: Config, members: Members, length: RunLength) -> None:
        self.own = self.agreed = self.applied = Limits(*(getattr(config, name) or 0.0 for name in Limits._fields))
        self._members, self._length, self._server = members, length, parameter_server_of(config)
        self._earlier: set[tuple[int, int]] | None = None  # the processes that had completed a run before this one
        self._reported = self._scheduled = self.own
        self._is_mixed = False

    def begin(self) -> None:
        """Count the votes at the start of the training. From now on, warn if this peer is outvoted. Raises Fatal."""
        self._earlier = self._complete()
        self.update()
        if self._is_mixed and self._length.has_schedule:
            raise Fatal(
                ExitCode.CONFIG,
                "the hosts have limits in different units, such as --max-rounds and --max-epochs, so the task's learning-rate schedule has "
                "no length; give most of them the same limit",
            )

    def update(self) -> bool:
        """Count the votes again. Return whether the result has changed."""
        earlier = self._complete() if self._earlier is None else self._earlier
        records = (held.member for held in self._members.held.values())
        votes = {m.slot: m.limits for m in records if not m.is_evicted and (m.slot, m.process) not in earlier}
        votes[self._members.slot], before = self.own, self.agreed
        self.agreed = self.own if len({*votes.values()}) == 1 else majority(votes.values())
        if self._server in votes:
            self.agreed = self.agreed.lowest(votes[self._server])
        if self.agreed != before:
            self.applied = self.own.lowest(self.agreed)
        # Limits in different units have no majority. Each schedule then keeps the length of its own peer.
        self._is_mixed = not self.agreed.has_length and 2 * sum(each.has_length for each in votes.values()) > len(votes)
        if (scheduled := self.own if self._is_mixed else self.agreed) != self._scheduled:
            self._scheduled = scheduled
            for name, value in scheduled.lengths().items():
                setattr(self._length, name, value)
        if self._earlier is not None and self.agreed != self._reported:
            self._reported = self.agreed
            self._warn()
        return self.agreed != before

    def is_outvoted(self, option: str) -> bool:
        """Return whether the run ends before this peer's own value of that limit."""
        return self.agreed.of(option) < self.own.of(option)

    def is_lower(self, option: str) -> bool:
        """Return whether the run continues beyond this peer's own value of that limit."""
        return self.own.of(option) < self.agreed.of(option)

    def _complete(self) -> set[tuple[int, int]]:
        return {(slot, held.member.process) for slot, held in self._members.held.items() if held.member.is_complete}

    def _warn(self) -> None:
        for name in LENGTHS:
            if (own := self.own.of(name)) != (agreed := self.agreed.of(name)):
                effect = (
                    "it ends with the run"
                    if agreed < own
                    else "it leaves at its own limit, and the others may train on"
                )
                log.warning(
                    "peer %d has %s, but the run has %s; %s",
                    *(self._members.slot, _option(name, own), _option(name, agreed), effect),
                    extra=event("limit-differs", option=flag(name)),
                )


def _option(name: str, value: float) -> str:
    return f"{flag(name)} {value:.15g}" if value < math.inf else f"no {flag(name)}"
