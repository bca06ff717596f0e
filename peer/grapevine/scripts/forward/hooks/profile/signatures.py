"""Call signatures, with their shardability and their measured costs.

A call signature groups the forward passes of one module that have similar arguments. The default engine decides per signature whether
to shard or to replicate. "Work" is the number of input elements of a forward pass, and a "rate" is work per second.
"""

import math
from collections import defaultdict, deque
from typing import Final

from grapevine.balancing.medians import median
from grapevine.scripts.forward.hooks.profile.call_timer import CallTimer
from grapevine.scripts.forward.hooks.profile.recheck_policy import RecheckPolicy
from grapevine.scripts.forward.hooks.profile.sharding_spec import (
    ARGUMENTS,
    MIXES_SAMPLES,
    ONE_SAMPLE,
    UNCHECKED,
    ShardingSpec,
)
from grapevine.scripts.forward.protocol.messages import SMALL_BYTES, CallCost, Obstacle
from grapevine.scripts.runtime import local_time

#: Rates are computed from this many recent forward passes.
NUM_RATES: Final = 7
#: The first forward pass includes warm-up, so it counts as a measurement only if it takes longer than this.
LONG_SECONDS: Final = 0.02
#: If shards have this multiple of the throughput of full batches, those were only timed during the warm-up.
WARM_UP_RATIO: Final = 3.0
#: The assumed rate of a peer doubles after each such period without a shard, so that it gets a shard and is measured again.
REMEASURE_SECONDS: Final = 30.0


class CallStatistics:
    """The measured compute time and communication volume of one call signature on this peer.

    Attributes:
        rows: The batch size of the largest recent forward pass.
        work: The number of input elements of that forward pass.
        trained_bytes: The size of the module's gradients.
        num_calls: The number of forward passes so far.
        num_sharded: How many of them were sharded.
        max_rows: How many samples fit into the device's memory, or 0 if it never ran out of memory.
        num_sums: The number of all-reduces so far.
        num_exchanges: The number of other exchanges so far.
        result_bytes: The total size of the exchanged outputs.
        gradient_bytes: The total size of the all-reduced gradients.
        forward: The total seconds of this peer's sharded forward passes.
        backward: The total seconds of this peer's sharded backward passes.
        call_timer: Compares sharded and replicated passes, including communication.
        replicated_backward_ratio: The duration of the last replicated backward pass, as a multiple of its forward pass.
        efficiency: The throughput on shards, as a fraction of the throughput on full batches.
    """

    def __init__(self) -> None:
        self.rows = 0
        self.work = 0
        self.trained_bytes = 0
        self.num_calls = 0
        self.num_sharded = 0
        self.max_rows = 0
        self.num_sums = 0.0
        self.num_exchanges = 0.0
        self.result_bytes = 0.0
        self.gradient_bytes = 0.0
        self.forward = 0.0
        self.backward = 0.0
        self.call_timer = CallTimer()
        self.replicated_backward_ratio = 0.0
        self._replicated_rates: deque[float] = deque(maxlen=NUM_RATES)
        self._shard_rates: deque[float] = deque(maxlen=NUM_RATES)
        self._median_shard_rate = 0.0
        self._shard_at = 0.0  # when the last shard ended
        self._num_replicated = 0  # replicated forward passes since then
        self.efficiency = 1.0
        self._is_measured = False

    def add_call(self, rows: int, work: int) -> None:
        """Track the size of the largest recent forward pass."""
        if work >= self.work or not self.num_calls % NUM_RATES:
            self.rows, self.work = rows, work

    def add_replicated(self, work: float, seconds: float) -> None:
        """Record the duration of a replicated forward pass. Several in a row discard the outdated shard rates."""
        self._replicated_rates.append(work / max(seconds, 1e-7))
        self._is_measured = len(self._replicated_rates) > 1 or seconds > LONG_SECONDS
        self._num_replicated += 1
        if self._num_replicated >= NUM_RATES:
            self._shard_rates.clear()

    def add_shard(self, work: float, seconds: float) -> None:
        """Record the duration of a forward pass on this peer's shard."""
        now = local_time.monotonic()
        if now > self._shard_at + REMEASURE_SECONDS:
            self._shard_rates.clear()
        self._shard_rates.append(work / max(seconds, 1e-7))
        self._median_shard_rate = median(self._shard_rates)
        self._shard_at = now
        self.forward = self.forward + seconds
        self._num_replicated = 0
        if (rate := self.shard_rate) and (replicated_rate := self.replicated_rate):
            self.efficiency = min(rate / replicated_rate, 1.0)

    @property
    def replicated_rate(self) -> float:
        """The best recent rate on full batches, or 0 if it is unknown."""
        return max(self._replicated_rates) if self._is_measured else 0.0

    @property
    def shard_rate(self) -> float:
        """The median recent rate on shards. It is 0 until three are measured, because a new input shape is slow at first."""
        if len(self._shard_rates) < 3:
            return 0.0
        idle_periods = (local_time.monotonic() - self._shard_at) // REMEASURE_SECONDS
        return self._median_shard_rate * 2 ** min(idle_periods, 10)

    @property
    def lacks_baseline(self) -> bool:
        """Whether nothing shows yet that a shard takes less time than a full batch. On an underused GPU, it does not."""
        return not self.call_timer.is_warm and 0 < WARM_UP_RATIO * self.replicated_rate < self._median_shard_rate

    @property
    def factor(self) -> float:
        """The duration of forward plus backward pass, as a multiple of the forward pass."""
        return 1 + (self.backward / self.forward if self.backward and self.forward else self.replicated_backward_ratio)

    @property
    def seconds(self) -> float:
        """The duration of a replicated forward plus backward pass, or 0 if it is unknown.

        The first passes include warm-up. Until later ones are measured, a full batch is assumed to be at least as efficient as a shard.
        """
        whole = self.call_timer.paces["whole"] or (self.replicated_rate and self.factor / self.replicated_rate)
        if self.call_timer.is_warm:
            return self.work * whole
        paces = whole, self.shard_rate and self.factor / self.shard_rate
        return self.work * min(filter(None, paces), default=0.0)

    def _obstacle(self, result_bytes: float) -> Obstacle:
        """Return the bottleneck that cost the sharded passes the most time."""
        accounts = self.call_timer.sharded_accounts
        lost = defaultdict[Obstacle, float](float)
        lost["short"] = accounts["sharing"] + accounts["shards"] * (1 - self.efficiency)
        lost["waiting"] = accounts["waiting"]
        lost["results" if result_bytes > SMALL_BYTES else "short"] += accounts["link results"]
        lost["gradients" if self.trained_bytes > SMALL_BYTES else "short"] += accounts["link gradients"]
        lost["codec"] = accounts["codec"]
        lost["again"] = accounts["shards again"]
        return max(lost, key=lost.__getitem__)

    def report(self, min_rows: int, steps: int) -> CallCost:
        """Return the average costs per forward pass, from which the leader makes the sharding plan.

        Args:
            min_rows: The smallest allowed shard size.
            steps: The optimizer steps since the first forward pass. One all-reduce per step is assumed until one is measured.
        """
        if count := self.num_sharded:
            exchanges = (self.num_exchanges + self.num_sums) / count
            results = self.result_bytes / count
            gradients = self.gradient_bytes / count
        else:
            exchanges = 1.0
            results = self.result_bytes
            gradients = 0.0
        if self.trained_bytes and not self.num_sums:
            sums = min(max(steps, 1) / max(self.num_calls, 1), 1.0)
            exchanges += sums
            gradients = sums * self.trained_bytes
        return CallCost(
            self.rows,
            min_rows,
            self.shard_rate or self.replicated_rate,
            self.seconds,
            self.work * self.call_timer.paces["shared"],
            exchanges,
            results,
            gradients,
            self.max_rows,
            self.call_timer.count,
            self.call_timer.num_sharded,
            self._obstacle(results),
        )


class CallSignature:
    """The state of one call signature: the forward passes of one module with similar arguments.

    Attributes:
        number: Identifies the signature on all peers.
        label: Its name in messages.
        first_step: The first step in which it occurred.
        last_step: The most recent step in which it occurred.
        costs: Its measured costs.
        sharding_spec: How to shard it, or why that is impossible. None before the first shardability check.
        due: The number of the forward pass that gets the first check, or the next one after a failure. 0 forces a check.
        is_first: Whether it is the first signature of its module, or the first one that trains.
        unchecked_seconds: The duration of a forward pass before the first check.
        recheck_policy: Schedules additional checks while it is sharded.
        first_unchecked_step: The step of the first sharded forward pass since the last check.
        uses_rng: Whether it uses random numbers. The first check that finds the output structure sets this, so all peers agree on it.
        must_replicate: Whether it must be replicated because its backward pass needs all samples on every peer.
        replicated_seconds: The total time of its replicated passes.
    """

    def __init__(self, number: int, label: str, first_step: int) -> None:
        self.number = number
        self.label = label
        self.first_step = self.last_step = first_step
        self.costs = CallStatistics()
        self.sharding_spec: ShardingSpec | None = None
        self.due: float = 1
        self.is_first = False
        self.unchecked_seconds = 0.0
        self.recheck_policy = RecheckPolicy()
        self.first_unchecked_step: int | None = None
        self.uses_rng: bool | None = None
        self._retry_delay = 1  # forward passes between the next failed check and its retry
        self.was_checked_on_zeros = False  # whether it was checked on the placeholder zeros of a fast-forward
        self.must_replicate = False
        self.replicated_seconds = 0.0
        self.outer: CallSignature | None = None  # the outermost enclosing module that can't be sharded
        self.is_in_step = False  # whether it trains or occurs in most steps, unlike an occasional evaluation
        self._num_steps = 0  # the steps in which it occurred
        self.compressed = 1.0  # the fraction of its gradient's bytes that would remain if the user added --compress

    def add_call(self, rows: int, work: int, step: int, *, is_training: bool) -> None:
        """Record the start of a forward pass. A new step or an evaluation pass ends the previous timing interval."""
        if step != self.last_step or not is_training:
            self.costs.call_timer.end()
        self.costs.add_call(rows, work)
        if step != self.last_step:
            self._num_steps += 1
        is_in_most_steps = self._num_steps > 1 and 2 * self._num_steps > step - self.first_step + 1
        self.is_in_step = is_training or is_in_most_steps
        self.last_step = step

    @property
    def is_unchecked(self) -> bool:
        return self.sharding_spec is None or self.sharding_spec.obstacle == UNCHECKED

    def postpone(self) -> None:
        """Postpone the check that is due, and replicate until then. The delay grows, because each request costs a round trip."""
        count = self.costs.num_calls
        self.due = count + 1 + count // 8 if self.is_unchecked else 2 * count
        self.sharding_spec = self.sharding_spec or ShardingSpec(UNCHECKED)

    def learn(self, sharding_spec: ShardingSpec) -> None:
        """Record the result of a shardability check.

        A failure that may be temporary, such as a cache being filled, is rechecked at growing intervals. A dependency between samples
        is final, because it could recur unnoticed.
        """
        self.sharding_spec = sharding_spec
        self.due = math.inf
        if sharding_spec.obstacle not in ("", MIXES_SAMPLES, ONE_SAMPLE, ARGUMENTS):
            self.due = self.costs.num_calls + self._retry_delay
            self._retry_delay = 4 * self._retry_delay
        if self.uses_rng is None and sharding_spec.structure is not None:
            self.uses_rng = sharding_spec.uses_rng

    def refuse(self, obstacle: str) -> None:
        """Stop sharding until the next check, because a shard contradicted the result of the last one."""
        assert self.sharding_spec is not None
        if not self.sharding_spec.obstacle:
            self.learn(self.sharding_spec.refused(obstacle))
