"""The peer of a script that uses the default engine or loader sharding. The script has the model, so the peer only reports its steps."""

import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from torch import Tensor

from grapevine.assembly.parts import make_schedule
from grapevine.daemon.base_peer import AddressBook
from grapevine.daemon.control_links import Handlers, Progress
from grapevine.daemon.joining import StartRules
from grapevine.daemon.parts import identity
from grapevine.daemon.step_driver import StepDriver
from grapevine.gossip.core.round import RoundReport, Timing
from grapevine.gossip.round_closing.policies import CloseReason
from grapevine.members.deadlines import PRESETS
from grapevine.members.script_status import ScriptStatus
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.monitoring.report.totals import Exchanges, Totals
from grapevine.options.config import SCRIPT, Config
from grapevine.scripts.daemon.eager_joining import EagerJoining
from grapevine.scripts.forward.daemon.driver import CallDriver
from grapevine.scripts.forward.daemon.script_watch import ScriptWatch
from grapevine.scripts.forward.protocol.encoding import PREFIX
from grapevine.scripts.loader.daemon.loop_link import LoopLink, Work
from grapevine.sites.daemon.script_peer import OnCaller, ScriptPeer
from grapevine.system.exit_codes import Fatal
from grapevine.training.chunks.accumulator import Samples
from grapevine.transport.base import Transport

if TYPE_CHECKING:
    from grapevine.monitoring.spans import PeerSpans

#: Steps are aggregated into one report per this many seconds, to keep the overhead low for short steps.
REPORT_SECONDS: Final = 0.1


class SharingPeer(ScriptPeer):
    """The peer of a synchronously trained script. Its statistics report steps as rounds.

    Call `attach` before `run`. For `num_local`, see `EagerJoining`. `on_evicted` gets the error of an eviction, before any link closes.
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
        on_caller: OnCaller = lambda peer, address, run: None,
        on_evicted: Callable[[Fatal], object] = lambda fatal: None,
    ) -> None:
        schedule = make_schedule(config)
        super().__init__(config, identity(config, peer, schedule, SCRIPT), schedule, make_transport, spans=spans)
        self.totals, self.exchanges = Totals(quota=1), Exchanges()
        self._script, self._on_caller, self._on_evicted = script, on_caller, on_evicted
        self._idle = 0.0
        self.joining = EagerJoining(config, self.control, StartRules(begins, searches=True), num_local)
        self._calls: CallDriver | None = None
        self._steps: StepDriver | None = None
        self._watch: ScriptWatch | None = None
        self._watch_script()
        self._export(lambda neighbor: max(PRESETS[config.preset].most, config.round_timeout), {})

    def attach(self, steps: StepDriver, calls: CallDriver) -> None:
        """Connect the drivers of loader sharding and of the default engine to the links of this peer."""
        steps.attach(self.control)
        self.control.register(PREFIX, Handlers(calls.receive, calls.link_up, calls.link_down, calls.close))
        self._steps, self._calls, self._watch = steps, calls, ScriptWatch(self.control, calls, self._sharding)
        self._script.on_advanced = self._watch.advance

    def script_status(self) -> ScriptStatus | None:
        return None if self._watch is None else self._watch.status()

    async def script_weights(self) -> Tensor | None:
        return await self._script.weights()

    def on_evicted(self, fatal: Fatal) -> None:
        self._on_evicted(fatal)
        super().on_evicted(fatal)

    def _sharding(self) -> Progress:
        if self._steps is None or self._calls is None:
            return Progress()
        if not self._calls.member.status.position:
            return self._steps.progress()
        totals = self._calls.totals
        return Progress(totals.steps, self._calls.parts(), totals.gain, lambda: (totals.limit, totals.reason))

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
            now, control.round = time.monotonic(), self._sharding().steps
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
        self.totals.count_alone(self.control.is_cut_off(() if self._calls is None else self._calls.member.peers.local))
        self.metrics.round(report)

    def _script_work(self) -> int | None:
        assert self._calls is not None
        steps, calls = self._script.current_work(), self._calls.current_work()
        return None if steps is None or calls is None else steps + calls

    def _interrupt(self) -> None:
        self.control.state_changed.set()

    def _work(self) -> tuple[Samples, float, float]:
        """Return the script's sample counts, compute time and idle time.

        A step counts as idle time until the script reports it, so the idle time can be too long by one step.
        """
        work = self._script.total
        self._idle = max(self.seconds() - work.seconds, self._idle)
        return Samples(started=round(work.samples), applied=round(work.samples)), work.seconds, self._idle

    async def complete_snapshot(self, *, of_script: bool = False) -> Tensor | None:
        return self._calls.state if of_script and self._calls is not None else None
