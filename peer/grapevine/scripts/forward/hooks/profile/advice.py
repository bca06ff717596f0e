"""Finds the bottleneck of a run in its time breakdown, and suggests a fix to the user."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final, NamedTuple

from grapevine.balancing.links import LATENCY, ROUND_TRIPS, is_latency_bound
from grapevine.balancing.pace import LARGE_BYTES
from grapevine.members.script_status import TIME_PARTS
from grapevine.scripts.forward.hooks.profile.sharding_spec import ONE_SAMPLE
from grapevine.scripts.forward.hooks.profile.signatures import CallSignature
from grapevine.scripts.forward.hooks.profile.time_breakdown import seconds_by_category
from grapevine.scripts.forward.protocol.messages import SMALL_BYTES, ShardingPlan

#: Steps shorter than this get no speedup, because each exchange has a fixed cost.
SHORT_SECONDS: Final = 0.0125
#: This many forward passes of a call signature are replicated while the peers time them and agree on a sharding plan.
FIRST_CALLS: Final = 4
#: `--compress` is suggested only if it leaves at most this fraction of the bytes.
WORTH_COMPRESSING = 0.5
#: An option is suggested only if it can raise the speedup by this factor.
WORTH_SUGGESTING = 1.2
#: With small batches or short steps, a category needs this fraction of the time to be reported ahead of script code and the optimizer.
MIN_PART: Final = 0.05

#: For each bottleneck, a message template with its cause and its fix.
FIXES: Final = {
    "loading": "every peer repeats this work{loading}",
    "optimizer": "every peer repeats the optimizer step; use larger batches, gradient accumulation, or a fused optimizer",
    "codec": "it has a fixed cost per step; use larger batches or gradient accumulation, or remove --compress on a fast link",
    "short": "a pass through {label} ({milliseconds:.0f} ms) is too short to outweigh the communication; use larger batches",
    "flat": "a sample takes {slowdown:.1f} times as long in a shard of {label} as in a full batch; use larger batches",
    "results": "the outputs of {label} are too large for the link ({results:.1f} MB); compute the loss inside the model, or {split}",
    "gradients": "the all-reduce of the gradients ({gradients:.1f} MB) is slow; {fewer_bytes}",
    "latency": LATENCY,
    "rows": "the batches of {label} are too small to shard; use larger ones",
    "norm": "BatchNorm needs {min_rows} samples on each peer; use larger batches, or lower --min-batch-norm",
    "waiting": "the other peers reach each exchange later; their summaries show where their time goes (with --local, add --log-dir)",
    "trials": "Grapevine checks and times the first forward passes before it shards them; a longer run has a higher speedup",
    "slower": "some peers are much slower than the fastest one",
    "whole": "{label} can't be sharded: {obstacle}; {split}, which shards the batches as DDP does",
    "late": "some peers were late, disconnected or excluded for part of the run",
    "saving": "this peer saves the training state for checkpoints or for peers that join late; raise --checkpoint-every",
    "again": "this peer recomputes samples, either for stragglers or because one forward pass has several backward passes",
    "threads": "sharding was no faster than one process with all threads, so the others were idle; add hosts or GPUs, or use plain python",
}
_BOTTLENECK_OF_CATEGORY: Final = {"script": "loading", "sharing": "short"}
#: For a submodule, these bottlenecks are only symptoms. The cause is that the enclosing module can't be sharded.
_SUBMODULE_SYMPTOMS: Final = ("whole", "short", "flat", "results", "rows", "norm", "waiting", "again", "slower")
#: These bottlenecks come from comparing a shard with a full batch. They are misleading if the full batch had more threads.
_THREAD_SYMPTOMS: Final = ("short", "flat", "gradients", "waiting", "again", "slower")


def replicated_account(signature: CallSignature) -> str:
    """Return the `TimeBreakdown` account for the replicated passes of a call signature."""
    return f"whole {signature.number}"


class BottleneckAnalysis(NamedTuple):
    """Diagnoses a poor speedup from the measurements of a range of steps.

    Attributes:
        sums: The seconds per `TimeBreakdown` account in these steps, and the counters that `Profiler` keeps.
        gain: The speedup in these steps.
        steps: The number of steps since the training began.
        signatures: All call signatures.
        plan: The leader's sharding plan, with its reasons for replicating call signatures.
        num_peers: The number of peers.
        min_batch_norm: The value of `--min-batch-norm`.
        is_remote: Whether the peers run on more than one host.
        round_trip: The round-trip time to the farthest peer, in seconds.
    """

    sums: defaultdict[str, float]
    gain: float
    steps: int
    signatures: Sequence[CallSignature]
    plan: ShardingPlan
    num_peers: int
    min_batch_norm: int
    is_remote: bool
    round_trip: float

    def limit(self) -> tuple[str, str]:
        """Return the bottleneck's key in `FIXES`, and a message with its share of the step time and its fix."""
        parts = seconds_by_category(self.sums)
        main = max(
            self.signatures, key=lambda signature: (signature.costs.forward, self.sums[replicated_account(signature)])
        )
        whole = max(self.signatures, key=lambda signature: self.sums[replicated_account(signature)])
        part = self._largest_category(parts, whole)
        signature = whole if part == "whole" else main
        causes = {
            "whole": self._diagnose_replication,
            "shards": self._diagnose_slow_shards,
            "link": self._diagnose_communication,
        }
        name = causes[part](signature) if part in causes else _BOTTLENECK_OF_CATEGORY.get(part, part)
        if part == "sharing" and self.sums["sharing state"] > parts[part] / 2:
            name = "saving"
        outer = self._checked_variant(signature.outer or signature)
        is_symptom = name in _SUBMODULE_SYMPTOMS or (name, part) == ("trials", "whole")
        # If sharding the submodules already gives a good speedup, report the ordinary bottleneck.
        if (
            is_symptom
            and self._diagnose_replication(outer) == "whole"
            and (part == "whole" or self.gain < WORTH_SUGGESTING)
        ):
            name, signature = "whole", outer
        if part == "whole" and name in _THREAD_SYMPTOMS and self._prefers_threads:
            name = "threads"
        share = parts[part] / self.sums["all"]
        label = "the optimizer" if part == "optimizer" else TIME_PARTS[part]
        return name, f"{share:.0%} of the step time goes to {label}: {self._format_advice(name, signature)}"

    def _checked_variant(self, signature: CallSignature) -> CallSignature:
        """Return the call signature whose shardability check represents `signature`.

        That is `signature` itself, unless it is unchecked and all checked signatures of the same model failed. For example, a detection
        model has one signature per number of boxes, and most of them are never checked.
        """
        checked = [each for each in self.signatures if each.label == signature.label and not each.is_unchecked]
        if (
            signature.is_unchecked
            and checked
            and all(each.sharding_spec and each.sharding_spec.obstacle for each in checked)
        ):
            return checked[0]
        return signature

    def _largest_category(self, parts: dict[str, float], whole: CallSignature) -> str:
        """Return the time category with the largest possible saving. `whole` is the signature with the most replicated time."""
        savings = {name: seconds for name, seconds in parts.items() if name not in ("start", "fast_forward")}
        savings["shards"] -= self.sums["alone"] / self.num_peers
        is_replicated = parts["whole"] > parts["shards"]
        if is_replicated and self._diagnose_replication(self._checked_variant(whole)) in ("whole", "norm", "rows"):
            del savings["trials"]  # a longer run would not help
        # Batches too small for the default engine are also too small for --split loader. Very short steps benefit from neither.
        is_small = is_replicated and self._diagnose_replication(whole) in ("norm", "rows")
        if is_small or self._has_short_steps:
            others = savings | {"script": 0.0, "optimizer": 0.0}
            savings = others if max(others.values()) >= MIN_PART * self.sums["all"] else savings
        return max(savings, key=savings.__getitem__)

    @property
    def _has_short_steps(self) -> bool:
        return self.sums["all"] < SHORT_SECONDS * self.sums["steps"]

    @property
    def _prefers_threads(self) -> bool:
        """Whether this process had the threads of all peers during most of its replicated passes, in steps long enough to shard."""
        had_all_threads = self.sums["all threads"] > seconds_by_category(self.sums)["whole"] / 2
        return had_all_threads and not (self.is_remote or self._has_short_steps)

    def _format_advice(self, name: str, signature: CallSignature) -> str:
        """Return the message for the bottleneck `name`, filled in with the measurements of a call signature."""
        costs = signature.costs
        is_training = costs.factor > 1 or costs.trained_bytes
        return FIXES[name].format(
            label=signature.label if is_training else f"{signature.label} in generation or evaluation",
            milliseconds=1000 * costs.seconds,
            results=costs.result_bytes / max(costs.num_sharded, 1) / 1e6,
            gradients=costs.trained_bytes / 1e6,
            slowdown=1 / costs.efficiency,
            fewer_bytes=self._all_reduce_advice(signature) if name == "gradients" else "",
            loading=self._loading_advice(),
            split="use --split loader" if self.sums["loader"] else "split each batch with grapevine.part",
            round_trip=1000 * self.round_trip,
            min_rows=self.min_batch_norm,
            obstacle="the script differentiates it with torch.autograd.grad"
            if signature.must_replicate
            else signature.sharding_spec and signature.sharding_spec.obstacle,
        )

    def _loading_advice(self) -> str:
        """Return advice on data loading if `--split loader` would save enough time, and otherwise an empty string.

        Only the time in DataLoaders counts, because every peer repeats the remaining script code with any engine, as with DDP.
        """
        seconds = self.sums["all"]
        loader = self.sums["loader"]
        if self._has_short_steps or seconds < WORTH_SUGGESTING * (seconds - loader * (1 - 1 / self.num_peers)):
            return ""
        return f", and waits for a DataLoader {min(loader / seconds, 1):.0%} of the time; use more workers, or --split loader"

    def _diagnose_replication(self, signature: CallSignature) -> str:
        """Return the key of the bottleneck that explains why a call signature is replicated."""
        unsharded = [
            each
            for each in self.signatures
            if each.label == signature.label and each.sharding_spec and each.sharding_spec.obstacle
        ]
        last_step = max(each.last_step for each in unsharded) if signature in unsharded else signature.last_step
        # Some signatures occur only at the start, such as those in the first step of a Trainer.
        if last_step < FIRST_CALLS < self.steps:
            return "trials"
        if signature.sharding_spec is None or signature.is_unchecked:
            return "trials"
        if signature.sharding_spec.obstacle or signature.must_replicate:
            return "rows" if signature.sharding_spec.obstacle == ONE_SAMPLE else "whole"
        is_first = signature.costs.num_calls - signature.costs.num_sharded <= FIRST_CALLS
        awaits_check = signature.recheck_policy.is_urgent
        obstacle = self.plan.obstacles.get(signature.number, "trials" if is_first or awaits_check else "late")
        has_few_bytes = obstacle == "short" or (
            obstacle == "gradients" and signature.costs.trained_bytes <= LARGE_BYTES
        )
        if has_few_bytes and is_latency_bound(signature.costs.seconds * (1 - 1 / self.num_peers), self.round_trip):
            return "latency"
        if obstacle == "short" and _has_inefficient_shards(signature):
            return "flat"
        return _small_batch_bottleneck(signature) if obstacle == "rows" else obstacle

    def _diagnose_slow_shards(self, signature: CallSignature) -> str:
        """Return the key of the bottleneck that explains why the shards of N peers take more than 1/N of the unsharded time."""
        sums = self.sums
        team = self.plan.throughputs.get(signature.number)
        excess = sums["shards"] - sums["alone"] / self.num_peers
        if sums["shards again"] > excess:
            return "again"
        if sums["inefficient"] > excess / 2:
            return "flat"
        if signature.sharding_spec is not None and signature.costs.rows < self.num_peers * min_rows(
            signature, self.min_batch_norm
        ):
            return _small_batch_bottleneck(signature)
        return "late" if team and len(team) < self.num_peers - 1 else "slower"

    def _diagnose_communication(self, signature: CallSignature) -> str:
        """Return the key of the bottleneck that explains the communication time."""
        extra_exchanges = max(sum(each.costs.num_exchanges for each in self.signatures) / max(self.steps, 1) - 1, 0)
        num_round_trips = (ROUND_TRIPS + extra_exchanges) * self.sums["steps"]
        if is_latency_bound(seconds_by_category(self.sums)["link"], self.round_trip, num_round_trips):
            return "latency"
        costs = signature.costs
        are_gradients = self.sums["link gradients"] > self.sums["link results"]
        if are_gradients:
            return "gradients" if costs.trained_bytes > SMALL_BYTES else "short"
        return "results" if costs.result_bytes > SMALL_BYTES * costs.num_sharded else "short"

    def _all_reduce_advice(self, signature: CallSignature) -> str:
        """Return the fix for a slow all-reduce: `--compress` with its estimated speedup if that helps, and otherwise larger batches."""
        sums = self.sums
        saved = self.sums["link gradients"] * (1 - signature.compressed)
        limited = [each for each in self.signatures if self.plan.obstacles.get(each.number) == "gradients"]
        for account in {
            replicated_account(each) for each in limited if self._diagnose_replication(each) == "gradients"
        }:
            saved += sums[account] * (1 - 1 / self.num_peers)
        gain = min(self.gain * sums["all"] / max(sums["all"] - saved, 1e-9), self.num_peers)
        if not self.is_remote or signature.compressed > WORTH_COMPRESSING or gain < WORTH_SUGGESTING * self.gain:
            return "use larger batches or gradient accumulation"
        return f"with --compress, which changes the result slightly, expect a speedup of up to {gain:.1f}"


def min_rows(signature: CallSignature, min_batch_norm: int) -> int:
    """Return the smallest number of samples that a shard of this call signature may have."""
    assert signature.sharding_spec is not None
    return max(signature.sharding_spec.min_rows, min_batch_norm if signature.sharding_spec.uses_batch_statistics else 1)


def _small_batch_bottleneck(signature: CallSignature) -> str:
    """Return the key of the bottleneck for batches that are too small to shard."""
    return "norm" if signature.sharding_spec is not None and signature.sharding_spec.uses_batch_statistics else "rows"


def _has_inefficient_shards(signature: CallSignature) -> bool:
    """Return whether the sharded passes lost more time to inefficient small shards than to communication and overhead."""
    parts = seconds_by_category(signature.costs.call_timer.sharded_accounts)
    return parts["shards"] * (1 - signature.costs.efficiency) > parts["sharing"] + parts["link"]
