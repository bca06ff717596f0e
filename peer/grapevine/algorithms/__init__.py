"""Base classes and building blocks for your own decentralized training algorithm.

Subclass `GossipAlgorithm`, implement `round`, and select the class with ``--algorithm module:Class``. The same class runs in the simulator
and on real peers, for tasks and for scripts. The examples assume ``from grapevine.algorithms import *``.
"""

from grapevine.gossip.core.algorithm import (
    Algorithm,
    Optimizer,
    PeerState,
    RoundBroken,
    RoundGenerator,
    ScheduleOptions,
    Update,
    mix_,
    mixing_weights,
)
from grapevine.gossip.core.algorithm_metrics import CounterMetric, GaugeMetric
from grapevine.gossip.core.effects import Accumulate, Accumulated, Exchange, Inbox
from grapevine.gossip.mixing.gossip_round import (
    GossipAlgorithm,
    accumulate_during,
    adapt_then_combine,
    gossip_round,
    local_step,
    mix_with_neighbors,
)
from grapevine_topology import RoundPlan, Schedule, option

__all__ = [
    "Accumulate",
    "Accumulated",
    "Algorithm",
    "CounterMetric",
    "Exchange",
    "GaugeMetric",
    "GossipAlgorithm",
    "Inbox",
    "Optimizer",
    "PeerState",
    "RoundBroken",
    "RoundGenerator",
    "RoundPlan",
    "Schedule",
    "ScheduleOptions",
    "Update",
    "accumulate_during",
    "adapt_then_combine",
    "gossip_round",
    "local_step",
    "mix_",
    "mix_with_neighbors",
    "mixing_weights",
    "option",
]
