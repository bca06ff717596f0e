"""Measures the steps of a gossip script, for its reports and its summary."""

import time
from dataclasses import dataclass
from typing import Final, Protocol

from grapevine.balancing.gossip_advice import edge_advice, traffic_fixes
from grapevine.balancing.pace import SpeedupMeter, slow_link_fix
from grapevine.balancing.shards import ShardRange
from grapevine.members.site_lengths import SitePlan
from grapevine.options.plan import Workload, resolve_request
from grapevine.options.request import ClusterRequest
from grapevine.sites.channel.gossip import WHOLE_BATCHES, MixedModel, SiteFacts, SpeedupReport, StepsReport
from grapevine.system.own_process import print_notice

#: The interval at which the speedup is recomputed, in seconds.
GAIN_SECONDS: Final = 1.0
#: Slices choose their own format, and `edge_advice` names a slow link.
FIX_WITH_SLICES: Final = "larger batches or gradient accumulation"
FIX_OF_SITES: Final = "gradient accumulation or a faster link"
SAME_BATCHES: Final = (
    "the loop picks its batches without a DataLoader, so the peers differ only in the global random numbers that it draws in each "
    "step, as with torch.randint. Without those, all compute the same batches, and gain nothing; then shard them with "
    "grapevine.part(batch)"
)


class BatchFacts(Protocol):
    """What a loop knows about its batches. `Batches` (scripts/runtime/loader/batches.py) describes the attributes."""

    @property
    def num_whole(self) -> float: ...
    @property
    def batch_size(self) -> int: ...
    @property
    def min_samples(self) -> int: ...
    @property
    def num_ahead(self) -> int: ...
    @property
    def problem(self) -> object: ...
    @property
    def picks_own_batches(self) -> bool: ...


@dataclass(slots=True)
class _Unreported:
    """The steps since the last report.

    Attributes:
        samples: The number of samples that this peer computed.
        whole: The number of samples in the global batches.
    """

    num_steps: int = 0
    samples: float = 0.0
    whole: float = 0.0
    seconds: float = 0.0
    longest: float = 0.0


class StepTimes:
    """Accumulates step times and sample counts.

    Attributes:
        loss: The loss of the last step, if the loop reports it.
    """

    def __init__(self, request: ClusterRequest, batches: BatchFacts) -> None:
        self._has_own_batches = request.has_whole_batches
        self._may_repeat = not request.has_own_data  # whether SAME_BATCHES is still to be printed
        self._options = {**request.options, "full_precision": request.full_precision}
        self._fixes = traffic_fixes(self._options | {"mix_gradients": request.mix_gradients})
        fix = FIX_OF_SITES if request.has_own_data else " or ".join([*self._fixes, "a faster link"])
        fix = FIX_WITH_SLICES if resolve_request(request, Workload()).slices else fix
        fix = slow_link_fix(request.compress_ratio) if request.sums_gradients else fix
        self.pace = SpeedupMeter(fix=fix, counts_samples=self._has_own_batches, is_site=request.has_own_data)
        self.loss: float | None = None
        self._batches, self._new, self._gain = batches, _Unreported(), SpeedupReport()
        self._stepped_at = self._gain_at = 0.0

    def mixes_gradients(self) -> None:
        """Record that the peers exchange gradients as well as models, which the user can disable."""
        self.pace.fix = " or ".join(["--no-mix-gradients", *self._fixes, "a faster link"])

    def use_shards(self) -> None:
        """Record that the loop has begun to shard its batches."""
        self._has_own_batches = self.pace.counts_samples = False

    def add_step(self, samples: float, reply: MixedModel) -> None:
        """Record a step. If the peers use different batches, the summary counts them together as one global batch."""
        now, new = time.monotonic(), self._new
        whole = samples if self._has_own_batches else max(self._batches.num_whole, samples)
        if samples:
            new.num_steps, new.samples, new.whole = new.num_steps + 1, new.samples + samples, new.whole + whole
            seconds = now - self._stepped_at if self.pace.num_steps else 0.0
            new.seconds, new.longest = new.seconds + seconds, max(new.longest, seconds)
            total = samples / reply.work if self._has_own_batches else whole
            self.pace.use(reply.share._replace(part=ShardRange(0.0, min(samples / total, 1.0))))
            self.pace.round_trip = reply.share.round_trip or self.pace.round_trip
            self.pace.add(0.0, samples, total)
            self._advise(reply)
        self._stepped_at = now

    def _advise(self, reply: MixedModel) -> None:
        # The summary is about the whole cluster, whose scripts end at different times.
        if reply.share.num_peers >= self.pace.num_peers:
            self.pace.edge_advice = edge_advice(reply.slow_edge, self._options)

    def add_wait(self, seconds: float, num_steps: int, num_bytes: int) -> None:
        self._stepped_at += seconds
        self.pace.add_wait(seconds, max(num_steps, 1), num_bytes)

    def take(self) -> StepsReport:
        """Return a report with the measurements since the last one."""
        new, self._new = self._new, _Unreported()
        if (now := time.monotonic()) >= self._gain_at:
            self._gain_at, self._gain = now + GAIN_SECONDS, SpeedupReport(self.pace.gain, *self.pace.limit())
        return StepsReport(
            num_steps=new.num_steps,
            samples=max(round(new.samples), 1),
            fraction=new.samples / new.whole if new.whole else 1.0,
            seconds=new.seconds,
            step_seconds=(new.seconds - new.longest) / (new.num_steps - 1) if new.num_steps > 1 else new.seconds,
            batch_size=self._batches.batch_size,
            min_samples=self._batches.min_samples,
            num_ahead=self._batches.num_ahead,
            gain=self._gain,
            site=WHOLE_BATCHES if self._has_own_batches else SiteFacts(),
        )

    def print_news(self, reply: MixedModel, plan: SitePlan) -> None:
        self.pace.has_unequal_sites |= plan.max_stride >= 2
        for message in self.pace.news():
            print_notice(message)
        if reply.share.num_peers < 2 or self.pace.is_unshardable:
            return
        if self._has_own_batches:
            if self._may_repeat and self._batches.picks_own_batches:
                self._may_repeat = False
                print_notice(SAME_BATCHES)
        elif (problem := self._batches.problem) is not None:
            self.pace.is_unshardable = True
            print_notice(f"{problem}. Until then, each peer computes full batches, so the steps are no faster")
