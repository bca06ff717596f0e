"""Tune the learning rate of each method in each scenario, on a grid of powers of two around `--lr`.

The grid grows until the best rate has a worse one on each side. The next rate depends only on the results so far, so a resumed comparison
repeats the search from its saved runs.
"""

import math
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from grapevine.compare.cells import Cell, CellResult
from grapevine.compare.tables import Entry, grouped, median_seconds, seconds_text

#: The search tries at most this many rates for one method.
MAX_RATES = 8
#: A run has learned something if its loss fell by this fraction.
MIN_PROGRESS = 0.05


@dataclass(frozen=True, slots=True)
class Search:
    """The runs of one method in one scenario, by learning rate."""

    runs: Mapping[float, Sequence[CellResult]]

    @property
    def best(self) -> float:
        """The rate with the shortest median time to the target, or else the lowest median final loss. If all diverged, the smallest."""
        return min(self.runs, key=lambda lr: (median_seconds(self.runs[lr]), _median_loss(self.runs[lr]), lr))

    @property
    def untried(self) -> float | None:
        """The next rate to try, or None if the best rate trains the model and is inside the grid."""
        if _is_on_plateau(self.runs[self.best]):
            # Both a tiny rate and a collapsed model stay near the first loss, so the ranking is noise. Search in both directions.
            return max(self.runs) * 2 if len(self.runs) % 2 else min(self.runs) / 2
        return next((lr for lr in (self.best * 2, self.best / 2) if lr not in self.runs), None)

    def entry(self, lr: float) -> Entry:
        """Return the table cell for a rate: the median time to the target, or else the median final loss."""
        if lr not in self.runs:
            return Entry(f"{lr:g}", "–")
        seconds, loss = median_seconds(self.runs[lr]), _median_loss(self.runs[lr])
        missed = f"loss {loss:.3g}" if math.isfinite(loss) else "failed"
        text = seconds_text(seconds) if math.isfinite(seconds) else missed
        return Entry(f"{lr:g}", text, mark="faster" if lr == self.best else "")


def _median_loss(runs: Sequence[CellResult]) -> float:
    losses = (None if run.report.get("error") else run.report.get("train_loss") for run in runs)
    return statistics.median(math.inf if loss is None or math.isnan(loss) else float(loss) for loss in losses)


def _is_on_plateau(runs: Sequence[CellResult]) -> bool:
    """Return whether the runs missed the target, and ended with about their first loss."""
    first = [seen["loss"] for run in runs for seen in run.report["curve"][:1] if seen["loss"] is not None]
    if not first or math.isfinite(median_seconds(runs)):
        return False
    return math.isclose(_median_loss(runs), statistics.median(first), rel_tol=MIN_PROGRESS)


def searches(results: Iterable[CellResult]) -> list[Search]:
    """Return the search of each tuned method, in the order of `summarise`."""
    return [
        Search({lr: [run for run in runs if run.cell.lr == lr] for lr in rates})
        for methods in grouped(results).values()
        for runs in methods.values()
        if (rates := sorted({run.cell.lr for run in runs if run.cell.lr is not None}))
    ]


def run_and_tune(cells: Sequence[Cell], run: Callable[[Sequence[Cell]], list[CellResult]]) -> list[CellResult]:
    """Execute `cells` with `run`, and repeat those that have a learning rate at further rates. Return the results of all runs."""
    results: list[CellResult] = []
    while cells:
        results += run(cells)
        cells = [
            replace(result.cell, lr=search.untried)
            for search in searches(results)
            if search.untried is not None and len(search.runs) < MAX_RATES
            for result in search.runs[search.best]
        ]
    return results


def at_best_rates(results: Sequence[CellResult]) -> list[CellResult]:
    """Return each method's runs at its best learning rate, or all runs of a comparison without tuning."""
    return [run for search in searches(results) for run in search.runs[search.best]] or list(results)


def rate_lines(results: Sequence[CellResult]) -> list[list[Entry]]:
    """Return a table with a line for each tuned method, and a column for each learning rate."""
    found = searches(results)
    rates = sorted({lr for search in found for lr in search.runs})
    return [[search.entry(lr) for lr in rates] for search in found]


def unfinished_searches(results: Sequence[CellResult]) -> list[str]:
    """Return a warning for each method whose search ended at the edge of its grid, or without a rate that trains the model."""
    cells = [search.runs[search.best][0].cell for search in searches(results) if search.untried is not None]
    return [
        f"{cell.label} in scenario {cell.scenario}: the search for the learning rate did not finish; start again from --lr {cell.lr:g}."
        for cell in cells
    ]
