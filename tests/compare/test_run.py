"""Tests how `grapevine compare` carries out its runs: their order and options, their saved results, `--resume` and errors."""

import json
import math
import multiprocessing
import os
import signal
import sys
from collections.abc import Mapping
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from grapevine.cli.app import app
from grapevine.cli.compare import interruptible
from grapevine.compare.cells import Cell, CellResult, load, matrix, save
from grapevine.compare.run import (
    _run_command,
    check_cells,
    command_line,
    config_of,
    default_algorithms,
    open_folder,
    run_cells,
    run_processes,
)
from grapevine.compare.watch import CellWatch
from grapevine.monitoring.report.observation import Observation
from grapevine.monitoring.terminal.live import progress_text
from grapevine.options.config import Config, validated
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.logs import line
from tests.compare.partial_report import send_partial_report
from tests.conftest import Grapevine
from tests.launch.forked_command import fork_instead_of_popen
from tests.tasks.launch.test_up import DONE_WITHIN, assert_no_orphans, start_command

BASE = {
    "peers": 3,
    "task": "tests.daemon.tasks:Linear",
    "batch_size": 8,
    "chunks": 4,
    "lr": 0.02,
    "max_rounds": 4,
    "chunk_seconds": 0.002,
}


@pytest.fixture
def forked_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start each `grapevine up` as a fork of a process that has already imported torch. This is much faster than a new process."""
    monkeypatch.setattr("grapevine.compare.run.subprocess.Popen", fork_instead_of_popen)


def test_the_matrix_is_ordered_by_seed_and_scenario_before_algorithm() -> None:
    cells = matrix(["none", "exp"], ["dpsgd", "matcha"], ["barrier", "first"], 2)
    assert len(cells) == len({cell.key for cell in cells}) == 16
    assert [(c.algorithm, c.closing) for c in cells[:4]] == [
        (a, c) for a in ("dpsgd", "matcha") for c in ("barrier", "first")
    ]
    assert {(c.scenario, c.seed) for c in cells[:4]} == {("none", 0)}


def test_the_command_line_of_a_config_results_in_the_same_config(monkeypatch: pytest.MonkeyPatch) -> None:
    config = validated(
        {**BASE, "straggler": ("0=4x", "1=exp:1"), "tracing": True, "weighting": "samples", "closing": "quorum"}
    )
    words = command_line(config)
    assert words.count("--straggler") == 2
    assert "--tracing" in words
    seen: list[Config] = []

    def check(read: Config) -> None:
        seen.append(read)
        raise Fatal(ExitCode.CONFIG, "end of the test")

    monkeypatch.delenv("GRAPEVINE_SAVE")
    monkeypatch.setattr("grapevine.tasks.launch.up.check", check)
    CliRunner().invoke(app, ["up", *words])
    assert seen == [config]


def test_an_option_applies_only_to_the_cells_that_have_it() -> None:
    own = {"budget": 0.3, "quorum": 0.9, "outer_lr": 0.5, "head": 2}
    base = validated({**BASE, **own})
    cells = matrix(["none"], ["dpsgd", "matcha", "slowmo", "sync-sgd", "ad-psgd"], ["first", "quorum"], 1)
    check_cells(cells, base)
    for cell in cells:
        config = config_of(cell, base)
        assert config.misplaced() == {}
        has = {"matcha": {"budget"}, "slowmo": {"outer_lr"}, "sync-sgd": {"head"}}.get(cell.algorithm, set())
        has |= {"quorum"} if cell.closing == "quorum" else set()
        values = config.model_dump()
        assert {name: values[name] for name in own if name in values} == {name: own[name] for name in has}


@pytest.mark.parametrize(
    ("algorithms", "options", "sentence"),
    [
        (
            ["dpsgd", "slowmo"],
            {"budget": 0.3},
            "--budget: dpsgd does not have this option; it is for --algorithm matcha",
        ),
        (
            ["dpsgd", "matcha"],
            {"quorum": 0.3},
            "--quorum: barrier does not have this option; it is for --closing quorum",
        ),
        (["dpsgd", "noloco"], {"wire_dtype": "int8"}, "noloco does not converge with int8"),
        (
            ["slowmo", "noloco"],
            {"outer_momentum": 0.9},
            "noloco diverges from",
        ),
    ],
)
def test_options_that_no_cell_has_or_that_a_cell_does_not_support_are_errors(
    algorithms: list[str], options: dict[str, object], sentence: str
) -> None:
    cells = matrix(["none"], algorithms, ["barrier", "first"], 1)
    with pytest.raises(ConfigError, match=sentence):
        check_cells(cells, validated({**BASE, **options}))


@pytest.mark.parametrize(
    ("topology", "has_ring"),
    [(None, True), ("ring", True), ("star", False), ("base", False), ("examples.plug_ins:Barbell", False)],
)
def test_the_default_algorithms_run_on_any_topology(topology: str | None, has_ring: bool) -> None:
    base = validated({**BASE, "peers": 8} | ({"topology": topology} if topology else {}))
    algorithms = default_algorithms(base)
    check_cells(matrix(["none"], algorithms, ["barrier", "first"], 1), base)
    assert ("ring-all-reduce" in algorithms) == has_ring


def test_an_impossible_schedule_is_reported_before_the_first_run() -> None:
    cells = matrix(["none"], ["dpsgd", "ring-all-reduce"], ["barrier"], 1)
    with pytest.raises(ConfigError, match="ring"):
        check_cells(cells, validated({**BASE, "peers": 8, "topology": "star"}))


def test_a_default_of_one_algorithm_is_not_applied_to_the_others() -> None:
    base = validated({**BASE, "algorithm": "noloco", "backup_workers": 1})
    assert (base.topology, base.in_flight) == ("complete", "carry")
    configs = [config_of(Cell("none", name, "barrier", 0), base) for name in ("noloco", "dpsgd", "sync-sgd")]
    assert [config.topology for config in configs] == ["complete", "ring", "star"]
    assert [config.in_flight for config in configs] == ["carry", "carry", "redo"]
    assert [config.model_dump().get("backup_workers") for config in configs] == [None, None, 1]


def test_other_lines_on_standard_error_are_not_log_entries() -> None:
    entries: list[Mapping[str, Any]] = []
    written = ["3", "null", "[1]", '"event"', '{"loss": 1}', "Killed", '{"event": "progress"}', ""]
    code, last = _run_command(
        [sys.executable, "-c", f"import sys; sys.stderr.write({chr(10).join(written)!r})"], entries.append
    )
    assert (code, last, entries) == (0, "Killed", [{"event": "progress"}])
    code, last = _run_command([sys.executable, "-c", 'import sys; sys.exit("[1]")'], entries.append)
    assert (code, last) == (1, "[1]"), "the error message may look like JSON"


def test_the_live_view_of_a_cell_accepts_a_loss_of_nan() -> None:
    watch = CellWatch()
    for loss in (0.5, math.nan):
        seen = Observation(1.0, 3.0, loss, math.inf, 9)
        watch.add_log_line(json.loads(line({"event": "progress", **asdict(seen)})))
    shown = progress_text(validated(BASE), watch.curve)
    assert "loss of the model nan" in shown.plain


def test_only_completely_saved_cells_are_loaded(tmp_path: Path) -> None:
    cell = Cell("none", "dpsgd", "first", 1)
    assert load(cell, tmp_path) is None
    save(CellResult(cell, {"seconds_to_target": 1.5}, {"share_of_ceiling": None}), tmp_path)
    loaded = load(cell, tmp_path)
    assert loaded == CellResult(cell, {"seconds_to_target": 1.5}, {"share_of_ceiling": None})
    path = tmp_path / "cells" / f"{cell.key}.json"
    path.write_text(path.read_text()[:-20])
    assert load(cell, tmp_path) is None


@pytest.mark.slow
def test_an_interrupted_comparison_continues_with_resume(tmp_path: Path) -> None:
    base = validated({**BASE, "target_loss": 1e-9})
    cells = matrix(["none"], ["dpsgd", "matcha"], ["first"], 2)
    open_folder(tmp_path, base, simulated=True, resume=False)
    seen: list[Cell] = []

    def stop_after_two(result: CellResult) -> None:
        seen.append(result.cell)
        if len(seen) == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_cells(cells, base, tmp_path, simulated=True, on_result=stop_after_two)
    saved = {path: path.stat().st_mtime_ns for path in (tmp_path / "cells").glob("*.json")}
    assert len(saved) >= 2
    with pytest.raises(ConfigError, match="continue with --resume"):
        open_folder(tmp_path, base, simulated=True, resume=False)
    with pytest.raises(ConfigError, match=r"have --lr 0\.02, not 0\.1"):
        open_folder(tmp_path, validated({**BASE, "target_loss": 1e-9, "lr": 0.1}), simulated=True, resume=True)
    with pytest.raises(ConfigError, match="--simulated True, not False"):
        open_folder(tmp_path, base, simulated=False, resume=True)
    open_folder(tmp_path, base, simulated=True, resume=True)
    results = run_cells(cells, base, tmp_path, simulated=True, on_result=lambda result: None)
    assert [result.cell for result in results] == cells
    assert all(path.stat().st_mtime_ns == before for path, before in saved.items()), "finished cells must not run again"
    assert json.loads((tmp_path / "settings.json").read_text())["simulated"] is True


@pytest.mark.slow
def test_the_runs_of_another_version_open_but_get_no_new_ones(tmp_path: Path) -> None:
    base, (first, second) = validated(BASE), matrix(["none"], ["dpsgd"], ["first"], 2)
    run = partial(run_cells, base=base, folder=tmp_path, simulated=True, on_result=lambda result: None)
    run([first])
    (path,) = (tmp_path / "cells").iterdir()
    content = json.loads(path.read_text())
    content["report"]["grapevine"] = "0.5.0"
    path.write_text(json.dumps(content))
    assert run([first])[0].report == content["report"]
    with pytest.raises(ConfigError, match=r"are from Grapevine 0\.5\.0"):
        run([second])
    assert list((tmp_path / "cells").iterdir()) == [path]


@pytest.mark.processes
@pytest.mark.usefixtures("forked_commands")
def test_real_and_simulated_runs_have_the_same_kind_of_report(tmp_path: Path) -> None:
    base = validated({**BASE, "metrics_port": -1})
    cell = Cell("none", "dpsgd", "barrier", 0)
    reports, events = [], []
    for simulated in (False, True):
        (result,) = run_cells(
            [cell],
            base,
            tmp_path / str(simulated),
            simulated=simulated,
            on_result=lambda result: None,
            on_log=lambda cell, entry: events.append((cell, entry["event"])),
        )
        reports.append(dict(result.report))
    assert {(cell, event) for event in ("start", "ready", "progress", "summary")} <= set(events)
    assert reports[0].keys() ^ reports[1].keys() == {"simulation"}
    assert reports[0]["rounds"] == reports[1]["rounds"] == 4
    assert reports[0]["samples"] == reports[1]["samples"]
    assert reports[0]["train_loss"] == pytest.approx(reports[1]["train_loss"], rel=1e-5)


@pytest.mark.processes
@pytest.mark.usefixtures("forked_commands")
def test_the_error_of_a_failed_run_is_reported() -> None:
    with pytest.raises(Fatal, match="task 'digitz' is unknown") as fatal:
        run_processes(config_of(Cell("none", "dpsgd", "first", 0), validated({**BASE, "task": "digitz"})))
    assert fatal.value.code is ExitCode.CONFIG


@pytest.mark.slow
def test_a_failed_simulation_ends_the_comparison_with_one_sentence(tmp_path: Path) -> None:
    trace = tmp_path / "trace.txt"
    trace.write_text("0.01\n0.01\n")
    base = validated({**BASE, "straggler": (f"0=trace:{trace}",)})
    cells = matrix(["none"], ["dpsgd"], ["barrier"], 1)
    with pytest.raises(Fatal, match=r"trace.txt, line 2: the trace ends after 2 chunks") as fatal:
        run_cells(cells, base, tmp_path, simulated=True, on_result=lambda result: None)
    assert fatal.value.code is ExitCode.CONFIG


@pytest.mark.processes
@pytest.mark.usefixtures("forked_commands")
def test_a_real_run_that_fails_during_the_training_is_a_saved_result(tmp_path: Path) -> None:
    file = tmp_path / "crash.toml"
    file.write_text("[[crash]]\npeer = 0\nat = '100ms'\n")
    base = validated({**BASE, "metrics_port": -1, "chunk_seconds": 0.02, "max_rounds": 500})
    cell = Cell(str(file), "sync-sgd", "first", 0)
    (result,) = run_cells([cell], base, tmp_path, simulated=False, on_result=lambda result: None)
    assert "peer 0 died" in result.report["error"]
    assert load(cell, tmp_path) == result


@pytest.mark.slow
def test_an_interrupt_between_two_results_ends_all_simulation_processes(tmp_path: Path) -> None:
    """The traceback of the interrupt refers to the process pool, so Python does not delete the pool while the traceback exists. The
    processes must end nevertheless."""

    def interrupted(result: CellResult) -> None:
        raise KeyboardInterrupt

    cells = matrix(["none"], ["dpsgd"], ["first", "barrier"], 2)
    with pytest.raises(KeyboardInterrupt) as interrupt:
        run_cells(cells, validated(BASE), tmp_path, simulated=True, on_result=interrupted)
    assert multiprocessing.active_children() == []
    assert interrupt.tb is not None


@pytest.mark.slow
def test_an_interrupted_comparison_does_not_wait_for_the_rest_of_a_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grapevine.compare.run.simulate", send_partial_report)
    cells, base = matrix(["none"], ["dpsgd"], ["first"], 1), validated({**BASE, "run": str(os.getpid())})
    # Set the handler explicitly, because background jobs of a shell ignore SIGINT.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            run_cells(cells, base, tmp_path, simulated=True, on_result=lambda result: None)
    finally:
        signal.signal(signal.SIGINT, before)
    assert multiprocessing.active_children() == []


def test_a_comparison_with_a_changed_scenario_file_can_not_be_resumed(tmp_path: Path) -> None:
    file = tmp_path / "mine.toml"
    file.write_text("straggler = ['0=2x']\n")
    base, out = validated(BASE), tmp_path / "out"
    cell = Cell(str(file), "dpsgd", "first", 0)
    assert cell.key != Cell(str(tmp_path / "b" / "mine.toml"), "dpsgd", "first", 0).key
    open_folder(out, base, simulated=True, resume=False, scenarios=[str(file)])
    save(CellResult(cell, {}, {}), out)
    open_folder(out, base, simulated=True, resume=True, scenarios=[str(file), "none"])
    file.write_text("straggler = ['0=3x']\n")
    with pytest.raises(ConfigError, match=r"mine.toml has changed since the runs in"):
        open_folder(out, base, simulated=True, resume=True, scenarios=[str(file)])


@pytest.mark.parametrize("sign", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupt_is_recognized_if_a_library_replaces_it_with_another_exception(sign: signal.Signals) -> None:
    def hide_the_interrupt() -> None:
        try:
            signal.raise_signal(sign)
        except KeyboardInterrupt as interrupt:
            raise ValueError("Error calling function") from interrupt

    handler = signal.getsignal(sign)
    with pytest.raises(KeyboardInterrupt), interruptible():
        hide_the_interrupt()
    with pytest.raises(ValueError, match="own error"), interruptible():
        raise ValueError("own error")
    assert signal.getsignal(sign) is handler


@pytest.mark.slow
@pytest.mark.processes
def test_a_terminated_comparison_leaves_no_process_and_mentions_resume(tmp_path: Path) -> None:
    words = ["compare", "--simulate", "--peers", "3", "--max-rounds", "400", "--seeds", "2", "--closings", "first"]
    with start_command(*words, "--out", str(tmp_path / "out")) as process:
        first = process.stdout.readline()
        process.send_signal(signal.SIGTERM)
        rest, err = process.communicate(timeout=DONE_WITHIN)
        assert_no_orphans(process.pid)
    assert "seed" in first
    assert "continue with --resume" in " ".join((rest + err).split())
    assert process.returncode == ExitCode.INTERRUPTED


@pytest.mark.slow
def test_repeated_names_run_once_and_an_empty_list_is_an_error(grapevine: Grapevine, tmp_path: Path) -> None:
    words = [
        "compare",
        "--simulate",
        "--task",
        "timing",
        "--peers",
        "3",
        "--max-rounds",
        "3",
        "--seeds",
        "1",
        "--closings",
        "first",
    ]
    done = grapevine(
        *words, "--scenario", "none", "--scenario", "none", "--algorithms", "dpsgd,dpsgd", "--out", str(tmp_path / "a")
    )
    assert done.code == 0, done.err
    assert len(list((tmp_path / "a" / "cells").iterdir())) == 1
    done = grapevine(*words, "--algorithms", ",", "--out", str(tmp_path / "b"))
    assert done.code == 2
    assert "--algorithms: name at least one" in done.err


@pytest.mark.slow
def test_a_failed_run_is_reported_in_the_terminal_and_on_the_page(grapevine: Grapevine, tmp_path: Path) -> None:
    file, out = tmp_path / "crash.toml", tmp_path / "out"
    file.write_text("[[crash]]\npeer = 0\nat = '300ms'\n")
    words = [
        "compare",
        "--simulate",
        "--scenario",
        str(file),
        "--algorithms",
        "sync-sgd",
        "--peers",
        "4",
        "--seeds",
        "1",
    ]
    done = grapevine(
        *words, "--closings", "barrier,first", "--max-rounds", "60", "--target-loss", "1.9", "--out", str(out)
    )
    assert done.code == 0, done.err
    assert "sync-sgd needs its parameter server" in done.out
    page = (out / "report.html").read_text()
    assert "sync-sgd needs its parameter server" in page
    assert "2 runs failed" in page
    assert "methods missed the target" not in page


@pytest.mark.slow
def test_the_cost_of_backup_workers_is_reported(grapevine: Grapevine, tmp_path: Path) -> None:
    words = ["compare", "--simulate", "--peers", "4", "--seeds", "1", "--max-rounds", "5", "--closings", "barrier"]
    done = grapevine(*words, "--algorithms", "sync-sgd", "--backup-workers", "1", "--out", str(tmp_path / "backups"))
    assert done.code == 0, done.err
    assert "25.0% of all gradients were dropped" in " ".join(done.out.split())
    lines = (tmp_path / "backups" / "results.csv").read_text().splitlines()
    values = dict(zip(lines[0].split(","), lines[1].split(","), strict=True))
    assert (values["wasted_fraction"], values["least_share"]) == ("0.25", "0.0")
    assert float(values["sample_skew"]) == pytest.approx(4 / 3)
    assert "25.0% of all gradients were dropped" in (tmp_path / "backups" / "report.html").read_text()
