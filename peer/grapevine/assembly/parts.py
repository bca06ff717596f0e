"""Build the components of a run from its config: schedule, algorithm, optimizer, emulated devices and so on.

Real and simulated peers call the same functions, so both refuse the same invalid options.
"""

import json
import math
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any, cast

import numpy as np
from torch import Tensor
from torch.utils.data import Dataset

from grapevine.assembly.algorithm_class import algorithm_class, configured_class, option_names
from grapevine.assembly.planning import plan_of
from grapevine.assembly.plug_ins import load_class, load_topology
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.core.algorithm import (
    MAX_FLOAT32_INTEGER,
    Algorithm,
    Optimizer,
    PeerState,
    ScheduleOptions,
    SecondMoment,
)
from grapevine.gossip.core.run_length import Elapsed, RunLength, no_time_limit, sample_limit
from grapevine.gossip.core.spare_memory import SpareMemory
from grapevine.gossip.interpreter import RoundSettings
from grapevine.gossip.mixing.gossip_round import connect_gradients
from grapevine.gossip.mixing.gradient_mixing import TaskGradientMixing
from grapevine.gossip.round_closing.policies import AllSites, Backups, ClosingPolicy, make_closing
from grapevine.members.deadlines import PRESETS
from grapevine.members.limits import LENGTHS
from grapevine.options.config import SCRIPT, TIMING, Config, alike, joined
from grapevine.options.methods import (
    MAX_STALENESS,
    AsyncSGDOptions,
    HasParameterServer,
    MixingOptions,
    RandomGraphs,
    RobustMixing,
    SyncSGDOptions,
)
from grapevine.options.plan import WITH_RELATIVE_WEIGHTS, TrainingPlan, Workload
from grapevine.options.plug_in_options import canonical, option_values
from grapevine.options.plug_ins import is_plug_in, option_texts
from grapevine.options.scenario import Scenario, load_scenario, spec_error
from grapevine.options.task_names import portable_name
from grapevine.options.topology_file import static_graph
from grapevine.system.exit_codes import ConfigError
from grapevine.training.chunks.accumulator import Accumulator, InFlight, LocalSteps
from grapevine.training.chunks.spreading import Spreader
from grapevine.training.data.samplers import SamplerOrder
from grapevine.training.data.sampling import (
    DataShare,
    PartitionError,
    PrivateSeeds,
    SampleStream,
    partition_dataset,
    with_sampler,
)
from grapevine.training.devices import CPU, free_bytes
from grapevine.training.loading import per_host_options, shared_options, task_option_values
from grapevine.training.memory_wait import MemoryWait
from grapevine.training.model.flat import FlatModel
from grapevine.training.step.optimizer import MasterOptimizer
from grapevine.training.step.own_optimizer import takes_num_steps
from grapevine.training.step.weight_copies import KNOWN_MODULES
from grapevine.training.stragglers import Slowness, StragglerError, parse
from grapevine.training.task import Task, TaskError
from grapevine.training.vector_pool import VectorPool
from grapevine.wire.compression import WireFormat, wire_format
from grapevine.wire.wire_dtype import WireDtype
from grapevine_topology import (
    TOPOLOGIES,
    VARYING,
    RandomGraphSchedule,
    Schedule,
    Topology,
    TopologyError,
    build_varying,
)
from grapevine_topology.directed import DirectedSchedule

#: The errors that invalid options, topologies, tasks or data sets raise. Their messages are written for the user.
BAD_INPUT = (ConfigError, TopologyError, TaskError, PartitionError, StragglerError)
#: An algorithm keeps further vectors on a device only while this many would fit, which leaves room for the optimizer.
SPARE_VECTORS = 8


def check_method(config: Config) -> None:
    """Raise ConfigError if the algorithm does not converge with the other options, or if an option has no effect with it."""
    for message in (*config.misplaced().values(), config.method.conflict(config), *_conflicts(config)):
        if message is not None:
            raise ConfigError(message)


def _conflicts(config: Config) -> Iterator[str]:
    kind, name, wire = configured_class(config), config.algorithm, wire_dtype(config)
    if (
        kind.supports_directed_topology
        and config.topology not in (*TOPOLOGIES, *VARYING)
        and not is_plug_in(config.topology)
    ):
        static_graph(config, config.peers, needs_direction=True)  # raises an error for an ambiguous file
    if _is_directed(config) and not kind.supports_directed_topology:
        yield (
            f"--topology: {config.topology} is directed, but {name} needs symmetric mixing; use an undirected graph, or a plug-in "
            "algorithm with supports_directed_topology = True, such as stochastic gradient push"
        )
    if kind.has_rounds and config.closing == "none":
        yield f"--closing: none is for algorithms without rounds, and {name} has rounds; leave it out"
    other = "leave it out, or choose an --algorithm with rounds, for instance dpsgd"
    if not kind.has_rounds and config.closing != "none":
        yield f"--closing: {name} has no rounds that {config.closing} could end; {other}"
    if not kind.has_rounds and config.in_flight != "carry":
        yield f"--in-flight: this option has no effect with {name}, which has no rounds; {other}"
    if config.task == TIMING and name == "relay":
        yield f"--task: {TIMING} has no model, and relay needs one; choose another --algorithm, for instance dpsgd"
    if name not in ALGORITHMS:
        yield from _plug_in_conflicts(config, kind)
    if _is_time_varying(config) and not kind.supports_varying_topology:
        others = joined((other for other, kind in ALGORITHMS.items() if kind.supports_varying_topology), "or")
        yield f"--topology: the edges of {config.topology} change from round to round, and {name} needs a fixed graph; use {others}"
    is_named_graph = config.topology in TOPOLOGIES or is_plug_in(config.topology)
    if kind.shares_batches and is_named_graph and config.topology != "complete":
        yield (
            f"--topology: {name} connects all peers with each other, not on topology {config.topology}; leave it out, or choose another "
            "--algorithm, for instance dpsgd"
        )
    if config.compression and not (kind.shares_batches or config.task == SCRIPT):
        yield f"--compress: with {name}, only a script has this option; use --algorithm shared-batch, or --wire-dtype int8"
    if wire.kind not in kind.wire_dtypes:
        yield f"--wire-dtype: {name} does not converge with {wire}; use {joined(kind.wire_dtypes, 'or')}"
    if config.method.redraws_graph:
        if _is_time_varying(config):
            yield f"--random-graph-every: the topology {config.topology} already changes in every round; leave one of the two out"
        if wire.keeps_replicas:
            yield f"--wire-dtype: {wire} needs fixed edges, but --random-graph-every changes them; use bf16 or fp16"
    if _consensus_step(config) is not None and not wire.keeps_replicas:
        yield f"--consensus-step: this option has no effect with --wire-dtype {wire}, only with int8 and top-k:R; leave it out"
    if kind.shares_batches and not config.quarantine:
        yield f"--no-quarantine: {name} never quarantines a peer; leave it out"
    if _num_faulty(config) and wire.keeps_replicas:
        yield f"--clipped-gossip: this option needs whole models, but --wire-dtype {wire} sends changes; use bf16 or fp16"
    if _num_faulty(config) and config.task == TIMING:
        yield f"--clipped-gossip: --task {TIMING} has no model to clip; leave it out"
    if config.task == TIMING and plan_of(config).mix_gradients:
        yield f"--mix-gradients: --task {TIMING} has no gradients to mix; leave it out"
    if config.weighting == "relative" and name not in WITH_RELATIVE_WEIGHTS:
        yield f"--weighting: relative does not work with {name}; use samples or peers"
    if config.weighting == "relative" and config.local_steps > 1:
        yield "--weighting: relative does not work with --local-steps; use samples or peers"
    if config.optimizer != "sgd" and kind.plain_sgd:
        yield f"--optimizer: {name} has its own optimizer step and works only with sgd, not {config.optimizer}; leave it out"
    samples = config.batch_size * config.local_steps
    if samples > MAX_FLOAT32_INTEGER and (kind.sums_gradients or kind.has_parameter_server):
        yield f"--local-steps: with {name}, a peer can have at most {MAX_FLOAT32_INTEGER:,} samples in a round, not {samples:,}; lower it"


def _plug_in_conflicts(config: Config, kind: type[Algorithm]) -> Iterator[str]:
    """Yield the conflicts that, for a built-in algorithm, already follow from its options."""
    name = config.algorithm
    if make_round_settings(config).max_staleness not in (0, MAX_STALENESS) and not getattr(
        kind, "tolerates_staleness", False
    ):
        yield f"--max-staleness: {name} waits for all its exchanges; leave it out, or set tolerates_staleness = True in a GossipAlgorithm"
    if kind.plain_sgd and config.task == SCRIPT:
        yield f"--algorithm: {name} needs raw gradients (plain_sgd), but a script steps its own optimizer; use a task"
    if kind.plain_sgd and config.local_steps > 1:
        yield f"--local-steps: {name} needs the gradient of every step (plain_sgd); leave this option out"
    if (config.method.redraws_graph or _is_time_varying(config)) and not kind.supports_varying_topology:
        yield f"--algorithm: {name} needs a static graph; if it converges on time-varying graphs, set supports_varying_topology = True"


def _is_directed(config: Config) -> bool:
    return config.topology not in (*TOPOLOGIES, *VARYING) and isinstance(make_topology(config)[1], DirectedSchedule)


def _is_time_varying(config: Config) -> bool:
    if is_plug_in(config.topology):
        loaded = load_topology(config.topology, config.peers, config.seed, config.topology_options)
        return not isinstance(loaded, Topology) and len(loaded.rounds) > 1
    return config.topology in VARYING


def _consensus_step(config: Config) -> float | None:
    return config.method.consensus_step if isinstance(config.method, MixingOptions) else None


def _num_faulty(config: Config) -> int | None:
    return config.method.clipped_gossip if isinstance(config.method, RobustMixing) else None


def _check_degrees(config: Config, topology: Topology) -> None:
    """Raise ConfigError if all neighbours of a peer may be faulty according to --clipped-gossip."""
    if num_faulty := _num_faulty(config):
        degree, peer = min((len(topology.neighbors(peer)), peer) for peer in range(config.peers))
        if degree <= num_faulty:
            raise ConfigError(
                f"--clipped-gossip: each peer needs at least {num_faulty + 1} neighbours, but peer {peer} has {degree}; "
                "use more peers, or a denser --topology"
            )


def make_topology(config: Config) -> tuple[Topology, Schedule | None]:
    """Return the graph of --topology, and its schedule if it is time-varying or directed. Raise TopologyError or ConfigError."""
    graph = config.options_of("topology")
    if config.topology in VARYING:
        varying = build_varying(config.topology, config.peers, seed=config.seed, k=graph.get("base_k"))
        return varying.control_graph(0), varying
    if is_plug_in(config.topology):
        loaded = load_topology(config.topology, config.peers, config.seed, config.topology_options)
    else:
        loaded = static_graph(config, config.peers)
    return (loaded, None) if isinstance(loaded, Topology) else (loaded.control_graph(0), loaded)


def has_unused_weights(config: Config) -> bool:
    """Return whether the topology has edge weights that the algorithm can't use. Raise TopologyError or ConfigError."""
    if config.topology in TOPOLOGIES or algorithm_class(config.algorithm).uses_edge_weights:
        return False
    topology, _ = make_topology(config)
    return topology.weights is not None


def check_edge_weights(config: Config) -> None:
    """Raise ConfigError if the algorithm would ignore the edge weights of the topology."""
    if has_unused_weights(config):
        others = joined((name for name, kind in ALGORITHMS.items() if kind.uses_edge_weights), "or")
        raise ConfigError(
            f"--topology: the algorithm {config.algorithm} can't use the edge weights of {config.topology}; remove them, or use {others}"
        )


def make_schedule(config: Config, *, ignore_weights: bool = False) -> Schedule:
    """Return the schedule: which peers exchange in which round. Raise TopologyError or ConfigError."""
    check_method(config)
    if not ignore_weights:
        check_edge_weights(config)
    topology, varying = make_topology(config)
    _check_degrees(config, topology)
    if isinstance(config.method, RandomGraphs) and (every := config.method.random_graph_every):
        graph = config.options_of("topology")
        varying = RandomGraphSchedule(topology.name, config.peers, every=every, seed=config.seed, **graph)
    return configured_class(config).make_schedule(ScheduleOptions(topology, config.seed, config.method, varying))


def wire_dtype(config: Config) -> WireDtype:
    """Return --wire-dtype, or else the default of the algorithm."""
    return WireDtype.parse(config.wire_dtype or algorithm_class(config.algorithm).wire_dtypes[0])


def make_wire(config: Config) -> WireFormat:
    """Return the object that encodes vectors for the network. Raise ConfigError."""
    try:
        return wire_format(wire_dtype(config))
    except ValueError as error:
        raise ConfigError(f"--wire-dtype: {error}") from None


def in_effect(config: Config) -> Config:
    """Return the config as reports and web pages show it, with the --wire-dtype that the algorithm uses."""
    return config.model_copy(update={"wire_dtype": str(wire_dtype(config))})


def handshake_options(config: Config) -> dict[str, object]:
    """Return the options that must be equal on all peers, with the values that are used. Two peers compare them when they connect."""
    values = alike(in_effect(config))
    if values.get("consensus_step") == wire_dtype(config).fraction:
        values["consensus_step"] = None  # this default follows from wire_dtype, which is compared too
    if algorithm_class(config.algorithm).shares_batches:  # the leader alone decides whether to quantize
        values["wire_dtype"] = config.wire_dtype
        values["batch_size"] = config.batch_size
    if config.waits_for_sites:
        values["closing"] = None
    values["task"] = portable_name(config.task)
    for choice in ("algorithm", "task"):
        values |= {f"{choice}_option {name}": text for name, text in plug_in_options(config, choice).items()}
    return values


def plug_in_options(config: Config, choice: str) -> dict[str, str]:
    """Return the options of the "task", "algorithm" or "topology", including defaults, in one spelling. This imports its class.

    The result lacks a task's options with `per_host`."""
    if choice == "task":
        values, own = task_option_values(config.task, config.task_options), per_host_options(config.task)
        return canonical({name: value for name, value in values.items() if name not in own})
    if choice == "algorithm":
        return canonical({name: getattr(configured_class(config), name) for name in option_names(config.algorithm)})
    if not is_plug_in(config.topology):
        return option_texts(config.topology_options)
    plug_in = load_class("--topology", config.topology, Topology, "grapevine.topology")
    return canonical(option_values("--topology-option", config.topology, plug_in, config.topology_options))


def without_host_options(config: Config) -> Config:
    """Return the config for a message or a file. It lacks the task's options with `per_host`, which may be private."""
    if not config.task_options:
        return config
    return config.model_copy(update={"task_options": tuple(shared_options(config.task, config.task_options))})


def reported_task_options(config: Config) -> dict[str, object]:
    """Return the values of the options that all peers of the task share, including defaults, for a report."""
    return {name: json.loads(text) for name, text in plug_in_options(config, "task").items()}


def steps_locally(config: Config) -> bool:
    """Return whether a peer makes optimizer steps of its own in a round. The result is then a change of its model, not a gradient."""
    return config.local_steps > 1 or config.task == SCRIPT or algorithm_class(config.algorithm).steps_locally


def parameter_server_of(config: Config) -> int | None:
    """Return the id of the parameter server, whose model is the result of the run. Return None if the algorithm has none."""
    return config.method.head if isinstance(config.method, HasParameterServer) else None


def counts_rounds(config: Config, peer: int) -> bool:
    """Return whether `--max-rounds` applies to the rounds of this peer. An asynchronous parameter server counts for its workers."""
    kind = algorithm_class(config.algorithm)
    return kind.has_rounds or not kind.has_parameter_server or peer == parameter_server_of(config)


def has_sites(config: Config) -> bool:
    """Return whether the training set consists of the private ones of several peers."""
    return config.partition == "own" and config.peers > 1


def counts_samples(config: Config) -> bool:
    """Return whether a run has a limit in samples or epochs."""
    return config.max_samples is not None or config.max_epochs is not None


def num_train_samples(config: Config, data: Dataset[Any] | SamplerOrder) -> int:
    """Return the length of the local training set, or 0 for a stream without one. Raise ConfigError if `--max-epochs` needs it."""
    length = 0
    with suppress(TypeError, NotImplementedError):  # as a wrapper around a stream raises them
        length = len(cast(Sized, data))
    if config.max_epochs and not length:
        raise ConfigError(
            f"--max-epochs: the training set of task {config.task} is a stream without a length; give it __len__, or use --max-samples"
        )
    return length


def epoch_samples(config: Config, data: Dataset[Any] | SamplerOrder) -> int:
    """Return the samples of an epoch, or 0 if this peer alone can't know them. Raise ConfigError."""
    length = num_train_samples(config, data)
    return 0 if has_sites(config) else length


def samples_per_step(config: Config) -> int:
    """Return the samples of one full batch of all peers."""
    return config.step_samples if config.method.shares_batches else config.num_computing * config.batch_size


def planned_steps(config: Config, epoch: int) -> int | None:
    """Return the steps of a task's scheduler, given the samples of an epoch. None: unknown before the training."""
    if not counts_samples(config):
        return config.max_rounds and config.max_rounds * config.local_steps
    planned = planned_samples(config, epoch)
    return planned and -(-planned // samples_per_step(config))


def planned_samples(config: Config, epoch: int = 0) -> int | None:
    """Return on how many samples the cluster will have trained at the end, given those of an epoch. None: unknown before the training."""
    kind = algorithm_class(config.algorithm)
    if counts_samples(config):
        limit = sample_limit(config.max_samples, config.max_epochs, epoch)
        return int(limit) if limit < math.inf and (epoch or not config.max_epochs) else None
    if config.max_rounds is None or not (kind.has_rounds or kind.shares_batches):
        return None
    if kind.shares_batches:
        return config.max_rounds * config.step_samples
    return config.max_rounds * config.num_computing * config.batch_size * config.local_steps


def make_length(config: Config, epoch: int = 0, elapsed: Elapsed = no_time_limit) -> RunLength:
    """Return the length of a run whose peers all have these options. `epoch` is the result of `epoch_samples`."""
    return RunLength(epoch_samples=epoch, elapsed=elapsed, **{name: getattr(config, name) for name in LENGTHS})


def make_round_settings(config: Config) -> RoundSettings:
    method = config.method
    return RoundSettings(
        drains=config.in_flight == "drain",
        round_timeout=config.round_timeout,
        start_timeout=config.start_timeout,
        bounds=PRESETS[config.preset],
        max_staleness=method.max_staleness if isinstance(method, MixingOptions) and config.closing != "barrier" else 0,
    )


def make_policy(config: Config, peer: int) -> ClosingPolicy:
    """Return a closing policy, the rule by which a peer ends a round. Each peer needs its own, because it may adapt to earlier rounds."""
    method, own = config.method, config.options_of("closing")
    if isinstance(method, SyncSGDOptions) and method.backup_workers:
        return Backups(config.num_computing - method.backup_workers, peer == method.head)
    if config.waits_for_sites:
        return AllSites()
    return make_closing(config.closing, quorum=own.get("quorum", 0.5), seconds=own.get("round_deadline"))


def make_scenario(config: Config) -> Scenario:
    """Return the emulated speeds of the peers and the network, and the emulated failures. Raise ConfigError."""
    scenario = load_scenario(config.scenario, config.peers)
    for spec in scenario.straggler:
        try:
            parse([spec], config.peers)
        except StragglerError as error:
            raise spec_error(config.scenario, spec, str(error)) from None
    if scenario.fault and config.task == TIMING:
        raise ConfigError(f"--scenario: {config.scenario} has a faulty peer, but --task {TIMING} has no gradients")
    if (idle := config.method.idle_peer) in scenario.faulty_peers:
        raise ConfigError(f"--scenario: the faulty peer {idle} is the parameter server, which computes no gradients")
    return scenario


def has_replicas(config: Config) -> bool:
    """Return whether each part of a partitioned run would train its own model."""
    return not config.method.shares_batches and parameter_server_of(config) is None


def make_real_scenario(config: Config) -> Scenario:
    """Return the scenario of a run with real processes. Raise ConfigError if only the simulator can emulate it."""
    scenario = make_scenario(config)
    if (only := scenario.only_simulated) is not None:
        raise ConfigError(f"--scenario: {config.scenario} has {only}, which only `grapevine simulate` can emulate")
    return scenario


def make_stragglers(config: Config, scenario: Scenario, num_slots: int = 0) -> list[Slowness]:
    """Return the delays of each peer, according to the scenario and --straggler. Raise StragglerError."""
    return parse((*scenario.straggler, *config.straggler), max(config.peers, num_slots), config.seed)


def nominal_chunk_seconds(config: Config, scenario: Scenario) -> float:
    """Return how many seconds an emulated peer of normal speed needs for a micro-batch. 0: the run does not emulate this."""
    return config.chunk_seconds or scenario.chunk_seconds or 0.0


def make_state(
    config: Config,
    peer: int,
    params: Tensor,
    optimizer: Optimizer,
    plan: TrainingPlan | None = None,
    *,
    length: RunLength | None = None,
    num_elements: int | None = None,
    num_params: int | None = None,
    tensor_sizes: Sequence[int] = (),
    second_moments: Callable[[], Iterable[SecondMoment]] | None = None,
    moment_part: Callable[[], tuple[int, int]] | None = None,
) -> PeerState:
    """Return the state with which a peer's algorithm begins. `PeerState` describes the arguments.

    Only a script needs `plan` and the last four. Those of a task follow from `optimizer` and `params`.
    """
    task = optimizer if isinstance(optimizer, MasterOptimizer) else None
    workload = Workload(
        is_adam=bool(task and task.rule.is_adam),
        fits_device=not params.is_cpu,
        normalizes_steps=bool(task and task.rule.normalizes_steps),
        is_schedule_free=bool(task and task.rule.is_schedule_free),
    )
    plan = plan or plan_of(config, workload)
    length = length or make_length(config)
    state = PeerState(
        peer=peer,
        num_peers=config.peers,
        params=params,
        optimizer=optimizer,
        batch_size=config.step_samples,
        own_batch_size=config.own_batch_size,
        weighting=config.weighting,
        different_data=not config.is_iid,
        local_steps=config.local_steps,
        wire=make_wire(config),
        # The default is the fraction of the elements that the format sends. In tests with top-k:R, random vectors converge on all graphs
        # for each gamma up to 2 R, and on some graphs they diverge from 3 R on. A greater gamma converges faster.
        consensus_step=_consensus_step(config) or wire_dtype(config).fraction,
        options=config.method,
        steps_locally=steps_locally(config),
        has_script=config.task == SCRIPT,
        quarantines=config.quarantine,
        may_quantize=config.wire_dtype is None,
        plan=plan,
        spare=SpareMemory(lambda: free_bytes(params.device) >= SPARE_VECTORS * params.nbytes),
        has_free_core=not params.is_cpu,
        memory_wait=nullcontext if params.is_cpu else MemoryWait,
        length=length,
        num_elements=num_elements,
        num_params=num_params,
        tensor_sizes=tuple(tensor_sizes),
        second_moments=second_moments,
        moment_part=moment_part or (lambda: (0, 1)),
    )
    if task is None:
        return state
    _check_private_gradients(config, task, plan)
    length.has_schedule = task.schedule.follows_length
    return replace(
        state,
        num_params=task.num_params,
        tensor_sizes=task.tensor_sizes,
        base_learning_rate=task.rule.peak_rate,
        descent=task.rule.descent,
        learning_rate_factor=task.learning_rate_factor,
        relative_rate=task.relative_rate,
        prepare_gradient=task.prepare_gradient,
        evaluated=task.rule.evaluated,
        second_moments=task.rule.second_moments if plan.mix_moments else None,
    )


def _check_private_gradients(config: Config, optimizer: MasterOptimizer, plan: TrainingPlan) -> None:
    """Raise ConfigError if a default would send private gradients before the task's own code can add noise to them."""
    if plan.mix_gradients and config.partition == "own" and config.model_dump()["mix_gradients"] is None:
        modules = (type(each).__module__ for each in optimizer.rule.optimizers)
        if optimizer.has_hook or not all(each.startswith((*KNOWN_MODULES, "schedulefree.")) for each in modules):
            raise ConfigError(
                "a schedule-free optimizer loses much accuracy unless the sites mix their gradients, but these would leave the site "
                "before the task can add noise to them; add --mix-gradients if it adds none, and otherwise --no-mix-gradients"
            )


def make_algorithm(config: Config, state: PeerState) -> Algorithm:
    """Return the object that runs the algorithm of one peer. Raise ConfigError if the options are invalid."""
    algorithm = configured_class(config)(state)
    if state.plan.mix_gradients and not state.plan.workload.is_script:
        connect_gradients(algorithm, TaskGradientMixing(state))
    return algorithm


def make_shares(
    config: Config, task: Task, data: Dataset[Any], num_slots: int = 0, sampler: SamplerOrder | None = None
) -> list[DataShare]:
    """Return each peer's shard of the training data. Raise PartitionError.

    A parameter server never reads its shard. With shared-batch and IID data, each peer gets the whole data set. With non-IID
    data, so do the peers beyond `--peers`, up to `num_slots`, so that no sample gains weight over another. For IID data, see `Ledger`."""
    if sampler is not None and sampler.batch_size not in (0, config.batch_size):
        raise PartitionError(
            f"{sampler.subject} yields batches of {sampler.batch_size} samples, but --batch-size is {config.batch_size}: make them equal, "
            f'for instance with defaults = {{"batch_size": {sampler.batch_size}}}.'
        )
    if _has_common_order(config):
        whole = partition_dataset(task, data, 1, config.partition, seed=config.seed)
        if isinstance(whole[0], np.ndarray) and len(whole[0]) < config.peers:
            raise PartitionError(
                f"{len(whole[0])} samples cannot be divided among {config.peers} peers: use fewer peers."
            )
        return with_sampler(whole, sampler, "iid") * config.peers
    alpha = config.options_of("partition").get("alpha", 0.5)
    shares = partition_dataset(task, data, config.num_computing, config.partition, alpha, config.seed)
    shares = with_sampler(shares, sampler, config.partition)
    if (idle := config.method.idle_peer) is not None:
        shares.insert(idle, shares[0])
    if num_slots > config.peers and not config.is_iid:
        shares += with_sampler(partition_dataset(task, data, num_slots, "own"), sampler, "own")[config.peers :]
    return shares


def _has_common_order(config: Config) -> bool:
    """Return whether a batch of the run has the same samples, no matter which peers compute it."""
    return config.method.shares_batches and config.partition == "iid"


def make_stream(
    config: Config, shares: Sequence[DataShare], peer: int, private: PrivateSeeds | None = None
) -> SampleStream:
    """Return the order in which a peer reads its samples, given all peers' data shards (`shares`)."""
    if _has_common_order(config):
        return SampleStream(shares[peer], config.seed, 0, config.chunk_samples, config.step_samples, config.batch_size)
    return SampleStream(
        shares[peer],
        config.seed,
        peer,
        config.chunk_samples,
        batch_samples=max(config.batch_size, config.own_batch_size),
        private=private,
    )


def make_accumulator(
    config: Config,
    start: Tensor,
    optimizer: Callable[[Tensor], Optimizer],
    *,
    pool: VectorPool | None = None,
    num_params: int = 0,
) -> Accumulator:
    """Return the object that accumulates a peer's gradients during a round.

    Args:
        config: The options of the run.
        start: The initial parameters [d].
        optimizer: Builds an optimizer for a vector [d]. It is needed for local steps.
        pool: The memory of a real peer's gradients. Local steps run on its device.
        num_params: How many elements of `start` are parameters rather than buffers. 0 means all.
    """
    local = None
    if steps_locally(config):
        y = start.to(CPU if pool is None else pool.device, copy=True)
        local = LocalSteps(
            y,
            optimizer(y),
            steps=config.local_steps,
            batch_chunks=config.batch_chunks,
            batch_size=config.batch_size,
            weighting=config.weighting,
            num_peers=config.num_computing,
        )
    return Accumulator(
        start.numel(),
        config.round_chunks,
        InFlight(config.in_flight),
        local,
        never_stale=isinstance(config.method, SyncSGDOptions) and config.method.backup_workers > 0,
        replaces_failed=not config.method.shares_batches,
        # These algorithms, and all that keep their model on a device, use a sum only in its round.
        single_buffer=pool is not None
        and (config.algorithm in ("dpsgd", "matcha", "shared-batch") or not start.is_cpu),
        pool=pool,
        result_device=start.device,
        spreader=Spreader(num_params or start.numel()) if plan_of(config).spreading else None,
    )


def make_optimizer(
    config: Config, task: Task, model: FlatModel, params: Tensor, epoch: int = 0, **options: Any
) -> MasterOptimizer:
    """Return a peer's optimizer for `params`, the flattened parameters of `model`. `epoch` is the result of `epoch_samples`.

    `options` are further arguments of `MasterOptimizer`. Raise TaskError, or ConfigError if the algorithm does not support this optimizer.
    """
    if takes_num_steps(task) and not (counts_samples(config) or config.max_rounds or config.max_seconds):
        raise ConfigError(
            f"--task: optimizer() of task {config.task} needs num_training_steps, but the run has no length; "
            "set --max-epochs, --max-samples, --max-rounds or --max-seconds"
        )
    made = MasterOptimizer(
        task,
        model.layout,
        params,
        config.optimizer,
        config.lr,
        planned_samples(config, epoch),
        num_steps=planned_steps(config, epoch),
        model=model,
        is_lr_given=config.is_lr_given,
        **options,
    )
    scales_gradients = isinstance(config.method, AsyncSGDOptions) and config.method.staleness_aware_lr
    if scales_gradients and not made.rule.scales_with_gradient:
        which = config.optimizer if made.is_builtin else f"the optimizer of task {config.task}"
        raise ConfigError(
            f"--staleness-aware-lr: this option scales gradients, but the steps of {which} do not depend on their scale; "
            "use sgd or momentum"
        )
    if scales_gradients and made.has_hook:
        raise ConfigError(
            f"--staleness-aware-lr: this option scales gradients, which before_optimizer_step() of task {config.task} could undo; "
            "leave the option out"
        )
    kind = algorithm_class(config.algorithm)
    if kind.plain_sgd and made.has_hook and not kind.prepares_gradients:
        raise ConfigError(
            f"--task: {config.algorithm} needs plain SGD, and does not call before_optimizer_step() of task {config.task}; "
            "remove this method, or choose another algorithm"
        )
    if kind.plain_sgd and not made.is_plain_sgd:
        raise ConfigError(
            f"--task: {config.algorithm} needs plain SGD, not the optimizer of task {config.task}; remove the task's method optimizer()"
        )
    return made
