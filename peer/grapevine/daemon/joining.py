"""Brings a peer from its start to its first round: it connects to the other peers, and gets the state with which it starts to train.

If the other peers train already, the peer copies the state of one of them. Otherwise all start together, with a new model or from their
checkpoints (`choose_start`), as soon as enough peers are ready with the same state.

A late peer with a clearly newer checkpoint copies nothing: the others start again with its state (gossip/core/newest.py).

A peer that was started by hand is patient: its `--start-timeout` begins anew when enough peers are present, which may be hours later.

A copy takes minutes on a slow link. The replicas of gossip differ anyway, so such a peer can use its own checkpoint if that is recent."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import fields, replace
from functools import partial
from typing import Final, NamedTuple

from grapevine.assembly.parts import parameter_server_of
from grapevine.checkpoints.snapshot import BadSnapshot, Selection, Snapshot
from grapevine.daemon.checkpointing import Checkpointing
from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.copying import announcing_progress
from grapevine.daemon.healing import heal
from grapevine.daemon.parts import Parts
from grapevine.daemon.snapshots import Snapshots
from grapevine.daemon.waiting import Waiting
from grapevine.gossip.core.catching_up import FAR_SECONDS, far_rounds
from grapevine.gossip.core.newest import Newest
from grapevine.members.deadlines import LONGEST_WAIT_SECONDS
from grapevine.members.records import MAX_CHECKPOINTS, UNREADABLE, Checkpoint, Member, StartState, State, choose_start
from grapevine.members.run_id import OTHER_RUN
from grapevine.options.config import Config
from grapevine.options.scripts import has_open_size
from grapevine.system.exit_codes import ExitCode, Fatal, OtherModel, SlotTaken
from grapevine.system.logs import event
from grapevine.transport.client import PeerUnreachable

log = logging.getLogger("grapevine.peer")

#: How long a peer waits for links to all neighbours after its first link. Then it continues with the links that it has.
LINK_SECONDS: Final = 1.0
#: It waits this long instead if a missing link is about to come up through a forwarder.
FORWARDED_LINK_SECONDS: Final = 10.0
#: The pause between two checks whether the peer can start to train, and between two attempts to copy a state.
RETRY_SECONDS: Final = 0.2
#: An unconnected peer announces its address by sending its membership record at this interval, to this many peers.
INTRODUCE_SECONDS: Final = 1.0
INTRODUCE_TO: Final = 4
#: The interval at which a lost peer 0 is contacted. It must be shorter than INTRODUCE_SECONDS, after which a restarted peer 0
#: would begin a new run.
CALL_SECONDS: Final = 0.25
#: A peer that can't begin a run gives up if none of the peers to which it is connected has trained for this many seconds.
DESERTED_SECONDS: Final = 5.0
#: How long a new process waits after its start for the exit of an earlier process with the same id.
LEAVE_SECONDS: Final = 10.0
#: A refused connection is remembered for this long. A neighbour that still refuses repeats its refusal within this time.
REFUSAL_SECONDS: Final = 3.0
#: A peer logs why it has not started after it has waited this many seconds for a checkpoint or for a neighbour's state.
NOTICE_SECONDS: Final = 10.0
#: A checkpoint is recent if it lacks at most this many seconds of the training, and at most a third of it.
RECENT_SECONDS: Final = 60.0
#: A late peer with a recent checkpoint gives the copy of a neighbour's newer state this much time.
QUICK_COPY_SECONDS: Final = 5.0
#: The restarted host of an open run waits this long for the peers that had joined it, or `--start-timeout` if it has checkpoints.
FORMER_SECONDS: Final = 20.0
#: If a connection was refused for one of these reasons, it may succeed later without a change of this peer's options.
TEMPORARY: Final = ("secret", "duplicate", "revoked", "evicted", "peer", "data")


class Restart(NamedTuple):
    """What a peer keeps when it leaves its training for the newer state of a late peer.

    Attributes:
        addresses: Those of the other peers that it could reach.
    """

    state: Checkpoint
    addresses: Mapping[int, str]


class NewerState(Fatal):
    """A peer has left its run without a result. It can start again at once, with `restart`."""

    def __init__(self, message: str, restart: Restart, holder: int) -> None:
        super().__init__(ExitCode.INCOMPLETE, message)
        self.restart, self.holder = restart, holder


class StartRules(NamedTuple):
    """How a peer finds and begins its run.

    Attributes:
        begins: Whether the peer may start a new run together with others. Otherwise it waits for peers that already train.
        is_patient: Whether it waits up to LONGEST_WAIT_SECONDS while too few peers are present.
        searches: Whether the peers search for their run and their slots, instead of getting them from options. Several can then ask for
            a slot at once, runs can follow each other at one address, and `--peers` is only an upper bound.
        expected: The expected number of peers, or 0 if unknown.
        first_model: A checksum of the initial weights, if they can differ between peers. All peers then copy the weights of the peer with
            the lowest id.
        check: Called while the peer waits for a run to begin. It may raise Fatal.
        copy_frozen: Copies the frozen weights of a neighbour, if they can differ between peers.
        former: The ids that have joined an earlier process of this peer. They keep their slots, and may still have the model.
        has_ended: Whether the run has ended, and only its final model is missing. After `--start-timeout`, any peers are then enough.
        can_restart: Whether the peers of this run can start again with the newer state of a late peer. Otherwise that peer stops.
        awaited: Such a state, if this peer has just left its training for it. It then begins with no older one.
    """

    begins: bool = True
    is_patient: bool = False
    searches: bool = False
    expected: int = 0
    first_model: int = 0
    check: Callable[[], object] = lambda: None
    copy_frozen: Callable[[int], Awaitable[None]] | None = None
    former: Collection[int] = ()
    has_ended: bool = False
    can_restart: bool = False
    awaited: Checkpoint | None = None


class Joining:
    """Performs one peer's rendezvous with the others. The subclass `JoiningWithState` also loads the training state.

    Attributes:
        resumed: Describes the round and model from which the peer resumed, for messages; "" for a new run.
        is_late: Whether the other peers already trained when this peer joined.
        timeout: `--start-timeout`, or more if the model is slow to load.
        expected, first_model: The current values of those of `rules`.
    """

    def __init__(self, config: Config, control: ControlLinks, rules: StartRules) -> None:
        self.resumed = ""
        self.is_late = False
        self.rules, self.expected, self.first_model = rules, rules.expected, rules.first_model
        self.timeout = config.start_timeout
        self.waiting = Waiting(config, control, prints=control.prints_notices)
        self._config = config
        self._control = control
        self._coordination = control.coordination
        self._transport = control.transport
        self._neighbors = control.neighbors
        self._peer = control.peer
        self._loop = asyncio.get_running_loop()
        self._started_at = 0.0
        self._too_few_at: float | None = None  # when too few peers were last present, after `--start-timeout`
        self._deserted_at = math.inf
        self._copied_at = -math.inf  # when a copy of the start state last made progress, at any peer
        self._linked_at: float | None = None
        self._refusal = ""  # why the latest attempt to copy the state of a neighbour failed
        self._state_lost = self._was_late = False
        self._last_unknown = self._peer
        self._is_alone = False  # whether no neighbour responds at any known address

    async def run(self) -> None:
        """Connect to the other peers and get the start state. Return when the training of this peer can start. Raises Fatal."""
        self._started_at = self._loop.time()
        naming = asyncio.create_task(self.waiting.keep_naming_absent())
        try:
            while not await self._may_begin():
                with suppress(TimeoutError):
                    async with asyncio.timeout(RETRY_SECONDS):
                        await self._control.state_changed.wait()
        finally:
            naming.cancel()
        heal(self._control)
        if self._state_lost and not (self.resumed or self.is_late):
            message = "peer %d starts again at round 0: all peers have restarted, and none has the model"
            log.error(message, self._peer, extra=event("state-lost"))

    async def _may_begin(self) -> bool:
        """Advance the rendezvous as far as currently possible. Return whether training can start."""
        coordination, own = self._coordination, self._coordination.members.own
        self._control.state_changed.clear()
        self._check_refusals()
        if (healer := coordination.healer) and not healer.begins_incomplete and self._may_begin_incomplete():
            healer.begins_incomplete = True
            heal(self._control)
        if not self.rules.begins and (self._is_alone or self._is_deserted()):
            raise Fatal(ExitCode.ABSENT, f"peer {self._peer}: all members of the run left before this peer could join")
        if (earlier := coordination.members.rival) is not None:
            self._state_lost |= earlier.state is State.TRAINING or earlier.round > 0
            await self.resolve_slot_conflict()
            if coordination.members.rival is not None:
                self._check_time()
                return False
        if await self._awaits_restart():
            return False
        if coordination.is_late:
            if own.state is State.READY:
                # The others must not wait for this peer until it has their state.
                self._control.announce(State.STARTING)
            if self._has_records() and await self._catch_up():
                return True
        elif self.rules.begins and self._has_records() and not (self._can_begin() or self._awaits_former()):
            await self._agree()
        if not coordination.has_begun:
            self.rules.check()
        self._check_time()
        return self._can_begin()

    def _awaits_former(self) -> bool:
        """Return whether the run of an earlier process may still be alive. Its peers may be able only to dial out."""
        seconds = self.timeout if self._coordination.members.own.checkpoints else FORMER_SECONDS
        return self._loop.time() < self._started_at + seconds and not {*self.rules.former} <= {*self._present()}

    def _is_deserted(self) -> bool:
        """Return whether this peer has been connected for DESERTED_SECONDS without finding any peer that trains."""
        now = self._loop.time()
        is_waiting = self._transport.linked() and not self._coordination.has_begun
        self._deserted_at = min(self._deserted_at, now + DESERTED_SECONDS) if is_waiting else math.inf
        return now >= self._deserted_at

    def _can_begin(self) -> bool:
        """Return whether the training can start: this peer is ready, and enough other peers are ready with the same state."""
        coordination = self._coordination
        is_ready = coordination.members.own.state is State.READY and not coordination.is_late
        return is_ready and (coordination.has_begun or self._is_enough(coordination.ready()))

    # the other members

    @property
    def _deadline(self) -> float:
        return (self._started_at if self._too_few_at is None else self._too_few_at) + self.timeout

    @property
    def _min_peers(self) -> int | None:
        """The number of peers needed to start (`--min-peers`). For a run of open size, it drops to 1 after `--start-timeout`."""
        if self._loop.time() < self._deadline:
            return self.expected or self._config.min_peers
        return self._overdue_min_peers

    @property
    def _overdue_min_peers(self) -> int | None:
        config = self._config
        is_open = self.rules.searches and has_open_size(config.algorithm, config.partition)
        return 1 if (config.min_peers and is_open) or self.rules.has_ended else config.min_peers

    def _may_begin_incomplete(self) -> bool:
        peers = self._config.peers
        is_overdue = self._loop.time() >= self._started_at + self.timeout
        return (self._min_peers or peers) < peers or self._coordination.is_late or is_overdue

    def _has_records(self) -> bool:
        """Return whether this peer has probably received the records of all running peers.

        Over its first link, it receives the records of all peers that are connected with each other. But there can be a second group of
        peers. So the peer waits up to LINK_SECONDS for its other links; one that can't begin a run only for those whose addresses it has.
        With `--min-peers 1`, it may also start without any link."""
        wanted = [j for j in self._neighbors.wanted if self.rules.begins or j in self._neighbors.addresses]
        linked = [j for j in wanted if self._coordination.is_linked(j)]
        if linked and self._linked_at is None:
            self._linked_at = self._loop.time()
        if len(linked) == len(wanted):
            return True
        if not linked and self._min_peers == 1:
            return self._is_alone or self._loop.time() >= self._deadline
        is_forwarded = any(self._transport.has_route(j) for j in wanted if j not in linked)
        seconds = FORWARDED_LINK_SECONDS if is_forwarded else LINK_SECONDS
        return self._linked_at is not None and self._loop.time() >= self._linked_at + seconds

    def _is_enough(self, members: list[int], *, is_overdue: bool = False) -> bool:
        """Return whether the training can start if only these peers participate.

        Args:
            is_overdue: Answer for the time after `--start-timeout`.
        """
        config = self._config
        if any(self._control.required_role(j) and j not in members for j in range(config.peers) if j != self._peer):
            return False
        if not is_overdue and self._loop.time() < self._deadline and min(members, default=0) >= config.peers:
            return False  # an added peer must not begin without the host, which may be waiting for a running peer
        if is_overdue or self._loop.time() >= self._deadline:
            return len(members) >= min(self._overdue_min_peers or config.peers // 2 + 1, config.peers)
        return len(members) >= min(self._min_peers or config.peers, config.peers)

    def _present(self) -> list[int]:
        """Return the ids of all running peers, including this one."""
        coordination = self._coordination
        return [j for j in range(coordination.members.num_slots) if j == self._peer or coordination.is_alive(j)]

    def _check_time(self) -> None:
        """Raise Fatal if the training has not started within `--start-timeout`, or within twice this time if enough peers are present."""
        now = self._loop.time()
        if self._coordination.is_any_copying():
            self._copied_at = now
        if self._coordination.is_late and not self._was_late:  # the others may have begun just before the deadline
            self._was_late, self._copied_at = True, now
        if now < self._copied_at + self.timeout or now < self._started_at + self.timeout:
            return
        # Peers beyond `--peers` get their links only when the graph begins to heal, which may be at the deadline.
        members = self._coordination.members
        added = (j for j in members.held if j >= self._config.peers and members.runs(j))
        may_begin = self._is_enough([*{*self._present(), *added}], is_overdue=True)
        waited = f"{self.timeout:g} s"
        if not may_begin and self._can_wait():
            if now < self._started_at + LONGEST_WAIT_SECONDS:
                self._too_few_at = now
                return
            waited = f"{LONGEST_WAIT_SECONDS:g} s"
        elif now < self._deadline + may_begin * self.timeout:
            return
        if self._refusal:
            message = f"the other peers are training, but no neighbour sent its model within {waited}: {self._refusal}"
            raise Fatal(ExitCode.ABSENT, f"peer {self._peer}: {message}")
        absent = self._neighbors.missing() or self.waiting.absent()
        refused = next((self._control.refusals[j] for j in absent if j in self._control.refusals), None)
        if refused is not None:
            raise Fatal(ExitCode.ABSENT, f"peer {self._peer}: {refused.message}")
        names, hint = self.waiting.names(absent), self.waiting.hint()
        raise Fatal(ExitCode.ABSENT, f"peer {self._peer}: {names} did not appear within {waited}{hint}")

    def _can_wait(self) -> bool:
        """Return whether this peer waits for the others beyond `--start-timeout`. Waiting does not cure a revoked certificate."""
        is_revoked = any(each.field == "revoked" for each in self._control.refusals.values())
        return self.rules.is_patient and self.rules.begins and not (is_revoked or self._coordination.has_begun)

    def _check_refusals(self) -> None:
        """Raise Fatal if all neighbours refuse the options of this peer. If only some do, their own options may be wrong."""
        if (replaced := self._control.replaced()) is not None:
            raise replaced
        refusals, wanted = self._control.refusals, self._neighbors.wanted
        if (healer := self._coordination.healer) is not None:  # an unanswered probe says nothing about the options
            wanted = set(healer.schedule.current.links(self._control.round, self._peer))
        temporary = (
            {*TEMPORARY, "run"} if self.expected else {*TEMPORARY}
        )  # a neighbour is about to leave the last phase
        if self._peer == 0 and not self.rules.searches:  # otherwise a peer of another run could end this one
            temporary.add(OTHER_RUN)
        reasons = [refusals[j] for j in sorted(wanted) if j in refusals and refusals[j].field not in temporary]
        if reasons and len(reasons) == len(wanted):
            has_moved_on = self.rules.searches and reasons[0].field == "run"  # the search then begins again
            code = ExitCode.ABSENT if has_moved_on else ExitCode.REFUSED
            kind = OtherModel if reasons[0].field == "fingerprint" else Fatal
            raise kind(code, f"peer {self._peer}: {reasons[0].message}")

    async def keep_introducing(self) -> None:
        """Regularly send the record of this peer to peers without a link to it, because they may not have its address. Never returns.

        During the training, a peer does this only if it has lost all links, because another process may have taken over its id. If the
        graph can heal, it also contacts the addresses of peers without a record, whose neighbours may all be absent."""
        while True:
            await asyncio.sleep(INTRODUCE_SECONDS)
            has_links = bool(self._transport.linked())
            is_training = self._coordination.members.own.state >= State.TRAINING
            if has_links and is_training:
                await asyncio.gather(*map(self.introduce_to, self._next_unknown(1)))
                continue
            addresses = dict(self._neighbors.addresses)
            missing = self._neighbors.missing()
            if missing and not has_links:  # any peer may have the new addresses of the missing ones
                missing += [j for j in addresses if j not in missing and j != self._peer]
            if has_links or is_training or (self.expected or self._config.min_peers) != 1:
                missing = missing[:INTRODUCE_TO]
            missing += [j for j in self._next_unknown(INTRODUCE_TO) if j not in missing]
            answers = await asyncio.gather(*(self.introduce_to(j) for j in missing))
            has_links |= bool(self._transport.linked())
            self._is_alone = not has_links and not any(answers) and addresses == self._neighbors.addresses

    def _next_unknown(self, count: int) -> list[int]:
        """Return the next few peers, in turn, that have an address but no record. Return none if the graph can't get an edge to them."""
        if self._coordination.healer is None:
            return []
        unknown = self._neighbors.addresses.keys() - self._coordination.members.held.keys()
        chosen = sorted(unknown, key=lambda j: (j <= self._last_unknown, j))[:count]
        self._last_unknown = chosen[-1] if chosen else self._peer
        return chosen

    async def keep_calling_first(self) -> None:
        """Keep contacting the address of peer 0 while it is lost, if this peer has the lowest remaining id. Never returns.

        Peer 0 may restart without its files. This tells it that the run still exists, so it must not begin a new one.
        """
        coordination = self._coordination
        while True:
            await asyncio.sleep(CALL_SECONDS)
            is_lowest = self._peer != 0 and self._present()[0] == self._peer
            if is_lowest and coordination.members.own.state is State.TRAINING and not coordination.members.has_left(0):
                await self.introduce_to(0)

    async def introduce_to(self, slot: int) -> bool:
        """Send the record of this peer to the address of another one. Return whether a running neighbour answers there."""
        if slot not in self._neighbors.addresses:
            return False
        try:
            async with self._transport.donor(self._neighbors.addresses[slot], slot) as donor:
                members = await donor.introduce(self._transport.identity, self._coordination.members.own)
        except PeerUnreachable:
            return False
        if members and members[0].process in self._transport.identity.run_id.sleepers:
            return False
        self._control.on_members(slot, members)
        running = [member.slot for member in members[:1] if member.state < State.DRAINING]
        return any(self._coordination.healer is not None or j in self._neighbors.wanted for j in running)

    # the slot

    async def resolve_slot_conflict(self) -> None:
        """If another process has the same peer id, decide which of the two processes keeps it.

        If the other process has stopped, this process keeps the id. If it runs, raise SlotTaken. If it may be about to exit, do nothing.
        The caller must then try again later, as long as `Members.rival` is set."""
        members = self._coordination.members
        rival = members.rival
        if rival is None:
            return
        state = await self._state_of(rival)
        if state is None and not self._is_linked_elsewhere():
            self._control.claim_slot()
            return
        is_new = members.own.state < State.TRAINING and self._loop.time() < self._started_at + LEAVE_SECONDS
        if is_new and state in (None, State.DRAINING):
            return
        # The rival may be behind NAT, but the first listed address must be reachable for all.
        reachable = next(filter(None, self._config.addresses), rival.address)
        raise SlotTaken(
            ExitCode.REFUSED,
            f"peer {self._peer}: another process has this id and is at {rival.address}; start this one with another --peer, or with "
            f"`grapevine join {reachable}`",
        )

    def _is_linked_elsewhere(self) -> bool:
        """Return whether another process with the same peer id still has a link to a neighbour, which therefore refuses this new process.
        The other process may be impossible to reach at its own address, for instance behind NAT."""
        is_new = self._coordination.members.own.state < State.TRAINING
        since = self._loop.time() - REFUSAL_SECONDS
        return is_new and any(
            refused.field == "duplicate" and refused.time > since for refused in self._control.refusals.values()
        )

    async def _state_of(self, rival: Member) -> int | None:
        """Return the state of another process that has the same peer id. Return None if it does not answer."""
        try:
            async with self._transport.donor(rival.address, rival.slot) as donor:
                status = await donor.status()
        except PeerUnreachable:
            return None
        is_rival = status.peer == self._peer and status.process == rival.process
        return status.state if is_rival else None

    # the state

    async def _awaits_restart(self) -> bool:
        """Return whether this peer must not join the peers that train, because their state is outdated. Raises Fatal."""
        return False

    async def _agree(self) -> None:
        """Publish that this peer is ready to start together with the others."""
        if self._coordination.members.own.state is not State.READY:
            self._control.announce(State.READY)

    async def _catch_up(self) -> bool:
        """Get ready to join peers that already train. Return whether that succeeded."""
        if self._coordination.sources():
            self.is_late = True
            self._control.announce(State.READY)
        return self.is_late


class JoiningWithState(Joining):
    """A rendezvous that also loads the initial training state, from a checkpoint or from another peer."""

    def __init__(
        self,
        config: Config,
        parts: Parts,
        control: ControlLinks,
        checkpoints: Checkpointing,
        snapshots: Snapshots,
        rules: StartRules,
    ) -> None:
        super().__init__(config, control, rules)
        self._algorithm = parts.algorithm
        self._checkpoints = checkpoints
        self._snapshots = snapshots
        self._own_state = Checkpoint(0, 0)  # identifies the current state of this peer
        self._copied: tuple[Checkpoint, ...] = ()  # the same, if it is the checkpoint of another peer
        self._outdated: set[Checkpoint] = set()
        has_server = parameter_server_of(config) is not None
        self.newest = Newest(control.coordination, config.local_steps, has_server=has_server)
        self._quarantined: set[Checkpoint] = set()
        self._claimed: Checkpoint | None = None
        self._outranks_since = math.inf
        self._has_named_absent = False
        self._most_frames = 0  # of any copy that broke off

    @property
    def is_run_outdated(self) -> bool:
        """Whether this peer or another waiting one has a newer state than the peers that train."""
        trainers = self.newest.trainers()
        has_agreed = any(self._is_ready_at(each.start_clock) for each in trainers)
        if not trainers or has_agreed:
            return False
        if (awaited := self.rules.awaited) is not None and self.newest.is_newer(awaited, self.newest.samples() or 0):
            return True  # this peer may not have a link to its holder yet
        return bool(self._newer_checkpoint() or self.newest.claimant())

    def _newer_checkpoint(self) -> Checkpoint | None:
        """Return the newest checkpoint that may outrank the run. Any may, until the run has published its samples."""
        samples = self.newest.samples() or 0
        usable = (each for each in reversed(self._checkpoints.found) if each not in self._quarantined)
        return next((each for each in usable if self.newest.is_newer(each, samples)), None)

    async def _awaits_restart(self) -> bool:
        now = self._loop.time()
        if not self.is_run_outdated:
            self._outranks_since, self._claimed = math.inf, None
            return False
        self._outranks_since, self._started_at, self._too_few_at = min(self._outranks_since, now), now, None
        is_overdue = now >= self._outranks_since + max(self.timeout, self._config.round_timeout)
        own, samples = self._newer_checkpoint(), self.newest.samples()
        if own is None or samples is None:
            return not is_overdue
        if own != self._claimed:
            await self._claim(own)
            self._outranks_since = math.inf  # the time for loading does not count
        elif is_overdue or not self.rules.can_restart:
            raise Fatal(
                ExitCode.CONFIG,
                f"peer {self._peer}: its checkpoint has {own.samples_clock:,} samples, but the other peers train an older state with "
                f"{samples:,}; to continue from this checkpoint, stop them, and start all hosts together. To join them instead, "
                f"{self._checkpoints.how_to_discard}",
            )
        return True

    def _is_ready_at(self, start_clock: int) -> bool:
        own = self._coordination.members.own
        return own.state is State.READY and own.start_clock == start_clock

    async def _claim(self, own: Checkpoint) -> None:
        """Load a checkpoint that is newer than the run, and publish it, unless it is damaged or from a quarantine."""
        self._control.announce(State.STARTING, start_clock=self.first_model)
        with suppress(BadSnapshot):  # `_resume` reports it
            if (await self._checkpoints.read_facts(own.round)).is_quarantined:
                self._quarantined.add(own)
                return
        if own == self._own_state or await self._resume(StartState(*own, self._peer)):
            self._claimed = own
            self._control.announce(State.STARTING, start_clock=own.samples_clock, checkpoints=(own,))

    def _check_awaited(self, samples: int) -> None:
        """Raise Fatal if a state with these samples is older than the one for which this peer has left its training."""
        if (awaited := self.rules.awaited) is not None and self.newest.is_newer(awaited, samples):
            raise Fatal(
                ExitCode.LOST,
                f"peer {self._peer}: the peer with the newest state of the run, from round {awaited.round}, has left before it sent "
                "that state; start it again, and then this one",
            )

    def _check_new_model(self) -> None:
        """Raise Fatal if the run must not begin with a new model, because it has had a trained one."""
        records = (held.member for held in self._coordination.members.held.values())
        damaged = [each.slot for each in records if UNREADABLE in each.checkpoints]
        if self._checkpoints.damage or damaged:
            why = self._checkpoints.damage or f"the checkpoints of peer {damaged[0]} are damaged"
            raise Fatal(
                ExitCode.CONFIG,
                f"peer {self._peer}: {why}, and no other peer has the state of the run; restore a checkpoint, or start a host that has "
                f"one. To begin with a new model, {self._checkpoints.how_to_discard}",
            )

    async def _agree(self) -> None:
        """Get the state with which all peers start, and publish that this peer is ready.

        The peers choose this state from the list of all their checkpoints. A missing peer may have the newest one, so the others wait for
        it, at most `--start-timeout`."""
        coordination = self._coordination
        own, present = coordination.members.own, self._present()
        expected = self.expected or (self.rules.searches and self._config.min_peers) or self._config.peers
        if self._checkpoints.are_used and self._loop.time() < self._deadline and len(present) < expected:
            self._name_absent(present, expected)
            return
        records = {j: coordination.members.get(j) for j in present}
        offers = {j: record.checkpoints for j, record in records.items() if record is not None}
        is_exact = self._algorithm.has_rounds and self._config.closing == "barrier"
        start = choose_start(offers, common=is_exact, parameter_server=parameter_server_of(self._config))
        self._check_awaited(start.samples_clock)
        if not start.samples_clock:
            self._check_new_model()
        first = max((records[j] or own for j in present), key=lambda each: each.loop.resumed_at)
        start_clock = start.samples_clock or (first.start_clock if self.first_model else 0)
        if not await self._get_frozen(first):
            return
        if self._is_ready_at(start_clock):
            return
        if not start.samples_clock and start_clock != self.first_model and not await self._copy_first_model(first):
            return
        try:
            if start[:2] != self._own_state and not await self._resume(start):
                return
        except BadSnapshot as error:
            raise Fatal(ExitCode.CONFIG, f"peer {self._peer}: the checkpoint of round {start.round} {error}") from None
        offer = tuple(dict.fromkeys((*self._checkpoints.found, *self._copied))) if self.resumed else ()
        self._control.announce(State.READY, start_clock=start_clock, checkpoints=offer[-MAX_CHECKPOINTS:])

    async def _resume(self, start: StartState) -> bool:
        """Load the checkpoint that the peers have chosen, or a recent own one. Return whether that succeeded. Raises BadSnapshot."""
        chosen, has_rounds, source = Checkpoint(*start[:2]), self._algorithm.has_rounds, "its own checkpoint"
        copied: tuple[Checkpoint, ...] = ()
        if start.owner is None or start.owner == self._peer or (has_rounds and chosen in self._checkpoints.found):
            try:
                snapshot = await self._read(start.round)
                await self._snapshots.restore(snapshot)
            except BadSnapshot as error:
                self._checkpoints.discard(start.round, error)
                self._control.announce(State.STARTING, checkpoints=self._checkpoints.offer)
                return False  # the peers choose again
        elif own := await self._recent(lambda own: own.seconds * start.samples_clock / max(own.samples_clock, 1)):
            snapshot, source = own, f"{source} of round {own.round}"
            if has_rounds:  # it skips the rounds in between, like a straggler
                missed = start.round - own.round
                is_far = (
                    missed > far_rounds(self._config.local_steps) and missed * own.seconds > FAR_SECONDS * own.round
                )
                settings = {**own.settings, "behind": own.is_behind or is_far}
                snapshot = replace(own, round=start.round, samples_clock=start.samples_clock, settings=settings)
            if not await self._restore_recent(own.round, snapshot):
                return False  # the next attempt copies the state of the owner
        elif (other := await self._receive(start.owner)) and other.round == start.round:
            snapshot, source, copied = other, f"the checkpoint of peer {start.owner}", (chosen,)
            await self._snapshots.restore(snapshot)
            await self._restore_site(is_late=False)
        else:
            return False  # the owner has not loaded it yet
        self._own_state, self._copied, self._copied_at = chosen, copied, self._loop.time()
        self.resumed = f"round {snapshot.round}, from {source}"
        if (before := snapshot.settings.get("algorithm")) != self._config.algorithm:
            self.resumed += f"; it was trained with {before}, and continues with {self._config.algorithm}"
        log.info("peer %d continues in %s", self._peer, self.resumed, extra=event("resumed", round=snapshot.round))
        return True

    async def _read(self, round: int, select: Selection | None = None) -> Snapshot:
        """Read a checkpoint of this peer, while the others wait for it. Raises BadSnapshot."""
        with announcing_progress(self._control) as on_progress:
            return await self._checkpoints.read(round, on_progress, select)

    async def _restore_recent(self, round: int, facts: Snapshot) -> bool:
        """Load the tensors of a recent checkpoint, with the round and settings of `facts`. Return whether that succeeded.

        The state of its edges is left out, because their other ends have moved on."""
        try:
            own = await self._read(round, lambda _: {each.name for each in fields(Snapshot)} - {"edges"})
            await self._snapshots.restore(
                replace(own, round=facts.round, samples_clock=facts.samples_clock, settings=facts.settings, edges={})
            )
        except BadSnapshot as error:
            self._refusal = f"its own checkpoint {error}"
            self._outdated.update(self._checkpoints.found)
            unused = event("checkpoint-unusable", round=round)
            log.warning("peer %d copies the state of another peer, because %s", self._peer, self._refusal, extra=unused)
            return False
        return True

    async def _recent(self, run_seconds: Callable[[Snapshot], float]) -> Snapshot | None:
        """Return the newest checkpoint of this peer, without its tensors, if it can replace a copy.

        Args:
            run_seconds: Given that checkpoint, returns how long the run has trained.
        """
        found = self._checkpoints.found
        if not (found and self._snapshots.states_may_differ) or found[-1] in self._outdated:
            return None
        with suppress(BadSnapshot):
            own = await self._checkpoints.read_facts(found[-1].round)
            is_usable = own.settings.get("algorithm") == self._config.algorithm and not own.is_quarantined
            if is_usable and 0 <= round(run_seconds(own) - own.seconds, 3) <= min(RECENT_SECONDS, own.seconds / 2):
                return own
        self._outdated.add(found[-1])  # so that the next attempt does not read it again
        return None

    def _name_absent(self, present: list[int], expected: int) -> None:
        """Log once that this peer waits for the checkpoints of absent peers, although `--min-peers` peers are present."""
        now = self._loop.time()
        if self._has_named_absent or now < self._started_at + NOTICE_SECONDS or not self._is_enough(present):
            return
        self._has_named_absent = True
        absent = [j for j in range(expected) if j not in present]
        log.warning(
            "peer %d waits up to %.0f s more (--start-timeout) for %s, which may have a newer checkpoint",
            *(self._peer, self._deadline - now, ", ".join(f"peer {j}" for j in absent)),
            extra=event("waits-for-checkpoints", members=absent),
        )

    async def _get_frozen(self, source: Member) -> bool:
        """Copy the frozen weights of a peer, from any neighbour that has them. Return whether this peer has them now."""
        members = self._coordination.members
        if self.rules.copy_frozen is None or members.own.loop.frozen == source.loop.frozen:
            return True
        if members.own.state is State.READY:
            self._control.announce(State.STARTING)
        for j in sorted(self._transport.linked()):
            if (record := members.get(j)) is not None and record.loop.frozen == source.loop.frozen:
                try:
                    await self.rules.copy_frozen(j)
                    self._copied_at = self._loop.time()
                    return True
                except PeerUnreachable as missing:
                    self._refusal = f"peer {j} did not send its frozen weights: {missing}"
        return False

    async def _copy_first_model(self, first: Member) -> bool:
        """Copy the initial weights of the peer `first` from any ready neighbour that has them. Return whether that succeeded."""
        for j in sorted(self._transport.linked()):
            record = self._coordination.members.get(j)
            if record is None or (record.state, record.start_clock) != (State.READY, first.start_clock):
                continue
            try:
                if await self._restore(await self._receive(j)) is not None:
                    self.first_model, self._copied_at = first.start_clock, self._loop.time()
                    return True
            except BadSnapshot as error:
                self._refusal = f"the state of peer {j} {error}"
        return False

    async def _restore_site(self, *, is_late: bool) -> None:
        """Add a site's private state from its newest checkpoint to the state of another site. Raises BadSnapshot."""
        if self._config.partition == "own" and self._checkpoints.found:
            own = await self._read(self._checkpoints.found[-1].round, lambda _: (self._snapshots.private_part,))
            self._snapshots.restore_private(own, is_late=is_late)

    async def _restore(self, snapshot: Snapshot | None) -> Checkpoint | None:
        """Load a received snapshot, if any, and return its round and its samples. Raises BadSnapshot."""
        if snapshot is None:
            return None
        await self._snapshots.restore(snapshot)
        return Checkpoint(snapshot.round, snapshot.samples_clock)

    async def _receive(self, peer: int) -> Snapshot | None:
        """Copy the training state of another peer and return it. Return None if it sends none. Raises BadSnapshot if it is invalid."""
        message = "peer %d waits up to %g s (--round-timeout) for the model of peer %d, which may first have to finish its round"
        warn = partial(log.warning, extra=event("waits-for-model", neighbor=peer))
        notice = self._loop.call_later(NOTICE_SECONDS, warn, message, self._peer, self._config.round_timeout, peer)
        num_frames = 0

        def on_progress() -> None:
            nonlocal num_frames
            num_frames += 1
            notice.cancel()

        try:
            return await self._snapshots.fetch(peer, on_progress=on_progress)
        except PeerUnreachable as missing:
            # A long copy has used up `--start-timeout`, but deserves another attempt.
            if num_frames > self._most_frames:
                self._most_frames, self._copied_at = num_frames, self._loop.time()
            self._refusal = f"peer {peer} did not send its model: {missing}"
            return None
        finally:
            notice.cancel()

    async def _catch_up(self) -> bool:
        """Copy the state of a peer that already trains, or load a recent checkpoint if the copy is slow. Return whether that succeeded."""
        # Sorted by the distance from this peer, so that joining peers copy from different ones.
        num_slots = self._coordination.members.num_slots
        for j in sorted(self._coordination.sources(), key=lambda j: (j - self._peer) % num_slots):
            record = self._coordination.members.get(j)
            if record is None or not await self._get_frozen(record):
                continue
            own = await self._recent(lambda own: self._snapshots.clock.of_others())
            try:
                loaded, is_own = await self._load_newest(j, own)
            except BadSnapshot as error:
                self._refusal = f"the state of peer {j} {error}"
                continue
            if loaded is None:
                continue
            self._check_awaited(max(loaded.samples_clock, self.newest.samples() or 0))
            is_newest = all(each.samples_clock <= loaded.samples_clock for each in self._checkpoints.found)
            if is_newest and not is_own:
                with suppress(BadSnapshot):  # it can join without its history
                    await self._restore_site(is_late=True)
            self._control.announce(State.READY, start_clock=record.start_clock, checkpoints=())
            self.is_late = True
            if is_own:
                self.resumed = f"round {loaded.round}, from its own checkpoint"
                resumed = event("resumed", round=loaded.round)
            else:
                self.resumed = f"round {loaded.round} with the model of peer {j}"
                resumed = event("resumed", neighbor=j, round=loaded.round)
            members = self._coordination.members
            is_new = self._peer >= self._config.peers and not (members.own.incarnation or members.rival)
            level = logging.INFO if is_new else logging.WARNING
            log.log(level, "peer %d continues in %s", self._peer, self.resumed, extra=resumed)
            return True
        return False

    async def _load_newest(self, peer: int, own: Snapshot | None) -> tuple[Checkpoint | None, bool]:
        """Load the state of a peer, or else the result of `_recent`. Return (the loaded state or None, whether it is `own`)."""
        try:
            async with asyncio.timeout(QUICK_COPY_SECONDS if own else None):
                snapshot = await self._receive(peer)
        except TimeoutError:
            is_loaded = own is not None and await self._restore_recent(own.round, own)
            return Checkpoint(own.round, own.samples_clock) if own and is_loaded else None, True
        return await self._restore(snapshot), False
