"""`grapevine compare`: run all combinations, show their progress, print the results, and write the report."""

import signal
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from itertools import combinations
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

from rich.console import Group, RenderableType
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from grapevine.assembly.planning import plan_of
from grapevine.compare.cells import ALONE, Cell, CellResult, matrix, short_name
from grapevine.compare.report_page import write_comparison
from grapevine.compare.run import check_cells, config_of, default_algorithms, open_folder, run_cells
from grapevine.compare.tables import (
    failures,
    remarks,
    results_table,
    seconds_text,
    summarise,
    terminal_table,
    time_table,
)
from grapevine.compare.tuning import at_best_rates, rate_lines, run_and_tune, unfinished_searches
from grapevine.compare.watch import CellWatch
from grapevine.monitoring.terminal.console import Reporter
from grapevine.monitoring.terminal.live import headline
from grapevine.monitoring.terminal.table import Screen
from grapevine.options.config import ADAPTIVE_RATES, TIMING, Config, choices
from grapevine.options.plan import Workload
from grapevine.options.plug_ins import is_class_spec
from grapevine.options.task_names import is_own_task
from grapevine.system.exit_codes import ConfigError
from grapevine_topology.suggestion import suggest


def run_comparison(
    config: Config,
    reporter: Reporter,
    *,
    scenarios: Sequence[str],
    algorithms: Sequence[str] | None,
    closings: Sequence[str],
    seeds: int,
    tune_lr: bool,
    alone: bool,
    simulated: bool,
    resume: bool,
    out: Path,
) -> None:
    """Validate the options of `grapevine compare`, execute its runs, and report the results. Raise Fatal or ConfigError."""
    if algorithms is None:
        algorithms = default_algorithms(config)
    for option, given, valid in (
        ("algorithm", algorithms, choices("algorithm")),
        ("closing", closings, choices("closing")),
    ):
        if not given:
            raise ConfigError(f"--{option}s: name at least one: {', '.join(valid)}")
        for name in given:
            if name not in valid and not (option == "algorithm" and is_class_spec(name)):
                raise ConfigError(f"--{option}s: unknown {option} {name!r}; {suggest(name, valid)}")
    for first, second in combinations(algorithms, 2):
        if short_name(first) == short_name(second):
            raise ConfigError(
                f"--algorithms: {first} and {second} would have the same label in the report; rename one class"
            )
    is_unlimited = all(
        limit is None for limit in (config.max_rounds, config.max_samples, config.max_epochs, config.max_seconds)
    )
    if (tune_lr or alone) and config.task == TIMING:
        raise ConfigError(f"--task {TIMING} has no loss, which --tune-lr and --alone need; choose another task")
    if tune_lr and is_unlimited:
        raise ConfigError("--tune-lr: a bad learning rate may never reach a target; set --max-samples or --max-seconds")
    if is_unlimited and config.target_loss is None:
        raise ConfigError("the runs of a comparison need a limit: set --target-loss, --max-rounds or --max-seconds")
    cells = matrix(scenarios, [*algorithms, *[ALONE] * alone], closings, seeds, config.lr if tune_lr else None)
    check_cells(cells, config)
    reporter.warn_about_options(_common_warnings(cells, config))
    open_folder(out, config, simulated=simulated, resume=resume, scenarios=scenarios, cells=cells)
    trials = _run(cells, config, reporter, out, simulated=simulated)
    if not reporter.as_json:
        results = at_best_rates(trials)
        if tune_lr:
            reporter.console.print("\nlearning rates", style="bold")
            reporter.console.print(terminal_table(summarise(results), rate_lines(trials)), "")
        reporter.console.print(results_table(results))
        for message in [*failures(results), *remarks(results, summarise(results)), *unfinished_searches(trials)]:
            reporter.console.print(message, style="yellow")
        reporter.console.print("\nwhere the time goes", style="bold")
        reporter.console.print(time_table(results))
    write_comparison(out, trials)
    reporter.emit(
        f"report: {out / 'report.html'}; the folder also has the plots, and the results as CSV and JSON",
        "report",
        path=str(out / "report.html"),
    )


def _common_warnings(cells: Sequence[Cell], base: Config) -> list[str]:
    """Return the warnings that the plans of all runs have. A task of the user may have an Adam of its own."""
    workload = Workload(is_adam=base.optimizer in ADAPTIVE_RATES or is_own_task(base.task))
    configs = (config_of(cell, base).with_origins(base.origins) for cell in cells if cell.algorithm != ALONE)
    return sorted(set.intersection(*({*plan_of(config, workload).warnings} for config in configs)))


@contextmanager
def interruptible() -> Iterator[None]:
    """Make SIGTERM and Ctrl-C raise KeyboardInterrupt, even if a library such as pydantic wraps it in its own exception."""
    received = False

    def interrupt(sign: int, frame: FrameType | None) -> NoReturn:
        nonlocal received
        received = True
        raise KeyboardInterrupt

    before = {sign: signal.signal(sign, interrupt) for sign in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    except Exception:
        if received:
            raise KeyboardInterrupt from None
        raise
    finally:
        for sign, handler in before.items():
            signal.signal(sign, handler)


def _run(cells: Sequence[Cell], config: Config, reporter: Reporter, out: Path, *, simulated: bool) -> list[CellResult]:
    progress = _Progress(config, reporter, simulated=simulated)

    def run(batch: Sequence[Cell]) -> list[CellResult]:
        progress.plan(len(batch))
        return run_cells(
            batch, config, out, simulated=simulated, on_result=progress.add_result, on_log=progress.add_log_line
        )

    try:
        with interruptible(), progress:
            return run_and_tune(cells, run)
    except KeyboardInterrupt:
        kept = f"interrupted: {progress.finished} of {progress.planned} runs are kept in {out}; continue with --resume"
        reporter.emit(kept, "interrupted", finished=progress.finished, cells=progress.planned, path=str(out))
        raise


class _Progress:
    """Prints a line for each finished run of a comparison. In a terminal, it also shows a progress bar and the peers of the current run."""

    def __init__(self, config: Config, reporter: Reporter, *, simulated: bool) -> None:
        self.finished = self.planned = 0
        self._config = config
        self._reporter = reporter
        self._cell: Cell | None = None
        self._watch = CellWatch()
        self._warnings: set[str] = set()
        columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
        self._bar = Progress(*columns, console=reporter.console)
        self._task = self._bar.add_task("virtual time" if simulated else "real processes", total=None)
        self._shown = ExitStack()
        self._terminal = reporter.console.is_interactive and not reporter.as_json
        self._real = not simulated

    def __enter__(self) -> _Progress:
        if self._terminal:
            live = Live(
                get_renderable=self._render, console=self._reporter.console, refresh_per_second=4, transient=True
            )
            self._shown.enter_context(live)
            if self._real:
                self._shown.enter_context(self._watch)
        return self

    def __exit__(self, *exc: object) -> None:
        self._shown.close()

    def plan(self, count: int) -> None:
        """Add `count` runs to the total."""
        self.planned += count
        self._bar.update(self._task, total=self.planned)

    def add_log_line(self, cell: Cell, entry: Mapping[str, Any]) -> None:
        """Update the live view with a log entry of the run `cell`."""
        if cell != self._cell:
            self._cell = cell
            self._watch.reset()
        self._watch.add_log_line(entry)
        if entry["event"] == "split-changes-gradient" and entry["message"] not in self._warnings:
            self._warnings.add(entry["message"])
            self._reporter.emit(f"warning: {entry['message']}", entry["event"], reason=entry["reason"])

    def add_result(self, result: CellResult) -> None:
        self.finished += 1
        self._bar.update(self._task, advance=1)
        self._cell = None
        self._watch.reset()
        cell, seconds, error = result.cell, result.report["seconds_to_target"], result.report["error"]
        without_time = "done" if self._config.target_loss is None else "target not reached"
        reached = error or (without_time if seconds is None else seconds_text(seconds))
        rate = "" if cell.lr is None else f"lr {cell.lr:<7g} "
        line = f"{cell.scenario:14s} {cell.label:26s} seed {cell.seed}  {rate}{reached}"
        self._reporter.emit(line, "cell", **asdict(cell), seconds_to_target=seconds, error=error)

    def _render(self) -> RenderableType:
        cell = self._cell
        if cell is None:
            return self._bar
        header = headline(config_of(cell, self._config), self._watch.curve)
        return Group(self._bar, Screen(header, self._watch.rows, spare=2) if self._watch.rows else header)
