"""The event log on the web page of a peer. It shows events of this peer, and events of the other peers. This peer derives those from the
records in which each peer regularly publishes its state.

The log keeps the last MAX_EVENTS events. If the same event happens again within REPEAT_SECONDS, the log only increases the counter of the
event. So an event that is repeated often does not push the other events out of the log. All methods get the time as an argument.
"""

from collections import Counter, deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from grapevine.balancing.medians import median_high
from grapevine.members.records import Member, State
from grapevine.members.script_status import ScriptStatus

MAX_EVENTS = 200
REPEAT_SECONDS = 120.0
#: Hysteresis for straggler events: a peer becomes a straggler when it finishes less than STRAGGLES_BELOW of its batches, and recovers above
#: KEEPS_UP_ABOVE.
STRAGGLES_BELOW = 0.5
KEEPS_UP_ABOVE = 0.75
#: This many records or checks in a row must show a change before it is logged.
IN_A_ROW = 2
#: Peer A counts as waiting for peer B if that took more than this fraction of its recent time.
WAITS_ABOVE = 0.5
#: The log reports a peer as stalled if its round lasts at least STALLED_SECONDS, and STALLED_FACTOR times as long as its previous round.
STALLED_SECONDS = 15.0
STALLED_FACTOR = 4.0
#: Kinds of events that are early signs of a lost peer. The "lost" event replaces one that is at most SIGN_SECONDS old.
FIRST_SIGNS = ("edge", "still", "straggler")
SIGN_SECONDS = 30.0


@dataclass(slots=True)
class Event:
    """An entry of the event log.

    Attributes:
        id: Unique id.
        number: Sequence number. A repeated event gets a new one, which moves it to the top of the page.
        at: Unix time of the last occurrence.
        kind: lost, back, left, refused, edge, alone, straggler, keeps-up, still, goes-on, joined, behind or differs.
        peer: Id of the affected peer.
        times: Number of occurrences.
    """

    id: int
    number: int
    at: float
    kind: str
    peer: int | None
    text: str
    times: int = 1


@dataclass(slots=True)
class _NewestRound:
    """The latest known round of a peer.

    Attributes:
        since: Start of the round, in seconds of the peer's training time.
        before: Duration of the previous round.
        is_stalled: Whether a stall was already logged.
    """

    round: int
    since: float
    before: float = 0.0
    is_stalled: bool = False


class _Lasting:
    """Debounces conditions: one must hold for IN_A_ROW checks to be reported. A condition is any key, such as a peer id."""

    def __init__(self) -> None:
        self._checks: dict[Any, int] = {}
        self.reported: set[Any] = set()  # conditions that were reported and have not ended

    def update(self, present: Collection[Any], over: Collection[Any] | None = None) -> tuple[list[Any], list[Any]]:
        """Record one check, and return the newly confirmed conditions and the reported ones that ended.

        Args:
            present: The conditions that hold now.
            over: The conditions that ended. Defaults to all that are not in `present`.
        """
        self._checks = {key: self._checks.get(key, 0) + 1 for key in present}
        begun = sorted(key for key, checks in self._checks.items() if checks >= IN_A_ROW and key not in self.reported)
        ended = sorted(self.reported - set(present) if over is None else self.reported & set(over))
        self.reported = (self.reported | set(begun)) - set(ended)
        return begun, ended


class EventLog:
    """The event log on a peer's web page.

    Args:
        shares_batches: Whether each batch is sharded across the peers.
    """

    def __init__(self, *, shares_batches: bool = False) -> None:
        self._shares_batches = shares_batches
        self.events: deque[Event] = deque(maxlen=MAX_EVENTS)
        self._number = 0
        # For each peer, the number of consecutive records that disagree with its current straggler status.
        self._changed: dict[int, int] = {}
        self._stragglers: set[int] = set()
        self._waiting: set[int] = set()  # their throughput is low because another peer is slow
        self._steps: dict[int, _NewestRound] = {}
        self._script_states: dict[int, str] = {}
        self._lost = _Lasting()
        self._lost_since: dict[int, float] = {}
        self._alone = _Lasting()
        self._broken = _Lasting()
        self._blocking = _Lasting()
        self._slow = _Lasting()

    def add(self, kind: str, peer: int | None, text: str, at: float, times: int = 1) -> None:
        """Add an `Event`. If the same one has happened shortly before, only increase its counter."""
        self._number += 1
        for event in reversed(self.events):
            if at - event.at > REPEAT_SECONDS:
                break
            if (event.kind, event.peer, event.text) == (kind, peer, text):
                event.number, event.at, event.times = self._number, at, event.times + times
                self.events.remove(event)
                self.events.append(event)
                return
        self.events.append(Event(self._number, self._number, at, kind, peer, text, times))

    def check_record(self, member: Member, at: float, *, rests: bool = False) -> None:
        """Log the changes in a peer's latest record, for example that it became a straggler.

        Args:
            rests: Whether the peer is idle because steps are faster without it.
        """
        if not self._shares_batches:
            self._pace(member, at)
        if (script := member.digest.script) is not None:
            self._check_script(member.slot, script, at)
            rests = script.state not in ("training", "fast_forwarding", "cut_off")  # only then it counts steps
        self._progress(member, at, rests=rests)

    def _check_script(self, peer: int, script: ScriptStatus, at: float) -> None:
        before, self._script_states[peer] = self._script_states.get(peer), script.state
        name = f"peer {peer} on {script.host}"
        if before is None:
            self.add("joined", peer, f"{name} joined the cluster", at)
        if script.state == before:
            return
        if script.problem:
            self.add("differs", peer, f"{name} {script.problem}", at)
        elif script.state == "fast_forwarding":
            self.add("behind", peer, f"{name} is fast-forwarding", at)
        elif before in ("fast_forwarding", "differs") and script.state in ("training", "resting"):
            self.add("keeps-up", peer, f"{name} caught up", at)

    def check_connections(
        self,
        lost: Collection[int],
        left: Collection[int],
        alone: Collection[int],
        broken: Collection[tuple[int, int]],
        at: float,
    ) -> None:
        """Log each connectivity problem once when it begins, and once when it ends.

        Args:
            lost: Peers that are unreachable.
            left: Peers that left the run.
            alone: Peers whose exchanges all fail.
            broken: Pairs of neighbours without a connection.
        """
        self._lost_since = {peer: self._lost_since.get(peer, at) for peer in {*lost, *self._lost.reported}}
        begun, ended = self._lost.update(lost)
        for peer in begun:
            self._forget(peer)
            self._add_lost(peer, at)
        for peer in ended:
            self._forget(peer)
            if peer not in left:
                seconds = at - self._lost_since[peer]
                self.add("back", peer, f"peer {peer} is back after {seconds:.0f} s", at)
        begun, ended = self._alone.update({*alone} - {*lost, *left})
        for peer in begun:
            self.add(
                "alone", peer, f"peer {peer} {'trains alone' if self._shares_batches else 'exchanges with no peer'}", at
            )
        for peer in ended:
            what = "trains with the others" if self._shares_batches else "exchanges with its neighbours"
            self.add("back", peer, f"peer {peer} {what} again", at)
        begun, ended = self._broken.update([pair for pair in broken if not {*pair} & {*lost, *left}])
        for i, j in begun:
            self.add("lost", j, f"peers {i} and {j} lost their connection", at)
        for i, j in ended:
            if not {i, j} & {*lost, *left}:
                self.add("back", j, f"peers {i} and {j} are connected again", at)

    def _add_lost(self, peer: int, at: float) -> None:
        """Log that a peer is lost. The event replaces the latest early sign of this failure, also on open pages."""
        signs = [e for e in self.events if e.peer == peer and e.kind in FIRST_SIGNS and at - e.at <= SIGN_SECONDS]
        self.add("lost", peer, f"peer {peer} is lost", at)
        if signs and self.events[-1].times == 1:
            self.events.remove(signs[-1])
            self.events[-1].id = signs[-1].id

    def _forget(self, peer: int) -> None:
        """Forget how fast a peer was, because this does not count while it is lost."""
        self._changed.pop(peer, None)
        self._steps.pop(peer, None)
        self._stragglers.discard(peer)
        self._blocking.reported.discard(peer)
        self._slow.reported.discard(peer)
        self._alone.reported.discard(peer)

    def slow_peers(self) -> dict[int, str]:
        """Return the peers that are slow now, each with the strongest sign: "stalled", "awaited", "straggler" or "throughput"."""
        signs = {
            **dict.fromkeys(self._slow.reported, "throughput"),
            **dict.fromkeys(self._stragglers, "straggler"),
            **dict.fromkeys(self._blocking.reported, "awaited"),
            **{peer: "stalled" for peer, step in self._steps.items() if step.is_stalled},
        }
        return {peer: sign for peer, sign in signs.items() if peer not in self._waiting}

    def check_speeds(self, members: Collection[Member]) -> None:
        """Find the peers with a low throughput. With sharded batches, or without common rounds, that is the only sign of a straggler.

        Args:
            members: The latest records of the peers that compute gradients.
        """
        rates = {m.slot: m.digest.samples_per_second for m in members if m.state is State.TRAINING and m.digest.samples}
        usual, validating = median_high(rates.values() or [0.0]), {m.slot for m in members if m.is_validating}
        slow = {peer for peer, rate in rates.items() if rate < STRAGGLES_BELOW * usual} - validating
        self._slow.update(
            slow, {peer for peer in self._slow.reported if rates.get(peer, usual) >= KEEPS_UP_ABOVE * usual}
        )

    def check_waiting(self, members: Collection[Member], at: float) -> None:
        """Log each peer that at least half of the others are waiting for, now or during most of their recent rounds.

        With the closing policy `barrier`, this is the only sign of a straggler. Each round waits for its whole batch, so its record never
        shows an unfinished one.

        Args:
            members: The latest records of all peers.
        """
        self._waiting = {member.slot for member in members if member.digest.waits_for}
        waits = {
            slot: {*digest.waits_for, *(j for j, share in digest.waited_for.items() if share > WAITS_ABOVE)}
            for slot, digest in ((member.slot, member.digest) for member in members)
        }
        numbers = Counter(peer for others in waits.values() for peer in others)
        most = {peer for peer, number in numbers.items() if 2 * number >= len(members) - 1 and not waits.get(peer)}
        begun, ended = self._blocking.update(most - self._lost.reported, self._blocking.reported - numbers.keys())
        for peer in begun:
            waiting = "1 peer waits" if numbers[peer] == 1 else f"{numbers[peer]} peers wait"
            self.add("straggler", peer, f"{waiting} for peer {peer}", at)
        for peer in ended:
            self.add("keeps-up", peer, f"no peer waits for peer {peer} any more", at)

    def _pace(self, member: Member, at: float) -> None:
        peer, share = member.slot, member.digest.finished_fraction
        straggles = peer in self._stragglers
        is_new = not any(member.digest.closed_rounds.values())  # for instance after a restart
        if is_new or not (share > KEEPS_UP_ABOVE if straggles else share < STRAGGLES_BELOW):
            self._changed.pop(peer, None)
            return
        self._changed[peer] = self._changed.get(peer, 0) + 1
        if self._changed[peer] < IN_A_ROW:
            return
        del self._changed[peer]
        if straggles:
            self._stragglers.discard(peer)
            self.add("keeps-up", peer, f"peer {peer} keeps up again", at)
        else:
            self._stragglers.add(peer)
            self.add("straggler", peer, f"peer {peer} is a straggler: batch completed {100 * share:.0f} %", at)

    def _progress(self, member: Member, at: float, *, rests: bool) -> None:
        """Log that a peer is stalled if its round lasts unusually long, and if it does not wait for another peer. Log this only once, and
        also when the peer finishes rounds again.

        The duration is computed from the training time in the records of the peer. So it is right even if the records arrive late."""
        peer, digest, step = member.slot, member.digest, self._steps.get(member.slot)
        if member.state is not State.TRAINING or rests or step is None or member.round < step.round:
            self._steps[peer] = _NewestRound(member.round, digest.seconds)
            return
        lasts, unit = digest.seconds - step.since, "step" if self._shares_batches else "round"
        if member.round > step.round:
            if step.is_stalled:
                self.add("goes-on", peer, f"peer {peer} finishes {unit}s again", at)
            self._steps[peer] = _NewestRound(member.round, digest.seconds, lasts / (member.round - step.round))
        elif (
            not step.is_stalled and not digest.waits_for and lasts >= max(STALLED_SECONDS, STALLED_FACTOR * step.before)
        ):
            step.is_stalled = True
            self.add("still", peer, f"peer {peer} has finished no {unit} for {lasts:.0f} s", at)
