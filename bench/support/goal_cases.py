"""The cases of goals.py: what runs, and when a goal is met."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple, TypeAlias

from support import own_scripts
from support.runs import LOOP, Result, Run

Results: TypeAlias = Sequence[Result]
#: What was measured, and whether it meets the goal.
Verdict: TypeAlias = tuple[str, bool]


class Case(NamedTuple):
    """A performance goal and the runs that measure it.

    Attributes:
        runs: The runs. `{repeat}` in a script's arguments is replaced by the repetition number.
        judge: Receives the results of each run, and returns the verdict. Raises StatisticsError if results are missing.
        model: A model to download from Hugging Face.
    """

    goal: str
    runs: Sequence[Run]
    judge: Callable[..., Verdict]
    model: str = ""


def median(results: Results, name: str) -> float:
    return statistics.median(float(each[name]) for each in results)


def ratio(first: Results, second: Results, name: str = "seconds") -> float:
    return median(first, name) / median(second, name)


def same_loss(alone: Results, ours: Results) -> Verdict:
    change = ratio(ours, alone, "loss") - 1
    return f"loss {change:+.1%}", abs(change) <= 0.02


def race(alone: Results, ddp: Results, power: Results, ours: Results, like_power: Results) -> Verdict:
    gain, rival, (loss, is_same) = ratio(alone, ours), ratio(alone, power), same_loss(alone, ours)
    text = f"{gain:.2f} (DDP {ratio(alone, ddp):.2f}, PowerSGD {rival:.2f}); {loss}"
    text += f"; with the rank of PowerSGD {ratio(alone, like_power):.2f}, {same_loss(alone, like_power)[0]}"
    return text, gain >= 2.5 and gain > rival and is_same


def straggler(power: Results, ours: Results) -> Verdict:
    return f"{ratio(power, ours):.2f}", ratio(power, ours) >= 2


def quality(exact: Results, ours: Results) -> Verdict:
    loss, limit = median(ours, "loss"), median(exact, "loss")
    compressed = min(each["compressed"] for each in ours)
    return f"{loss:.3f} (exact {limit:.3f}); {compressed:.1%} compressed", loss < limit and compressed >= 0.95


def two_cores(alone: Results, ours: Results) -> Verdict:
    gain = ratio(alone, ours)
    return f"{gain:.2f}; loss {median(ours, 'loss'):.3f} (exact {median(alone, 'loss'):.3f})", gain >= 1.4


def steady(alone: Results, ours: Results, ddp: Results) -> Verdict:
    gain, worst = ratio(alone, ours), min(ratio(alone, [each]) for each in ours)
    rival = f" (DDP {ratio(alone, ddp):.2f})" if ddp else ""
    return f"{gain:.2f}{rival}; the worst of {len(ours)}: {worst:.2f}", gain >= 2.8 and worst >= 2.3


def messages(results: Results) -> Verdict:
    counts = [median(results, machines) for machines in ("8", "16", "32")]
    return ", ".join(f"{count:.1f}" for count in counts), max(counts) <= 1.1 * counts[0]


def unshareable(alone: Results, ours: Results) -> Verdict:
    before, after = median(alone, "whole"), median(ours, "whole")
    return f"{after:.1f} s (alone {before:.1f} s)", after <= max(3 + before, 1.03 * before)


def scripts_case(names: Sequence[str]) -> Case:
    def judge(*results: Results) -> Verdict:
        gains, texts = [], []
        by_run = dict(zip(runs, results, strict=True))
        for name in names:
            alone, ours, _, ddp, with_options = (by_run[run] for run in own_scripts.runs_of(name))
            gains.append(ratio(alone, ours, "whole"))
            others = {"DDP": ddp, "with its options": with_options}
            notes = [f" ({label} {ratio(alone, each, 'whole'):.2f})" for label, each in others.items() if each]
            texts.append(f"{name} {gains[-1]:.2f}{''.join(notes)}")
        middle = statistics.median(gains)
        return f"median {middle:.2f}: {', '.join(texts)}", middle >= 1.5 and min(gains) > 1

    runs = [run for name in names for run in own_scripts.runs_of(name)]
    return Case("every whole command faster than with one thread; median speedup 1.5", runs, judge)


def quality_case(name: str, steps: int, model: str = "") -> Case:
    script, fewer = f"quality.py {name} --seed {{repeat}} --steps", steps * 4 // 5
    runs = [
        Run(f"exact, {fewer} steps", f"{script} {fewer}", "alone"),
        replace(GIGABIT, name=f"`--compress`, {steps} steps", script=f"{script} {steps} --whole-seconds 1"),
    ]
    return Case("a lower loss than exact with 0.8 of the steps; 95% compressed", runs, quality, model)


ALONE = Run("one machine", "dense.py", "alone")
POWER = Run("DDP with PowerSGD", "dense.py --power-rank 16", "ddp, slow links", 4)
COMPRESS = Run("`--compress`", "dense.py", "slow links", 4, options="--compress")
#: The default has the ranks 30 and 38 here, and so twice the arithmetic of PowerSGD with rank 16.
LIKE_POWER = replace(COMPRESS, name="`--compress-ratio 128`", options="--compress --compress-ratio 128")
GIGABIT = replace(COMPRESS, script="all_weights.py", machines=2, mbit=1000, is_pinned=True)
#: The warm-up ends after the first validation.
STEADY = Run("`--local 4`", f"{LOOP} --warm-up 41", machines=4)

CASES = {
    "race": Case(
        "speedup 2.5, and ahead of PowerSGD; loss within 2%",
        [ALONE, replace(POWER, name="DDP, 6 steps", script="dense.py --steps 6"), POWER, COMPRESS, LIKE_POWER],
        race,
    ),
    "straggler": Case(
        "one peer 4 times slower: twice the speed of PowerSGD",
        [
            replace(POWER, name=f"{POWER.name}, 20 steps", script=f"{POWER.script} --straggler 3 --steps 20"),
            replace(COMPRESS, script="dense.py --straggler 3 --machine {peer}"),
        ],
        straggler,
    ),
    "killed": Case("one peer killed halfway: loss within 2%", [ALONE, replace(COMPRESS, fault="kill")], same_loss),
    "gpt": quality_case("gpt", 1000),
    "cnn": quality_case("cnn", 1000),
    "tune": quality_case("tune", 300, "sentence-transformers/all-MiniLM-L6-v2"),
    "distilgpt2": Case(
        "speedup 1.4 over one thread",
        [Run("one thread", GIGABIT.script, "alone"), GIGABIT],
        two_cores,
        "distilbert/distilgpt2",
    ),
    "steady": Case(
        "speedup 2.8; no run of ten below 2.3",
        [replace(ALONE, script=STEADY.script), STEADY, replace(STEADY, name="DDP", method="ddp")],
        steady,
    ),
    "messages": Case("8, 16 and 32 peers: constant, within 10%", [Run("simulation", "messages.py", "alone")], messages),
    "unshareable": Case(
        "at most 3 s longer; a long run, 3%",
        [Run("one thread", "graph.py", "alone"), Run("`--local 2`", "graph.py", machines=2)],
        unshareable,
    ),
}
