"""Plans which forward passes are sharded, and across which peers.

An optimistic cost model first rules out the call signatures that sharding can't speed up. For the rest, measured times decide: those of
entire steps (step_choice.py), and those of each call signature (retries.py).

A team maps the peers that shard a pass to their throughput. A secondary is an additional peer on a host, besides the primary.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache, partial
from typing import Final, NamedTuple

from grapevine.balancing.shards import ShardBalancer, assign_shards
from grapevine.scripts.forward.protocol.log import NEAR_SECONDS
from grapevine.scripts.forward.protocol.messages import CallCost, Obstacle, PeerStatus, ShardingPlan, ShardSizes
from grapevine.scripts.forward.protocol.retries import MARGIN, RetryPolicy
from grapevine.scripts.forward.protocol.step_choice import ShardingDecision, StepChoice

#: The minimum overhead of a collective operation, in addition to the round-trip time.
EXCHANGE_SECONDS: Final = 0.002
#: A shard may exceed `CallCost.max_rows` by this factor, because its size is rounded.
ROUNDING: Final = 1.25
#: Shards are rebalanced if a pass would otherwise be slower by this fraction.
IMBALANCE: Final = 0.04
#: If only evaluations are worth sharding, they must take this fraction of the time to keep the secondaries running.
EVALUATION_SHARE: Final = 0.2


class PlanHistory:
    """The planner's state between two plans.

    Attributes:
        signatures: The shard balancer and the retry policy of each call signature.
        steps: The choice between sharded and replicated steps.
    """

    def __init__(self) -> None:
        self.signatures: dict[int, tuple[ShardBalancer[dict[int, float]], RetryPolicy]] = {}
        self.steps = StepChoice()


class NetworkEstimate(NamedTuple):
    """The network parameters of the cost model. Both rates are infinite unless a link is known to be slow.

    Attributes:
        delay: The round-trip time to each peer, in seconds.
        result_rate: The throughput of an all-gather of outputs, in bytes per second.
        gradient_rate: The throughput of an all-reduce of gradients, in bytes per second.
    """

    delay: Mapping[int, float]
    result_rate: float
    gradient_rate: float


def shard_sizes_for(speeds: Mapping[int, float], rows: int, min_rows: int) -> ShardSizes:
    """Split a batch of `rows` samples by the peers' speeds, and return the shard sizes. Peers without samples are omitted."""
    return dict(_cached_shard_sizes(tuple(sorted(speeds.items())), rows, min_rows))


@lru_cache(maxsize=256)
def _cached_shard_sizes(speeds: tuple[tuple[int, float], ...], rows: int, min_rows: int) -> ShardSizes:
    parts = assign_shards(dict(speeds), rows, min_rows)
    counts = {peer: len(range(rows)[part.of(rows)]) for peer, part in parts.items()}
    return {peer: count for peer, count in counts.items() if count}


def make_plan(
    statuses: Mapping[int, PeerStatus],
    ready: Collection[int],
    network: NetworkEstimate,
    before: ShardingPlan,
    history: PlanHistory,
) -> ShardingPlan:
    """Return the next sharding plan. An existing team is kept if it is almost as fast as the best one.

    Args:
        statuses: The statuses of all peers whose script is running.
        ready: The peers that are up to date and can take shards.
        network: The measured latency and bandwidth.
        before: The previous plan.
        history: The planner's state, which is updated in place.
    """
    candidates, obstacles = _find_candidates(statuses, network, before, history)
    step = min(statuses.values(), key=_rank_steps, default=PeerStatus()).step
    in_step = {signature_id: each.verdict for signature_id, each in candidates.items() if each.call.cost.is_in_step}
    verdicts = {signature_id: each.verdict for signature_id, each in candidates.items()}
    verdicts.update(history.steps.decide(step, in_step))
    wanted = {signature_id for signature_id, verdict in verdicts.items() if verdict.is_sharded or verdict.pays}
    # A short evaluation does not justify secondaries, because they would have to replicate all steps alongside the primary.
    is_evaluation_short = step.num_steps and step.evaluation < EVALUATION_SHARE
    is_worth_sharding = bool(wanted & in_step.keys() if is_evaluation_short else wanted)
    if not is_worth_sharding:
        ready = [slot for slot in ready if not statuses[slot].is_secondary]
    throughputs: dict[int, dict[int, float]] = {}
    for signature_id, (call, best, limit, obstacle, _) in candidates.items():
        if signature_id not in wanted:
            obstacles[signature_id] = obstacle
        if not verdicts[signature_id].is_sharded:
            continue
        team = best if len(ready) == len(statuses) else call.best_team(ready)
        if (old := before.throughputs.get(signature_id)) and len(team) > 1:
            excess = partial(call.excess, best=team, ready=ready, limit=limit)
            team = history.signatures[signature_id][0].choose(old, team, excess)
        if len(team) > 1 and call.seconds(team) <= limit:
            throughputs[signature_id] = team
    return ShardingPlan(throughputs, obstacles, is_worth_sharding)


def may_change(plan: ShardingPlan, reports: Iterable[Mapping[int, CallCost]]) -> bool:
    """Return whether a measured call signature is missing from the plan, or is sharded although that is slower."""
    return any(
        cost.sharded_seconds > cost.replicated_seconds
        if signature_id in plan.throughputs
        else signature_id not in plan.obstacles
        for costs in reports
        for signature_id, cost in costs.items()
        if cost.rate
    )


def _rank_steps(status: PeerStatus) -> tuple[bool, bool, float]:
    """Return the sort key for choosing the baseline: the up-to-date primary with the fastest replicated step."""
    return (
        not (status.is_up_to_date and status.is_near),
        status.is_secondary,
        status.step.replicated_seconds or math.inf,
    )


def _find_candidates(
    statuses: Mapping[int, PeerStatus], network: NetworkEstimate, before: ShardingPlan, history: PlanHistory
) -> tuple[dict[int, _Candidate], dict[int, Obstacle]]:
    """Return the call signatures that sharding could speed up, and the bottlenecks of the others."""
    candidates: dict[int, _Candidate] = {}
    obstacles: dict[int, Obstacle] = {}
    signature_ids = {signature_id for status in statuses.values() for signature_id in status.costs}
    for signature_id in history.signatures.keys() - signature_ids:
        del history.signatures[signature_id]
    for signature_id in sorted(signature_ids):
        costs = {peer: cost for peer, each in statuses.items() if (cost := each.costs.get(signature_id)) and cost.rate}
        if not costs:
            continue
        call = _CostModel(costs, statuses, network)
        cost = call.cost
        limit = (1 if before.throughputs.get(signature_id) else MARGIN) * call.cost.replicated_seconds
        _, retries = history.signatures.setdefault(signature_id, (ShardBalancer(IMBALANCE), RetryPolicy()))
        best = call.best_team(statuses)
        sharded_seconds = cost.sharded_seconds
        obstacle = cost.obstacle
        is_speculative = not best or call.seconds(best) > limit
        if is_speculative:
            # Idle secondaries take no new measurements, so a retry assumes that they are as fast as the primary.
            secondaries = {
                slot: each._replace(rate=cost.rate) for slot, each in costs.items() if statuses[slot].is_secondary
            }
            optimistic = _CostModel(costs | secondaries, statuses, network)
            obstacle = call.obstacle()
            best = optimistic.best_team(statuses)
            if not best or optimistic.seconds(best) > limit:
                obstacles[signature_id] = obstacle
                continue
            sharded_seconds = max(call.seconds(best), cost.replicated_seconds / MARGIN)
            call = optimistic
        slowest = max(math.inf if each.max_rows else each.replicated_seconds for each in costs.values())
        lag = max(
            0.0 if statuses[slot].is_secondary else min(statuses[slot].lag, NEAR_SECONDS) * cost.rate / each.rate
            for slot, each in costs.items()
        )
        is_sharded = retries.should_shard(
            cost.num_iterations, cost.num_sharded, sharded_seconds, cost.replicated_seconds, slowest, lag
        )
        verdict = ShardingDecision(is_sharded, retries.pays, is_speculative, slowest / (cost.replicated_seconds or 1.0))
        candidates[signature_id] = _Candidate(call, best, limit, obstacle, verdict)
    return candidates, obstacles


class _Candidate(NamedTuple):
    """A call signature that sharding could speed up, according to the cost model.

    Attributes:
        call: Its cost model.
        best: Its team if all peers are ready.
        limit: The seconds that a sharded pass may take.
        obstacle: The bottleneck to report if it is replicated.
        verdict: The decision from its own timings, before step times are considered.
    """

    call: _CostModel
    best: dict[int, float]
    limit: float
    obstacle: Obstacle
    verdict: ShardingDecision


class _CostModel:
    """Estimates the duration of a sharded pass for one call signature. A peer without measurements counts as average.

    Attributes:
        cost: The baseline: the measurements of the peer that would be fastest alone.
    """

    def __init__(
        self, costs: Mapping[int, CallCost], statuses: Mapping[int, PeerStatus], network: NetworkEstimate
    ) -> None:
        def rank(peer: int) -> tuple[bool, bool, float]:
            status = statuses[peer]
            return not (status.is_up_to_date and status.is_near), status.is_secondary, costs[peer].replicated_seconds

        self.cost = cost = costs[min(costs, key=rank)]
        self._network = network
        mean = sum(each.rate for each in costs.values()) / len(costs)
        self._rates = {peer: costs[peer].rate if peer in costs else mean for peer in statuses}
        self._max_rows = {peer: each.max_rows for peer, each in costs.items() if 0 < each.max_rows < cost.rows}

    def best_team(self, peers: Collection[int]) -> dict[int, float]:
        """Return the best team of the n fastest peers, for any n of at least 2. It is empty if there are too few peers."""
        fastest = sorted(peers, key=lambda peer: (-self._rates[peer], peer))
        candidates = [self._team(fastest[:size]) for size in range(2, len(fastest) + 1)]
        return min(candidates, key=self._rank, default={})

    def _rank(self, team: Mapping[int, float]) -> float:
        """Return compute plus communication time. Overlap is ignored, so that a slow link does not hide the differences between teams."""
        return self._compute_seconds(team) + sum(self._communication_seconds(team).values())

    def _team(self, peers: Collection[int]) -> dict[int, float]:
        """Return the speeds that determine the shard sizes. A peer that is low on memory counts as slower, so that its shard fits."""
        rates = {peer: self._rates[peer] for peer in peers}
        unconstrained_rate = sum(rate for peer, rate in rates.items() if peer not in self._max_rows)
        if unconstrained_rate:
            for peer in rates.keys() & self._max_rows.keys():
                capacity = self._max_rows[peer]
                rates[peer] = min(rates[peer], unconstrained_rate * capacity / (self.cost.rows - capacity))
        return rates

    def seconds(self, team: Mapping[int, float]) -> float:
        """Return a lower bound for the duration of a sharded pass. The gradient all-reduce overlaps with computation."""
        parts = self._communication_seconds(team)
        return max(self._compute_seconds(team), parts["gradients"]) + parts["short"] + parts["results"]

    def excess(
        self, team: Mapping[int, float], best: Mapping[int, float], ready: Collection[int], limit: float
    ) -> float:
        """Return the fraction by which `team` is slower than `best`.

        The result is infinite if the team must be replaced: a member is not ready, the team needs more than `limit` seconds, or a different
        set of peers is clearly faster.
        """
        if not team.keys() <= set(ready) or self.seconds(team) > limit:
            return math.inf
        excess = self._rank(team) / self._rank(best) - 1
        return excess if excess <= IMBALANCE or team.keys() == best.keys() else math.inf

    def _compute_seconds(self, team: Mapping[int, float]) -> float:
        """Return the compute time of the slowest shard; infinite if a shard does not fit into its peer's memory."""
        rows = max(self.cost.rows, 1)
        shard_sizes = shard_sizes_for(team, rows, max(self.cost.min_rows, 1))
        if any(count > ROUNDING * self._max_rows.get(peer, count) for peer, count in shard_sizes.items()):
            return math.inf
        work = self.cost.replicated_seconds * self.cost.rate
        return max(work * count / rows / self._rates[peer] for peer, count in shard_sizes.items())

    def _communication_seconds(self, team: Collection[int]) -> dict[Obstacle, float]:
        """Return the seconds spent on latency ("short"), on the all-gather ("results") and on the all-reduce ("gradients")."""
        cost = self.cost
        network = self._network
        delay = max(network.delay.get(peer, 0.0) for peer in team)
        return {
            "short": cost.num_exchanges * (EXCHANGE_SECONDS + delay),
            "results": cost.result_bytes / network.result_rate,
            "gradients": cost.gradient_bytes / network.gradient_rate,
        }

    def obstacle(self) -> Obstacle:
        """Return the bottleneck that keeps sharding from being faster."""
        if self.cost.rows < 2 * self.cost.min_rows:
            return "rows"
        if len(self._rates) < 2:
            return "late"
        if self._compute_seconds(self._rates) > MARGIN * self.cost.replicated_seconds:
            return "slower" if min(self._rates.values()) < max(self._rates.values()) / 2 else "short"
        costs = self._communication_seconds(self._rates)
        return max(costs, key=costs.__getitem__)
