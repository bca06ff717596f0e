"""Keeps one peer's length of the run at the limits of the majority (members/limits.py).

Peers that were lost or have left keep their votes, so an accident does not change the length. A new process replaces the vote of its slot.
So the operator can raise a limit by restarting one host after the other.

The peers that join an open run can set no limits, so they follow those of its host.
"""

import logging
import math
from typing import Final

from grapevine.assembly.parts import has_sites, parameter_server_of
from grapevine.gossip.core.run_length import RunLength
from grapevine.members.limits import LENGTHS, Limits, majority
from grapevine.members.records import Member, Members
from grapevine.options.config import Config, flag
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event

log = logging.getLogger("grapevine.peer")

#: The id of the peer that has started an open run.
HOST: Final = 0


class RunLimits:
    """Counts the votes of all peers, and writes the result to the `RunLength` that the schedules read.

    Attributes:
        own: The limits in this peer's options.
        applied: Those at which this peer ends its training: the lower ones of `own` and `agreed`. The run needs each private site and
            its parameter server, so these apply `agreed`.
        agreed: Those of the majority. If that has none, those of the parameter server.
    """

    def __init__(self, config: Config, members: Members, length: RunLength) -> None:
        self.own = self.agreed = self.applied = Limits(*(getattr(config, name) or 0.0 for name in Limits._fields))
        self._members, self._length, self._server = members, length, parameter_server_of(config)
        self._earlier: set[tuple[int, int]] | None = None  # the processes that had completed a run before this one
        self._reported = self._scheduled = self.own
        self._has_sites, self._is_open = has_sites(config), config.is_open
        self._follows = self._has_sites or self._is_open or self._server == members.slot
        self._is_mixed = self._is_split = False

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
        if self._is_split and self._has_sites:
            raise Fatal(
                ExitCode.CONFIG,
                "the sites have limits in different units, such as --max-rounds and --max-epochs, so the model would forget the data of "
                "the first one that ends; give most of them the same limit",
            )

    def update(self) -> bool:
        """Count the votes again. Return whether the result has changed."""
        earlier = self._complete() if self._earlier is None else self._earlier
        records = (held.member for held in self._members.held.values())
        voters = [each for each in records if not each.is_evicted and (each.slot, each.process) not in earlier]
        # A peer that has left at its own limit has stopped at any target.
        easiest = max([self.own.target_loss, *(each.limits.target_loss for each in voters)])
        votes = {m.slot: m.limits._replace(target_loss=easiest) if _has_left(m) else m.limits for m in voters}
        votes[self._members.slot], before = self.own, self.agreed
        if self._is_open and HOST in votes:
            votes = {HOST: votes[HOST]}
        self.agreed = self.own if {*votes.values()} == {self.own} else majority(votes.values())
        if self._server in votes and not self.agreed.has_end:
            self.agreed = votes[self._server]
        # Limits in different units have no majority. Each schedule then keeps the length of its own peer.
        self._is_mixed = not self.agreed.has_length and 2 * sum(each.has_length for each in votes.values()) > len(votes)
        most_have_end = 2 * sum(each.has_end for each in votes.values()) > len(votes)
        self._is_split = self._is_mixed or (most_have_end and not self.agreed.has_end)  # the same, with the targets
        self.applied = self.agreed if self._follows and not self._is_split else self.own.lowest(self.agreed)
        if (scheduled := self.own if self._is_mixed else self.agreed) != self._scheduled:
            self._scheduled = scheduled
            for name, value in scheduled.lengths().items():
                setattr(self._length, name, value)
        if self._earlier is not None and self.agreed != self._reported:
            self._reported = self.agreed
            self._warn()
        return self.agreed != before

    def is_outvoted(self, option: str) -> bool:
        """Return whether this peer applies the run's value of that limit instead of its own."""
        return self.applied.of(option) != self.own.of(option)

    def is_lower(self, option: str) -> bool:
        """Return whether the run continues beyond the value of that limit at which this peer ends."""
        return self.applied.of(option) < self.agreed.of(option)

    def _complete(self) -> set[tuple[int, int]]:
        return {(slot, held.member.process) for slot, held in self._members.held.items() if held.member.is_complete}

    def _warn(self) -> None:
        for name in Limits._fields:
            if (own := self.own.of(name)) != (agreed := self.agreed.of(name)):
                effect = (
                    "it leaves at its own limit, and the others may train on"
                    if name in LENGTHS and self.is_lower(name)
                    else "it ends with the run"
                )
                log.warning(
                    "peer %d has %s, but the run has %s; %s",
                    *(self._members.slot, _option(name, own), _option(name, agreed), effect),
                    extra=event("limit-differs", option=flag(name)),
                )


def _has_left(member: Member) -> bool:
    return any(each.cause == "ended" and each.site == member.slot for each in member.outcome.missing)


def _option(name: str, value: float) -> str:
    return f"{flag(name)} {value:.15g}" if value < math.inf else f"no {flag(name)}"
