"""The leader's membership list: active peers, peers that wait for a state, and idle peers."""

from collections import Counter
from collections.abc import Callable
from typing import Final

from grapevine.allreduce.contribution import optimizer_of
from grapevine.shared_batch.leading.holds import Holds
from grapevine.shared_batch.leading.resting import IdlePeers
from grapevine.shared_batch.leading.speeds import Speeds
from grapevine.shared_batch.messages import (
    Dropped,
    Join,
    Message,
    Refused,
)
from grapevine.shared_batch.rules import MAX_MISSED, Rules

#: A peer is refused if it could not join after this many steps, because it has another optimizer.
MAX_UNMATCHED: Final = 100
#: An optimizer that has made none of this many steps is probably no longer in use.
MAX_ALTERNATING: Final = 8
OTHER_MODEL: Final = "the other peers train a different model; run the same script on all hosts"


class PeerRecord:
    """The leader's record of one peer.

    Args:
        is_awaited: Whether a step waits for its gradient.

    Attributes:
        missed: How many steps it is behind.
        is_in_step: Its next gradient is that of an additional optimizer, and needs no computation.
        was_late: Its last gradient with samples came too late.
        samples: The size of its shard in the first step that it missed.
        heard_at: When its last message arrived.
    """

    def __init__(self, *, is_awaited: bool) -> None:
        self.is_awaited = is_awaited
        self.missed = 0
        self.samples = self.heard_at = 0.0
        self.is_in_step = self.was_late = False


class Roster:
    """Tracks the cluster's membership for the leader.

    Attributes:
        peers: The active peers.
        pending: The peers that need the state.
        expected: The peers that ran the last step with the previous leader, and have not joined this one yet.
    """

    def __init__(self, slot: int, rules: Rules, send: Callable[[int, Message], object]) -> None:
        self.peers: dict[int, PeerRecord] = {}
        self.pending: dict[int, Join] = {}
        self.expected: set[int] = set()
        self.resting = IdlePeers(slot, self.peers, send, can_rest=rules.can_rest, short_seconds=rules.short_seconds)
        self.speeds = Speeds()
        self.holds = Holds()
        self._send = send
        self._unmatched: Counter[int] = Counter()  # after how many steps a peer could not join

    @property
    def awaited(self) -> list[int]:
        return [slot for slot, record in self.peers.items() if record.is_awaited]

    @property
    def lacks_state(self) -> bool:
        """Whether all peers need the current state, so that none can send it."""
        return bool(self.pending) and self.peers.keys() <= self.pending.keys()

    def goes_on_without(self, slot: int) -> bool:
        """Return whether the training continues after the script of this peer has ended.

        The secondary processes of a host neither end the training nor keep it running, because nobody sees their results.
        """
        secondaries = self.resting.secondaries
        return slot in secondaries or bool((self.peers.keys() | self.expected) - secondaries - {slot})

    def heard(self, slot: int, now: float) -> None:
        """Record that any message of a peer has arrived."""
        if slot in self.peers:
            self.peers[slot].heard_at = now

    def join(self, slot: int, join: Join) -> None:
        """Record the request of a peer to participate. It replaces an earlier one."""
        self.pending.pop(slot, None)
        self.expected.discard(slot)
        self.resting.join(slot, join)

    def add(self, slot: int, *, is_awaited: bool) -> None:
        if slot not in self.peers:
            if self.resting.admit(slot):
                self.speeds.limit(slot, self.peers)
            self.peers[slot] = PeerRecord(is_awaited=is_awaited)

    def await_again(self, slot: int) -> None:
        if slot in self.peers and slot not in self.pending:
            self.peers[slot].is_awaited = True

    def stop_awaiting(self, slot: int) -> None:
        if slot in self.peers:
            self.peers[slot].is_awaited = False

    def drop(self, slot: int) -> None:
        """Send no more results to a peer, until it joins again."""
        self.peers.pop(slot, None)
        self._send(slot, Dropped())

    def rest(self, slot: int) -> None:
        del self.peers[slot]
        self.resting.add({slot})

    def leave(self, slot: int) -> None:
        self.pending.pop(slot, None)
        self.expected.discard(slot)
        self.holds.forget(slot)
        self.resting.forget(slot)
        self.speeds.leave(slot)
        if self.peers.pop(slot, None) is not None:
            self.resting.measure_anew()

    def miss(self, slot: int, samples: float, seconds: float) -> None:
        """Record that a step ended without a peer, and drop the peer after more than MAX_MISSED such steps.

        Args:
            samples: The size of its shard.
            seconds: The duration of the last steps together.
        """
        record = self.peers[slot]
        record.is_awaited, record.missed = False, record.missed + 1
        if record.missed == 1:
            record.samples = samples
        if record.missed > MAX_MISSED:
            self.drop(slot)
            self.resting.measure_anew()
            if record.samples:
                self.speeds.add_unfinished(slot, record.samples, seconds)

    def take_first_team(self) -> dict[int, Join]:
        """Return the peers that begin the training, and make the other waiting peers idle."""
        joins, self.pending = self.pending, {}
        return self.resting.first_team(joins)

    def take_joining(self, kind: str, *, can_skip: bool) -> dict[int, Join]:
        """Return the peers that can join after a step of this kind, and remove them from those that wait.

        Args:
            can_skip: Whether a script can skip to this step, also from an optimizer that the others have replaced since.
        """
        joining = {
            slot: join
            for slot, join in self.pending.items()
            if optimizer_of(join.after) in ("", optimizer_of(kind))
            or (can_skip and self._unmatched[slot] >= MAX_ALTERNATING)
        }
        for slot in self.pending.keys() - joining.keys():
            self._unmatched[slot] += 1
            if self._unmatched[slot] > MAX_UNMATCHED:
                del self.pending[slot], self._unmatched[slot]
                self._send(slot, Refused(OTHER_MODEL))
        for slot in joining:
            del self.pending[slot]
            self._unmatched.pop(slot, None)
        return joining
