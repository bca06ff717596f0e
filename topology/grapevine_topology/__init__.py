"""Communication graphs, mixing matrices and MATCHA schedules: which peers exchange vectors in which round, and with what weights.

This package is pure mathematics. It imports neither `grapevine` nor torch. Its public name is `grapevine.topology`.
"""

from grapevine_topology.declared_option import option
from grapevine_topology.describe import describe, describe_varying, draw_rounds, draw_schedule
from grapevine_topology.graph import (
    RANDOM_TOPOLOGIES,
    TOPOLOGIES,
    VARYING,
    Edge,
    Matching,
    Topology,
    TopologyError,
    WeightedEdge,
    build,
    from_file,
    star,
)
from grapevine_topology.matcha import MatchaPlan, Solutions, reuse_solutions, solve
from grapevine_topology.matching import decompose, misra_gries
from grapevine_topology.randomness import stable_seed, stable_uniform
from grapevine_topology.schedule import (
    AlternatingSchedule,
    FixedSchedule,
    MatchaSchedule,
    PairSchedule,
    RandomGraphSchedule,
    RingSchedule,
    RoundPlan,
    Schedule,
    metropolis,
    metropolis_row,
    solutions,
    spectral_gap,
)
from grapevine_topology.varying import RandomPairsSchedule, VaryingSchedule, build_varying

__all__ = [
    "RANDOM_TOPOLOGIES",
    "TOPOLOGIES",
    "VARYING",
    "AlternatingSchedule",
    "Edge",
    "FixedSchedule",
    "MatchaPlan",
    "MatchaSchedule",
    "Matching",
    "PairSchedule",
    "RandomGraphSchedule",
    "RandomPairsSchedule",
    "RingSchedule",
    "RoundPlan",
    "Schedule",
    "Solutions",
    "Topology",
    "TopologyError",
    "VaryingSchedule",
    "WeightedEdge",
    "build",
    "build_varying",
    "decompose",
    "describe",
    "describe_varying",
    "draw_rounds",
    "draw_schedule",
    "from_file",
    "metropolis",
    "metropolis_row",
    "misra_gries",
    "option",
    "reuse_solutions",
    "solutions",
    "solve",
    "spectral_gap",
    "stable_seed",
    "stable_uniform",
    "star",
]
