"""`grapevine simulate`: simulate a run in virtual time, and print the summary."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from grapevine.assembly.parts import parameter_server_of
from grapevine.monitoring.report.divergence import Lowest, collapsed, divergence, has_collapsed
from grapevine.monitoring.report.model_file import pack_model
from grapevine.monitoring.report.observation import model_of
from grapevine.monitoring.terminal.console import ProgressLine, Reporter
from grapevine.monitoring.terminal.live import describe, summary
from grapevine.options.config import TIMING, Config
from grapevine.options.plan import TrainingPlan
from grapevine.sim.simulate import simulate
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.user_errors import describe_error, position_of
from grapevine.tasks.results import Results
from grapevine.training.task import TaskError

#: With more peers that share their batches, a simulation takes minutes.
MANY_PEERS = 100


def run_simulation(
    config: Config, console: Console, *, exact: bool, num_parameters: int, save: Path | None = None
) -> None:
    """Simulate a run, write its report, and print its summary. The arguments are the options of the command. Raise Fatal or ConfigError."""

    def on_start(plan: TrainingPlan) -> None:
        console.print(describe(config) + ", simulated", style="dim", soft_wrap=True)
        Reporter(console).show_plan(plan)
        if config.method.shares_batches and config.peers > MANY_PEERS:
            console.print("all peers are connected, so this simulation is slow; with --algorithm dpsgd it is fast")

    line = ProgressLine(console)

    def on_progress(simulation: Simulation) -> None:
        if simulation.curve:
            seen = simulation.curve[-1]
            line.show(f"{seen.seconds:9.1f} virtual s  round {seen.rounds:6.0f}  loss {seen.loss:7.4f}")

    def on_end(simulation: Simulation) -> None:
        if save is not None and (weights := simulation.weights()):
            mean = model_of(simulation.models(), weights, parameter_server_of(config))
            facts = {"rounds": simulation.rounds, "samples": simulation.samples()}
            results.save_model(mean, facts, partial(pack_model, config, simulation.replica))

    if save is not None and config.task == TIMING:
        raise ConfigError(f"--save: --task {TIMING} has no model; leave it out")
    with (
        Results(config.model_copy(update={"save": save or Path("none")}), Reporter(console)) as results,
        _reporting_the_task(),
    ):
        report = simulate(
            config, exact=exact, num_parameters=num_parameters, on_start=on_start, progress=on_progress, on_end=on_end
        )
        _check_loss(report)
        results.write_report(report)
    if config.task == TIMING:
        console.print(_timing_summary(report))
    else:
        console.print(summary(report, config.target_loss))
    simulated = report["simulation"]
    console.print(
        f"simulated {report['wall_seconds']:.1f} s in {simulated['seconds']:.1f} s ({simulated['events']:,} events)",
        style="dim",
    )
    results.announce()
    if report["error"] is not None:
        raise Fatal(ExitCode(simulated["exit_code"]), report["error"])


@contextmanager
def _reporting_the_task() -> Iterator[None]:
    """Convert an exception from the user's code to Fatal. The simulator calls the task directly, so any other one is a bug of its own."""
    try:
        yield
    except Fatal, ConfigError:
        raise
    except TaskError as error:
        raise Fatal(ExitCode.TASK, str(error)) from None
    except (Exception, SystemExit) as error:
        if not position_of(error):
            raise
        raise Fatal(ExitCode.TASK, f"the task failed: {describe_error(error)}") from None


def _check_loss(report: dict[str, Any]) -> None:
    """Mark the run as failed if it has diverged or collapsed. The first point of the curve belongs to the untrained model."""
    if report["error"] is not None or report["train_loss"] is None or not report["curve"]:
        return
    loss, first = report["train_loss"], report["curve"][0]["loss"]
    best = min(report["curve"], key=lambda each: each["loss"])
    lowest = Lowest(best["loss"], None, round(best["rounds"]), 0)
    fatal = divergence(loss, lambda: first)
    if fatal is None and has_collapsed(lowest, (loss, None), lambda: loss, lambda: first):
        fatal = collapsed(lowest, loss)
    if fatal is not None:
        report["error"], report["simulation"]["exit_code"] = fatal.message, int(fatal.code)


def _timing_summary(report: dict[str, Any]) -> str:
    """Return the summary of a run with the task `timing`, which simulates only times and trains no model."""
    wasted = f", {report['wasted_fraction']:.1%} of all gradients dropped" if report["wasted_fraction"] else ""
    share = report["least_share"]
    least = "" if share is None else f", min data share {share:.0%} (peer {report['least_share_peer']})"
    return (
        f"{report['rounds']} rounds, {report['samples']:,} samples in {report['wall_seconds']:.2f} virtual s "
        f"({report['samples'] / report['wall_seconds'] if report['wall_seconds'] else 0:,.0f} samples/s), "
        f"idle {report['idle_fraction']:.0%}, {report['finished_fraction']:.0%} of all chunks finished{wasted}{least}"
    )
