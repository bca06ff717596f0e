"""Connects a peer's replica with its algorithm, optimizer and accumulator. Real and simulated peers call the same functions."""

import math
from collections.abc import Callable, Sequence
from functools import cache, lru_cache, partial

import numpy as np
import torch
from torch import Tensor

from grapevine.assembly.algorithm_class import configured_class
from grapevine.assembly.parts import (
    epoch_samples,
    make_accumulator,
    make_algorithm,
    make_length,
    make_optimizer,
    make_state,
    make_stream,
    parameter_server_of,
    planned_samples,
    planned_steps,
    samples_per_step,
    steps_locally,
)
from grapevine.gossip.core.algorithm import Algorithm, Optimizer, PeerState
from grapevine.gossip.core.run_length import TICKS, Elapsed, RunLength, no_time_limit
from grapevine.members.limits import LENGTHS
from grapevine.options.config import Config
from grapevine.training.chunks.accumulator import Accumulator
from grapevine.training.data.reading import batch_reader, first_samples
from grapevine.training.data.sampling import DataShare, PrivateSeeds
from grapevine.training.devices import CPU
from grapevine.training.model.local_state import UnchangedEntries
from grapevine.training.model.replica import Replica
from grapevine.training.step.learning_rates import ScheduleClock
from grapevine.training.step.optimizer import MasterOptimizer
from grapevine.training.task import TaskError, num_samples
from grapevine.training.vector_pool import VectorPool

#: Builds an optimizer for a vector [d].
MakeOptimizer = Callable[[Tensor, ScheduleClock | None], Optimizer]


def load_replica(
    config: Config,
    private: PrivateSeeds | None = None,
    device: torch.device = CPU,
    on_built: Callable[[Replica], None] = lambda replica: None,
) -> Replica:
    """Load the task with its data, and check it. `on_built` is called as soon as the module exists. Raises TaskError."""
    replica = Replica.load(
        config.task, config.seed, None if private is None else private.order, device, config.task_options
    )
    replica.is_alone = config.peers == 1 and not config.is_open
    on_built(replica)
    return replica.check(has_common_batch=config.partition != "own" or config.peers == 1)


def initialize(config: Config, replica: Replica, shares: Sequence[DataShare]) -> None:
    """Let a model initialize itself from the run's first batch, which is that of peer 0 on all peers. Raises TaskError."""
    if not replica.findings.initialized:
        return
    order = make_stream(config, shares, 0)
    order.chunk_samples = config.batch_size
    seed, data = order.seed, first_samples(replica.train_data, config.batch_size)
    indices = order.next() if data is replica.train_data else np.arange(num_samples(data))
    replica.initialize(partial(batch_reader(data, replica.task.loader), indices, 0), seed)


def optimizer_of(
    config: Config, replica: Replica, params: Tensor, clock: ScheduleClock | None = None
) -> MasterOptimizer:
    """Return a replica's optimizer for a vector [d]. Only that of the training steps has a `clock`. Raises TaskError and ConfigError."""
    has_server = parameter_server_of(config) is not None and not steps_locally(config) and config.peers > 1
    why = f"with {config.algorithm}, the parameter server and its workers do not share that change; register it as a buffer"
    guard = UnchangedEntries(replica.local_state, why, allowed=replica.moving_frozen)
    epoch = epoch_samples(config, replica.epoch_data)
    has_one_model = has_server or configured_class(config).sums_gradients
    with replica.setting_up():
        optimizer = make_optimizer(
            *(config, replica.task, replica.model, params, epoch),
            clock=clock,
            calls_hook=clock is None or not configured_class(config).prepares_gradients,
            after_step=guard.check if has_server else lambda: None,
            is_mixed=config.peers > 1 and (steps_locally(config) or not has_one_model),
        )
    replica.lr = optimizer.rule.lr
    if has_server:
        if config.method.idle_peer is not None and (moving := replica.moving_frozen):
            raise TaskError(f"the forward pass changes the frozen parameter {moving[0]!r}, but {why}.")
        guard.allow_changes()
    return optimizer


def make_training(
    config: Config,
    peer: int,
    params: Tensor,
    optimizer: MakeOptimizer,
    *,
    num_params: int = 0,
    num_elements: int | None = None,
    pool: VectorPool | None = None,
    epoch: int = 0,
    elapsed: Elapsed = no_time_limit,
) -> tuple[Algorithm, Accumulator]:
    """Return a peer's algorithm, and the result of `make_accumulator`, which describes the arguments. They share one call of `optimizer`.

    Args:
        num_elements: The size of the simulated model if `params` is empty, as with the task `timing`.
        epoch: The result of `epoch_samples`.
    """
    length = make_length(config, epoch, elapsed)
    clock = _schedule_clock(config, length, lambda: state, lambda: accumulator.local_step)
    accumulator: Accumulator = make_accumulator(
        config, params, lambda y: optimizer(y, clock), pool=pool, num_params=num_params
    )
    stepping = accumulator.local_optimizer or optimizer(params, clock)
    state: PeerState = make_state(config, peer, params, stepping, num_elements=num_elements, length=length)
    algorithm = make_algorithm(config, state)
    if accumulator.local_optimizer is not None:
        algorithm.state.optimizer = _OuterOptimizer(partial(optimizer, params, None))
    return algorithm, accumulator


def _schedule_clock(
    config: Config, length: RunLength, state: Callable[[], PeerState], local_step: Callable[[], int]
) -> ScheduleClock:
    """Return a clock with which a learning-rate schedule ends at the run's limit, however many samples the rounds contain."""
    samples, epoch = samples_per_step(config), length.epoch_samples
    # The steps of a long round follow the own clock, because the peers' models differ during them anyway.
    step_ticks = length.own_ticks if steps_locally(config) else lambda: length.ticks

    @lru_cache(1)
    def totals_for(*limits: float | None) -> tuple[int | None, int | None]:
        run = config.model_copy(update=dict(zip(LENGTHS, limits, strict=True)))
        return planned_samples(run, epoch), planned_steps(run, epoch)

    def totals() -> tuple[int | None, int | None]:
        return totals_for(*(getattr(length, name) for name in LENGTHS))

    def in_samples() -> bool:
        return length.max_samples is not None or length.max_epochs is not None

    def planned() -> int:
        if length.max_rounds and not in_samples() and totals()[0]:
            return state().projected_clock(length.max_rounds)
        return int(length.sample_limit) if length.sample_limit < math.inf else 0

    def steps(in_ticks: bool) -> int:
        round, clock = state().round_start
        if not in_samples():
            return step_ticks() - 1 if in_ticks else round * config.local_steps + local_step()
        clock = int(min(clock + samples * local_step(), length.sample_limit - 1))
        return int(clock * TICKS / length.sample_limit) if in_ticks else clock // samples

    def epochs() -> int:
        clock = min(state().round_start[1] + samples * local_step(), length.sample_limit - 1)
        return int(clock // length.epoch_samples) if length.epoch_samples else 0

    return ScheduleClock(planned, lambda: length.ticks, step_ticks, steps, totals, epochs, monitors_of(config))


def monitors_of(config: Config) -> dict[str, str]:
    """Return the default metric of a plateau scheduler for each mode: `--monitor` if it has that mode."""
    return {**ScheduleClock().monitors, **({str(config.monitor_mode): config.monitor} if config.monitor else {})}


class _OuterOptimizer:
    """`PeerState.optimizer` with local steps. Only a plug-in may use it, so it is built on demand."""

    def __init__(self, build: Callable[[], Optimizer]) -> None:
        self._built = cache(build)

    def step(self, gradient: Tensor, samples_clock: int, scale: float = 1.0, weight: float = 1.0) -> None:
        self._built().step(gradient, samples_clock, scale, weight)

    def learning_rate(self, samples_clock: int) -> float:
        return self._built().learning_rate(samples_clock)
