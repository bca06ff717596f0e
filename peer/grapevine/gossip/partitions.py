"""Decides whether a gossip run fails, because its peers are partitioned or could not mix. A slow transfer is no failure.

docs/guides/failed-runs.md lists the cases. The daemon (daemon/watches/partition_watch.py) and the simulator collect the evidence.
"""

import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from grapevine.gossip.core.round import RoundReport
from grapevine.gossip.interpreter import RoundInterpreter
from grapevine.members.records import Member, Members, State
from grapevine_topology import Schedule
from grapevine_topology.directed import DirectedSchedule, missing_path
from grapevine_topology.graph import component

#: An edge is stalled if no exchange completed on it for this many seconds and half of the training so far, and this many were dropped.
STALLED_SECONDS: Final = 20.0
STALLED_DROPS: Final = 3
#: After a pause, the records that arrive within this many seconds may be old. A link that lasts for the second time is alive anyway.
BUFFERED_SECONDS, CONFIRMED_SECONDS = 2.0, 15.0
#: A message names at most this many peers of a part.
MAX_NAMED: Final = 8

_CAUSES: Final = {
    "outlier": "their models differ too much; check the data and the learning rate",
    "corrupt": "a model was damaged or not finite",
}


class Split(NamedTuple):
    """Why a run fails.

    Attributes:
        part: The peers that have mixed with this one, including itself.
        is_averaged: Whether the final mean reaches all peers nevertheless.
        was_paused: Whether only this part fails, because it has slept while the others may have finished.
    """

    part: tuple[int, ...]
    cause: str
    is_averaged: bool = False
    was_paused: bool = False

    @property
    def message(self) -> str:
        if self.was_paused:
            return f"the saved model is not the result of the run: {self.cause}"
        if self.is_averaged:
            return f"the final model is the mean of models that trained apart: {self.cause}"
        return f"the run ended without a common model: {self.cause}"


@dataclass(slots=True)
class Pause:
    """A suspension of this process. To the other peers it looked lost, so they may have finished without it.

    Attributes:
        unconfirmed: The peers that were connected before the pause, and have shown no sign of life since.
    """

    woke_at: float
    seconds: float
    unconfirmed: set[int]

    def is_over(self, members: Members, connected: Collection[int], now: float) -> bool:
        """Return whether this peer is part of a majority again."""
        is_late = now >= self.woke_at + CONFIRMED_SECONDS
        self.unconfirmed -= {
            j for j in connected if is_late or members.held[j].published_at >= self.woke_at + BUFFERED_SECONDS
        }
        return len(self.unconfirmed) <= len(set(connected) - self.unconfirmed)

    def split(self, members: Members, connected: Collection[int]) -> Split | None:
        """Return the split if the peers that may have another final model are at least as many as those that are left."""
        own = members.own.loop

        def may_differ(other: Member) -> bool:
            if other.loop.mean and other.loop.mean >= other.loop.num_ended and other.is_complete:
                return (other.loop.mean, other.loop.checksum) != (own.mean, own.checksum)
            return other.state is not State.DRAINING

        records = [members.held[j].member for j in sorted(self.unconfirmed.difference(connected))]
        missed, part = [*filter(may_differ, records)], (*sorted({members.slot, *connected}),)
        if len(missed) < len(part) + sum(each.is_complete for each in records if not may_differ(each)):
            return None
        cause = f"peer {members.slot} was paused for {self.seconds:.0f} s, and has not reached {names_of([m.slot for m in missed])} since"
        return Split(
            part, f"{cause}; look for the final model on peer {missed[0].slot}, at {missed[0].address}", was_paused=True
        )


def names_of(peers: Collection[int]) -> str:
    more = f" and {len(peers) - MAX_NAMED} more" if len(peers) > MAX_NAMED else ""
    return f"peer{'s' * (len(peers) > 1)} {', '.join(map(str, sorted(peers)[:MAX_NAMED]))}{more}"


def partitioned(part: Collection[int], running: Collection[int], silent: Collection[int] = ()) -> Split | None:
    """Return the partition that the lost peers indicate, if any.

    Args:
        running: Lost peers that are known to have continued their training.
        silent: Lost peers whose hosts do not answer. They may be off, so a majority ignores them.
    """
    if running:
        cause = f"it is partitioned, and no links lead from {names_of(part)} to {names_of(running)}"
        return Split((*sorted(part),), f"{cause}; check the network, or use a topology with more edges")
    if len(silent) >= len(part):
        cause = f"it may be partitioned, because {names_of(part)} got no answer from the hosts of {names_of(silent)}"
        return Split((*sorted(part),), f"{cause}; check the network")
    return None


def unmixed(
    peer: int,
    peers: Collection[int],
    links: Callable[[int], Iterable[int]],
    stalled: Callable[[int], Collection[int]],
    reasons: Iterable[str],
) -> Split | None:
    """Return the split if stalled edges disconnect the graph of `peers`.

    Args:
        stalled: Returns `StalledEdges.ends` of a peer.
        reasons: Why the exchanges failed, as far as that is known.
    """

    def working(i: int) -> Iterable[int]:
        return (j for j in links(i) if j in peers and j not in stalled(i) and i not in stalled(j))

    whole, part = component(peer, peers, links), component(peer, peers, working)
    if part == whole:  # isolated peers come second, because they may only be waiting for a stalled edge
        mixing = {j for j in peers if j not in stalled(j)}
        part = component(peer, mixing, working) if peer in mixing else {peer}
    if not (others := whole - part):
        return None
    why = next((_CAUSES.get(each, f"the exchanges were dropped ({each}); check their links") for each in reasons), "")
    cause = f"{names_of(part)} could not mix with {names_of(others)} in the second half of the training"
    return Split((*sorted(part),), f"{cause}: {why or 'no exchange between them completed; check their links'}", True)


def one_way(schedule: Schedule, peers: Iterable[int], stalled: Callable[[int], Collection[int]]) -> Split | None:
    """Return the split if a directed graph is not strongly connected among `peers`, without its stalled edges."""
    if not isinstance(schedule, DirectedSchedule):
        return None
    ids = sorted(peers)
    index = {peer: k for k, peer in enumerate(ids)}
    edges = {(i, j) for each in schedule.rounds for i, j, _ in each if i in index and j in index}
    working = [(index[i], index[j]) for i, j in edges if j not in stalled(i) and i not in stalled(j)]
    if (pair := missing_path(len(ids), working)) is None:
        return None
    cause = f"no directed path is left from peer {ids[pair[0]]} to peer {ids[pair[1]]}"
    return Split((*ids,), f"{cause}; restore the lost peers and links, or use a topology with more edges", True)


def slow_warning(peer: int, neighbors: Collection[int]) -> str:
    """Return the warning for `StalledEdges.slow`."""
    what = f"no exchange with {names_of(neighbors)} has finished in the second half of the training so far"
    return f"peer {peer}: {what}; train for longer, or use a faster link"


@dataclass(slots=True)
class _Failures:
    since: float
    drops: int = 0
    reason: str = ""


class StalledEdges:
    """Finds the edges of one peer on which exchanges are attempted, but none completes.

    Attributes:
        reasons: For the neighbour at each stalled edge, why the last exchange failed.
        slow: The neighbours with which no exchange has completed for as long, although hardly any was dropped.
        seconds_before: For how long the run had trained when this peer joined it.
    """

    def __init__(self, peer: int, interpreter: RoundInterpreter) -> None:
        self._peer, self._interpreter = peer, interpreter
        self.seconds_before = 0.0
        self._mixed_at = self._seen_at = 0.0
        self.reasons: dict[int, str] = {}
        self.slow: set[int] = set()
        self._failures: dict[int, _Failures] = {}
        self._awaited: set[int] = set()  # these exchanges may only send, so that `RoundReport.mixed` omits them

    @property
    def ends(self) -> list[int]:
        """The neighbours at the stalled edges, after this peer's own id if it is isolated: it has mixed with nobody meanwhile.

        On a changing graph, such a peer never attempts most of its edges. The members of a ring are exempt, as they keep one model.
        """
        is_isolated = self.reasons and self._interpreter.views is None and self._is_long(self._mixed_at, self._seen_at)
        return ([self._peer] if is_isolated else []) + sorted(self.reasons)

    def _is_long(self, since: float, now: float) -> bool:
        return now - since >= max(STALLED_SECONDS, (self.seconds_before + now) / 2)

    def add(self, report: RoundReport, is_live: Callable[[int], bool]) -> None:
        """Count a round that has ended."""
        now = self._seen_at = report.timing.began + report.timing.total
        for j in (*self._interpreter.carried.neighbors, *report.lost):
            self._failures.setdefault(j, _Failures(now))
        for j, reason in report.lost.items():
            self._failures[j].drops += 1
            self._failures[j].reason = reason
        for j in (*self._interpreter.carried.neighbors, *report.lost):
            self._judge(j, now)
        done = {*report.mixed, *self._awaited.difference(report.lost, self._interpreter.carried.neighbors)}
        self._awaited.clear()
        if done:
            self._mixed_at = now
        for j in [j for j in self._failures if j in done or report.lost.get(j) == "absent" or not is_live(j)]:
            del self._failures[j]
            self.reasons.pop(j, None)
            self.slow.discard(j)

    def _judge(self, neighbor: int, now: float) -> None:
        failures = self._failures[neighbor]
        if self._is_long(failures.since, now):
            if failures.drops >= STALLED_DROPS:
                self.reasons[neighbor] = failures.reason
                self.slow.discard(neighbor)
            else:
                self.slow.add(neighbor)

    def wake(self, now: float) -> None:
        """Count from now on, because this process was suspended. That time says nothing about its edges."""
        self._mixed_at = now - self._interpreter.origin
        self._failures = {j: _Failures(self._mixed_at) for j in (*self._failures, *self._interpreter.exchanger.pending)}
        self.reasons.clear()
        self.slow.clear()

    def see_wait(self, now: float) -> None:
        """Count the transfers for which the current round waits, because it may not end before the run does."""
        (peers, seconds), trained = self._interpreter.waits.awaited(now), now - self._interpreter.origin
        for j, exchange in self._interpreter.exchanger.pending.items():
            if j in peers and exchange.progress_at > -math.inf:
                self._awaited.add(j)
                self._seen_at = trained
                self._failures.setdefault(j, _Failures(trained - seconds))
                self._judge(j, trained)
