"""Execute the runs of a comparison: one after the other as real processes, or several at the same time in virtual time."""

import hashlib
import json
import os
import signal
import subprocess
import tempfile
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from grapevine.assembly.algorithm_class import algorithm_class, option_names
from grapevine.assembly.parts import (
    check_edge_weights,
    check_method,
    has_unused_weights,
    make_scenario,
    make_schedule,
    make_stragglers,
    make_topology,
    make_wire,
    without_host_options,
)
from grapevine.compare.baseline import baseline_options, train_alone
from grapevine.compare.cells import ALONE, UNWEIGHTED, Cell, CellResult, load, save
from grapevine.compare.fingerprints import check_unchanged, check_version, make_fingerprints
from grapevine.compare.theory import theory
from grapevine.gossip.algorithms import traits_of
from grapevine.launch.forking.forkserver import context
from grapevine.options.config import Config, flag, validated
from grapevine.options.plug_ins import is_class_spec
from grapevine.options.scenario import files_of
from grapevine.options.sources import DATA_VARIABLE, ENV_ALIASES, ENV_PREFIX
from grapevine.sim.simulate import simulate
from grapevine.sim.simulator import CHUNK_SECONDS
from grapevine.system import own_process
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.training.loading import shared_options
from grapevine_topology import TopologyError

#: Options that the comparison itself sets for each run, so it ignores the values of the user.
_SET_HERE = {"report", "save", "peer", "listen", "addresses", "log_format"}
#: Options that do not change the results. They may differ if a comparison is continued.
_IRRELEVANT = {*_SET_HERE, "tracing"}


def config_of(cell: Cell, base: Config) -> Config:
    """Return the config of one run: the user's options (`base`), without those that have no effect in it. Raise ConfigError."""
    values = _values(cell, base)
    if base.algorithm_options and is_class_spec(cell.algorithm):
        names = option_names(cell.algorithm)
        values["algorithm_options"] = [each for each in base.algorithm_options if each.partition("=")[0] in names]
    misplaced = validated(values).misplaced()
    return validated({name: value for name, value in values.items() if name not in misplaced})


def default_algorithms(base: Config) -> list[str]:
    """Return the algorithms to compare if the user names none. ring-all-reduce is left out if it can't run on the user's topology."""
    graph = base.model_dump(
        include={"peers", "seed", "topology", "topology_options", *base.options_of("topology")}, exclude_unset=True
    )
    try:
        make_schedule(validated({**graph, "algorithm": "ring-all-reduce"}), ignore_weights=True)
    except ConfigError, TopologyError:
        return ["shared-batch", "dpsgd"]
    return ["shared-batch", "ring-all-reduce", "dpsgd"]


def check_cells(cells: Sequence[Cell], base: Config) -> None:
    """Raise ConfigError if a run of the comparison has invalid options, or if an option has no effect in any run."""
    cells = [cell for cell in cells if cell.algorithm != ALONE]
    configs = [config_of(cell, base) for cell in cells]
    for unused in sorted(set(base.algorithm_options).difference(*(config.algorithm_options for config in configs))):
        raise ConfigError(f"--algorithm-option: none of the --algorithms has the option {unused.partition('=')[0]!r}")
    try:
        for config in configs:
            check_method(config)
            make_wire(config)
        if not any(algorithm_class(config.algorithm).uses_edge_weights for config in configs):
            for config in configs:
                check_edge_weights(config)
        for config in configs:
            make_schedule(config, ignore_weights=True)
    except TopologyError as error:
        raise ConfigError(str(error)) from None
    misplaced = [validated(_values(cell, base)).misplaced() for cell in cells]
    for name, message in misplaced[0].items():
        if all(name in others for others in misplaced):
            raise ConfigError(message)


def _without_unused_weights(config: Config, folder: Path) -> Config:
    """Give an algorithm that can't use edge weights the same graph without them, as a file in the folder of the comparison."""
    if not has_unused_weights(config):
        return config
    topology, _ = make_topology(config)
    path = folder / UNWEIGHTED / f"graph-{topology.digest()}.json"
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(topology.matchings or topology.edges))
    return config.model_copy(update={"topology": str(path), "topology_options": ()})


def _values(cell: Cell, base: Config) -> dict[str, Any]:
    own = {"seed": base.seed + cell.seed, "report": None, **({} if cell.lr is None else {"lr": cell.lr})}
    if cell.algorithm == ALONE:
        return baseline_options(base.model_copy(update={"scenario": cell.scenario})) | own
    given = base.model_dump(exclude_unset=True)
    if traits_of(cell.algorithm).shares_batches:
        given.pop("topology", None)
        given.pop("quarantine", None)
    return {**given, "scenario": cell.scenario, "algorithm": cell.algorithm, "closing": cell.closing, **own}


def command_line(config: Config) -> list[str]:
    """Return the options that the user set, as arguments of a command line."""
    arguments: list[str] = []
    for name, value in config.model_dump(exclude_unset=True).items():
        if name in _SET_HERE or value is None:
            continue
        spelled = flag(name)
        if isinstance(value, bool):
            arguments.append(spelled if value else f"--no-{spelled.removeprefix('--')}")
            continue
        for entry in value if isinstance(value, tuple) else (value,):
            arguments += [spelled, str(entry)]
    return arguments


def run_processes(config: Config, on_log: Callable[[Mapping[str, Any]], None] = lambda entry: None) -> dict[str, Any]:
    """Run `grapevine up`, pass each log entry to `on_log`, and return the report.

    An error during training is recorded in the report. An earlier error raises Fatal.
    """
    with tempfile.TemporaryDirectory(prefix="grapevine-compare-") as folder:
        report = Path(folder) / "report.json"
        outputs = ["--log-format", "json", "--report", str(report), "--save", "none"]
        command = own_process.command("grapevine", "up", *command_line(config), *outputs)
        code, error = _run_command(command, on_log)
        if code == ExitCode.INTERRUPTED:
            raise KeyboardInterrupt
        if not report.exists():
            raise Fatal(ExitCode(code) if code in set(ExitCode) else ExitCode.BUG, error)
        content: dict[str, Any] = json.loads(report.read_text())
        return content


def _run_command(command: Sequence[str], on_log: Callable[[Mapping[str, Any]], None]) -> tuple[int, str]:
    """Run `grapevine up` with a log in JSON. Return the exit code, and the last error message from the log."""
    last = "the run ended before training began"
    # The run gets all options on its command line, and none from the environment.
    env = {k: v for k, v in os.environ.items() if not k.startswith(ENV_PREFIX) and k not in ENV_ALIASES.values()}
    if DATA_VARIABLE in os.environ:
        env[DATA_VARIABLE] = os.environ[DATA_VARIABLE]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, env=env) as process:
        assert process.stderr is not None
        try:
            for line in process.stderr:
                entry = _parse(line)
                if entry is None:
                    last = line.strip() or last
                    continue
                on_log(entry)
                if entry["event"] == "failed":
                    last = entry["message"]
        except BaseException:
            process.kill()  # its peers detect this, and stop
            raise
    return process.returncode, last


def _parse(line: str) -> dict[str, Any] | None:
    """Return the log entry in a line of standard error. Return None if the line is not from Grapevine."""
    try:
        entry = json.loads(line)
    except ValueError:
        return None
    return entry if isinstance(entry, dict) and "event" in entry else None


def run_cells(
    cells: Sequence[Cell],
    base: Config,
    folder: Path,
    *,
    simulated: bool,
    on_result: Callable[[CellResult], None],
    on_log: Callable[[Cell, Mapping[str, Any]], None] = lambda cell, entry: None,
) -> list[CellResult]:
    """Execute the runs that have no result in `folder` yet, and save each result immediately.

    Args:
        on_result: Called with each result, starting with those that were already saved.
        on_log: Called with each log entry of a run on real processes.

    Returns:
        The results of all runs, in the order of `cells`.

    Raises:
        ConfigError: If runs are missing, and the finished ones are from another version.
        Fatal: If a run fails before training.
    """
    results: dict[Cell, CellResult] = {}
    for cell in cells:
        if (kept := load(cell, folder)) is not None:
            results[cell] = kept
            on_result(kept)
    missing = {cell: _without_unused_weights(config_of(cell, base), folder) for cell in cells if cell not in results}
    if missing:
        check_version(folder)
    # Real runs would slow each other down, so they run one after the other.
    real = ((cell, _real(cell, config, partial(on_log, cell))) for cell, config in missing.items())
    reports = _virtual(missing, base) if simulated else real
    # If a signal interrupts this loop, the traceback still refers to the generator `reports`, so Python does not close it. Close it
    # explicitly, which ends its processes.
    with closing(reports):
        for cell, report in reports:
            expected = theory(config_of(cell, base), report, CHUNK_SECONDS if simulated else 0.0)
            result = results[cell] = CellResult(cell, report, expected)
            save(result, folder)
            on_result(result)
    return [results[cell] for cell in cells]


def _real(cell: Cell, config: Config, on_log: Callable[[Mapping[str, Any]], None]) -> dict[str, Any]:
    return train_alone(config, simulated=False) if cell.algorithm == ALONE else run_processes(config, on_log)


def _virtual(cells: Mapping[Cell, Config], base: Config) -> Generator[tuple[Cell, dict[str, Any]]]:
    """Simulate as many runs at the same time as there are processors, and yield their reports. Virtual time does not depend on the load."""
    if not cells:
        return
    # The terminal sends Ctrl-C to all processes. Only this one handles it, and then ends the others.
    ignore_interrupts = partial(signal.signal, signal.SIGINT, signal.SIG_IGN)
    cores = os.process_cpu_count() or 1
    pool = ProcessPoolExecutor(min(cores, len(cells)), context(base), initializer=ignore_interrupts)
    try:
        alone = partial(train_alone, simulated=True)
        running = {
            pool.submit(alone if cell.algorithm == ALONE else simulate, config): cell for cell, config in cells.items()
        }
        for finished in as_completed(running):
            yield running[finished], finished.result()
    except BrokenProcessPool:
        raise Fatal(
            ExitCode.BUG, "the process of a simulation was killed, perhaps because the memory was full"
        ) from None
    finally:
        for process in list(pool._processes.values()):  # otherwise unfinished simulations would continue for minutes
            process.terminate()
        if pool._result_queue is not None:  # otherwise the pool could wait forever for the rest of an incomplete report
            pool._result_queue._writer.close()  # type: ignore[attr-defined]
        pool.shutdown(cancel_futures=True)


def _fingerprint(scenario: str, base: Config) -> str:
    """Return a hash of the contents of all files that belong to a scenario. With it, `open_folder` detects that a scenario has changed."""
    config = validated({**base.model_dump(), "scenario": scenario})
    loaded = make_scenario(config)
    traces = {slow.trace.file for slow in make_stragglers(config, loaded) if slow.trace is not None}
    digest = hashlib.sha256()
    for file in [*files_of(scenario, loaded), *map(Path, sorted(traces))]:
        digest.update(file.read_bytes())
    return digest.hexdigest()[:16]


def open_folder(
    folder: Path,
    base: Config,
    *,
    simulated: bool,
    resume: bool,
    scenarios: Collection[str] = ("none",),
    cells: Sequence[Cell] = (),
) -> None:
    """Create the output folder of a comparison, and record its settings there.

    Args:
        resume: Continue the comparison whose results are in the folder.
        cells: The planned runs.

    Raises:
        ConfigError: If the folder can't be written, or has results and `resume` is false. Also if the options, a scenario, the topology
            or the user's code changed since these results.
    """
    settings = {**without_host_options(base).model_dump(mode="json", exclude=_IRRELEVANT), "simulated": simulated}
    files = {name: _fingerprint(name, base) for name in scenarios}
    configs = {cell: config_of(cell, base) for cell in cells}
    fingerprints = make_fingerprints(configs, base.task)
    path = folder / "settings.json"
    if any((folder / "cells").glob("*.json")):
        if not resume:
            raise ConfigError(
                f"--out: {folder} already has finished runs; continue with --resume, or choose another folder"
            )
        try:
            before = json.loads(path.read_text())
        except OSError, ValueError:
            raise ConfigError(
                f"--resume: can't read {path}, which has the options of the earlier runs; choose another --out"
            ) from None
        if before.get("task_options"):  # earlier releases stored those of the host too
            before["task_options"] = shared_options(base.task, before["task_options"])
        for name, value in settings.items():
            if before.get(name, value if name not in base.model_dump(exclude_unset=True) else None) != value:
                difference = f"the runs in {folder} have {flag(name)} {before.get(name)}, not {value}"
                raise ConfigError(f"--resume: {difference}; use the same options or choose another --out")
        for name, fingerprint in files.items():
            if before.get("files", {}).get(name, fingerprint) != fingerprint:
                raise ConfigError(
                    f"--resume: scenario {name} has changed since the runs in {folder}; choose another --out"
                )
        files = {**before.get("files", {}), **files}
        recorded = before.get("fingerprints", {})
        check_unchanged(configs, folder, recorded, fingerprints)
        fingerprints = {**recorded, **fingerprints}
    try:
        folder.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps({**settings, "files": files, "fingerprints": fingerprints}, indent=1) + "\n")
    except OSError as error:
        raise ConfigError(f"--out: can't write to {folder}: {error.strerror}") from None
