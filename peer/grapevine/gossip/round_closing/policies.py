"""The closing policies: the rules for when a round ends on a peer (option --closing).

A policy gets the state of the open round (`RoundView`) and the time. It returns the reason to end the round now, or None to continue.
`Coordination` calls it.

    barrier     the classic blocking form: wait until all peers have finished their batches
    first       Non-blocking SGD (He & Dube 2022, arXiv 2211.00889): the round ends when the first peer has finished its batch
    quorum      as in STSyn: the round ends when a fraction of the neighbours has finished
    deadline    as in DropCompute: the round ends after a time-out

A peer that finishes its batch sends a CLOSED message, and the first one of a round is forwarded to all peers. Two rules can let a peer
compute a little longer than `first` or `quorum` decides. It gets extra time if a slow link delayed its start (allowance.py), and may finish
a batch that it computes in one pass (grace.py). With any policy, a round ends after `--round-timeout` without progress.
"""

import enum
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, Protocol

from grapevine.gossip.round_closing.grace import STRAGGLING
from grapevine.members.deadlines import median_and_mad

#: Neighbours stop waiting for a peer that is this many rounds behind them. The peer then skips rounds until it has caught up. A difference
#: of one round is normal: one peer has already finished its batch, and its neighbour still works on the round before.
LEFT_BEHIND = 2


class CloseReason(enum.StrEnum):
    """Why a round ended on this peer. The log and the metrics contain these values."""

    QUOTA = "quota"  # this peer finished its batch
    PEER_CLOSED = "word"  # another peer closed the round, or the others have continued without this one
    QUORUM = "quorum"  # the required fraction of the neighbours closed the round
    DEADLINE = "deadline"  # the time-out of the closing policy `deadline`
    BARRIER = "barrier"  # all peers have finished their batches
    MISSED = "missed"  # the parameters of the round did not arrive, so this peer computed nothing
    GRADIENT = "gradient"  # the parameter server of async-sgd has applied a gradient
    TIMEOUT = "timeout"  # the round made no progress for `round_timeout` seconds


#: When a peer sends its CLOSED message: when it has finished its batch, although its round may continue; when its round ends; or never.
type ClosedSentAt = Literal["batch", "close", "never"]


class RoundView(Protocol):
    """The state of a peer's open round, as a closing policy sees it.

    Attributes:
        own_done: Whether this peer has finished its batch.
        ahead: The newest round that any other peer has closed, minus this round. Negative if no peer is known to have closed this round.
    """

    @property
    def opened_at(self) -> float: ...

    @property
    def own_done(self) -> bool: ...

    @property
    def ahead(self) -> int: ...

    def neighbors_ahead(self) -> int:
        """Return the newest round that any neighbour has closed, minus this round."""

    def waits(self) -> bool:
        """Return whether the round still waits for another peer. Peers that are lost or did not meet a deadline do not count."""

    def closed_neighbors(self) -> tuple[int, int]:
        """Return (how many reachable neighbours are known to have closed this round, how many neighbours are reachable)."""


class ClosingPolicy(ABC):
    """The rule for when a round ends on a peer."""

    #: Whether the policy needs the CLOSED message of each peer. Otherwise peers forward only the first one of each round.
    needs_every_message = True
    #: If it does not need every message: whether it needs those of the neighbours, and of how many other peers per round.
    needs_neighbors = False
    sample_size = 0
    closed_sent_at: ClosedSentAt = "batch"
    #: Whether a peer that is late because of a slow link gets extra time (allowance.py).
    grants_allowance = False

    @abstractmethod
    def decide(self, view: RoundView, now: float) -> CloseReason | None:
        """Return the reason to end the round now, or None if it continues."""

    def wake_at(self, view: RoundView) -> float | None:
        """Return the time at which the caller must call `decide` again, even if no message arrives until then. None: no such time."""
        return None

    def observe(self, seconds: float) -> None:  # noqa: B027, only adaptive time-outs need it
        """Record that any peer has closed a round after this many seconds."""


class First(ClosingPolicy):
    """The round ends when any peer has finished its batch. So no peer waits for a slow one."""

    grants_allowance = True
    needs_every_message = False

    def decide(self, view: RoundView, now: float) -> CloseReason | None:
        if view.own_done:
            return CloseReason.QUOTA
        return CloseReason.PEER_CLOSED if view.ahead >= 0 else None


class Barrier(ClosingPolicy):
    """The round ends when all peers have finished their batches, or when another peer has already closed the next round."""

    def decide(self, view: RoundView, now: float) -> CloseReason | None:
        left_behind = view.ahead >= 1
        if view.own_done:
            return CloseReason.BARRIER if left_behind or not view.waits() else None
        return CloseReason.PEER_CLOSED if left_behind else None


class AllSites(Barrier):
    """The default for a task with private data. A site whose trainer hangs closes each round with the others, without samples."""


class Backups(ClosingPolicy):
    """The closing policy of sync-sgd with backup workers: each round leaves out the slowest workers (Chen et al. 2017, arXiv 1604.00981).

    The round of the parameter server ends when `needed` peers have finished their batches. The server counts as one of them if it computes
    gradients. The round of a worker ends when it has finished its batch, or when the server closes the round.
    """

    def __init__(self, needed: int, is_parameter_server: bool) -> None:
        self.needed = needed
        self.is_parameter_server = is_parameter_server
        self.closed_sent_at = "close" if is_parameter_server else "batch"  # the server ends the round of the workers

    def decide(self, view: RoundView, now: float) -> CloseReason | None:
        done, _ = view.closed_neighbors()
        if self.is_parameter_server:
            if view.own_done and not view.waits():
                return CloseReason.BARRIER
            return CloseReason.QUORUM if done + view.own_done >= self.needed else None
        if view.own_done:
            return CloseReason.QUOTA
        return CloseReason.PEER_CLOSED if done else None


class OwnBatch(ClosingPolicy):
    """For algorithms without common rounds: a round ends when this peer has finished its batch."""

    needs_every_message = False
    closed_sent_at = "never"

    def decide(self, view: RoundView, now: float) -> CloseReason | None:
        return CloseReason.QUOTA if view.own_done else None


@dataclass(slots=True)
class Quorum(ClosingPolicy):
    """The round ends when this peer has finished its batch, or a fraction of its reachable neighbours, at least one, has closed it."""

    needs_every_message = False
    needs_neighbors = True

    fraction: float
    grants_allowance = True

    def decide(self, view: RoundView, now: float) -> CloseReason | None:
        if view.own_done:
            return CloseReason.QUOTA
        closed, neighbors = view.closed_neighbors()
        if closed > 0 and closed >= self.fraction * neighbors - 1e-9:
            return CloseReason.QUORUM
        return CloseReason.PEER_CLOSED if view.neighbors_ahead() >= LEFT_BEHIND else None


@dataclass(slots=True)
class Deadline(ClosingPolicy):
    """The round ends when this peer has finished its batch, or after a time-out.

    Attributes:
        seconds: The time-out. None: median + mads * MAD of recent rounds of a sample of peers, once `warm_up` durations are known.
    """

    needs_every_message = False
    needs_neighbors = True
    sample_size = 8

    seconds: float | None
    mads: float = 4.0
    warm_up: int = 8
    _recent: deque[float] = field(default_factory=lambda: deque(maxlen=64))
    grants_allowance = True

    def timeout(self) -> float | None:
        """Return the time-out of a round in seconds. None if it is not known yet."""
        if self.seconds is not None:
            return self.seconds
        if len(self._recent) < self.warm_up:
            return None
        middle, mad = median_and_mad(self._recent)
        return middle + self.mads * max(mad, 0.05 * middle)

    def decide(self, view: RoundView, now: float) -> CloseReason | None:
        if view.own_done:
            return CloseReason.QUOTA
        wake_at = self.wake_at(view)
        if wake_at is not None and now >= wake_at:
            return CloseReason.DEADLINE
        return CloseReason.PEER_CLOSED if view.neighbors_ahead() >= LEFT_BEHIND else None

    def wake_at(self, view: RoundView) -> float | None:
        timeout = self.timeout()
        return None if timeout is None else view.opened_at + timeout

    def observe(self, seconds: float) -> None:
        self._recent.append(seconds)


class Patient(ClosingPolicy):
    """Wraps a closing policy so that it cuts a round short only if this peer is a straggler.

    A straggler takes clearly longer than both its usual time and the time that the wrapped policy allows. Otherwise a site with little data
    would cut short every round of a larger site. In a ring, the other peers wait for this decision.

    Args:
        policy: The wrapped policy.
        usual: Returns this peer's typical round duration in seconds, or 0 if unknown.
        limit: The longest duration, in seconds, to which a round is extended, unless this peer's usual rounds need more.
    """

    def __init__(self, policy: ClosingPolicy, usual: Callable[[], float], limit: float) -> None:
        self.needs_every_message, self.closed_sent_at = policy.needs_every_message, policy.closed_sent_at
        self.needs_neighbors, self.sample_size = policy.needs_neighbors, policy.sample_size
        self._policy, self._usual, self._limit = policy, usual, limit
        self.grants_allowance = policy.grants_allowance
        self._due: dict[float, float] = {}  # the round's opening time -> its extended deadline
        self._is_extending = False  # the wrapped policy can withdraw its reason, for instance when a peer leaves

    def decide(self, view: RoundView, now: float) -> CloseReason | None:
        reason = self._policy.decide(view, now)
        self._is_extending = reason is not None and not view.own_done
        if not self._is_extending:
            return reason
        if view.opened_at not in self._due:
            seconds = STRAGGLING * max(now - view.opened_at, self._usual())
            self._due = {view.opened_at: view.opened_at + min(seconds, max(self._limit, STRAGGLING * self._usual()))}
        return reason if now >= self._due[view.opened_at] else None

    def wake_at(self, view: RoundView) -> float | None:
        wake_at = self._policy.wake_at(view)
        return self._due.get(view.opened_at, wake_at) if self._is_extending else wake_at

    def observe(self, seconds: float) -> None:
        self._policy.observe(seconds)


class PatientNeighbor(Patient):
    """A `Patient` policy for gossip graphs. Once a neighbour has closed a later round, it stops extending rounds in order to catch up."""

    def decide(self, view: RoundView, now: float) -> CloseReason | None:
        return self._policy.decide(view, now) if view.neighbors_ahead() >= 1 else super().decide(view, now)


class ClosedRounds:
    """Stores for each other peer the newest round that it is known to have closed. This needs one integer for each peer.

    Args:
        window: How many rounds another peer can be ahead of this one at most. If a message reports a later round, only the last round of
            the window is stored. So a wrong message can make this peer skip only a limited number of rounds.
    """

    def __init__(self, window: int) -> None:
        self.furthest = -1
        self._window = window
        self.newest: dict[int, int] = {}
        self._beyond: dict[int, int] = {}  # the last round of each peer that was beyond the window
        self._firsts: list[tuple[int, int]] = []  # (round, first peer known to have closed it), in ascending order

    def record(self, origin: int, round: int, own_round: int) -> tuple[bool, str]:
        """Record that peer `origin` has closed `round`. Return (whether this changed the record, the kind of the message).

        The kinds are `known` (nothing new), `stale` (before `own_round`), `future` (beyond the window) and `new`."""
        furthest = own_round + self._window
        accepted = round if round < furthest else furthest
        if accepted < round:
            self._beyond[origin] = max(round, self._beyond.get(origin, -1))
        before = self.newest.get(origin, -1)
        if accepted <= before:
            return False, "future" if accepted < round else "known"
        self.newest[origin] = accepted
        if accepted > self.furthest:
            self.furthest = accepted
            self._firsts.append((accepted, origin))
        if round < own_round:
            return True, "stale"
        return True, "future" if accepted < round else "new"

    def take_early(self, round: int) -> list[int]:
        """Return the peers that reported this round while it was still beyond the window."""
        origins = [origin for origin, reported in self._beyond.items() if reported == round]
        self._beyond = {origin: reported for origin, reported in self._beyond.items() if reported > round}
        return origins

    def first(self, round: int) -> int | None:
        """Return the first other peer that is known to have closed this round, or None. Later calls must not use an earlier round."""
        firsts = self._firsts
        while firsts and firsts[0][0] < round:
            del firsts[0]
        return firsts[0][1] if firsts else None

    def closed(self, round: int) -> set[int]:
        """Return the peers that are known to have closed this round or a later one."""
        return {origin for origin, newest in self.newest.items() if newest >= round}

    def forget(self, origin: int) -> None:
        """Delete what is known about a peer whose slot a new process has taken, because that one may begin in an earlier round."""
        self._beyond.pop(origin, None)
        if self.newest.pop(origin, None) is not None:
            self.furthest = max(self.newest.values(), default=-1)
            self._firsts = [(round, peer) for round, peer in self._firsts if peer != origin]

    def has_closed(self, origin: int, round: int) -> bool:
        return self.newest.get(origin, -1) >= round


def make_closing(name: str, *, quorum: float = 0.5, seconds: float | None = None) -> ClosingPolicy:
    """Create a closing policy.

    Args:
        name: The value of `--closing`, or "none" for algorithms without common rounds.
        quorum: The fraction of neighbours that the policy `quorum` waits for.
        seconds: The timeout of the policy `deadline`, or None for an adaptive one.
    """
    policies: dict[str, ClosingPolicy] = {
        "barrier": Barrier(),
        "first": First(),
        "quorum": Quorum(quorum),
        "deadline": Deadline(seconds),
        "none": OwnBatch(),
    }
    return policies[name]
