"""Gives all peers the same model at the end of a training. This is the driver of gossip/ending.py, for tasks and scripts.

When `Ending` decides that the training is over, one peer, usually the one with the lowest id, computes the mean and publishes its checksum.
Each other peer compares this checksum with the pieces that it received, or with its own model. On a mismatch, it fetches the mean from a
neighbour. If the leader is lost, the next peer takes over.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping

from torch import Tensor

from grapevine.daemon.control_links import ControlLinks, Handlers
from grapevine.daemon.mean_model import Interim, MeanModel, checksum
from grapevine.daemon.piece_streams import PREFIX
from grapevine.daemon.round_runner import RoundRunner
from grapevine.daemon.watches.partition_watch import PartitionWatch
from grapevine.gossip.ending import Ending
from grapevine.members.loop_progress import LoopProgress
from grapevine.members.records import Member, State


class FinalModel(ABC):
    """One peer's side of the agreement on the final model. Subclasses supply the local model, and call `_advance` regularly.

    Args:
        size: The number of elements in the final model.
        timeout: How long a neighbour may be silent, in seconds.
        has_one_model: Whether all peers have the same model after a round. The leader's model is then copied.
        interim: See `MeanModel`.
    """

    def __init__(
        self,
        control: ControlLinks,
        runner: RoundRunner,
        partitions: PartitionWatch,
        ending: Ending,
        size: int,
        timeout: float,
        *,
        has_one_model: bool,
        interim: Interim | None = None,
    ) -> None:
        self._control, self._runner, self._partitions, self._ending = control, runner, partitions, ending
        self._members, self.has_one_model, self._timeout = control.coordination.members, has_one_model, timeout
        self._events = asyncio.get_running_loop()
        self.means = MeanModel(
            control.peer, size, control.transport, self._read, timeout, self._excluded, interim, self._weight
        )
        control.register(PREFIX, Handlers(self.means.receive, link_down=self.means.link_down))

    @abstractmethod
    def _leader(self, number: int, others: Mapping[int, LoopProgress]) -> int | None:
        """Return the peer that supplies the final model of training loop `number`."""

    @abstractmethod
    def _holders(self, number: int, others: Mapping[int, LoopProgress]) -> Collection[int]:
        """Return the peers that have a final model which this peer should take now."""

    @abstractmethod
    async def _copy(self, round: int) -> Tensor:
        """Return a copy of the local model, after `round` rounds if possible."""

    @abstractmethod
    def _adopt(self, number: int, mean: Tensor, checksum: int, source: Member | None) -> None:
        """Keep and publish a final model. `source` is the record of the peer that had it, or None if this peer has computed it."""

    async def _complete(self, source: Member | None, mean: Tensor) -> bool:
        """Get the parts of the final model `mean` that are not in its vector, before `_adopt`. Return whether that succeeded."""
        return True

    @property
    def _own(self) -> LoopProgress:
        return self._members.own.loop

    @property
    def _is_transferring(self) -> bool:
        return any(map(self.means.uses, self._control.transport.linked()))

    def _weight(self) -> float:
        return self._runner.interpreter.state.weight_in_mean

    def _excluded(self) -> set[int]:
        """Return the peers that receive the mean, but do not contribute to it."""
        held, unusable = self._members.held, self._unusable()
        usable = {self._control.peer, *self._control.coordination.connected()} - unusable
        behind = {j for j in usable if held[j].member.is_behind}
        has_current = any(held[j].member.state >= State.TRAINING for j in usable - behind)
        return unusable | behind if has_current else unusable

    def _unusable(self) -> set[int]:
        """Return the peers whose models must not count, even if all others are behind."""
        return {slot for slot, held in self._members.held.items() if held.member.is_quarantined}

    def _trusted(self, peer: int, loop: LoopProgress) -> LoopProgress:
        """Return the progress by which a peer counts for the end."""
        return loop

    def _mixing_seconds(self) -> float:
        """Return how long a step needs to reach the neighbours."""
        return self._runner.totals.typical_round_seconds

    async def _advance(self, number: int, others: Mapping[int, LoopProgress]) -> None:
        """Compute or fetch the final model of training loop `number`, if that is due."""
        loops = [self._trusted(j, each) for j, each in {self._control.peer: self._own, **others}.items()]
        self._ending.num_evicted = len(self._control.evictions.orders)
        is_due = self._ending.is_due(number, loops, self._mixing_seconds(), self._events.time())
        round = max((each.round for each in loops if each.num_ended >= number), default=0)
        if max(each.mean for each in loops) >= number:
            source = self._ending.source(self._holders(number, others), self._control.transport.linked())
            if source is not None:
                await self._follow(self._members.held[source].member, round)
        elif is_due and self._leader(number, others) == self._control.peer and self._partitions.is_settled():
            mean = await (self._copy(round) if self.has_one_model else self._average(others, round))
            await self._complete(None, mean)
            self._adopt(number, mean, await asyncio.to_thread(checksum, mean), None)

    async def _average(self, others: Collection[int], round: int) -> Tensor:
        return await self.means.compute(others, round)

    async def _follow(self, source: Member, round: int) -> None:
        """Try to get the final model that a neighbour has."""
        mean = await self._copy(round) if self.has_one_model else self.means.received
        self.means.received = None  # another all-reduce must not write to a vector that has been checked
        if mean is None or await asyncio.to_thread(checksum, mean) != source.loop.checksum:
            del mean
            mean, self.means.received = await self.means.fetch(source.slot), None
            if await asyncio.to_thread(checksum, mean) != source.loop.checksum:
                self._ending.failed_fetches[source.slot] += source.slot in self._control.transport.linked()
                return
        if await self._complete(source, mean):
            self._adopt(source.loop.mean, mean, source.loop.checksum, source)
        else:
            self.means.received = mean
            self._ending.failed_fetches[source.slot] += source.slot in self._control.transport.linked()

    async def _read(self, place: slice, round: int) -> Tensor:
        """Return a copy of a slice of the model. Rounds may continue, so the lock is needed to avoid reading during the mixing."""
        master = self._runner.master

        def copy() -> Tensor:
            with master.lock:
                return self._runner.read(place)

        return await self._runner.off_loop(copy)
