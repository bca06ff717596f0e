"""The peer of a script that uses the default engine or loader sharding. The script has the model, so the peer only reports its steps."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from torch import Tensor

from grapevine.assembly.parts import make_schedule
from grapevine.daemon.base_peer import AddressBook, BasePeer
from grapevine.daemon.eager_joining import EagerJoining
from grapevine.daemon.peer_parts import identity
from grapevine.daemon.script_watch import ScriptWatch, is_cut_off
from grapevine.daemon.shared_batches.loop_link import LoopLink, Work
from grapevine.members.deadlines import PRESETS
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.monitoring.report.totals import Exchanges, Totals
from grapevine.options.config import SCRIPT, Config
from grapevine.protocols.gossip.closing import CloseReason
from grapevine.protocols.gossip.round import RoundReport, Timing
from grapevine.training.accumulator import Samples
from grapevine.transport.base import Transport

if TYPE_CHECKING:
    from grapevine.monitoring.spans import PeerSpans

#: Steps are aggregated into one report per this many seconds, to keep the overhead low for short steps.
REPORT_SECONDS: Final = 0.1


class SharingPeer(BasePeer):
    """The peer of a synchronously trained script. Its statistics report steps as rounds.

    Set `control.stepping` and `control.calling` before `run`. For `num_local`, see `EagerJoining`.
    """

    is_elastic = True

    def __init__(
        self,
        config: Config,
        peer: int,
        make_transport: Callable[[SharingPeer], Transport],
        script: LoopLink,
        *,
        begins: bool,
        num_local: int = 0,
        spans: PeerSpans | None = None,
    ) -> None:
        schedule = make_schedule(config)
        super().__init__(config, identity(config, peer, schedule, SCRIPT), schedule, make_transport, spans=spans)
        self.totals, self.exchanges = Totals(quota=1), Exchanges()
        self._script = script
        self._idle = 0.0
        self._joining = EagerJoining(config, self.control, begins=begins, num_local=num_local)
        watch = ScriptWatch(self.control)
        self.script_status, self.script_weights, script.on_advanced = watch.status, script.weights, watch.advance
        self._export(lambda neighbor: max(PRESETS[config.preset].most, config.round_timeout), {})

    async def run(self, address_book: AddressBook) -> PeerSummary:
        async with self._running():
            await self._join(address_book)
            if not self.stop_reason:
                self._announce_training()
                for begin in self.on_start:
                    begin()
                await self._report_steps()
                self._ended_at = self._loop.time()
                self._raise_fatal()
        return self.summary()

    async def _report_steps(self) -> None:
        """Add the steps of the script to the statistics until the peer must stop."""
        control, totals = self.control, self.totals
        origin = began = time.monotonic()
        first_step = 0
        while not (self.stop_reason or self._fatal):
            await control.state_changed.next(REPORT_SECONDS)
            now, control.round = time.monotonic(), control.progress().steps
            if self._script.new.steps and (now >= began + REPORT_SECONDS or self.stop_reason):
                self._report(self._script.take_new(), first_step, began - origin, now - began)
                began, first_step = now, control.round
            totals.first_round = control.round - totals.rounds  # one report can describe several steps

    def _report(self, work: Work, first_step: int, began: float, seconds: float) -> None:
        computing = min(work.seconds, seconds)
        report = RoundReport(
            peer=self.peer,
            round=first_step,
            close_reason=str(CloseReason.QUOTA),
            closed_by=self.peer,
            waited_for=(),
            num_chunks=work.steps,
            num_samples=round(work.samples),
            loss_sum=work.loss_sum or math.nan,  # most loops report no loss
            staleness=(0,),
            num_received=0,
            lost={},
            neighbor_distance=None,
            active_matchings=(),
            timing=Timing(began, seconds, computing, computing, seconds - computing, 0.0),
        )
        self.totals.add(report)
        self.totals.count_alone(is_cut_off(self.control))
        self.metrics.round(report)

    def _interrupt(self) -> None:
        self.control.state_changed.set()

    def _work(self) -> tuple[Samples, float, float]:
        """Return the script's sample counts, compute time and idle time.

        A step counts as idle time until the script reports it, so the idle time can be too long by one step.
        """
        work = self._script.total
        self._idle = max(self.seconds() - work.seconds, self._idle)
        return Samples(started=round(work.samples), applied=round(work.samples)), work.seconds, self._idle

    async def snapshot(self) -> None:
        """Return None, because the model is in the process of the script."""

    async def complete_snapshot(self, *, of_script: bool = False) -> Tensor | None:
        return self.control.calling.state if of_script and self.control.calling is not None else None
