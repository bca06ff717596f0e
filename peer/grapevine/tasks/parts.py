"""Builds the components of a task's peer from its options: the model, the data, the optimizer, the algorithm and the trainer."""

import math
import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch.utils.data import Dataset

from grapevine.assembly.dealing import make_data, make_order
from grapevine.assembly.elasticity import growth_obstacle, schedule_of_peer
from grapevine.assembly.events import check_events, make_events, own_rule
from grapevine.assembly.non_iid import warn_about_batch_norm
from grapevine.assembly.parts import (
    epoch_samples,
    make_policy,
    make_real_scenario,
    make_schedule,
    make_shares,
    make_stragglers,
    nominal_chunk_seconds,
    num_train_samples,
)
from grapevine.assembly.private_seeds import private_seeds
from grapevine.assembly.splitting import check_split, make_planner, min_shard, refuse_split, with_chunks
from grapevine.assembly.training import initialize, load_replica, make_training, optimizer_of
from grapevine.channel.gradient_worker import SplitChecked
from grapevine.daemon.parts import Parts, identity
from grapevine.gossip.core.run_length import Elapsed, no_time_limit
from grapevine.options.config import AUTO, Config
from grapevine.options.memory import MemoryNeed
from grapevine.options.problem import Problem
from grapevine.system.allocator import keep_free_memory, release_free_memory
from grapevine.system.exit_codes import ConfigError
from grapevine.system.generators import SECRET_BIT, seed_cpu_generators
from grapevine.tasks.device_choice import on_first_usable, warn_about_unused_device
from grapevine.tasks.norm_watch import NormWatch
from grapevine.tasks.placement import (
    first_chunk,
    is_heavy,
    lacks_second_gradient,
    make_gradient_worker,
    num_cores,
    place_of_model,
    task_memory,
    warn_about_memory,
)
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.chunks.trainer import ChunkEvent, GradientWorker, Trainer
from grapevine.training.data.ledger import Ledger
from grapevine.training.data.reading import own_data
from grapevine.training.devices import CPU, is_accelerator, synchronize
from grapevine.training.events.delivery import Events
from grapevine.training.loading import load_task_class
from grapevine.training.model.flat import Layout
from grapevine.training.model.replica import Replica
from grapevine.training.probe import with_behaviour
from grapevine.training.problem import describe_problem, describe_site, masked
from grapevine.training.step.optimizer import MasterOptimizer
from grapevine.training.step.update_rules import OwnRule
from grapevine.training.task import explained
from grapevine.training.task_code import code_sketches
from grapevine.training.torch_internals import BatchNorm
from grapevine.training.vector_pool import VectorPool
from grapevine.transport.base import Identity
from grapevine.transport.model_difference import TensorFacts
from grapevine_topology import Schedule


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskParts(Parts):
    """The components of a task's peer.

    Attributes:
        data: The training set as the peer reads it, for `warm_up`.
        ledger: None if a leader assigns the samples.
        min_samples: How many samples the model needs at a time. BatchNorm can't compute the statistics of a single one.
        shard_samples: The smallest shard of `shared-batch`.
        gradient_worker: Computes the gradients. Once the trainer has started, only the trainer may use it.
        memory: The estimated memory of the peer.
        events: None if the task gets none.
        rule: The task's own optimizer, if it has one.
        norms: None unless the peer is a private site that checks its BatchNorm statistics.
    """

    trainer: Trainer
    replica: Replica
    data: Dataset[Any]
    ledger: Ledger | None
    min_samples: int
    shard_samples: int
    gradient_worker: GradientWorker
    memory: MemoryNeed
    events: Events | None
    rule: OwnRule | None
    norms: NormWatch | None


def assemble(
    config: Config, peer: int, notify: Callable[[ChunkEvent], None], elapsed: Elapsed = no_time_limit
) -> TaskParts:
    """Build the parts of a peer.

    Raises ConfigError, TopologyError, TaskError, PartitionError or StragglerError. Each message is one sentence.

    Args:
        notify: A function that the trainer calls after each chunk.
        elapsed: See `RunLength`.
    """
    load_task_class(config.task)  # its module may import the backend of the device
    return on_first_usable(config, peer, partial(_assemble, config, peer, notify, elapsed))


def _assemble(
    config: Config, peer: int, notify: Callable[[ChunkEvent], None], elapsed: Elapsed, device: torch.device
) -> TaskParts:
    if private := private_seeds(config, peer):  # the step hook may run where no chunk seeds the generators
        seed_cpu_generators(secrets.randbits(63) | SECRET_BIT)
    schedule = schedule_of_peer(config, make_schedule(config), peer)
    if peer >= config.peers and (obstacle := growth_obstacle(config, schedule)):
        raise ConfigError(f"--peer: there is no peer {peer} among {config.peers}, and {obstacle}")
    replica = load_replica(config, private, device, partial(warn_about_memory, config, peer, schedule, device))
    task, module = replica.task, replica.module
    scenario = make_real_scenario(config)
    # This reads the labels of the data. It must happen before a process for gradients starts, because that one reads the same files.
    shares = make_shares(config, task, replica.train_data, peer + 1, replica.sampler)
    data, ledger = make_data(
        config, task, replica.train_data, shares, peer, can_grow=not growth_obstacle(config, schedule)
    )
    order = partial(make_order, config, shares, peer, ledger, private)
    problem, site, batch = _describe(config, replica, data)
    # This may fork a process, so it comes before the large vectors of the peer. Otherwise the new process would keep a copy of them.
    worker, trainer_kind = make_gradient_worker(config, peer, replica, data, order(is_forecast=True))
    try:
        warn_about_unused_device(config, peer)
        warn_about_batch_norm(config, peer, module)
        initialize(config, replica, shares)
        layout, min_samples = replica.model.layout, _min_samples(config, module)
        _try_device(config, replica, worker, own_data(data, peer), min_samples, device)
        problem = with_behaviour(problem, replica, batch[: config.pass_samples])
        release_free_memory()  # that of the module's own parameters
        pool, place = _places(config, peer, replica, worker, own_data(data, peer), min_samples)
        vector = replica.model.read_vector(torch.empty(layout.dim, dtype=torch.float32, device=place))
        make_optimizer, epoch = partial(optimizer_of, config, replica), epoch_samples(config, replica.epoch_data)
        algorithm, accumulator = make_training(
            config, peer, vector, make_optimizer, num_params=layout.num_params, pool=pool, epoch=epoch, elapsed=elapsed
        )
        if replica.findings.initialized:
            worker.load(algorithm.state.params)
        optimizer = accumulator.local_optimizer or algorithm.state.optimizer
        master = optimizer if isinstance(optimizer, MasterOptimizer) else None  # a plug-in may have replaced it
        events = make_events(config, replica, rule := own_rule(master), algorithm.state.length)
        check_events(config, replica, rule, events, epoch)
        slowness = make_stragglers(config, scenario, peer + 1)[peer]
        chunk_seconds = nominal_chunk_seconds(config, scenario)
        norms = _norm_watch(config, replica, has_local_steps=accumulator.local_optimizer is not None)
        trainer = Trainer(
            *(worker, order(), accumulator, slowness, chunk_seconds, notify),
            planner=make_planner(config, is_emulated=bool(chunk_seconds or slowness.trace or slowness.draws)),
            num_threads=num_cores(config, peer) if trainer_kind == "thread" and is_heavy(replica) else 1,
            make_room=(lambda: False) if master is None else master.rule.make_room,
            release_spare=algorithm.state.spare.release,
            on_chunk=(lambda chunk: None) if norms is None else norms.add_chunk,
        )
        if lacks_second_gradient(algorithm.state.params) and not algorithm.shares_batches:  # a shard is one pass
            trainer.use_one_gradient()
        synchronize(place)  # the algorithm uses its vectors on another stream
        return TaskParts(
            replica=replica,
            schedule=schedule,
            scenario=scenario,
            algorithm=algorithm,
            closing=make_policy(config, peer),
            trainer=trainer,
            gradient_worker=worker,
            trainer_kind=trainer_kind,
            identity=replace(_identity(config, peer, schedule, layout, ledger), problem=site or problem),
            problem=problem if private is None else masked(problem, private.order),
            data=data,
            ledger=ledger,
            model_bytes=sum(each.numel() * each.element_size() for each in module.parameters()),
            step_lock=None if master is None else master.lock,
            memory=task_memory(
                config, peer, replica, schedule, algorithm.state.plan, device, rule.optimizers if rule else ()
            ),
            min_samples=min_samples,
            shard_samples=max(min_samples, 1 if algorithm.state.different_data else min_shard(config, module)),
            events=events,
            rule=rule,
            norms=norms,
        )
    except BaseException:
        worker.close()
        raise


def _describe(config: Config, replica: Replica, data: Dataset[Any]) -> tuple[Problem, Problem | None, list[Any]]:
    """Return the peer's problem without its behaviour, what a private site sends in its place, and the samples for the behaviour."""
    module, site = replica.module, None
    code = partial(code_sketches, type(replica.task), {*map(type, module.modules())})
    if config.partition == "own":
        site = describe_site(module)._replace(code=code(is_private=True).code)
        if config.checkpoint is None and config.resume in ("auto", "never"):
            return Problem(), site, []
    own = code()
    problem, batch = describe_problem(data, module, replica.test_data if own.loading else None)
    return problem._replace(code=own.code, loading=own.loading), site, batch


def _min_samples(config: Config, module: torch.nn.Module) -> int:
    """Return the samples that a pass needs. Raise ConfigError if a smaller batch of this host could leave BatchNorm with a single one."""
    if not any(isinstance(layer, BatchNorm) for layer in module.modules()):
        return 1
    is_small = config.pass_samples < 3 or (config.chunk_samples < 2 and not config.method.shares_batches)
    if is_small and config.pass_samples != config.batch_size:
        raise ConfigError(
            f"--batch-size: in passes of {config.pass_samples}, the run's batch of {config.batch_size} can leave a single sample, "
            "which BatchNorm rejects; raise it or leave it out"
        )
    return 2


def _try_device(
    config: Config, replica: Replica, worker: GradientWorker, data: Dataset[Any], min_samples: int, device: torch.device
) -> None:
    """Run a backward pass on an accelerator that the user has not chosen. Raises TaskError."""
    if config.device == AUTO and is_accelerator(device) and isinstance(worker, LocalGradientWorker):
        with explained(f"a backward pass of task {replica.task.name!r} fails"):
            worker.warm_up(data, min_samples)


def _norm_watch(config: Config, replica: Replica, *, has_local_steps: bool) -> NormWatch | None:
    if config.partition != "own" or not config.check_batch_norm:
        return None
    num_samples = num_train_samples(config, replica.epoch_data) or math.inf
    return NormWatch(replica.module, replica.model.layout, num_samples, config.batch_size if has_local_steps else 0)


def _places(
    config: Config, peer: int, replica: Replica, worker: GradientWorker, data: Dataset[Any], min_samples: int
) -> tuple[VectorPool, torch.device]:
    """Return the memory of the gradients, and the device of the peer's model."""
    if not isinstance(worker, LocalGradientWorker) or worker.pool is None:
        return VectorPool(replica.model.layout.dim, CPU), CPU
    place = place_of_model(config, peer, replica, partial(worker.warm_up, data, min_samples))
    worker.free_gradient()
    return worker.pool, place


def _identity(config: Config, peer: int, schedule: Schedule, layout: Layout, ledger: Ledger | None) -> Identity:
    size = {"the size of the model with the parameters that the forward pass writes to": str(layout.dim)}
    tensors = [*map(TensorFacts, layout.names, layout.shapes, layout.dtypes, strict=False)][
        : len(layout.names) - len(layout.written)
    ]
    num_shards = 1 if ledger is None else ledger.deal.num_shards
    shards = {"the number of shards that shard_stream() can fill": str(num_shards)} if num_shards > 1 else {}
    own = identity(config, peer, schedule, layout.fingerprint(), **(size if layout.written else {}), **shards)
    return replace(own, tensors=tensors)


def warm_up(config: Config, parts: TaskParts) -> SplitChecked | None:
    """Compute the gradient of one chunk, and return the result of `check_split`. Call this before the process starts threads.

    The first calls of torch functions are slow. Without this, they would delay the first round. A gradient process warms up itself.
    Raises ConfigError if the check refuses the options.
    """
    worker, peer = parts.gradient_worker, parts.identity.peer
    if isinstance(worker, LocalGradientWorker):
        if is_heavy(parts.replica):
            keep_free_memory()
        with suppress(Exception):  # the first chunk of the training reports the error of a task
            if parts.replica.task.loader.get("num_workers") and peer != config.method.idle_peer:
                worker.start_loader(peer if config.method.shares_batches else 0)  # the position seeds the workers
            worker.warm_up(own_data(parts.data, peer), len(first_chunk(config, peer, parts.data)))
    result, state = check_split(config, worker, peer=peer), parts.algorithm.state
    refuse_split(config, result)
    if result is not None and result.is_equal:
        parts.trainer.allow_chunks()
    state.plan = with_chunks(state.plan, config, result)
    return result
