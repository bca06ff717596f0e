"""Simulates a training run and returns its report. `grapevine simulate`, `grapevine compare` and the benchmarks call this."""

import time
from collections.abc import Callable
from typing import Any

import torch

from grapevine.assembly.parts import BAD_INPUT
from grapevine.monitoring.report.report import Run, make_report
from grapevine.options.config import TIMING, Config
from grapevine.options.plan import TrainingPlan
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal


def simulate(
    config: Config,
    *,
    exact: bool = False,
    num_parameters: int = 50_826,
    on_start: Callable[[TrainingPlan], object] = lambda plan: None,
    progress: Callable[[Simulation], None] = lambda simulation: None,
    on_end: Callable[[Simulation], None] = lambda simulation: None,
) -> dict[str, Any]:
    """Simulate a training run.

    Args:
        config: The options of the run.
        exact: Whether to use the same micro-batches as a real peer, which is slower but gives bitwise identical gradients.
        num_parameters: The model size to assume for `--task timing`, which has no model.
        on_start: Called with the plan, after the options are validated.
        progress: Called after each evaluation.
        on_end: Called after the training.

    Returns:
        A report with the fields of a real run, in virtual time. The additional field `simulation` has the wall-clock duration, the number
        of events and the exit code.

    Raises:
        Fatal: If the options are invalid.
    """
    torch.set_num_threads(1)
    started = time.monotonic()
    try:
        _check(config)
        simulation = Simulation(config, exact=exact, num_parameters=num_parameters, progress=progress)
        on_start(simulation.peers[0].algorithm.state.plan)
        simulation.run()
    except BAD_INPUT as error:
        raise Fatal(ExitCode.CONFIG, str(error)) from None
    took = time.monotonic() - started
    on_end(simulation)
    code = simulation.failure.code if simulation.failure is not None else ExitCode.OK
    cost = {"seconds": took, "events": simulation.event_queue.num_events, "exit_code": int(code)}
    return {**_report(config, simulation), "simulation": cost}


def _check(config: Config) -> None:
    if config.monitor is not None:
        raise ConfigError(
            "the simulator keeps no best model and does not stop early; leave out these options, or use grapevine up"
        )
    if config.compression:
        raise ConfigError("--compress: the simulator does not compress gradients; leave it out, or use grapevine up")
    if config.max_epochs and config.task == TIMING:
        raise ConfigError(f"--max-epochs: --task {TIMING} has no training set; use --max-samples")
    if not (config.max_rounds or config.max_samples or config.max_epochs or config.max_seconds):
        if config.task == TIMING:
            raise ConfigError(
                "--task timing has no loss, so --target-loss cannot end the run: give --max-rounds or --max-seconds"
            )
        if config.target_loss is None:
            raise ConfigError("a simulation needs an end: give --target-loss, --max-rounds or --max-seconds")


def _report(config: Config, simulation: Simulation) -> dict[str, Any]:
    run = Run(
        config=config.model_copy(update={"lr": simulation.replicas[0].lr}) if simulation.replicas else config,
        error=simulation.failure.message if simulation.failure is not None else None,
        seconds_to_target=simulation.seconds_to_target,
        wall_seconds=simulation.event_queue.now,
        start_seconds=0.0,
        stop_reason=simulation.stop_reason,
        curve=simulation.curve,
        summaries=simulation.summaries(),
        models=dict(zip(simulation.scored(), simulation.models(), strict=True))
        if simulation.evaluator is not None
        else {},
        weights=simulation.weights(),
        lost=dict.fromkeys(simulation.crashed, "crashed"),
        plan=simulation.peers[0].algorithm.state.plan,
    )
    return make_report(run, simulation.evaluator)
