"""Draws a run with several faults from a seed, and checks what must hold after any faults."""

import math
import random
from typing import Any, Final

from tests.virtual.gossip.cluster import Fault, Kind, Plan, simulate
from tests.virtual.gossip.oracles import PROBLEM, check_trained, same_weights

#: The options for each kind of link between a script and its daemon, with shared and with private data.
ENGINES: Final[dict[str, dict[str, Any]]] = {
    "models": {"algorithm": "dpsgd"},
    "mixed": {"algorithm": "dpsgd", "mix_gradients": True},
    "ring": {"algorithm": "ring-all-reduce", "split": "loader"},
    "ring-of-sites": {"partition": "own"},
    "graph-of-sites": {"partition": "own", "algorithm": "dpsgd", "mix_gradients": True},
}
KINDS: Final[tuple[Kind, ...]] = "kill", "crash", "stop", "pause", "stall", "cut"


def draw(seed: int) -> Plan:
    """Return a run in which two of three or four peers have a fault."""
    chance = random.Random(seed)
    peers, faults = chance.randint(3, 4), []
    for peer in chance.sample(range(peers), 2):
        kind, step = chance.choice(KINDS), min(chance.randint(2, 30), Plan.steps)
        seconds = chance.choice([0.3, 1.0, 4.0, *[math.inf] * (kind in KINDS[:3])])
        faults.append(Fault(kind, peer, step, seconds, round(chance.uniform(0, 0.25), 3)))
    return Plan(PROBLEM, [*ENGINES.values()][seed % len(ENGINES)], faults, peers, seed=seed)


def check(plan: Plan) -> int:
    """Check that the run ends, and that all scripts which report success have the same, trained model. Return the run's digest."""
    result = simulate(plan)
    ended = {each.peer for each in plan.faults if each.kind in KINDS[:3]}
    away = {each.peer for each in plan.faults if each.kind in ("cut", "pause")}
    assert result.finished.keys() >= {*range(plan.peers)} - ended, "a script has lost its daemon"
    if succeeded := [each for each in result.finished.values() if not each.error]:
        for each in succeeded:
            check_trained(plan, each.weights, lost_steps=plan.steps / 4)
        # A peer that returns after all others have exited can't tell this from their death. It keeps its replica, and warns.
        alone = {each.peer for each in succeeded if each.reply.averaged.num_lost == plan.peers - 1} & away
        if together := [each for each in succeeded if each.peer not in alone]:
            same_weights(together)
    else:
        assert away or (ended and plan.request.has_own_data), [each.error for each in result.finished.values()]
    return result.digest
