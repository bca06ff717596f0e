"""Measures where the time of a script goes, how much sooner it ends than on one machine, and why the gain is not larger."""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping
from typing import Final, Literal, TypeAlias

from grapevine.calls.messages import Cost, Totals, View
from grapevine.script.calls.kinds import Kind
from grapevine.system.own_process import print_notice

#: What the process does besides the script's own code. "whole": a call that one machine would compute in the same way.
Activity: TypeAlias = Literal["whole", "shards", "gradients", "trials", "requests"]
#: The seconds of each activity, and numbers of rows, calls and steps.
Sums: TypeAlias = defaultdict[str, float]

#: The gain is poor below this fraction of the number of machines.
GOOD: Final = 0.75
#: A line about a poor gain appears after so many seconds with the same number of machines.
NEWS_SECONDS: Final = 10.0
#: The page and the metrics show the gain since the oldest of so many marks, with so many seconds between two of them.
NUM_MARKS: Final = 4
MARK_SECONDS: Final = 10.0
#: The costs of so many kinds of calls are reported, after each pause.
MAX_KINDS: Final = 64
COSTS_SECONDS: Final = 0.2
#: Fewer bytes in a call are not what makes an exchange slow.
MANY_BYTES: Final = 1 << 20
#: The fixed cost of an exchange matters for calls that are shorter than this.
SHORT_SECONDS: Final = 0.05
#: So many calls of a kind are whole until the machines have measured them and agreed on a plan.
FIRST_CALLS: Final = 4

CURES: Final = {
    "loading": (
        "{part} of the time passes outside the model, usually in loading, which every machine repeats; use more workers, or --split loader"
    ),
    "short": "the calls of the model are too short ({milliseconds:.0f} ms) for an exchange; use larger batches",
    "flat": "a shard of {label} takes almost as long as a whole batch; use larger batches",
    "results": (
        "the results of {label} are too large for the link ({results:.0f} MB); compute the loss inside the model, or use --split loader"
    ),
    "gradients": (
        "the gradients are too large for the link ({gradients:.0f} MB); use a faster link, larger batches or accumulation, "
        "or try DiLoCo: --local-steps 16"
    ),
    "rows": "the batches of {label} are too small to divide; use larger ones",
    "norm": "BatchNorm needs {min_rows} samples on each machine; use larger batches, or lower --min-batch-norm",
    "waiting": "each call waits {waiting:.0f} ms for the other machines; they may share cores, or be far apart. Larger batches help",
    "trials": "the training is so short that the first calls, which are tried and measured, take {part} of it",
    "slower": "some machines are much slower than the fastest one",
    "whole": "{label} can't be divided: {obstacle}; try --split loader",
    "late": "some machines were late, lost or out of the cluster for a part of the time",
}


class Gain:
    """kinds: all kinds of calls. steps: of the optimizers. loss: of the last backward pass. num_machines: the most that were connected."""

    def __init__(self, slot: int) -> None:
        self.kinds: list[Kind] = []
        self.steps = 0
        self.loss = math.nan
        self.num_machines = 1
        self.min_batch_norm = 1
        self._slot = slot
        self._view = View()
        self._sums = defaultdict[str, float](float)
        self._at_step = self._sums.copy()  # the same up to the last step
        self._marks = deque([self._sums.copy()], NUM_MARKS)  # earlier results of `_measured`
        self._totals = Totals()
        self._counted = 0.0  # the seconds since `begin` that the totals contain
        self._began_at: float | None = None
        self._logged_at = self._reported_at = time.monotonic()
        self._news_at = math.inf
        self._first_step = 0  # the measurement begins again after a fast-forward

    # measurements

    def begin(self) -> None:
        """Measure from now on."""
        self._began_at = self._logged_at = time.monotonic()
        self._first_step = self.steps
        self._sums.clear()
        self._at_step.clear()
        self._marks, self._counted = deque([self._sums.copy()], NUM_MARKS), 0.0
        if self._totals.differs:  # it has copied the state of the others
            self.set_problem("", differs=False)
        for kind in self.kinds:
            kind.whole_seconds = 0.0

    def interrupt(self) -> None:
        """Measure nothing until `begin`, because the steps of a fast-forward say nothing about the gain."""
        self._began_at, self._news_at = None, self._news_at if self._news_at == math.inf else math.nan

    def add(self, name: str, amount: float) -> None:
        self._sums[name] += amount

    def add_wait(self, what: str, seconds: float) -> None:
        self.add(f"waiting for {what}", seconds)

    def add_rows(self, own: int, total: int, *, is_training: bool) -> None:
        self.add("own rows", own)
        self.add("rows", total)
        self._totals = self._totals._replace(samples=self._totals.samples + own * is_training)

    def add_recomputed(self, rows: Mapping[int, int]) -> None:
        """Record that this machine computes so many rows of each machine. Its own ones do not count."""
        if others := {owner: count for owner, count in rows.items() if owner != self._slot}:
            self._totals = self._totals._replace(recomputed=Counter(self._totals.recomputed) + Counter(others))

    def set_problem(self, problem: str, *, differs: bool) -> None:
        self._totals = self._totals._replace(problem=problem, differs=differs)

    def add_shard(self, kind: Kind, fraction: float, seconds: float) -> None:
        """Record that this machine has computed a fraction of a call in this time."""
        speeds, costs = self._view.plan.teams.get(kind.number, {}), kind.costs
        relative = speeds.get(self._slot, 0.0) / max(speeds.values()) if self._slot in speeds else 1.0
        # A shard can take almost as long as a whole batch.
        efficiency = min(costs.shard_rate / costs.whole_rate, 1.0) if costs.shard_rate and costs.whole_rate else 1.0
        self.add("alone", seconds / fraction * relative * efficiency)
        self.add("computing", seconds)

    def add_foreign(self, kind: Kind, work: float) -> None:
        """Record a call of which this machine has computed nothing."""
        fastest = max([kind.costs.whole_rate, *self._view.plan.teams.get(kind.number, {}).values()])
        self.add("alone", work * kind.costs.factor / fastest if fastest else 0.0)

    def gap(self) -> float:
        """Return the seconds since the last entry of the log."""
        before, self._logged_at = self._logged_at, time.monotonic()
        return self._logged_at - before

    def step(self) -> None:
        """Record the end of a step."""
        if self._began_at is not None:
            seconds = time.monotonic() - self._began_at - self._sums["all"]
            self.add("all", seconds)
            self.add("steps", 1)
            self.add("incomplete", seconds * (self._view.num_machines < self.num_machines))
            self._at_step = self._sums.copy()

    def see(self, view: View) -> None:
        self._view, now = view, time.monotonic()
        if view.num_machines > self.num_machines:
            self.num_machines, self._news_at = view.num_machines, math.nan
        if math.isnan(self._news_at) and self._began_at is not None:
            self._news_at = now + NEWS_SECONDS
        if now > self._news_at and self._at_step["all"] > NEWS_SECONDS:
            self._news_at = math.inf
            if reason := self.reason():
                print_notice(f"{self._sentence()}; it is not more because {reason}")

    def report(self) -> tuple[dict[int, Cost] | None, Totals]:
        """Return the fields `costs` and `totals` of a request."""
        is_new = any(
            1 < kind.costs.num_calls < FIRST_CALLS and kind.whole_seconds > COSTS_SECONDS / 10 for kind in self.kinds
        )
        if time.monotonic() < self._reported_at + COSTS_SECONDS and not is_new:
            return None, self._totals
        self._reported_at = time.monotonic()
        divisible = [
            kind for kind in self.kinds if kind.recipe is not None and not (kind.recipe.obstacle or kind.is_whole)
        ]
        divisible.sort(key=lambda kind: -kind.whole_seconds - kind.costs.forward)
        costs = {
            kind.number: kind.costs.report(self.min_rows(kind), self.steps - kind.first_step)
            for kind in divisible[:MAX_KINDS]
        }
        computing = self._at_step["all"] - self._at_step["waiting for results"] - self._at_step["waiting for gradients"]
        seconds, self._counted = (
            self._totals.seconds + max(computing - self._counted, 0.0),
            max(computing, self._counted),
        )
        limit, reason = self._limit(recent := self._recent())
        self._totals = self._totals._replace(
            steps=self.steps, seconds=seconds, loss=self.loss, gain=_gain(recent), limit=limit, reason=reason
        )
        return costs, self._totals

    def _measured(self) -> Sums:
        """Return the sums up to the last step, with the seconds of the whole calls of each kind."""
        return self._at_step | {f"whole {id(kind)}": kind.whole_seconds for kind in self.kinds}

    def _recent(self) -> Sums:
        """Return the increase of the sums in the last half minute, or in the last steps if these are long."""
        now = self._measured()
        if now["all"] >= self._marks[-1]["all"] + MARK_SECONDS:
            self._marks.append(now)
        return defaultdict(float, {name: value - self._marks[0][name] for name, value in now.items()})

    def report_at_once(self) -> None:
        self._reported_at = -math.inf

    def min_rows(self, kind: Kind) -> int:
        assert kind.recipe is not None
        return max(kind.recipe.min_rows, self.min_batch_norm if kind.recipe.normalizes else 1)

    # results

    @property
    def gain(self) -> float:
        """The time that the fastest machine would have needed alone from the first step to the last, divided by the time together."""
        return _gain(self._at_step)

    def reason(self) -> str:
        """Return the largest cause of a poor gain, and its cure. Empty if the gain is good."""
        return self._limit(self._measured())[1]

    def _limit(self, sums: Sums) -> tuple[str, str]:
        """Return (the key in CURES, the sentence) for `reason`."""
        if self.num_machines == 1 or _gain(sums) >= GOOD * self.num_machines or not sums["all"] or not self.kinds:
            return "", ""
        if sums["incomplete"] > (1 - GOOD) * sums["all"]:
            return "late", CURES["late"]
        causes = self._causes(sums)
        name, kind = max(causes, key=causes.__getitem__)
        cost, recipe = kind.costs.report(1, self.steps - kind.first_step), kind.recipe
        waiting = sums["shards"] + sums["gradients"] - sums["computing"]
        return name, CURES[name].format(
            part=f"{min(causes[name, kind] / sums['all'], 1):.0%}",
            label=kind.label,
            milliseconds=1000 * kind.costs.seconds,
            waiting=1000 * waiting / max(sums["shared calls"], 1),
            results=cost.result_bytes / 1e6,
            gradients=kind.costs.trained_bytes / 1e6,
            min_rows=self.min_batch_norm,
            obstacle="the script differentiates it with torch.autograd.grad"
            if kind.is_whole
            else recipe and recipe.obstacle,
        )

    def _causes(self, sums: Sums) -> dict[tuple[str, Kind], float]:
        """Return how many seconds each key of CURES has cost, and with which kind of call."""
        causes = defaultdict[tuple[str, Kind], float](float)
        for kind in self.kinds:  # the backward pass of a whole call is not measured
            causes[self._why_whole(kind), kind] += sums[f"whole {id(kind)}"] * kind.costs.factor
        outside = (
            sums["all"]
            - sum(sums[name] for name in ("shards", "gradients", "trials", "requests"))
            - sum(causes.values())
        )
        main = max(self.kinds, key=lambda kind: (kind.costs.forward, kind.whole_seconds))
        costs, count = main.costs, max(main.costs.num_shared, 1)
        delay = "short" if costs.seconds < SHORT_SECONDS else "waiting"
        causes["trials", main] += sums["trials"]
        causes[delay, main] += sums["shards"] + sums["gradients"] - sums["computing"]
        for name, num_bytes in (("results", costs.result_bytes), ("gradients", costs.gradient_bytes)):
            if num_bytes / count > MANY_BYTES:
                causes[name, main] += sums[f"waiting for {name}"]
                causes[delay, main] -= sums[f"waiting for {name}"]
        if team := self._view.plan.teams.get(main.number):
            is_limited = costs.rows < self.num_machines * self.min_rows(main)
            name = self._too_few(main) if is_limited else "late" if len(team) < self.num_machines - 1 else "slower"
            causes[name, main] += sums["computing"] * (1 - sum(team.values()) / max(team.values()) / self.num_machines)
        # Short steps would not gain without loading either.
        is_short = delay == "short" and outside < SHORT_SECONDS / 4 * sums["steps"]
        causes["short" if is_short else "loading", main] += outside
        return causes

    def _why_whole(self, kind: Kind) -> str:
        if kind.last_step < FIRST_CALLS < self.steps:  # such as the calls in the first step of a Trainer
            return "trials"
        if kind.recipe is None or kind.recipe.obstacle or kind.is_whole:
            return "whole"
        is_first = kind.costs.num_calls - kind.costs.num_shared <= FIRST_CALLS
        obstacle = self._view.plan.obstacles.get(kind.number, "trials" if is_first else "late")
        if obstacle == "short" and kind.costs.seconds > SHORT_SECONDS:
            return "flat"
        return self._too_few(kind) if obstacle == "rows" else obstacle

    def _too_few(self, kind: Kind) -> str:
        return "norm" if kind.recipe is not None and kind.recipe.normalizes else "rows"

    def _sentence(self) -> str:
        return f"{self.num_machines} machines: {self.gain:.1f} times as fast as the fastest one alone"

    def summary(self) -> Iterator[str]:
        """Yield the sentences for the end of the script."""
        sums = self._at_step
        share = (
            f"; this one computed {min(sums['own rows'] / sums['rows'], 1):.0%} of the samples"
            if self.num_machines > 1 and sums["rows"]
            else ""
        )
        before = f"fast-forwarded to step {self._first_step}, then " if self._first_step else ""
        yield f"{before}{self.steps - self._first_step} steps in {sums['all']:.1f} s{share}"
        if self.num_machines > 1 and sums["all"]:
            yield self._sentence()
            if reason := self.reason():
                yield f"it is not more because {reason}"


def _gain(sums: Sums) -> float:
    alone = sums["all"] - sums["shards"] - sums["gradients"] - sums["trials"] - sums["requests"] + sums["alone"]
    # Alone, the host launches a step while the device is still in the backward pass.
    alone -= min(sums["launching"], sums["alone"] / 2)
    return max(alone, 0.0) / sums["all"] if sums["all"] else 1.0
