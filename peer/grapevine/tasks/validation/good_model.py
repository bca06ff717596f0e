"""Follows the lowest test loss of a run, and keeps the checkpoint of the last validation that was about as good.

monitoring/report/divergence.py decides what counts as worse, and whether the final model has collapsed.
"""

import asyncio

from grapevine.daemon.checkpointing import Checkpointing
from grapevine.members.records import Members
from grapevine.members.validation import Validation
from grapevine.monitoring.report.divergence import Lowest, is_worse
from grapevine.tasks.snapshots import TaskSnapshots


class GoodModel:
    """Gets each validation of the run, on every peer.

    Args:
        snapshots: They carry the lowest loss to joining peers, and across a resume.
        has_sites: Whether each peer has its own test set, so that only the values of one peer are comparable.
    """

    def __init__(
        self, snapshots: TaskSnapshots, checkpoints: Checkpointing, members: Members, *, has_sites: bool
    ) -> None:
        self._snapshots, self._checkpoints, self._members, self._has_sites = snapshots, checkpoints, members, has_sites
        self._samples: int | None = None  # of a good validation whose checkpoint is not kept yet
        self._keeping: asyncio.Task[None] | None = None

    @property
    def lowest(self) -> Lowest | None:
        return self._snapshots.lowest

    def see(self, seen: Validation) -> None:
        lowest, own = self.lowest, self._members.own
        if lowest is not None and self._has_sites and not seen.is_comparable(lowest):
            lowest = None
        if not seen.counts or is_worse(seen.loss, seen.loss if lowest is None else lowest.loss):
            return
        if lowest is None or seen.loss < lowest.loss:
            self._snapshots.lowest = Lowest(seen.loss, seen.accuracy, seen.round, seen.peer, seen.num_sites)
        if self._checkpoints.are_written and not (own.is_quarantined or own.is_behind):
            self._samples = seen.samples
            if self._keeping is None or self._keeping.done():
                self._keeping = asyncio.create_task(self._keep(), name="good checkpoint")

    async def finish(self, seconds: float) -> None:
        """Wait at most this long for the disk."""
        if self._keeping is not None:
            await asyncio.wait([self._keeping], timeout=seconds)
            self._keeping.cancel()

    async def _keep(self) -> None:
        while (samples := self._samples) is not None:
            self._samples = None
            await self._checkpoints.keep_good(samples)
