"""The single-machine baseline of a comparison: the fastest peer of a scenario trains alone on the whole dataset."""

import math
import os
import statistics
import time
from collections.abc import Iterator
from typing import Any

import torch

from grapevine.assembly.parts import BAD_INPUT, make_scenario, make_stragglers, nominal_chunk_seconds
from grapevine.monitoring.report.observation import Observation, time_at_loss
from grapevine.monitoring.report.report import Run, make_report
from grapevine.options.config import Config
from grapevine.sim.simulator import CHUNK_SECONDS
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.tasks.launch.single_machine import SingleMachine
from grapevine.tasks.results import loss_of
from grapevine.training.chunks.accumulator import NONFINITE_LIMIT
from grapevine.training.stragglers import Slowness

#: The options that also apply without a cluster.
_KEPT = {
    *("run", "task", "task_options", "batch_size", "chunks", "lr", "optimizer", "device"),
    *("target_loss", "max_rounds", "max_samples", "max_epochs", "max_seconds", "eval_every", "eval_samples"),
}


def baseline_options(cluster: Config) -> dict[str, Any]:
    """Return the options of the baseline for a cluster. It has none of the scenario's random delays, pauses and failures."""
    scenario = make_scenario(cluster)

    def chunk_seconds(peer: Slowness) -> float:
        return statistics.fmean(peer.trace.seconds) if peer.trace else nominal_chunk_seconds(cluster, scenario)

    fastest = min(make_stragglers(cluster, scenario), key=lambda p: p.constant * (chunk_seconds(p) or CHUNK_SECONDS))
    return {
        **{name: getattr(cluster, name) for name in _KEPT & cluster.model_fields_set},
        "peers": 1,
        "algorithm": "shared-batch",
        "chunk_seconds": chunk_seconds(fastest),
        "straggler": () if fastest.constant == 1 else (f"0={fastest.constant:f}x",),
    }


def train_alone(config: Config, *, simulated: bool) -> dict[str, Any]:
    """Train the baseline in a plain loop, without a daemon, and return its report. Raise Fatal if the task fails.

    Args:
        config: A config with the `baseline_options`.
        simulated: Whether the time is virtual. Otherwise each step is timed, and counts at least as long as its emulated duration.
    """
    if simulated or "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(1)  # like a peer
    started = time.monotonic()
    try:
        machine = SingleMachine(config, on_cpu=simulated, is_timed=True)
    except BAD_INPUT as error:
        raise Fatal(ExitCode.CONFIG, str(error)) from None
    evaluator = machine.evaluator
    curve: list[Observation] = []
    reached, failure = None, None
    for steps, seconds in _evaluation_times(machine, config, simulated=simulated):
        loss = loss_of(evaluator, machine.params, lambda: False)
        curve.append(Observation(seconds, steps, loss, 0.0, steps * config.batch_size))
        if not math.isfinite(loss) or machine.nonfinite_in_a_row >= NONFINITE_LIMIT:
            failure = "the loss or its gradient is NaN or infinite; lower --lr or look at the data"
            break
        if config.target_loss is not None and loss <= config.target_loss:
            reached = time_at_loss(curve[-2] if simulated and steps else None, curve[-1], config.target_loss)
            break
    last, reason = curve[-1], failure or ("limit reached" if reached is None else "target loss reached")
    run = Run(
        config, failure, reached, last.seconds, 0.0, reason, curve, summaries=[], models={0: machine.params.cpu()}
    )
    report = make_report(run, evaluator) | {"rounds": last.rounds, "samples": last.samples, "idle_fraction": 0.0}
    report["epochs"] = machine.length.epochs(last.samples)
    return report | ({"simulation": {"seconds": time.monotonic() - started}} if simulated else {})


def _evaluation_times(machine: SingleMachine, config: Config, *, simulated: bool) -> Iterator[tuple[int, float]]:
    """Train until a limit of the run. Yield (steps, seconds) at the start, after each `--eval-every` seconds, and at the end."""
    (slowness,) = make_stragglers(config, make_scenario(config))
    emulated = config.batch_chunks * (config.chunk_seconds or (CHUNK_SECONDS if simulated else 0.0))
    most_steps = min(config.max_rounds or math.inf, machine.length.sample_limit / config.batch_size)
    steps, seconds, due = 0, 0.0, 0.0
    while steps < most_steps and seconds < (config.max_seconds or math.inf):
        if seconds >= due:
            yield steps, seconds
            due += config.eval_every
        began = time.monotonic()
        machine.step(seconds)
        seconds += slowness.constant * max(emulated, 0.0 if simulated else time.monotonic() - began)
        steps += 1
    yield steps, seconds
