"""Collects one peer's evidence that its run is partitioned, or that its peers can't mix (gossip/partitions.py).

The records can't tell a dead peer from one that trains on behind a cut. So this peer asks the address of each lost peer once. It asks soon
after the loss, because the other part may have finished and exited by the end of the training.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Literal

from grapevine.daemon.watches.pause_watch import PauseWatch
from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.core.round import RoundReport
from grapevine.gossip.interpreter import RoundInterpreter
from grapevine.gossip.partitions import (
    STALLED_SECONDS,
    Split,
    StalledEdges,
    one_way,
    partitioned,
    slow_warning,
    unmixed,
)
from grapevine.members.records import MAX_BROKEN_LINKS, State
from grapevine.system.logs import event
from grapevine.system.own_process import print_notice
from grapevine.transport.base import Transport
from grapevine.transport.client import PeerUnreachable

log = logging.getLogger("grapevine.peer")

CHECK_SECONDS: Final = 1.0
#: A peer is asked when it has been lost for this long. By then, the graph has usually closed around dead peers.
ASK_SECONDS: Final = 4.0
#: The final mean waits until a partition is this old, because a forwarded link can take 8 s to come up.
SETTLE_SECONDS: Final = 12.0
#: A silent host counts as off once a majority has outlived it for this long. So hosts that fail one by one never add up to a partition.
OUTLIVED_SECONDS: Final = 60.0
#: The peers of a part share this many simultaneous questions, but each may ask one. Every question costs a new TLS connection.
MAX_ASKED: Final = 32
#: The states in which a peer can contribute to the final model.
_RUNNING: Final = (State.TRAINING, State.FINISHED)


@dataclass(slots=True)
class _Loss:
    since: float
    finding: Literal["", "running", "silent", "ended"] = ""


class PartitionWatch:
    """Tracks whether this peer shares a model with all others that train.

    When a peer has the final model and is complete, the graph is about to fall apart. So later losses are ignored.

    Args:
        prints: Whether to also print the warning about slow edges, because scripts hide the log.

    Attributes:
        pauses: The owner runs it with every algorithm, and already before the training.
    """

    def __init__(
        self,
        coordination: Coordination,
        transport: Transport,
        announce: Callable[..., None],
        interpreter: RoundInterpreter,
        *,
        prints: bool,
    ) -> None:
        self._prints, self._has_warned = prints, False
        self._peer, self._coordination, self._members = coordination.peer, coordination, coordination.members
        self._transport, self._announce = transport, announce
        self._now = asyncio.get_running_loop().time
        self._stalled = StalledEdges(self._peer, interpreter)
        self._losses: dict[int, _Loss] = {}
        self._part = {self._peer}
        self._unmixed: Split | None = None
        self._one_way: Split | None = None
        self._is_running = False
        self.pauses = PauseWatch(coordination)

    async def run(self, seconds_before: float) -> None:
        """Ask the lost peers, and log when a split begins. Never returns.

        Args:
            seconds_before: For how long the run had trained when this peer joined it.
        """
        self._stalled.seconds_before = seconds_before
        self._is_running, is_logged = True, False
        while True:
            asleep_at = self._now()
            await asyncio.sleep(CHECK_SECONDS)
            if self._now() - asleep_at > STALLED_SECONDS / 2:
                self._stalled.wake(time.monotonic())
            self._stalled.see_wait(time.monotonic())
            self._publish()
            self._warn_if_slow()
            if (split := self.split()) and not is_logged and (is_logged := self.is_settled()):
                message = "peer %d: the run will fail if it ends like this: %s"
                log.warning(message, self._peer, split.cause, extra=event("split", members=[*split.part]))
            is_logged, now = is_logged and bool(split), self._now()
            for each in self._losses.values():
                if each.finding == "silent" and not split and now >= each.since + OUTLIVED_SECONDS:
                    each.finding = "ended"
            due = [
                (j, each) for j, each in self._losses.items() if not each.finding and now >= each.since + ASK_SECONDS
            ]
            due.sort(key=lambda each: (each[0] < self._peer, each[0]))  # so that not all ask the same peer
            await asyncio.gather(*(self._ask(*each) for each in due[: max(MAX_ASKED // len(self._part), 1)]))

    def _warn_if_slow(self) -> None:
        slow = [j for j in self._stalled.slow if self._is_live(j)]
        if slow and not self._has_warned:
            self._has_warned, text = True, slow_warning(self._peer, slow)
            log.warning("%s", text, extra=event("slow-mixing", members=sorted(slow)))
            if self._prints:
                print_notice(text)

    def add(self, report: RoundReport) -> None:
        """Count a round, and publish the stalled edges if they have changed."""
        if self._is_running:
            self._stalled.add(report, lambda j: self._is_live(j) or self._is_complete(j))
            self._publish()

    def _publish(self) -> None:
        own = self._members.own
        if (stalled := (*self._stalled.ends[:MAX_BROKEN_LINKS],)) != own.stalled_edges:
            self._announce(own.state, stalled_edges=stalled)

    def split(self) -> Split | None:
        """Return why the run fails if it ends now, or None."""
        self._update()
        return self.pauses.split() or self._partitioned() or self._unmixed or self._one_way

    def is_settled(self) -> bool:
        """Return whether all lost peers were asked, and a partition has had time to heal."""
        self._update()
        if self.pauses.split() and self.pauses.pause and self._now() < self.pauses.pause.woke_at + SETTLE_SECONDS:
            return False
        if not all(each.finding for each in self._losses.values()):
            return False
        return not self._partitioned() or self._now() >= SETTLE_SECONDS + max(
            each.since for each in self._losses.values()
        )

    def _partitioned(self) -> Split | None:
        running, silent = (
            [j for j, each in self._losses.items() if each.finding == name] for name in ("running", "silent")
        )
        return partitioned(self._part, running, silent)

    def _is_live(self, peer: int) -> bool:
        return peer in self._coordination.connected() and not self._members.has_left(peer)

    def _is_complete(self, peer: int) -> bool:
        return (member := self._members.get(peer)) is not None and member.is_complete

    def _update(self) -> None:
        if not self._is_running:
            return
        coordination, records = self._coordination, {j: each.member for j, each in self._members.held.items()}
        training = {j for j, each in records.items() if each.state in _RUNNING}
        lost = training - coordination.connected() - {coordination.peer}
        is_ending = any(each.is_complete for each in records.values())
        is_over = any(m.is_complete and m.loop.mean >= m.loop.num_ended for m in records.values())
        self._losses = {j: self._losses.get(j) or _Loss(self._now()) for j in lost if j in self._losses or not is_over}
        if not is_over:
            self._part = training - lost | {coordination.peer}
        if not is_ending:
            # Peers that stop in order do not count, because at the end all of them do so, one after the other.
            slots = range(coordination.schedule.num_peers)
            remaining = (j for j in slots if not (j in lost and self._losses[j].finding))
            self._one_way = one_way(
                coordination.schedule, remaining, lambda j: records[j].stalled_edges if j in records else ()
            )
        if not any(records[j].stalled_edges for j in self._part):
            self._unmixed = None
        elif not is_ending:
            self._unmixed = unmixed(
                coordination.peer,
                self._part,
                lambda j: coordination.schedule.links(coordination.round, j),
                lambda j: records[j].stalled_edges,
                self._stalled.reasons.values(),
            )

    async def _ask(self, peer: int, loss: _Loss) -> None:
        transport, member = self._transport, self._members.held[peer].member
        with suppress(PeerUnreachable):
            async with transport.donor(member.address, peer) as donor:
                status = await donor.status()
            is_same = (status.peer, status.process) == (peer, member.process) and int(status.state) in _RUNNING
            loss.finding = "running" if is_same else "ended"
            return
        loss.finding = "silent" if await transport.is_silent(member.address, peer) else "ended"
