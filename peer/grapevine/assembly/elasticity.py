"""Decides whether the graph of a run follows its live members, and whether the run can grow."""

from typing import Final

from grapevine.assembly.algorithm_class import algorithm_class
from grapevine.assembly.parts import make_topology
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.allreduce.ring import RingAlgorithm
from grapevine.options.config import SCRIPT, Config
from grapevine_topology import (
    TOPOLOGIES,
    VARYING,
    FixedSchedule,
    MatchaSchedule,
    RandomGraphSchedule,
    RingSchedule,
    Schedule,
)
from grapevine_topology.healing import HealingSchedule

#: A run can grow by this many slots. The limit bounds the memory that the records of other peers can take.
MAX_GROWTH: Final = 1024


def can_heal(config: Config, schedule: Schedule) -> bool:
    """Return whether Grapevine may add edges. It never does so in a user's graph, including one that a plug-in algorithm builds."""
    if type(schedule) is RingSchedule and issubclass(algorithm_class(config.algorithm), RingAlgorithm):
        return True  # the result of an all-reduce does not depend on its links
    if config.topology not in (*TOPOLOGIES, *VARYING) or not algorithm_class(config.algorithm).supports_healing:
        return False
    if config.algorithm in ALGORITHMS:
        return True
    topology, varying = make_topology(config)
    if type(schedule) in (FixedSchedule, MatchaSchedule):
        return schedule.control_graph(0) == topology
    return type(schedule) is RandomGraphSchedule or schedule == varying


def schedule_of_peer(config: Config, schedule: Schedule, peer: int) -> Schedule:
    """Return the schedule that one peer uses, given that of the run."""
    return HealingSchedule(schedule, peer) if can_heal(config, schedule) else schedule


def growth_obstacle(config: Config, schedule: Schedule) -> str:
    """Return why a run can't grow beyond `--peers`, or "" if it can.

    Args:
        schedule: The result of `schedule_of_peer`.
    """
    if not algorithm_class(config.algorithm).supports_growth:
        return f"{config.algorithm} needs a fixed number of slots, unlike --algorithm dpsgd"
    if not isinstance(schedule, HealingSchedule):
        return "Grapevine adds no edges to a custom graph"
    if (config.task, config.partition) == (SCRIPT, "own"):
        return "a federated run has a fixed set of sites"
    return ""
