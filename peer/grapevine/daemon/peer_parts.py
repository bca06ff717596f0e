"""Builds a peer's components, such as the model, the algorithm and the trainer, from its options."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.utils.data import Dataset

from grapevine.assembly.elasticity import MAX_GROWTH, growth_obstacle, schedule_of_peer
from grapevine.assembly.parts import (
    handshake_options,
    make_accumulator,
    make_algorithm,
    make_model,
    make_optimizer,
    make_policy,
    make_real_scenario,
    make_schedule,
    make_shares,
    make_stragglers,
    make_stream,
    nominal_chunk_seconds,
)
from grapevine.daemon.trainer_choice import TrainerKind, first_chunk, make_gradient_worker
from grapevine.options.config import Config, flag
from grapevine.options.scenario import Scenario
from grapevine.protocols.gossip.algorithm import Algorithm, Optimizer
from grapevine.protocols.gossip.closing import ClosingPolicy
from grapevine.protocols.gossip.effects import Accumulated
from grapevine.system.exit_codes import ConfigError
from grapevine.system.torch_internals import BatchNorm
from grapevine.training.accumulator import Samples
from grapevine.training.chunk import LocalGradientWorker
from grapevine.training.devices import device_of_peer
from grapevine.training.flat import FlatModel
from grapevine.training.optimizer import MasterOptimizer
from grapevine.training.task import Task, build_model, check_task, load_task
from grapevine.training.trainer import ChunkEvent, Trainer
from grapevine.transport.base import Identity
from grapevine_topology import Schedule


class RoundTrainer(Protocol):
    """The interface to a peer's local computation in each round, for tasks and scripts. `Trainer` documents the methods."""

    def begin(self) -> None: ...

    def start(self) -> None: ...

    def stop(self, timeout: float) -> bool: ...

    def open(self, round: int, params: Tensor, lock: AbstractContextManager[object], samples_clock: int, /) -> None: ...

    def close(self, round: int, reason: str) -> Accumulated: ...

    def hold(self) -> bool: ...

    def seek(self, position: int) -> None: ...

    def revoke(self, num_samples: int, fate: str = "abandoned") -> None: ...

    @property
    def in_flight(self) -> bool: ...

    @property
    def quota_done(self) -> bool: ...

    @property
    def quota_chunks(self) -> int: ...

    @property
    def position(self) -> int: ...

    @property
    def local_optimizer(self) -> Optimizer | None: ...

    @property
    def samples(self) -> Samples: ...

    @property
    def seconds(self) -> tuple[float, float]: ...


@dataclass(frozen=True, slots=True)
class Parts:
    """The components of a peer, except for the transport.

    Attributes:
        task: None if the training loop is a script of the user.
        trainer_kind: Whether a thread or a process computes the gradients.
        fingerprint: A hash of the names, shapes and dtypes in the model. It must be equal on all peers.
        integers: The integer buffers of the model in the trainer, by name.
        data: The training set. None if another process computes the gradients, because then only that process may read the data.
        min_samples: How many samples the model needs at a time. BatchNorm can't compute the statistics of a single one.
        shapes: The shapes of the trained parameters of a task.
    """

    task: Task | None
    schedule: Schedule
    scenario: Scenario
    algorithm: Algorithm
    closing: ClosingPolicy
    trainer: RoundTrainer
    trainer_kind: TrainerKind
    fingerprint: str
    identity: Identity
    integers: Mapping[str, Tensor]
    data: Dataset[Any] | None
    min_samples: int = 1
    shapes: tuple[tuple[int, ...], ...] = ()


def identity(config: Config, peer: int, schedule: Schedule, fingerprint: str, **more: str) -> Identity:
    """Return what two peers compare when they connect: the run, the layout of the model, and the options that must be equal."""
    settings = {
        flag(name): "none" if value is None else str(value) for name, value in handshake_options(config).items()
    }
    settings["the schedule (--topology, --seed)"] = schedule.digest()
    max_growth = 0 if growth_obstacle(config, schedule) else MAX_GROWTH
    return Identity(config.run, peer, config.peers, fingerprint, settings | more, max_growth=max_growth)


def assemble(config: Config, peer: int, notify: Callable[[ChunkEvent], None]) -> Parts:
    """Build the parts of a peer.

    Raises ConfigError, TopologyError, TaskError, PartitionError or StragglerError. Each message is one sentence.

    Args:
        notify: A function that the trainer calls after each chunk.
    """
    task = load_task(config.task, check=False)
    device_of_peer(config.device, peer)  # after the task, whose module may import the backend of the device
    data = check_task(task)
    scenario = make_real_scenario(config)
    schedule = schedule_of_peer(config, make_schedule(config), peer)
    if peer >= config.peers and (obstacle := growth_obstacle(config, schedule)):
        raise ConfigError(f"--peer: there is no peer {peer} among {config.peers}, and {obstacle}")
    # This reads the labels of the data. It must happen before a process for gradients starts, because that one reads the same files.
    shares = make_shares(config, task, data, peer + 1)
    order = partial(make_stream, config, shares, peer)
    # This may fork a process, so it comes before the large vectors of the peer. Otherwise the new process would keep a copy of them.
    gradient_worker, trainer_kind = make_gradient_worker(config, peer, task, data, order())
    try:
        master = make_model(config, task)
        fingerprint = master.layout.fingerprint()
        algorithm = make_algorithm(config, peer, master.vector, make_optimizer(config, task, master, master.vector))
        accumulator = make_accumulator(
            config, master.vector, partial(make_optimizer, config, task, master), owns_worker=True
        )
        stragglers, chunk_seconds = (
            make_stragglers(config, scenario, peer + 1)[peer],
            nominal_chunk_seconds(config, scenario),
        )
        return Parts(
            task=task,
            schedule=schedule,
            scenario=scenario,
            algorithm=algorithm,
            closing=make_policy(config, peer),
            trainer=Trainer(gradient_worker, order(), accumulator, stragglers, chunk_seconds, notify),
            trainer_kind=trainer_kind,
            fingerprint=fingerprint,
            identity=identity(config, peer, schedule, fingerprint),
            integers=gradient_worker.integers,
            data=data if trainer_kind == "thread" else None,
            min_samples=1 + any(isinstance(layer, BatchNorm) for layer in master.module.modules()),
            shapes=tuple((*each.shape,) for each in master.layout.parameters(master.vector).values()),
        )
    except BaseException:
        gradient_worker.close()
        raise


def warm_up(config: Config, parts: Parts) -> None:
    """Compute the gradient of one chunk and one step of the optimizer, and discard the results. The peer does not change.

    The first calls of torch functions are slow. Without this, they would delay the first round. If another process computes the gradients,
    this function only runs the step. That process computes a first chunk itself.
    """
    if parts.task is None:
        return  # the training loop is a script in another process
    # Only the process that computes the gradients needs the GPU.
    device = "cpu" if parts.data is None else device_of_peer(config.device, parts.identity.peer)
    model = FlatModel(build_model(parts.task, config.seed).to(device))
    with suppress(Exception):  # the first chunk of the training reports the error of a task
        if parts.data is None:
            gradient = torch.zeros_like(model.vector)
        else:
            worker = LocalGradientWorker(parts.task, model, parts.data)
            gradient = worker.compute(first_chunk(config, parts.data)).gradient
        MasterOptimizer(parts.task, model.layout, model.vector.cpu(), config.optimizer, config.lr).step(gradient, 0)
