"""Builds a peer's components, such as the model, the algorithm and the trainer, from its options."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, Protocol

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
    mixes_on_device,
    nominal_chunk_seconds,
    project_schedule,
)
from grapevine.assembly.private_seeds import private_seeds
from grapevine.assembly.splitting import make_planner
from grapevine.daemon.trainer_choice import TrainerKind, first_chunk, local_peers, make_gradient_worker
from grapevine.gossip.core.algorithm import Algorithm, Optimizer
from grapevine.gossip.core.effects import Accumulated
from grapevine.gossip.round_closing.policies import ClosingPolicy
from grapevine.options.config import Config, flag
from grapevine.options.scenario import Scenario
from grapevine.system.exit_codes import ConfigError
from grapevine.system.generators import SECRET_BIT, seed_cpu_generators
from grapevine.system.torch_internals import BatchNorm
from grapevine.training.chunks.accumulator import Samples
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.chunks.trainer import ChunkEvent, GradientWorker, Trainer
from grapevine.training.data import with_shards
from grapevine.training.devices import CPU, device_of_peer, free_bytes, has_streams
from grapevine.training.flat import FlatModel, Layout
from grapevine.training.optimizer import MasterOptimizer
from grapevine.training.problem import describe_problem
from grapevine.training.task import Task, build_model, check_task, load_task
from grapevine.transport.base import Identity
from grapevine_topology import Schedule

#: On an accelerator, the peer's model, the round's gradient and Adam's moments need this many more vectors.
DEVICE_VECTORS: Final = 4
#: They stay on the host if they would take more than this fraction of the free memory, which the activations need.
DEVICE_FRACTION: Final = 0.25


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
        data: The training set, for `warm_up`. None if another process computes the gradients, because then only that process may read the
            data. Also None for a mostly frozen model, because the warm-up would copy it.
        layout: The tensors in the vector of a task.
        min_samples: How many samples the model needs at a time. BatchNorm can't compute the statistics of a single one.
        shapes: The shapes of the trained parameters of a task.
        gradient_worker: Computes the gradients of a task. Once the trainer has started, only the trainer may use it.
        model_bytes: The size of all parameters of a task, including frozen ones.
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
    layout: Layout | None = None
    min_samples: int = 1
    shapes: tuple[tuple[int, ...], ...] = ()
    gradient_worker: GradientWorker | None = None
    model_bytes: int = 0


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
    device = device_of_peer(config.device, peer)  # after the task, whose module may import the backend of the device
    data = check_task(task)
    scenario = make_real_scenario(config)
    schedule = schedule_of_peer(config, make_schedule(config), peer)
    if peer >= config.peers and (obstacle := growth_obstacle(config, schedule)):
        raise ConfigError(f"--peer: there is no peer {peer} among {config.peers}, and {obstacle}")
    # This reads the labels of the data. It must happen before a process for gradients starts, because that one reads the same files.
    shares = make_shares(config, task, data, peer + 1)
    data = with_shards(task, data, shares[0])
    order = partial(make_stream, config, shares, peer, private_seeds(config, peer))
    if config.has_private_randomness:  # the step hook may run where no chunk seeds the generators
        seed_cpu_generators(secrets.randbits(63) | SECRET_BIT)
    module = build_model(task, config.seed)
    problem = describe_problem(data, module, is_private=config.partition == "own")
    # A mostly frozen model has a small vector, and a second copy of its weights may not fit into memory.
    is_frozen = sum(-each.numel() if each.requires_grad else each.numel() for each in module.parameters()) > 0
    master = FlatModel(module) if is_frozen else None
    # This may fork a process, so it comes before the large vectors of the peer. Otherwise the new process would keep a copy of them.
    gradient_worker, trainer_kind = make_gradient_worker(config, peer, task, data, order(), module)
    try:
        master = master or make_model(config, task)
        fingerprint = master.layout.fingerprint()
        device = device if trainer_kind == "thread" else CPU
        vector, optimizer = master.vector, make_optimizer(config, task, master, master.vector)
        if mixes_on_device(config) and optimizer.supports_any_device and _has_room(config, peer, device, vector):
            optimizer = make_optimizer(config, task, master, vector := vector.to(device))
        algorithm = make_algorithm(config, peer, vector, optimizer)
        accumulator = make_accumulator(
            config,
            vector,
            partial(make_optimizer, config, task, master),
            owns_worker=True,
            num_params=algorithm.state.num_parameters,
            device=device,
        )
        stragglers, chunk_seconds = (
            make_stragglers(config, scenario, peer + 1)[peer],
            nominal_chunk_seconds(config, scenario),
        )
        project_schedule(config, algorithm.state, accumulator.local_optimizer)
        planner = make_planner(config, is_emulated=bool(chunk_seconds or stragglers.trace or stragglers.draws))
        return Parts(
            task=task,
            schedule=schedule,
            scenario=scenario,
            algorithm=algorithm,
            closing=make_policy(config, peer),
            trainer=Trainer(gradient_worker, order(), accumulator, stragglers, chunk_seconds, notify, planner=planner),
            gradient_worker=gradient_worker,
            trainer_kind=trainer_kind,
            fingerprint=fingerprint,
            identity=replace(identity(config, peer, schedule, fingerprint), problem=problem),
            integers=gradient_worker.integers,
            data=data if trainer_kind == "thread" and not is_frozen else None,
            layout=master.layout,
            model_bytes=sum(each.numel() * each.element_size() for each in master.module.parameters()),
            min_samples=1 + any(isinstance(layer, BatchNorm) for layer in master.module.modules()),
            shapes=tuple((*each.shape,) for each in master.layout.parameters(master.vector).values()),
        )
    except BaseException:
        gradient_worker.close()
        raise


def _has_room(config: Config, peer: int, device: torch.device, vector: Tensor) -> bool:
    """Return whether an accelerator can hold the peer's model and optimizer, and run their operations beside the trainer's."""
    if not has_streams(device):
        return False
    num_sharing = sum(device_of_peer(config.device, j) == device for j in local_peers(config, peer))
    return num_sharing * DEVICE_VECTORS * vector.nbytes <= DEVICE_FRACTION * free_bytes(device)


def warm_up(config: Config, parts: Parts) -> None:
    """Compute the gradient of one chunk and one step of the optimizer, and discard the results. The peer does not change.

    The first calls of torch functions are slow. Without this, they would delay the first round. Without `parts.data`, this function only
    runs the step. A gradient process computes a first chunk itself.
    """
    if parts.task is None or parts.layout is None:
        return  # the training loop is a script in another process
    assert isinstance(parts.trainer, Trainer)
    parts.trainer.check_split()
    with suppress(Exception):  # the first chunk of the training reports the error of a task
        if parts.data is None:
            vector, gradient = torch.zeros(parts.layout.dim), torch.zeros(parts.layout.dim)
        else:
            device = device_of_peer(config.device, parts.identity.peer)
            model = FlatModel(build_model(parts.task, config.seed).to(device))
            worker = LocalGradientWorker(parts.task, model, parts.data)
            gradient = worker.compute(first_chunk(config, parts.identity.peer, parts.data)).gradient
            vector, gradient = (each.to(parts.algorithm.state.params.device) for each in (model.vector, gradient))
        MasterOptimizer(parts.task, parts.layout, vector, config.optimizer, config.lr).step(gradient, 0)
