"""The rendezvous of a synchronously trained script, whose first step waits for it."""

import asyncio

from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.joining import INTRODUCE_SECONDS, Joining, StartRules
from grapevine.options.config import Config


class EagerJoining(Joining):
    """Waits for a fixed time only if the peers of an earlier run could still call this one.

    Args:
        num_local: The number of peers of a local run, which has a new address. 0 for other runs.
    """

    def __init__(self, config: Config, control: ControlLinks, rules: StartRules, num_local: int) -> None:
        super().__init__(config, control, rules)
        self._num_local = num_local

    async def keep_introducing(self) -> None:
        """Also introduce an invited peer at once. The others open the links, and don't have its address yet."""
        invited_by = [] if self.rules.begins else self._neighbors.missing()
        await asyncio.gather(super().keep_introducing(), *map(self.introduce_to, invited_by))

    def _has_records(self) -> bool:
        known = self._neighbors.addresses.keys() - {self._peer}
        if self.rules.begins and all(map(self._coordination.is_linked, known)):
            has_waited = self._loop.time() >= self._started_at + INTRODUCE_SECONDS
            if (known and has_waited) or 0 < self._num_local <= len(known) + 1:
                return True
        return super()._has_records()
