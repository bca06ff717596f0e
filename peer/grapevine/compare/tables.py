"""Compute the tables of a comparison: one row for each run, and one summary for each method, over its runs with different seeds."""

import csv
import json
import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

from rich.table import Table
from rich.text import Text

from grapevine.compare.cells import ALONE, UNWEIGHTED, CellResult, method_label, short_name
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.monitoring.terminal.numbers import value_text
from grapevine.system.logs import plain

REFERENCE = "barrier"
#: Two times count as equal if one is less than this factor times the other.
TIE = 1.05
#: Algorithms in which a parameter server applies the gradient of each single peer at once. With them, a round is one such update, and so
#: much less work than a round of other algorithms.
COUNT_UPDATES = {name for name, kind in ALGORITHMS.items() if kind.has_parameter_server and not kind.has_rounds}
_CELL = ("scenario", "algorithm", "closing", "seed")
_OF_REPORT = (
    "seconds_to_target",
    "wall_seconds",
    "rounds",
    "samples",
    "train_loss",
    "test_accuracy",
    "worst_peer_test_accuracy",
    "consensus_distance",
    "idle_fraction",
    "finished_fraction",
    "max_staleness",
    "wasted_fraction",
    "sample_skew",
    "least_share",
    "bytes_sent",
    "error",
)
_OF_THEORY = ("ceiling_samples_per_second", "reached_samples_per_second", "share_of_ceiling", "expected_speed_up")
COLUMNS = (*_CELL, "simulated", *_OF_REPORT, *_OF_THEORY, "lr")


@dataclass(frozen=True, slots=True)
class Summary:
    """The results of one method in one scenario, as medians over its seeds. Unknown values are None.

    The baseline is the same algorithm with the closing policy `barrier`. A run that missed the target loss counts as infinitely long,
    and an infinite time is stored as None.

    Attributes:
        reached: The number of runs that reached the target loss.
        failed: The number of runs that ended with an error.
        seconds: The median time to the target.
        least: The shortest time to the target.
        most: The longest time to the target.
        speed_up: The baseline's time divided by `seconds`. It equals `rate_gain / samples_needed`.
        at_least: Whether `speed_up` is a lower bound, because the baseline missed the target and its run time was used.
        speed_up_alone: Like `speed_up`, but relative to the single-machine baseline.
        at_least_alone: Whether `speed_up_alone` is a lower bound.
        tuned_lr: The learning rate that `--tune-lr` chose.
        rate: The throughput in samples per second.
        rate_gain: The throughput relative to the baseline.
        expected_speed_up: The `rate_gain` that theory.py predicts.
        samples_needed: The samples to the target relative to the baseline, which shows the cost of stale gradients and skipped work.
            None if either missed the target.
        computing_fraction: The fraction of the training time spent computing gradients. The three fractions sum to 1.
        waiting_fraction: The fraction spent waiting for peers.
        exchanging_fraction: The fraction spent communicating.
    """

    scenario: str
    algorithm: str
    closing: str
    seeds: int
    reached: int
    failed: int
    seconds: float | None
    least: float | None
    most: float | None
    speed_up: float | None
    at_least: bool
    speed_up_alone: float | None
    at_least_alone: bool
    tuned_lr: float | None
    rate: float | None
    rate_gain: float | None
    expected_speed_up: float | None
    test_accuracy: float | None
    metrics: Mapping[str, float]
    worst_peer_test_accuracy: float | None
    idle_fraction: float | None
    share_of_ceiling: float | None
    ceiling: float | None
    samples: float | None
    samples_needed: float | None
    computing_fraction: float | None
    waiting_fraction: float | None
    exchanging_fraction: float | None
    bytes_sent: float | None
    wasted_fraction: float | None
    sample_skew: float | None
    least_share: float | None

    @property
    def label(self) -> str:
        return method_label(self.algorithm, self.closing)


def row(result: CellResult) -> dict[str, Any]:
    """Return the row of a run in the table of all runs, by column. The last columns are metrics that the task defines."""
    values = {name: getattr(result.cell, name) for name in _CELL} | {"simulated": "simulation" in result.report}
    values |= {name: result.report.get(name) for name in _OF_REPORT}
    values |= {name: result.theory.get(name) for name in _OF_THEORY}
    values["lr"] = result.report["config"].get("lr")
    values |= {f"metric {name}": value for name, value in result.report.get("metrics", {}).items()}
    return dict(plain(values))


def write_csv(rows: Sequence[Mapping[str, Any]], path: Path) -> None:
    """Write the table of all runs to a CSV file. Unknown values are empty."""
    with path.open("w", newline="", encoding="utf-8", errors="replace") as file:
        columns = dict.fromkeys([*COLUMNS, *(name for row in rows for name in row)])
        lines: list[list[object]] = [[*columns], *([*map(row.get, columns)] for row in rows)]
        csv.writer(file, lineterminator="\n").writerows(map(_as_text, cells) for cells in lines)


def _as_text(cell: object) -> object:
    """Put an apostrophe before text that a spreadsheet would run as a formula. `removeprefix("'")` restores every text."""
    return f"'{cell}" if isinstance(cell, str) and cell.lstrip().startswith(("=", "+", "-", "@", "'")) else cell


def write_json(rows: Sequence[Mapping[str, Any]], summaries: Sequence[Summary], path: Path) -> None:
    """Write the table of all runs, and the summaries of the methods, to a JSON file."""
    content = {"schema": 1, "rows": list(rows), "summaries": [asdict(entry) for entry in summaries]}
    path.write_text(json.dumps(content, indent=1, allow_nan=False) + "\n")


def grouped(results: Iterable[CellResult]) -> dict[str, dict[tuple[str, str], list[CellResult]]]:
    """Return the results grouped by scenario, and then by (algorithm, closing policy). The order of the first appearance is kept."""
    groups: dict[str, dict[tuple[str, str], list[CellResult]]] = {}
    for result in results:
        methods = groups.setdefault(result.cell.scenario, {})
        methods.setdefault((result.cell.algorithm, result.cell.closing), []).append(result)
    return groups


def summarise(results: Sequence[CellResult]) -> list[Summary]:
    """Return a summary for each method in each scenario, in the order in which they first appear in `results`."""
    return [
        _summary(runs, methods.get((algorithm, REFERENCE), []), methods.get((ALONE, "none"), []))
        for methods in grouped(results).values()
        for (algorithm, _), runs in methods.items()
    ]


@dataclass(frozen=True, slots=True)
class Finding:
    """The fastest methods of one scenario.

    Attributes:
        seconds: The shortest median time to the target.
        winners: The methods within a factor of `TIE` of this time, fastest first.
        others: The number of other methods.
        reference: The fastest method with the closing policy `barrier`, or None.
        factor: The reference's time divided by `seconds`.
        at_least: Whether `factor` is a lower bound, because no `barrier` method reached the target and their shortest run was used.
    """

    scenario: str
    winners: tuple[str, ...]
    others: int
    seconds: float
    reference: str | None
    factor: float
    at_least: bool


def finding(scenario: str, methods: Mapping[tuple[str, str], Sequence[CellResult]]) -> Finding | None:
    """Return the fastest methods in one scenario's entry of `grouped`, or None if none reached the target."""
    medians = {method: median_seconds(runs) for method, runs in methods.items()}
    soonest = min(medians.values())
    if not math.isfinite(soonest):
        return None
    winners = [method for method in sorted(medians, key=medians.__getitem__) if medians[method] <= TIE * soonest]
    references = {method: seconds for method, seconds in medians.items() if method[1] == REFERENCE}
    at_least = bool(references) and not any(map(math.isfinite, references.values()))
    if at_least:
        references = {method: min(map(_duration, methods[method])) for method in references}
    reference = min(references, key=references.__getitem__, default=None)
    return Finding(
        scenario=scenario,
        winners=tuple(method_label(*method) for method in winners),
        others=len(methods) - len(winners),
        seconds=soonest,
        reference=None if reference is None else method_label(*reference),
        factor=1.0 if reference is None or not soonest else references[reference] / soonest,
        at_least=at_least,
    )


def seconds_to_target(result: CellResult) -> float:
    """Return how many seconds of training a run needed to reach the target loss. Return infinity if it missed the target."""
    seconds = result.report.get("seconds_to_target")
    return math.inf if seconds is None else float(seconds)


def median_seconds(runs: Sequence[CellResult]) -> float:
    """Return the median time to the target loss. A run that missed the target counts as infinitely long."""
    return statistics.median(map(seconds_to_target, runs))


def _duration(result: CellResult) -> float:
    """Return how many seconds a run needed to reach the target loss. If the run missed the target, return how long it lasted."""
    return min(seconds_to_target(result), result.report.get("wall_seconds") or 0.0)


def median_run(runs: Sequence[CellResult]) -> CellResult:
    """Return the run with the median time to the target, then by final loss; of two in the middle, the better one."""

    def order(result: CellResult) -> tuple[float, float]:
        loss = result.report.get("train_loss")
        return seconds_to_target(result), math.inf if loss is None else float(loss)

    return sorted(runs, key=order)[(len(runs) - 1) // 2]


def _summary(runs: Sequence[CellResult], barrier: Sequence[CellResult], alone: Sequence[CellResult]) -> Summary:
    cell = runs[0].cell
    times = [seconds_to_target(result) for result in runs]
    speed_up, at_least = _speed_up(runs, barrier)
    speed_up_alone, at_least_alone = _speed_up(runs, alone)
    rate, barrier_rate = (_median(group, "reached_samples_per_second") for group in (runs, barrier))
    return Summary(
        scenario=cell.scenario,
        algorithm=cell.algorithm,
        closing=cell.closing,
        seeds=len(runs),
        reached=sum(map(math.isfinite, times)),
        failed=sum(result.report.get("error") is not None for result in runs),
        seconds=plain(statistics.median(times)),
        least=plain(min(times)),
        most=plain(max(times)),
        speed_up=speed_up,
        at_least=at_least,
        speed_up_alone=speed_up_alone,
        at_least_alone=at_least_alone,
        tuned_lr=cell.lr,
        rate=rate,
        rate_gain=rate / barrier_rate if rate is not None and barrier_rate else None,
        metrics=_metrics(runs),
        ceiling=_median(runs, "ceiling_samples_per_second"),
        samples_needed=_samples_needed(runs, barrier),
        **_shares_of_time(runs),
        **{name: _median(runs, name) for name in (*_OF_REPORT, *_OF_THEORY) if name in Summary.__dataclass_fields__},
    )


def _speed_up(runs: Sequence[CellResult], barrier: Sequence[CellResult]) -> tuple[float | None, bool]:
    """Return `speed_up` and `at_least` of a `Summary`."""
    if not barrier:
        return None, False
    mine, theirs = median_seconds(runs), median_seconds(barrier)
    if not math.isfinite(mine) or mine <= 0:
        return None, False
    if math.isfinite(theirs):
        return theirs / mine, False
    bound = statistics.median(map(_duration, barrier)) / mine
    return (bound, True) if bound > 1 else (None, False)


def _samples_needed(runs: Sequence[CellResult], barrier: Sequence[CellResult]) -> float | None:
    if not barrier or not all(math.isfinite(seconds_to_target(result)) for result in (*runs, *barrier)):
        return None
    mine, theirs = _median(runs, "samples"), _median(barrier, "samples")
    return mine / theirs if mine and theirs else None


def _shares_of_time(runs: Sequence[CellResult]) -> dict[str, float | None]:
    """Return the shares of the training time in which the peers computed, waited and exchanged data, over all runs."""
    peers = [peer for result in runs for peer in result.report.get("peers") or []]
    computing, idle, exchanging = (
        sum(peer.get(name) or 0.0 for peer in peers)
        for name in ("seconds_computing", "seconds_idle", "seconds_exchanging")
    )
    names = ("computing_fraction", "waiting_fraction", "exchanging_fraction")
    if not (total := computing + idle):
        return dict.fromkeys(names)
    exchanging = min(exchanging, idle)  # a trainer can compute during an exchange
    return dict(zip(names, (computing / total, (idle - exchanging) / total, exchanging / total), strict=True))


def _median(runs: Sequence[CellResult], name: str) -> float | None:
    """Return the median of a column over these runs. Runs without a finite value are ignored."""
    found = [result.theory.get(name, result.report.get(name)) for result in runs]
    known = [float(value) for value in found if value is not None and math.isfinite(value)]
    return statistics.median(known) if known else None


def _metrics(runs: Sequence[CellResult]) -> dict[str, float]:
    """Return, for each metric that the task defines, its median over these runs."""
    found: dict[str, list[float]] = {}
    for result in runs:
        for name, value in result.report.get("metrics", {}).items():
            found.setdefault(name, []).append(math.nan if value is None else value)
    return {name: statistics.median(values) for name, values in found.items()}


def seconds_text(seconds: float | None) -> str:
    """Format the time to the target loss, where None means that the target was missed."""
    return "not reached" if seconds is None else f"{format_number(seconds)} s"


def failures(results: Sequence[CellResult]) -> list[str]:
    """Return a message for each run that failed."""
    return [f"{result.cell.key}: failed: {error}" for result in results if (error := result.report.get("error"))]


def remarks(results: Sequence[CellResult], summaries: Sequence[Summary]) -> list[str]:
    """Return notes for the user that explain values in the tables which could mislead."""
    messages = []
    limits = {result.report["config"].get("max_rounds") for result in results} - {None}
    updates = sorted({entry.algorithm for entry in summaries if entry.algorithm in COUNT_UPDATES})
    if limits and updates and any(entry.algorithm not in COUNT_UPDATES for entry in summaries):
        messages.append(
            f"--max-rounds {limits.pop()} is not the same amount of work for all algorithms. With {', '.join(updates)}, a round is one "
            "gradient of one peer, with the others one gradient of each peer. Compare the loss over samples or over time."
        )
    messages += dict.fromkeys(filter(None, map(_unequal_limit, results)))
    unweighted = {
        short_name(result.cell.algorithm)
        for result in results
        if Path(result.report["config"].get("topology", "")).parent.name == UNWEIGHTED
    }
    messages += [
        f"{name} can't use edge weights, so it ran on the same graph without them." for name in sorted(unweighted)
    ]
    messages += [
        f"{entry.label} in scenario {entry.scenario}: {entry.wasted_fraction:.1%} of all gradients were dropped. The data of a "
        f"peer has {entry.least_share:.2f} to {entry.sample_skew:.2f} times the weight of an equal share."
        for entry in summaries
        if entry.wasted_fraction and entry.sample_skew is not None and entry.least_share is not None
    ]
    return messages


def _unequal_limit(result: CellResult) -> str | None:
    """Return a note if a run ended at a limit that allows other methods more samples."""
    report, config = result.report, result.report["config"]
    if report.get("error") or math.isfinite(seconds_to_target(result)):
        return None
    if report["wall_seconds"] >= (config.get("max_seconds") or math.inf):
        return None
    has_all_rounds = report["rounds"] >= (config.get("max_rounds") or math.inf)
    if not has_all_rounds or result.cell.algorithm != ALONE:
        return None
    cause = "--max-rounds, which gives it the samples of only one peer"
    return f"{result.cell.label} in scenario {result.cell.scenario} stopped at {cause}. --max-seconds is equal for all methods."


def format_number(value: float | None) -> str:
    """Return a number as text, with about three significant digits and without an exponent; a dash if it is unknown."""
    if value is None:
        return "–"
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def factor_text(factor: float | None, *, at_least: bool = False) -> str:
    """Return a factor as text, as in "2.5×"; a dash if it is unknown."""
    return "–" if factor is None else f"{'> ' if at_least else ''}{format_number(factor)}×"


def _share_text(share: float | None, digits: int = 1) -> str:
    return "–" if share is None else f"{share:.{digits}%}"


def _spread_text(entry: Summary) -> str:
    """Return the shortest and the longest time to the target, or how many runs reached it."""
    if not entry.reached:
        return f"0 of {entry.seeds} seeds"
    if entry.reached < entry.seeds:
        return f"{entry.reached} of {entry.seeds} seeds, from {format_number(entry.least)}"
    return f"{format_number(entry.least)} – {format_number(entry.most)}" if entry.seeds > 1 else "one seed"


class Entry(NamedTuple):
    """One cell of a table.

    Attributes:
        title: The column heading.
        text: The formatted value.
        note: Small print below the value, on the HTML page only.
        mark: The style class of the cell.
    """

    title: str
    text: str
    note: str = ""
    mark: str = ""


#: The styles of marked cells and of a column in the terminal.
STYLES = {"missed": "yellow", "faster": "bold green", "min – max, s": "dim"}


def results_line(entry: Summary, entries: Sequence[Summary], *, has_target: bool) -> list[Entry]:
    """Return the line of a method in the table with the results. All its `entries` determine the columns."""
    missed = has_target and entry.seconds is None
    times = [each.seconds for each in entries if each.scenario == entry.scenario and each.seconds is not None]
    is_fastest = entry.seconds is not None and entry.seconds <= TIE * min(times)
    mark = "missed" if missed else "faster" if is_fastest else ""
    worst, expected = entry.worst_peer_test_accuracy, entry.expected_speed_up
    failed = f"{entry.failed} failed" if entry.failed else ""
    speed_up = factor_text(entry.speed_up, at_least=entry.at_least)
    alone = Entry("vs. alone", factor_text(entry.speed_up_alone, at_least=entry.at_least_alone))
    metrics = metric_names(entries)
    return [
        Entry("to target", seconds_text(entry.seconds) if has_target else "no target", failed, mark),
        Entry("min – max, s", _spread_text(entry) if has_target else "–"),
        Entry("speedup", speed_up),
        *([alone] if any(each.algorithm == ALONE for each in entries) else []),
        Entry("samples/s", format_number(entry.rate)),
        Entry("vs. barrier", factor_text(entry.rate_gain), f"expected {factor_text(expected)}" if expected else ""),
        Entry("accuracy", _share_text(entry.test_accuracy), "" if worst is None else f"worst {_share_text(worst)}"),
        *(Entry(name, value_text(name, entry.metrics[name]) if name in entry.metrics else "–") for name in metrics),
        Entry("idle", _share_text(entry.idle_fraction)),
        Entry("of ceiling", _share_text(entry.share_of_ceiling)),
    ]


def time_line(entry: Summary) -> list[Entry]:
    """Return the line of a method in the table that explains its speed."""
    return [
        Entry("samples/s", format_number(entry.rate)),
        Entry("ratio", factor_text(entry.rate_gain)),
        Entry("theory", factor_text(entry.expected_speed_up)),
        Entry("samples", factor_text(entry.samples_needed)),
        Entry("compute", _share_text(entry.computing_fraction, 0)),
        Entry("wait", _share_text(entry.waiting_fraction, 0)),
        Entry("exchange", _share_text(entry.exchanging_fraction, 0)),
    ]


def metric_names(entries: Sequence[Summary]) -> list[str]:
    """Return the names of all metrics that the tasks of these methods define."""
    return list(dict.fromkeys(name for entry in entries for name in entry.metrics))


def results_table(results: Sequence[CellResult]) -> Table:
    """Return the table with the results of a comparison, for a terminal of 80 columns."""
    entries = summarise(results)
    left_out = {"samples/s", "vs. barrier", *(() if any(entry.seeds > 1 for entry in entries) else ("min – max, s",))}
    clusters = [entry for entry in entries if entry.algorithm != ALONE]
    if clusters != entries:  # make room for "vs. alone"; the next table has the same information
        left_out |= {"idle", "of ceiling"}
    if all(entry.closing == REFERENCE for entry in clusters):  # each method would be compared with itself
        left_out.add("speedup")
    has_target = any(result.report["config"].get("target_loss") is not None for result in results)
    lines = []
    for entry in entries:
        first, *others = results_line(entry, entries, has_target=has_target)
        text = "failed" if entry.failed == entry.seeds else first.text
        lines.append([first._replace(text=text), *(each for each in others if each.title not in left_out)])
    return terminal_table(entries, lines)


def time_table(results: Sequence[CellResult]) -> Table:
    """Return a table for the terminal that explains the speed of each method."""
    entries = summarise(results)
    return terminal_table(entries, list(map(time_line, entries)), has_ceiling=True)


def terminal_table(entries: Sequence[Summary], lines: Sequence[Sequence[Entry]], *, has_ceiling: bool = False) -> Table:
    """Return a table with one row per method. With `has_ceiling`, include each scenario's maximum throughput (theory.py)."""
    table = Table(box=None, padding=(0, 1, 0, 0), header_style="dim")
    table.add_column("", no_wrap=True)
    for title, *_ in lines[0]:
        table.add_column(title.removesuffix(", s").removeprefix("of "), justify="right", style=STYLES.get(title, ""))
    before = None
    for entry, line in zip(entries, lines, strict=True):
        if entry.scenario != before:
            table.add_row(Text(entry.scenario, style="bold"))
            if has_ceiling:
                table.add_row("  ceiling", format_number(entry.ceiling), style="dim")
            before = entry.scenario
        table.add_row(Text(f"  {entry.label}"), *(Text(each.text, style=STYLES.get(each.mark, "")) for each in line))
    return table
