"""Calculates from measured times which machines share which kind of call.

A call is shared by the team for which the sum of computation and communication is smallest. That can be one machine: then each machine
computes the call whole, until a retry (retries.py) measures the shards again."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from grapevine.calls.messages import STREAMED_BYTES, Cost, Division, Obstacle, Plan, Status
from grapevine.calls.retries import Retries
from grapevine.sharing.parts import Divisions, divide

#: An exchange costs so many seconds besides the round trip, and so many more for each machine.
EXCHANGE_SECONDS: Final = 0.0015
MACHINE_SECONDS: Final = 0.0002
#: This fraction of a backward pass, or of a streamed all-reduce, overlaps with the other one.
OVERLAP: Final = 0.8
#: A shard may exceed `Cost.max_rows` by this factor, because its size is rounded.
ROUNDING: Final = 1.25
#: A call is shared if that takes less than the first fraction of the time alone. It stays shared up to the second one.
BEGIN, CONTINUE = 0.9, 1.0
#: The shards change if a call would otherwise take so much longer, as a fraction.
IMBALANCE: Final = 0.04

#: The earlier teams and the retries for each kind of call.
History: TypeAlias = dict[int, tuple[Divisions[dict[int, float]], Retries]]


class Network(NamedTuple):
    """delay: the round trip to each machine. result_rate: bytes per second of an all-gather. gradient_rate: of an all-reduce."""

    delay: Mapping[int, float]
    result_rate: float
    gradient_rate: float


def divide_rows(speeds: Mapping[int, float], rows: int, min_rows: int) -> Division:
    """Return how many of the rows each machine computes. Machines without rows are left out."""
    parts = divide(dict(sorted(speeds.items())), rows, min_rows)
    counts = {machine: len(range(rows)[part.of(rows)]) for machine, part in parts.items()}
    return {machine: count for machine, count in counts.items() if count}


def make_plan(
    statuses: Mapping[int, Status],
    ready: Collection[int],
    network: Network,
    before: Plan,
    history: History,
) -> Plan:
    """Return the next plan. statuses: of all machines that run their script. ready: those that are in step. Teams that are almost as good
    as the best ones stay as they were. history: this function updates it."""
    teams: dict[int, dict[int, float]] = {}
    obstacles: dict[int, Obstacle] = {}
    is_worth, kinds = False, {kind for status in statuses.values() for kind in status.costs}
    for kind in history.keys() - kinds:
        del history[kind]
    for kind in sorted(kinds):
        costs = {machine: status.costs[kind] for machine, status in statuses.items() if kind in status.costs}
        call = _Call(costs, statuses, network)
        if not call.whole_rate:
            continue
        old = before.teams.get(kind)
        limit = (CONTINUE if old else BEGIN) * call.alone
        best = call.best_team(statuses)
        divisions, retries = history.setdefault(kind, (Divisions(IMBALANCE), Retries()))
        if len(best) > 1 and call.seconds(best) <= limit:
            retries.see_gain()
        elif (hoped := _retry(call, costs, statuses, network, retries)) is not None:
            call, limit = hoped, BEGIN * hoped.alone
        else:
            obstacles[kind] = call.obstacle()
            continue
        is_worth, team = True, call.best_team(ready)
        if old and len(team) > 1:
            excess = partial(call.excess, best=team, ready=ready, limit=limit)
            team = divisions.choose(old, team, excess)
        if len(team) > 1 and call.seconds(team) <= limit:
            teams[kind] = team
    return Plan(teams, obstacles, is_worth)


def _retry(
    call: _Call, costs: Mapping[int, Cost], machines: Collection[int], network: Network, retries: Retries
) -> _Call | None:
    """Return the call without the measurements of its shared steps, if only these speak against sharing, and a retry is due."""
    if not (num_shared := max(each.num_shared for each in costs.values())):
        return None
    cleared = {
        machine: each._replace(shard_rate=max(each.shard_rate, each.whole_rate), sum_seconds=0.0)
        for machine, each in costs.items()
    }
    hoped = _Call(cleared, machines, network)
    if hoped.seconds(team := hoped.best_team(machines)) >= BEGIN * hoped.alone:
        return None
    newest, loss = max(costs.values(), key=lambda each: each.num_calls), call.seconds(team) / max(call.alone, 1e-9) - 1
    return hoped if retries.is_due(newest.num_calls, num_shared, newest.calls_per_sum, loss) else None


class _Call:
    """One kind of call. A machine that has not measured it counts as an average one. alone: its time on the fastest machine."""

    def __init__(self, costs: Mapping[int, Cost], machines: Collection[int], network: Network) -> None:
        self._cost = cost = costs[min(costs, key=lambda machine: (not costs[machine].shard_rate, machine))]
        self._network = network
        # The slowest machine waits only for the sum itself.
        self._sum_seconds = min((each.sum_seconds for each in costs.values() if each.sum_seconds), default=0.0)
        self._work = cost.work * cost.factor
        self.whole_rate = max(each.whole_rate for each in costs.values())
        known = {machine: rate for machine, each in costs.items() if (rate := each.shard_rate or each.whole_rate)}
        mean = sum(known.values()) / max(len(known), 1)
        self._rates = {machine: known.get(machine) or mean for machine in machines} if known else {}
        # The first calls are whole, and slower than later ones. A whole call is never less efficient than a shard.
        self.alone = self._work / max(self.whole_rate, *self._rates.values(), 1e-9)
        self._max_rows = {machine: each.max_rows for machine, each in costs.items() if 0 < each.max_rows < cost.rows}

    def best_team(self, machines: Collection[int]) -> dict[int, float]:
        fastest = sorted(machines, key=lambda machine: (-self._rates[machine], machine))
        teams = [self._team(fastest[:size]) for size in range(2, len(fastest) + 1)]
        return min(teams, key=self.seconds, default={})

    def _team(self, machines: Collection[int]) -> dict[int, float]:
        """Return the speeds by which the rows are divided. A machine with little memory counts as a slower one."""
        rates = {machine: self._rates[machine] for machine in machines}
        free = sum(rate for machine, rate in rates.items() if machine not in self._max_rows)
        for machine in rates.keys() & self._max_rows.keys() if free else ():
            most = self._max_rows[machine]
            rates[machine] = min(rates[machine], free * most / (self._cost.rows - most))
        return rates

    def seconds(self, team: Mapping[int, float]) -> float:
        """Return how long the call takes if its rows are divided by these speeds."""
        return self._computing(team) + sum(self._communicating(team).values()) if team else self.alone

    def excess(
        self, team: Mapping[int, float], best: Mapping[int, float], ready: Collection[int], limit: float
    ) -> float:
        """Return the fraction by which a team is slower than the best one. Infinite: it is not ready, needs more seconds than the limit,
        or is clearly slower with other machines."""
        if not team.keys() <= set(ready) or (seconds := self.seconds(team)) > limit:
            return math.inf
        excess = seconds / self.seconds(best) - 1
        return excess if excess <= IMBALANCE or team.keys() == best.keys() else math.inf

    def _computing(self, team: Mapping[int, float]) -> float:
        rows = max(self._cost.rows, 1)
        division = divide_rows(team, rows, max(self._cost.min_rows, 1))
        if any(count > ROUNDING * self._max_rows.get(machine, count) for machine, count in division.items()):
            return math.inf
        return max(self._work * count / rows / self._rates[machine] for machine, count in division.items())

    def _communicating(self, team: Collection[int]) -> dict[Obstacle, float]:
        cost, network = self._cost, self._network
        delay = max(network.delay.get(machine, 0.0) for machine in team)
        return {
            "short": cost.num_exchanges * (EXCHANGE_SECONDS + MACHINE_SECONDS * len(team) + delay),
            "results": cost.result_bytes / network.result_rate,
            "gradients": self._sum_seconds or self._waiting(cost.gradient_bytes / network.gradient_rate, len(team)),
        }

    def _waiting(self, sending: float, num_machines: int) -> float:
        """Return how much of the time for sending gradients the last backward pass of a step does not hide."""
        cost = self._cost
        backward = self.alone * (1 - 1 / max(cost.factor, 1)) / num_machines * min(max(cost.num_exchanges - 1, 0), 1)
        return sending - min(OVERLAP * backward, OVERLAP * sending) * (cost.gradient_bytes > STREAMED_BYTES)

    def obstacle(self) -> Obstacle:
        """Return why it is not worth sharing."""
        if self._cost.rows < 2 * self._cost.min_rows:
            return "rows"
        if self._computing(self._rates) > BEGIN * self.alone:
            return "slower" if min(self._rates.values()) < max(self._rates.values()) / 2 else "short"
        costs = self._communicating(self._rates)
        return max(costs, key=costs.__getitem__)
