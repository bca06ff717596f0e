"""Exports checkpoints after a run whose final model is lost or ruined."""

import shlex

from rich.console import Console

from grapevine.checkpoints.checkpoints import SUFFIX
from grapevine.checkpoints.good_checkpoint import GOOD
from grapevine.checkpoints.snapshot import read_facts
from grapevine.monitoring.report.best_model import best_path
from grapevine.monitoring.terminal.console import Reporter
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.tasks.results import Results


def rescue(results: Results, reporter: Reporter) -> None:
    """After the exit code 7, export the checkpoint of the last good validation, and print how to continue from it."""
    config = results.config
    if results.fatal is None or results.fatal.code is not ExitCode.NONFINITE:
        return
    folder = config.checkpoint and config.checkpoint / GOOD
    files = [] if folder is None else [*folder.glob(f"peer-*/*{SUFFIX}")]
    if folder is None or not files:
        if folder is not None:
            advice = f"this host has no checkpoint of a good validation; if no other one has {folder}, start again with a new --run"
            reporter.emit(advice, "said", style="yellow")
        elif results.validations and not config.monitor:
            reporter.emit("to keep the last good model of a run, add --checkpoint FOLDER", "said", style="yellow")
        return
    from grapevine.cli.export import export_checkpoints  # it loads the code for scripts too

    path = best_path(results.peer_config.save, GOOD)
    try:
        if path is not None:
            export_checkpoints([folder], path, Console(quiet=True), config.task)
    except (ConfigError, Fatal) as error:
        reporter.emit(f"the last good model was not exported: {error}", "said", style="yellow")
        path = None
    export = shlex.join(["grapevine", "export", str(folder), "--task", config.task])
    lines = [
        f"the last good checkpoint, from round {max(read_facts(each).round for each in files)}, is in {folder}"
        + (f", and its model in {path}" if path else ""),
        f"to export it: {export}",
        f"to continue from it, fix the cause, copy it to all hosts, and repeat the command with: --resume {shlex.quote(str(folder))}",
    ]
    reporter.emit("\n".join(lines), "good-model", style="yellow", folder=str(folder), path=path and str(path))
