"""Measures a script's speedup over a single machine, and reports it with the time breakdown and the bottleneck.

No baseline is run. The single-machine time is estimated from the measured time: communication, waiting and other costs of the cluster
are subtracted, and the time of this peer's shards is extrapolated to full batches.
"""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from grapevine.balancing.summary import ADVICE_SECONDS, GOOD_EFFICIENCY, is_poor, speedup_messages, steps_message
from grapevine.scripts.forward.hooks.profile.advice import (
    FIRST_CALLS,
    FIXES,
    BottleneckAnalysis,
    min_rows,
    replicated_account,
)
from grapevine.scripts.forward.hooks.profile.budget import TimeBudget
from grapevine.scripts.forward.hooks.profile.bypass import BypassPolicy
from grapevine.scripts.forward.hooks.profile.contention import UncontendedPasses
from grapevine.scripts.forward.hooks.profile.signatures import CallSignature
from grapevine.scripts.forward.hooks.profile.step_timer import StepMode, StepTimer, StepTiming
from grapevine.scripts.forward.hooks.profile.time_breakdown import TimeBreakdown, describe, seconds_by_category
from grapevine.scripts.forward.protocol.local_messages import DaemonReply, ScriptTotals
from grapevine.scripts.forward.protocol.messages import CallCost, Obstacle, StepCost
from grapevine.scripts.forward.protocol.planning import EVALUATION_SHARE
from grapevine.scripts.forward.protocol.retries import MARGIN
from grapevine.scripts.runtime import local_time
from grapevine.system.own_process import print_notice

#: Running totals by name: the seconds of each `TimeBreakdown` account, and the counters that `Profiler.add` lists.
type Sums = defaultdict[str, float]

#: The peer's web page and metrics show the speedup over a sliding window of this many snapshots, taken this many seconds apart.
NUM_SNAPSHOTS: Final = 4
SNAPSHOT_SECONDS: Final = 10.0
#: The costs of at most this many call signatures are reported to the daemon, at this interval.
MAX_SIGNATURES: Final = 64
COSTS_SECONDS: Final = 0.2
#: Advice during the run needs this many steps after the first one, or fewer steps that take this many seconds.
ADVICE_STEPS: Final = 4
LONG_ADVICE_SECONDS: Final = 20.0
#: The time categories that a run on a single machine would not have. "trials" are shardability checks, "link" is communication,
#: "codec" is compression, and "sharing" is Grapevine's overhead.
CLUSTER_CATEGORIES: Final = ("trials", "shards", "waiting", "link", "codec", "sharing")


class Profiler:
    """Collects the timings of one peer, for the leader's sharding plan, the monitoring and the final summary.

    Attributes:
        signatures: All call signatures. Each stands for the forward passes of one module with similar inputs.
        steps: The number of optimizer steps.
        loss: The loss of the last backward pass.
        num_peers: The largest number of peers that were connected at once.
        min_batch_norm: The value of `--min-batch-norm`.
        num_local: The number of peers on this host.
        breakdown: The time breakdown.
        timer: Compares the durations of sharded and unsharded steps.
        bypass: Decides when forward passes are no longer intercepted.
        replicated_forward_seconds: The seconds of the replicated training forward passes in this step, per call signature.
    """

    def __init__(self, slot: int) -> None:
        self.signatures: list[CallSignature] = []
        self.steps = 0
        self.loss = math.nan
        self.num_peers = 1
        self.min_batch_norm = 1
        self.num_local = 1
        self.breakdown = TimeBreakdown()
        self.timer = StepTimer(TimeBudget(local_time.monotonic()))
        self.bypass = BypassPolicy()
        self.replicated_forward_seconds = defaultdict[CallSignature, float](float)
        self._backward = 0.0  # the seconds of the replicated backward passes in this step
        self._before = self.breakdown.read()  # the time breakdown when `begin` was called
        self._slot = slot
        self._view = DaemonReply()
        self._round_trip = 0.0  # the last known value, because the other peers may leave before the summary
        self._obstacles: dict[int, Obstacle] = {}  # why each signature was last replicated, even if it is sharded now
        self._sums = defaultdict[str, float](float)
        self._at_step = self._sums.copy()  # the totals at the end of the last step
        self._at_timed = self._sums.copy()  # the totals at the last step that was passed to the timer
        self._at_first = self._sums.copy()  # the totals at the end of the first step
        self._open_calls: list[tuple[CallSignature, int]] = []  # with their input elements
        self._uncontended = defaultdict[int, UncontendedPasses](UncontendedPasses)  # by the number of the signature
        self._snapshots = deque([self._sums.copy()], NUM_SNAPSHOTS)  # snapshots of the totals for the sliding window
        self._totals = ScriptTotals()
        self._samples = 0  # the training samples that this peer computed
        self._counted = 0.0  # the compute seconds since `begin` that were already reported
        self._began_at: float | None = None
        self._logged_at = self._reported_at = local_time.monotonic()
        self._advise_at = math.inf  # when to print advice; inf: never, NaN: not scheduled yet
        self._first_step = 0  # the measurement begins again after a fast-forward

    # measurements

    def begin(self) -> None:
        """Start measuring, or restart after a fast-forward."""
        self._began_at = self._logged_at = local_time.monotonic()
        self.breakdown.enter("script")
        self._first_step = self.steps
        self._before = self.breakdown.read()
        self._sums.clear()
        self._uncontended.clear()
        self.breakdown.contention.clear()
        self._at_step, self._at_timed, self._at_first = (self._sums.copy() for _ in range(3))
        self._snapshots = deque([self._sums.copy()], NUM_SNAPSHOTS)
        self._counted = 0.0
        if self._totals.differs:  # resolved, because this peer loaded the state of another one
            self.set_problem("", differs=False)
        for signature in self.signatures:
            signature.replicated_seconds = 0.0

    def interrupt(self) -> None:
        """Pause the measurement until `begin`, because fast-forwarded steps do not reflect the speedup."""
        self.breakdown.enter("fast_forward")
        self._began_at = None
        if self._advise_at != math.inf:
            self._advise_at = math.nan

    def add(self, name: str, amount: float) -> None:
        """Increase a counter.

        The main counters are:

        - "all", "steps": the duration and the number of the measured steps.
        - "alone": the estimated seconds that the fastest peer would need for the sharded passes without sharding.
        - "own work": the portion of "alone" that this peer computed.
        - "inefficient": the seconds lost because small shards have a lower throughput than full batches.
        - "incomplete": the duration of the steps in which a peer was missing.
        - "all threads": the duration of the steps in which this peer had the threads of the idle peers of its host.
        - "loader": the seconds spent waiting for DataLoaders.
        - "rows", "own rows": the samples of all peers, and those that this peer computed.
        - "work": the number of input elements of the outermost forward passes.
        - "launching": the seconds that the CPU spent launching optimizer steps on a device.
        - "replies with company": the number of daemon replies whose plan found sharding worthwhile.
        """
        self._sums[name] += amount

    @contextmanager
    def calling(self, signature: CallSignature, work: int) -> Iterator[None]:
        """Time a `with` block as one forward pass of this call signature, with `work` input elements."""
        began = local_time.monotonic()
        enclosing = self._open_calls
        if enclosing:
            signature.outer = next(
                (each for each, _ in enclosing if each.sharding_spec is not None and each.sharding_spec.obstacle), None
            )
        enclosing.append((signature, work))
        contention, account = self.breakdown.contention, replicated_account(signature)
        replicated, waited = signature.replicated_seconds, contention[account]
        try:
            with self.breakdown.on("sharing", signature.costs.call_timer.accounts):
                yield
        finally:
            enclosing.pop()
            if work and (seconds := signature.replicated_seconds - replicated - (contention[account] - waited)) > 0:
                self._uncontended[signature.number].replicated.append(seconds / work)
            if not enclosing and signature.is_in_step:
                self._sums["work"] += work
            elif not enclosing:
                self._sums["evaluations"] += 1
                if signature.sharding_spec is not None and not signature.sharding_spec.obstacle:
                    self._sums["evaluation"] += local_time.monotonic() - began

    def add_sharded(self, signature: CallSignature) -> None:
        """Record that a forward pass was sharded. Occasional evaluations are not counted."""
        self._sums["sharded calls"] += 1 if signature.is_in_step else 0

    @contextmanager
    def recomputing(self, rows: int) -> Iterator[None]:
        """Time a `with` block that recomputes this many samples after their forward pass returned."""
        self._sums["own rows"] += rows
        with self.breakdown.on("shards again"):
            yield

    def add_rows(self, own: int, total: int, *, is_training: bool) -> None:
        """Record that this peer computed `own` of the `total` samples of a forward pass."""
        self._sums["own rows"] += own
        self._sums["rows"] += total
        if is_training:
            self._samples += own

    def add_recomputed(self, rows: Mapping[int, int]) -> None:
        """Record the samples that this peer computes in place of other peers. `rows` maps each peer to a number of samples."""
        if others := {owner: count for owner, count in rows.items() if owner != self._slot}:
            self._totals = self._totals._replace(recomputed=Counter(self._totals.recomputed) + Counter(others))

    def set_problem(self, problem: str, *, differs: bool) -> None:
        """Publish a problem in this peer's status. `differs` means that its weights, data or options don't match the other peers'."""
        self._totals = self._totals._replace(problem=problem, differs=differs)
        self.report_at_once()

    def add_shard(self, signature: CallSignature, fraction: float, seconds: float) -> None:
        """Record that this peer computed a shard, which is `fraction` of the batch, in `seconds`."""
        speeds = self._view.plan.throughputs.get(signature.number, {})
        costs = signature.costs
        relative = speeds.get(self._slot, 0.0) / max(speeds.values()) if self._slot in speeds else 1.0
        alone = seconds / fraction * relative * costs.efficiency
        self._sums["alone"] += alone
        self._sums["own work"] += seconds * relative * costs.efficiency
        self._sums["inefficient"] += seconds * (1 - costs.efficiency)
        passes = self._uncontended[signature.number]
        seconds = max(seconds - self.breakdown.contention.pop("shards", 0.0), 0.0)
        passes.estimated += alone
        passes.extrapolated += seconds / fraction * relative
        if self._open_calls:
            passes.forward += seconds
            passes.work += fraction * self._open_calls[-1][1]

    def add_replicated_backward(self, seconds: float) -> None:
        """Record the replicated portion of a backward pass.

        The time is attributed to the step's replicated call signatures in proportion to their forward times.
        """
        forward = sum(self.replicated_forward_seconds.values())
        self._backward += seconds
        if not forward:
            return
        for signature, own in self.replicated_forward_seconds.items():
            signature.costs.call_timer.accounts["whole"] += seconds * own / forward
            signature.costs.replicated_backward_ratio = self._backward / forward

    def add_remote_pass(self, signature: CallSignature, work: float) -> None:
        """Record a forward pass that other peers computed entirely."""
        fastest = max(
            [signature.costs.replicated_rate, *self._view.plan.throughputs.get(signature.number, {}).values()]
        )
        self._sums["alone"] += work * signature.costs.factor / fastest if fastest else 0.0

    def gap(self) -> float:
        """Return the seconds since the previous entry of the replicated log, and start timing the next interval."""
        before = self._logged_at
        self._logged_at = local_time.monotonic()
        return self._logged_at - before

    def step(self) -> None:
        """Record the end of a step."""
        self.replicated_forward_seconds.clear()
        self._backward = 0.0
        if self._began_at is not None:
            seconds = local_time.monotonic() - self._began_at - self._sums["all"]
            self._sums["all"] += seconds
            self._sums["steps"] += 1
            is_peer_missing = self._view.num_peers < self.num_peers
            self._sums["incomplete"] += seconds if is_peer_missing else 0.0
            self._at_step = self._sums | {name: now - self._before[name] for name, now in self.breakdown.read().items()}
            if self.steps <= self._first_step + 1:
                self._at_first = self._at_step
            # One training step can call several optimizers. Time it only once.
            if self.steps != self._at_timed["last step"] and self._sums["work"] > self._at_timed["work"]:
                self._time_step()

    def _time_step(self) -> None:
        """Pass the step that just ended to the step timer and the bypass policy."""
        step = _increase(self._at_timed, self._at_step)
        has_local_peers = self.num_local > 1 and (self._view.plan.is_worth_sharding or step["replies with company"] > 0)
        way: StepMode
        if step["sharded calls"]:
            way = "sharded"
        elif has_local_peers:
            way = "replicated"
        else:
            way = "alone"
        timed = StepTiming(
            way,
            step["all"],
            _single_machine_seconds(step),
            step["work"],
            step["trials"],
            step["evaluations"] > 0,
            step["evaluation"],
        )
        self.timer.add(timed)
        needs_others = self._view.num_peers > self.num_local or self.timer.evaluation_share >= EVALUATION_SHARE
        self.bypass.add(timed, step["sharing"], needs_others=needs_others)
        for sums in (self._sums, self._at_step):
            sums["sharded work"] += step["work"] if way == "sharded" else 0.0
            sums["all threads"] += step["all"] if way == "alone" and self.timer.thread_ratio > 1 else 0.0
        self._at_timed = self._at_step | {"last step": self.steps}

    def step_cost(self) -> StepCost:
        """Return the step timings for the leader. During a bypass, they leave no budget for experiments with sharding."""
        cost = self.timer.cost(has_local_peers=self.num_local > 1)
        if cost.sharded_seconds and not self.timer.is_warm and self._lacks_baseline():
            # Sharding counts as slower until a few replicated steps have measured the baseline.
            cost = cost._replace(sharded_seconds=max(cost.sharded_seconds, cost.replicated_seconds / MARGIN))
        return cost._replace(credit=0.0) if self.bypass.is_active else cost

    def _lacks_baseline(self) -> bool:
        return any(signature.is_in_step and signature.costs.lacks_baseline for signature in self.signatures)

    def handle_reply(self, view: DaemonReply) -> None:
        """Update the plan and the number of peers from a reply of the daemon, and print advice if it is due."""
        self._view = view
        now = local_time.monotonic()
        self._sums["replies with company"] += 1 if view.plan.is_worth_sharding else 0
        self._round_trip = view.round_trip or self._round_trip
        if view.plan.obstacles and view.num_peers > 1:
            known = self._obstacles | view.plan.obstacles
            self._obstacles = {
                signature.number: known[signature.number] for signature in self.signatures if signature.number in known
            }
        if view.num_peers > self.num_peers:
            self.num_peers = view.num_peers
            self._advise_at = math.nan
        if math.isnan(self._advise_at) and self._began_at is not None:
            self._advise_at = now + ADVICE_SECONDS
        if now > self._advise_at:
            self._advise(now)

    def _advise(self, now: float) -> None:
        """Print once why the speedup is poor. The first step and the warm-up after it are ignored as unrepresentative."""
        sums = _increase(self._at_first, self._at_step)
        self._advise_at = now + COSTS_SECONDS
        if sums["all"] > (ADVICE_SECONDS if sums["steps"] >= ADVICE_STEPS else LONG_ADVICE_SECONDS):
            limit, reason = self._bottleneck(sums)
            # The first sharded steps allocate buffers, which looks like the overhead of short forward passes.
            is_warm_up = limit == "trials" or (limit == "short" and sums["steps"] < ADVICE_STEPS)
            self._advise_at = now + ADVICE_SECONDS if is_warm_up else math.inf
            if reason and not is_warm_up:
                print_notice("; ".join(speedup_messages(self._speedup(sums), self.num_peers, reason)))

    def report(self) -> tuple[dict[int, CallCost] | None, ScriptTotals]:
        """Return the costs per call signature and the script's totals, for the daemon. The costs are None if no update is due."""
        is_new = any(
            1 < signature.costs.num_calls < FIRST_CALLS and signature.replicated_seconds > COSTS_SECONDS / 10
            for signature in self.signatures
        )
        if local_time.monotonic() < self._reported_at + COSTS_SECONDS and not is_new:
            return None, self._totals
        self._reported_at = local_time.monotonic()
        shardable = [
            signature
            for signature in self.signatures
            if signature.sharding_spec is not None
            and not (signature.sharding_spec.obstacle or signature.must_replicate)
        ]
        shardable.sort(key=lambda signature: -signature.replicated_seconds - signature.costs.forward)
        costs = {
            signature.number: signature.costs.report(
                self.min_rows(signature), self.steps - signature.first_step
            )._replace(label=signature.label, is_in_step=signature.is_in_step)
            for signature in shardable[:MAX_SIGNATURES]
        }
        parts = seconds_by_category(self._at_step)
        computing = self._at_step["all"] - parts["waiting"] - parts["link"]
        seconds = self._totals.seconds + max(computing - self._counted, 0.0)
        self._counted = max(computing, self._counted)
        recent = self._recent()
        limit, reason = self._bottleneck(recent)
        self._totals = self._totals._replace(
            steps=self.steps,
            samples=self._samples,
            seconds=seconds,
            loss=self.loss,
            gain=self._speedup(recent),
            limit=limit,
            reason=reason,
            milliseconds=tuple(
                int(1000 * each) for each in seconds_by_category(self.breakdown.read()).values() if self.signatures
            ),
        )
        return costs, self._totals

    def _recent(self) -> Sums:
        """Return the increase of the totals over about the last 30 seconds, or over the last few steps if these take longer."""
        now = self._at_step.copy()
        if now["all"] >= self._snapshots[-1]["all"] + SNAPSHOT_SECONDS:
            self._snapshots.append(now)
        return _increase(self._snapshots[0], now)

    @property
    def reported_at(self) -> float:
        """When `report` last returned costs; minus infinity after `report_at_once`."""
        return self._reported_at

    def report_at_once(self) -> None:
        """Make the next `report` return fresh values, regardless of the reporting interval."""
        self._reported_at = -math.inf

    def min_rows(self, signature: CallSignature) -> int:
        return min_rows(signature, self.min_batch_norm)

    # results

    @property
    def gain(self) -> float:
        """The speedup from the first step to the last: the estimated time of the fastest peer alone, divided by the measured time."""
        return self._speedup(self._at_step)

    def _speedup(self, sums: Sums) -> float:
        alone = _single_machine_seconds(sums) - self.timer.overestimate * sums["sharded work"]
        return max(alone, 0.0) / sums["all"] if sums["all"] else 1.0

    @property
    def saved_seconds(self) -> float | None:
        """The seconds saved so far compared with an idle single machine. None without other peers, or after a fast-forward."""
        accounts = self.breakdown.read()
        if self._began_at is None or accounts["fast_forward"] or self.num_peers == 1:
            return None
        sums = self._sums | _increase(self._before, accounts)
        sums["all"] = local_time.monotonic() - self._began_at
        earlier = seconds_by_category(self._before)
        waited = seconds_by_category(self.breakdown.contention)
        excess = sum(seconds for name, seconds in waited.items() if name not in CLUSTER_CATEGORIES)
        excess += sum(each.overestimate for each in self._uncontended.values())
        if self.timer.overestimate:  # measured in steps alone, so it includes contention
            excess = max(excess, self.timer.overestimate * sums["sharded work"])
        alone = max(_single_machine_seconds(sums) - excess, 0.0)
        return alone - sums["all"] - self._before["start waiting"] - earlier["trials"]

    def reason(self) -> str:
        """Return a message with the bottleneck and its fix, or an empty string if the speedup is good."""
        return self._bottleneck(self._at_step)[1]

    def _bottleneck(self, sums: Sums) -> tuple[str, str]:
        """Return the bottleneck's key in `FIXES` and its message, or two empty strings if the speedup is good."""
        if not is_poor(self._speedup(sums), self.num_peers) or not sums["all"] or not self.signatures:
            return "", ""
        if sums["incomplete"] > (1 - GOOD_EFFICIENCY) * sums["all"]:
            return "late", FIXES["late"]
        plan = self._view.plan._replace(obstacles=self._obstacles)
        is_remote = self.num_peers > self.num_local
        return BottleneckAnalysis(
            sums,
            self._speedup(sums),
            self.steps,
            self.signatures,
            plan,
            self.num_peers,
            self.min_batch_norm,
            is_remote,
            self._round_trip,
        ).limit()

    def summary(self) -> Iterator[str]:
        """Yield the messages that are printed when the script ends."""
        sums = self._at_step
        num_steps = self.steps - self._first_step
        before = f"fast-forwarded to step {self._first_step}, then " if self._first_step else ""
        yield before + self._steps_message(num_steps)
        if self.num_peers > 1 and sums["all"]:
            yield from speedup_messages(self.gain, self.num_peers, self.reason())
        yield describe(seconds_by_category(self.breakdown.read()))

    def _steps_message(self, num_steps: int) -> str:
        """Return the message with the number of steps and this peer's share of the work.

        The share is normally counted in samples. But samples of different modules are not comparable, so it is counted in compute
        time if some modules were sharded while most of the work was replicated.
        """
        sums = self._at_step
        replicated = sum(
            sums[replicated_account(signature)] for signature in self.signatures if not signature.costs.num_sharded
        )
        if not 0 < sums["alone"] < replicated:
            return steps_message(num_steps, sums["all"], self.num_peers, sums["own rows"], sums["rows"])
        whole = seconds_by_category(sums)["whole"]
        own = (whole + sums["own work"]) / (whole + sums["alone"])
        steps = steps_message(num_steps, sums["all"], 1, 0, 0)
        return f"{steps}; this peer computed {own:.0%} of the model's work, most of which was replicated"


def _increase(before: Sums, after: Sums) -> Sums:
    return defaultdict(float, {name: value - before[name] for name, value in after.items()})


def _single_machine_seconds(sums: Sums) -> float:
    """Estimate how many seconds the fastest peer would have needed alone."""
    parts = seconds_by_category(sums)
    alone = sums["all"] - sum(map(parts.__getitem__, CLUSTER_CATEGORIES)) + sums["alone"]
    alone -= sums["uploading"] - sums["sharing upload"]  # the categories omit an all-reduce's first upload
    # On a single machine, the CPU launches the optimizer step while the device still runs the backward pass.
    alone -= min(sums["launching"], sums["alone"] / 2)
    return max(alone, 0.0)
