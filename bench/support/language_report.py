"""The table and the picture of bench/language_model.py."""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import fmean

import matplotlib
from matplotlib.figure import Figure

from support.language_contenders import CONTENDERS
from support.language_runs import FAULTS, HEALTHY, KILLED_AFTER, NON_IID, SLOWNESS
from support.runs import Result

#: The runs of each scenario, by contender. The runs of one machine and of the oracle are in all of them.
type Scenarios = Mapping[str, Mapping[str, Result]]

TITLES = {HEALTHY: "four healthy peers", NON_IID: "non-IID data", FAULTS: f"a {SLOWNESS}x straggler and a kill"}
#: The colour and the line style of each contender.
STYLES = {
    "grapevine": ("#0072b2", "-"),
    "torchft": ("#d55e00", "-"),
    "torchft-4x": ("#d55e00", ":"),
    "hivemind": ("#009e73", "-"),
    "alone": ("#5c6470", "--"),
    "oracle": ("#5c6470", ":"),
}


def crossing(points: Sequence[tuple[float, float]], target: float) -> float | None:
    """Return the x at which a line through the points (x, loss) first falls to the target, or None if it never does."""
    for (before, higher), (after, lower) in pairwise(points):
        if lower <= target < higher:
            return before + (after - before) * (higher - target) / (higher - lower)
    return None


def speedup_at_end(loss: float, alone: Mapping[float, float]) -> str:
    """Return how many times as long one machine must train for this final loss.

    Args:
        alone: The final loss of one machine, by the length of its schedule as a multiple of the run's.
    """
    power = crossing([(math.log2(length), alone[length]) for length in sorted(alone)], loss)
    if power is None:
        return f"over {max(alone):g}" if loss < alone[max(alone)] else f"under {min(alone):g}"
    return f"{2**power:.2f}"


def table(scenarios: Scenarios, alone: Mapping[float, float]) -> str:
    """Return one Markdown table for all scenarios. The target is the final loss of one machine."""
    date = max(run["date"] for runs in scenarios.values() for run in runs.values())
    head = [f"one run each, {date}", f"to loss {alone[1]:.3f}", "speedup", "final loss", "of the mean model"]
    head += ["speedup for the final loss", "device utilization", "busy cores"]
    lines = [f"| {' | '.join(head)} |", "|---|" + "--:|" * (len(head) - 1)]
    for scenario, runs in scenarios.items():
        lines.append(f"| **{TITLES[scenario]}** |" + " |" * (len(head) - 1))
        times = {name: crossing([(at, loss) for at, _, loss in run["curve"]], alone[1]) for name, run in runs.items()}
        times["alone"] = baseline = runs["alone"]["curve"][-1][0]
        for name, run in sorted(runs.items(), key=lambda item: item[1]["losses"][0]):
            loss, seconds = run["losses"][0], times[name]
            cells = [f"{seconds:.0f} s", f"{baseline / seconds:.2f}"] if seconds else ["not reached", ""]
            cells += [f"{loss:.3f}", f"{run['mean_loss']:.3f}", speedup_at_end(loss, alone)]
            cells += [f"{fmean(run['utilization']):.2f}", f"{run['busy_cores']:.1f}"]
            lines.append(f"| {CONTENDERS[name].title} | {' | '.join(cells)} |")
    return "\n".join(lines)


def draw(scenarios: Scenarios, seconds: float, path: Path) -> None:
    """Plot the held-out loss of peer 0 over time, with one panel for each scenario."""
    finals = [run["losses"][0] for runs in scenarios.values() for run in runs.values()]
    with matplotlib.rc_context({"svg.hashsalt": "0", "axes.spines.top": False, "axes.spines.right": False}):
        figure = Figure((10, 4.2), layout="constrained")
        panels = figure.subplots(1, len(scenarios), sharey=True, squeeze=False)[0]
        for axes, (scenario, runs) in zip(panels, scenarios.items(), strict=True):
            for name, run in runs.items():
                (times, _, losses), (color, style) = zip(*run["curve"], strict=True), STYLES[name]
                order = 3 if name == "grapevine" else 2
                axes.plot(times, losses, style, color=color, lw=1.8, label=CONTENDERS[name].title, zorder=order)
            axes.set(title=TITLES[scenario], xlabel="seconds since the first step", xlim=(0, 1.01 * seconds))
            axes.grid(axis="y", color="#e5e7eb", lw=0.6)
            if scenario == FAULTS:
                axes.axvline(at := KILLED_AFTER * seconds, color="#1b1f24", lw=0.7, ls=":")
                axes.text(at, 0.02, " kill", transform=axes.get_xaxis_transform())
        panels[0].set(ylabel="held-out loss of one peer's model", ylim=(min(finals) - 0.04, max(finals) + 0.45))
        lines = {line.get_label(): line for axes in panels for line in axes.get_legend_handles_labels()[0]}
        figure.legend(handles=list(lines.values()), loc="outside lower center", ncols=3, frameon=False)
        figure.savefig(path, metadata={"Date": None})
