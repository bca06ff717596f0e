"""Feeds the progress of federated sites to `MissingSites`, for the summary, the web page and the metrics."""

import asyncio
from typing import Final

from grapevine.daemon.control_links import ControlLinks
from grapevine.members.absence import Absence
from grapevine.members.digest import publish_every
from grapevine.members.script_status import representative
from grapevine.options.config import Config
from grapevine.sites.daemon.script_end import other_loops
from grapevine.sites.daemon.script_link import ScriptLink
from grapevine.sites.daemon.script_trainer import ScriptTrainer
from grapevine.sites.protocol.missing_sites import MissingSites

#: A site's step count reaches all peers within this many heartbeat intervals.
STALE_INTERVALS: Final = 5


class SiteWatch:
    """Tracks which sites are missing from a federated run.

    If the peers have the same data, no site is ever missing.
    """

    def __init__(self, config: Config, control: ControlLinks, link: ScriptLink, trainer: ScriptTrainer) -> None:
        self._control, self._link, self._trainer = control, link, trainer
        sites = range(config.peers if config.partition == "own" else 0)
        stale_seconds = STALE_INTERVALS * publish_every(config.peers)
        self._missing = MissingSites(control.peer, sites, config.local_steps, stale_seconds)

    def start(self) -> None:
        """Begin with the statistics of the peer that has trained longest, because this one may be late or restarted."""
        self._missing.inherit(self._of_oldest())
        self.update()

    def _of_oldest(self) -> tuple[Absence, ...]:
        held = self._control.coordination.members.held
        digests = [held[slot].member.digest for slot in other_loops(self._control)]
        oldest = representative((each.seconds, each.script) for each in digests if each.script)
        return oldest.missing if oldest else ()

    def update(self) -> None:
        link = self._link
        own = link.progress._replace(steps=self._trainer.steps, is_skipping=link.is_skipping)
        if own.mean < own.num_ended + (not link.has_ended) or not own.mean:  # the loop's final average is still to come
            loops = {**other_loops(self._control), self._control.peer: own}
            self._missing.update(loops, asyncio.get_running_loop().time())
            self._missing.compare(self._of_oldest())

    def end_loop(self) -> tuple[Absence, ...]:
        """Return the absences at the end of a training loop."""
        self.update()
        self._missing.end_loop()
        return self.absences()

    def absences(self) -> tuple[Absence, ...]:
        record_of = self._control.coordination.members.get
        return tuple(
            each._replace(host=record.hostname.partition(".")[0]) if (record := record_of(each.site)) else each
            for each in self._missing.absences
            if each.site not in self._control.evictions.orders
        )
