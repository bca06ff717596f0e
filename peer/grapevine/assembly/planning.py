"""Resolve the plan of a config. options/plan.py has the rules; this module adds the facts that need torch."""

from collections.abc import Mapping
from typing import Final

from grapevine.assembly.algorithm_class import algorithm_class
from grapevine.options.config import SCRIPT, Config
from grapevine.options.memory import Footprint, MemoryNeed, estimate
from grapevine.options.plan import Choice, TrainingPlan, Traits, Workload, resolve
from grapevine_topology import Schedule

#: This many rounds show with how many neighbours a peer exchanges at a time.
SAMPLED_ROUNDS: Final = 8


def plan_of(
    config: Config, workload: Workload | None = None, decided: Mapping[str, Choice] | None = None
) -> TrainingPlan:
    """Return the plan of a run. `resolve` describes the arguments. Without a workload, the optimizer is not Adam, and is on the host."""
    kind = algorithm_class(config.algorithm)
    traits = Traits(getattr(kind, "tolerates_staleness", False), kind.steps_locally)
    workload = (workload or Workload())._replace(is_script=config.task == SCRIPT)
    options = config.model_dump()
    if workload.is_script and "mix_gradients" in options:  # the script's own process decides on the default
        options["mix_gradients"] = bool(options["mix_gradients"])
    return resolve(options, workload, traits, config.origins, decided=decided, ignored=config.ignored())


def memory_of(config: Config, model: Footprint, plan: TrainingPlan, schedule: Schedule, peer: int) -> MemoryNeed:
    """Return the estimated memory of a peer. One that enlarges the run has no place in the schedule yet, and counts as the first."""
    peer = peer if peer < config.peers else 0
    links = len(schedule.links(0, peer))
    is_dense = links > 2  # a time-varying graph uses few of its links in a round
    degree = max(len(schedule.plan(round, peer).neighbors) for round in range(SAMPLED_ROUNDS)) if is_dense else links
    return estimate(model, plan, config.model_dump(), max(degree, min(links, 1)), links)
