"""Resolve the plan of a config. options/plan.py has the rules; this module adds the facts that need torch."""

from __future__ import annotations

from collections.abc import Mapping

from grapevine.assembly.algorithm_class import algorithm_class
from grapevine.options.config import SCRIPT, Config
from grapevine.options.plan import Choice, TrainingPlan, Traits, Workload, resolve


def plan_of(
    config: Config, workload: Workload | None = None, decided: Mapping[str, Choice] | None = None
) -> TrainingPlan:
    """Return the plan of a run. `resolve` describes the arguments. Without a workload, the optimizer is not Adam, and is on the host."""
    kind = algorithm_class(config.algorithm)
    traits = Traits(getattr(kind, "tolerates_staleness", False), kind.steps_locally)
    workload = (workload or Workload())._replace(is_script=config.task == SCRIPT)
    return resolve(config.model_dump(), workload, traits, config.origins, decided=decided, ignored=config.ignored())
