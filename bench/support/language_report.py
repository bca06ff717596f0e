"""The tables and the picture of bench/language_model.py."""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import fmean

import matplotlib
from matplotlib.figure import Figure
from workloads.language.model import SLOWNESS

from support.language_contenders import CONTENDERS, FAST_TRANSFER_STEPS, TRANSFER_STEPS
from support.language_runs import FAULTS, HEALTHY, NON_IID, UNEVEN, UNEVEN_FAST
from support.runs import Result

#: The runs of each scenario, by contender. The run of one machine is in all of them.
type Scenarios = Mapping[str, Mapping[str, Result]]

#: The peers of each scenario, and the steps of a transfer.
TITLES = {
    UNEVEN_FAST: f"1 fast + 3 slow peers, transfer {FAST_TRANSFER_STEPS}",
    UNEVEN: f"1 fast + 3 slow peers, transfer {TRANSFER_STEPS}",
    HEALTHY: f"4 fast peers, transfer {TRANSFER_STEPS}",
    NON_IID: "the same, non-IID",
    FAULTS: f"a {SLOWNESS}x straggler and a kill",
}
PICTURED = UNEVEN_FAST, UNEVEN, HEALTHY
#: The colour and the line style of each contender, by its title.
STYLES = {
    CONTENDERS[name].title: style
    for name, style in {
        "oracle": ("#5c6470", ":"),
        "grapevine": ("#0072b2", "-"),
        "torchft": ("#d55e00", "-"),
        "torchft-4x": ("#d55e00", ":"),
        "hivemind": ("#009e73", "-"),
        "alone": ("#5c6470", "--"),
    }.items()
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
    head = ["one run each", f"to loss {alone[1]:.3f}", "speedup", "final loss", "of the mean model"]
    head += ["speedup for the final loss", "device utilization", "busy cores", "date"]
    lines = [f"| {' | '.join(head)} |", "|---|" + "--:|" * (len(head) - 1)]
    for scenario, runs in scenarios.items():
        lines.append(f"| **{TITLES[scenario]}** |" + " |" * (len(head) - 1))
        times = {name: crossing([(at, loss) for at, _, loss in run["curve"]], alone[1]) for name, run in runs.items()}
        times["alone"] = baseline = runs["alone"]["curve"][-1][0]
        for name, run in sorted(runs.items(), key=lambda item: item[1]["losses"][0]):
            loss, seconds = run["losses"][0], times[name]
            cells = [f"{seconds:.0f} s", f"{baseline / seconds:.2f}"] if seconds else ["not reached", ""]
            cells += [f"{loss:.3f}", f"{run['mean_loss']:.3f}", speedup_at_end(loss, alone)]
            cells += [f"{fmean(run['utilization']):.2f}", f"{run['busy_cores']:.1f}", run["date"]]
            lines.append(f"| {CONTENDERS[name].title} | {' | '.join(cells)} |")
    return "\n".join(lines)


def summary(scenarios: Scenarios, alone: Mapping[float, float]) -> str:
    """Return a Markdown table of the speedups for the final loss, with one row for each scenario."""
    columns = [title for title in STYLES if title != CONTENDERS["alone"].title]
    lines = [["speedup", *columns], ["---", *["--:"] * len(columns)]]
    for scenario, runs in scenarios.items():
        cells = {CONTENDERS[name].title: speedup_at_end(run["losses"][0], alone) for name, run in runs.items()}
        lines.append([TITLES[scenario], *(cells.get(title, "") for title in columns)])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def draw(scenarios: Scenarios, seconds: float, path: Path) -> None:
    """Plot the held-out loss of peer 0 over time, with one panel for each scenario of PICTURED."""
    scenarios = {scenario: scenarios[scenario] for scenario in PICTURED}
    finals = [run["losses"][0] for runs in scenarios.values() for run in runs.values()]
    with matplotlib.rc_context({"svg.hashsalt": "0", "axes.spines.top": False, "axes.spines.right": False}):
        figure = Figure((10, 4.2), layout="constrained")
        panels = figure.subplots(1, len(scenarios), sharey=True, squeeze=False)[0]
        for axes, (scenario, runs) in zip(panels, scenarios.items(), strict=True):
            for name, run in runs.items():
                (times, _, losses), title = zip(*run["curve"], strict=True), CONTENDERS[name].title
                (color, style), order = STYLES[title], 3 if name.startswith("grapevine") else 2
                axes.plot(times, losses, style, color=color, lw=1.8, label=title, zorder=order)
            axes.set(title=TITLES[scenario], xlabel="seconds since the first step", xlim=(0, 1.01 * seconds))
            axes.grid(axis="y", color="#e5e7eb", lw=0.6)
        panels[0].set(ylabel="held-out loss of the first peer's model", ylim=(min(finals) - 0.04, max(finals) + 0.45))
        lines = {line.get_label(): line for axes in panels for line in axes.get_legend_handles_labels()[0]}
        figure.legend(handles=list(lines.values()), loc="outside lower center", ncols=3, frameon=False)
        figure.savefig(path, metadata={"Date": None})
