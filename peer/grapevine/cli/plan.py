"""`grapevine plan`: print a topology and its schedule (which peers exchange in which round), as text or as JSON.

For a given number of parameters, it also prints the memory of a peer."""

import itertools
import json
from collections.abc import Callable
from typing import Any, NamedTuple

from rich.console import Console
from rich.table import Table
from rich.text import Text

from grapevine.assembly.plug_ins import load_topology
from grapevine.monitoring.terminal.console import LiteralConsole, ProgressLine
from grapevine.options.config import CHOICE_OPTIONS, Config, validated
from grapevine.options.memory import OPTIMIZER_STATES, Footprint, MemoryNeed, estimate
from grapevine.options.methods import MatchaOptions
from grapevine.options.plan import DEFAULT, Workload
from grapevine.options.plug_ins import is_plug_in
from grapevine.options.topology_file import static_graph
from grapevine.system.exit_codes import ConfigError
from grapevine_topology import (
    TOPOLOGIES,
    VARYING,
    MatchaSchedule,
    Topology,
    build_varying,
    describe_varying,
    draw_rounds,
    draw_schedule,
    reuse_solutions,
    spectral_gap,
)
from grapevine_topology.describe import describe_directed, describe_matcha
from grapevine_topology.directed import DirectedSchedule
from grapevine_topology.graph import TOLERANCE, consensus_error
from grapevine_topology.matcha import STEPS, compute
from grapevine_topology.varying import PeriodicSchedule, VaryingSchedule


def _with_graph_of(algorithm: str, config: Config) -> Config:
    """Return the config with the default graph of this algorithm. `--degree` and `--base-k` select their graph. Raise ConfigError."""
    if algorithm not in ("matcha", "dpsgd"):
        raise ConfigError(f"--algorithm: use matcha or dpsgd, not {algorithm!r}; for another algorithm, set --topology")
    given = config.model_dump(exclude_unset=True)
    if algorithm == "dpsgd":
        for message in validated({**given, "algorithm": algorithm}).misplaced().values():
            raise ConfigError(message)
    has_graph_option = bool(config.misplaced().keys() & {"degree", "base_k"})
    if "topology" in config.model_fields_set or not (algorithm == "dpsgd" or has_graph_option):
        return config
    graph = validated({**given, "algorithm": "dpsgd"}).topology
    return validated({**given, "topology": graph}).with_origins(config.origins)


def show_plan(
    config: Config, algorithm: str, console: Console, *, as_json: bool, rounds: int, parameters: int | None = None
) -> None:
    """Print the topology, and which peers exchange in the first rounds. Raise TopologyError if the topology is impossible, and ConfigError
    if an option has no effect."""
    config = _with_graph_of(algorithm, config)
    for name, message in config.misplaced().items():
        if name == "topology_options" or (name in CHOICE_OPTIONS and CHOICE_OPTIONS[name].choice == "topology"):
            raise ConfigError(message)
    if config.peers == 1:
        raise ConfigError("--peers: a single peer has no edges to show; use --peers 2 or more")
    topology = _build(config)
    need = None if parameters is None else _memory(config, topology, parameters)
    if isinstance(topology, DirectedSchedule):
        shown = _directed(topology)
    elif isinstance(topology, Topology):
        shown = _matcha(config, topology, rounds) if algorithm == "matcha" else _static(topology)
    else:
        shown = _varying(topology, rounds)
    if as_json:
        print(json.dumps(shown.facts | ({"memory": need._asdict()} if need else {})))  # noqa: T201
        return
    _print(console, shown.rows, shown.draw())
    if need:
        console.print(f"\nD-PSGD or MATCHA with {config.optimizer}, {need.describe()}", soft_wrap=True)


class _Shown(NamedTuple):
    """A topology as JSON values, as the rows of a table, and as a drawing of its rounds."""

    facts: dict[str, Any]
    rows: dict[str, str]
    draw: Callable[[], str]


def _memory(config: Config, topology: Topology | VaryingSchedule | DirectedSchedule, count: int) -> MemoryNeed:
    """Return the memory of a task's peer with the most neighbours, if all of them are active."""
    from grapevine.assembly.planning import memory_of, plan_of  # it imports torch

    if config.origins.of("chunks") == DEFAULT:  # that of the built-in task
        config = config.model_copy(update={"chunks": 0})
    state_bytes = 4 * count * OPTIMIZER_STATES.get(config.optimizer, OPTIMIZER_STATES["adam"])
    is_assumed = config.optimizer not in OPTIMIZER_STATES
    model = Footprint(count, 4 * count, state_bytes=state_bytes, is_state_assumed=is_assumed, device=config.device)
    plan = plan_of(config, Workload(fits_device=config.device.partition(":")[0] not in ("cpu", "mps")))
    if isinstance(topology, Topology):
        return estimate(model, plan, config.model_dump(), topology.max_degree)
    busiest = max(range(topology.num_peers), key=lambda peer: len(topology.links(0, peer)))
    return memory_of(config, model, plan, topology, busiest)


def _static(topology: Topology) -> _Shown:
    """Describe a fixed graph of which each round uses all edges."""
    gap = spectral_gap(topology)
    weights = "Metropolis" if topology.weights is None else "given"
    facts = {"num_peers": topology.num_peers, "num_edges": len(topology.edges), "spectral_gap": gap}
    rows = {
        "topology": f"{topology.name}, {topology.num_peers} peers, {len(topology.edges)} edges, undirected, "
        f"max degree {topology.max_degree}",
        "spectral gap": f"{gap:.6f}  of the {weights} weights (D-PSGD)",
    }
    edges = " ".join(f"{i}-{j}" for i, j in topology.edges)
    return _Shown(facts | {"edges": topology.edges}, rows, lambda: f"edges of each round: {edges}")


def _matcha(config: Config, topology: Topology, rounds: int) -> _Shown:
    assert isinstance(config.method, MatchaOptions)
    budget = config.method.budget
    reuse_solutions({topology.digest(): compute(topology, budget, _progress())})
    schedule = MatchaSchedule(topology, budget, config.seed, takes_turns=config.method.takes_turns)
    facts = describe_matcha(schedule)
    if schedule.takes_turns:
        alpha, rho = "mean Metropolis weight of an active edge", "contraction per round as the matchings take turns"
    else:
        alpha, rho = "mixing parameter", "expected contraction in a round of random matchings"
    rows = _static(topology).rows | {
        "budget": f"{budget:g}  on average {facts['expected_matchings_per_round']:.3f} of {len(facts['matchings'])} matchings per round",
        "lambda2": f"{facts['lambda2']:.6f}  of the expected Laplacian",
        "alpha": f"{facts['alpha']:.6f}  {alpha}",
        "rho": f"{facts['rho']:.6f}  {rho}; smaller is faster",
    }
    return _Shown(facts, rows, lambda: draw_schedule(schedule, rounds=rounds))


def _build(config: Config) -> Topology | VaryingSchedule | DirectedSchedule:
    options = config.options_of("topology")
    if is_plug_in(config.topology):
        return load_topology(config.topology, config.peers, config.seed, config.topology_options)
    if config.topology in VARYING:
        return build_varying(config.topology, config.peers, seed=config.seed, k=options.get("base_k"))
    return static_graph(config, _peers(config))


def _progress() -> Callable[[], None]:
    """Return a function that counts the steps of a long computation, and prints their number to standard error."""
    line, steps = ProgressLine(LiteralConsole(stderr=True)), itertools.count(1)

    def progress() -> None:
        step = next(steps)
        line.show(f"computing the weights of MATCHA: step {step} of about {max(step, STEPS)}")

    return progress


def _varying(schedule: VaryingSchedule, rounds: int) -> _Shown:
    """Describe a topology whose graph changes in every round."""
    facts = describe_varying(schedule, rounds if schedule.period is None else schedule.period)
    is_exact = True
    if isinstance(schedule, PeriodicSchedule) and is_plug_in(schedule.name):
        is_exact = bool(abs(consensus_error(schedule.num_peers, schedule.rounds)).max() < TOLERANCE)
    if not is_exact:
        facts["rounds_to_consensus"] = None
    rows = {
        "topology": f"{schedule.name}, {facts['num_peers']} peers, max degree {facts['max_degree_in_a_round']} in a round",
        "links": f"{facts['num_edges']} edges in all rounds together, max degree {facts['max_degree']}",
    }
    if not is_exact:
        rows["consensus"] = f"not exact after the period of {schedule.period} rounds; the models converge as it repeats"
    elif schedule.contraction is None:
        rows["consensus"] = f"exact after {schedule.period} rounds; then the schedule repeats"
    else:
        rows["contraction"] = (
            f"{schedule.contraction:.6f}  expected factor per round for the squared distance from the mean, in the worst case"
        )
    return _Shown(facts, rows, lambda: draw_rounds(facts))


def _directed(schedule: DirectedSchedule) -> _Shown:
    facts = describe_directed(schedule)
    weights = facts["push_sum_weights"]
    rows = {
        "topology": f"{schedule.name}, {facts['num_peers']} peers, {facts['num_edges']} directed edges",
        "spectral gap": f"{facts['spectral_gap']:.6f}  of the column-stochastic mixing in the rounds below, which repeat",
        "push-sum weights": f"{min(weights):.4g} to {max(weights):.4g}  in the limit",
    }
    return _Shown(facts, rows, lambda: draw_rounds(facts))


def _print(console: Console, rows: dict[str, str], drawing: str) -> None:
    table = Table(box=None, show_header=False, padding=(0, 1))
    table.add_column(style="dim")
    table.add_column()
    for name, value in rows.items():
        table.add_row(name, value)
    console.print(table)
    console.print()
    console.print(Text(drawing), soft_wrap=True)


def _peers(config: Config) -> int | None:
    """Return the number of peers. Return None if --topology is a file, which then determines the number of peers."""
    named = config.topology in TOPOLOGIES
    return config.peers if named or "peers" in config.model_fields_set else None
