"""Connects the ledger of a task's samples (training/data/ledger.py) with the membership records."""

import asyncio

from grapevine.daemon.control_links import ControlLinks
from grapevine.members.digest import MAX_COUNT, publish_every
from grapevine.members.records import State
from grapevine.training.data.ledger import Ledger, Reading


class DataClaims:
    """Publishes how far this peer has read, and notes how far the others have.

    Args:
        has_full_rounds: Whether each peer computes its whole batch in each round.
    """

    def __init__(self, ledger: Ledger, control: ControlLinks, *, has_full_rounds: bool) -> None:
        self._ledger, self._control, self._has_full_rounds = ledger, control, has_full_rounds
        self._members = control.coordination.members
        self._former: Reading | None = None  # of the last process with this id
        self._checksums: list[int] = []

    def begin(self, saved: int | None, full_rounds: int) -> int:
        """Return the position at which this process begins, after all samples of the earlier ones with its id.

        Args:
            saved: The position in its own checkpoint, if it has loaded that.
            full_rounds: The samples of a peer that has computed a whole batch in each round so far.
        """
        ledger, self._former = self._ledger, self._read_former()
        has_ledger, has_record = bool(ledger.readings), self._former is not None
        if self._former is not None:
            ledger.see(ledger.peer, self._former)
        self._see_others()
        known = ledger.readings.get(ledger.peer)
        is_exact = self._has_full_rounds and not (
            ledger.deal.has_reserve or any(map(ledger.shares_order, ledger.readings))
        )
        estimate = full_rounds if ledger.peer == ledger.founder else 0
        if saved is not None and not has_record:  # the whole run has returned to this checkpoint
            position = saved
        elif known is None:  # no process had this id, or the checkpoint has no ledger
            position = 0 if has_ledger and not is_exact else estimate
        elif is_exact:
            position = max(known.position, estimate, saved or 0)
        else:  # in a large cluster, the reading in the checkpoint of a distant peer can be old
            position = max(ledger.after(known), saved or 0, 0 if has_record else estimate)
        self._publish(ledger.begin(position))
        return position

    async def run(self) -> None:
        """Exchange the readings until this task is cancelled."""
        while True:
            await asyncio.sleep(publish_every(self._members.num_slots))
            self._see_others()
            if self._former is None and (former := self._read_former()) is not None:  # this peer has begun alone
                self._former = former
                self._ledger.skip(former)
            self._publish(self._ledger.tick())

    def see_claims(self) -> None:
        """Note new claims without waiting for the next heartbeat, because peers that join at once begin at the same place."""
        if self._checksums != self._members.checksums:
            self._checksums = [*self._members.checksums]
            self._see_others()

    def end(self, position: int) -> None:
        """Publish the exact position at which the next process with this id can begin."""
        self._publish(self._ledger.tick()._replace(position=position, lead=0))

    def _read_former(self) -> Reading | None:
        record = self._members.rival or self._members.former
        return Reading(*record.reading) if record is not None and record.reading else None

    def _see_others(self) -> None:
        for slot, held in self._members.held.items():
            if slot != self._ledger.peer and held.member.reading:
                self._ledger.see(slot, Reading(*held.member.reading))

    def _publish(self, reading: Reading) -> None:
        own, coordination = self._members.own, self._control.coordination
        if own.state > State.TRAINING:
            return
        numbers = tuple(min(each, MAX_COUNT) for each in reading)
        has_new_claim = reading.end != Reading(*own.reading).end
        has_distant_readers = coordination.dissemination.is_on_demand and any(
            self._ledger.shares_order(slot) and coordination.is_alive(slot) for slot in self._members.held
        )
        if has_new_claim or has_distant_readers:
            self._control.announce(own.state, reading=numbers, revision=own.revision + 1)
        else:  # the next heartbeat carries it
            self._members.publish(own._replace(reading=numbers), asyncio.get_running_loop().time())
